package cluster

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
)

// watchdog observes Raft from outside. It acts when Raft hangs and does not recover by itself.
//
// A leader whose disk hangs in one write for Timing.Stall falls silent. Its main loop waits for the
// disk, but its heartbeats would continue, and no other peer would take over (hashicorp/raft#503,
// #612). When the write ends, the main loop finds that it heard from no peer, and steps down.
//
// A peer whose disk hangs for Timing.Disk stops with ErrDiskHangs. A peer whose Raft makes no
// progress for Timing.Progress, although it could, stops with ErrNoProgress and must be started
// again. These conditions count as no progress:
//
//   - The main loop takes no message. Time for disk writes and for installing a snapshot does not
//     count.
//   - The state machine does not finish an entry, or does not get an entry that is committed.
//   - The leader refuses proposals because of a transfer of leadership that nothing requested
//     (hashicorp/raft#696). The bound may be shorter here.
//   - The leader commits none of its entries, although a majority of the voters answers. The
//     answers must come from the main loops, and no voter may be catching up.
//
// A leader without a majority does not count, because no majority answers, and it steps down. An
// idle cluster does not count. Nor does the installation of a snapshot, however long it takes.
//
// The watchdog counts its own ticks instead of reading a clock. So neither a frozen process nor a
// clock that was set exceeds a bound.
type watchdog struct {
	n    *Node
	tick time.Duration

	writes        stuck
	machine       stuck
	commit        stuck
	loop, refused int // in ticks
	alive         <-chan struct{}
	laggards      laggards
	led           uint64 // newest term in which this peer knew a leader

	refusals, outcomes uint64 // counters of the queue at the previous tick
	answers            map[raft.ServerID]uint64
}

// stuck counts ticks during which a value stayed the same.
type stuck struct {
	last  [4]uint64
	ticks int
}

// at counts one tick. It returns for how many ticks waiting has been true with the same values.
func (s *stuck) at(waiting bool, values ...uint64) int {
	var now [4]uint64
	copy(now[:], values)
	if s.ticks++; !waiting || now != s.last {
		s.ticks = 0
	}
	s.last = now
	return s.ticks
}

// pulse holds the time of the watchdog's last tick, and the number of disk stalls. Safe for
// concurrent use.
type pulse struct {
	started time.Time
	last    atomic.Int64 // nanoseconds from started to the last tick

	stalls atomic.Uint64 // writes to the log that took longer than Timing.Stall
}

func (p *pulse) beat() { p.last.Store(int64(time.Since(p.started))) }

func (p *pulse) since() time.Duration { return time.Since(p.started) - time.Duration(p.last.Load()) }

func (n *Node) watchdog() {
	t := n.cfg.Timing
	w := &watchdog{n: n, tick: max(min(t.Disk, t.Stall, t.Progress)/8, time.Millisecond), answers: make(map[raft.ServerID]uint64)}
	ticker := time.NewTicker(w.tick)
	defer ticker.Stop()
	ticks := ticker.C
	if n.cfg.watchdogTicks != nil {
		ticks = n.cfg.watchdogTicks
	}
	for {
		select {
		case <-n.done: // not earlier, because stop may wait for Raft until then
			return
		case <-ticks:
		}
		n.pulse.beat()
		err := w.disk()
		if r := n.raft.Load(); err == nil && r != nil && r.State() != raft.Shutdown {
			w.elections(r)
			w.lag(r)
			err = w.progress(r)
		}
		if err != nil {
			close(n.hangs)
			n.fail(err)
			return
		}
	}
}

// in returns d as a number of ticks.
func (w *watchdog) in(d time.Duration) int { return int(max((d+w.tick-1)/w.tick, 1)) }

func (w *watchdog) disk() error {
	n := w.n
	writes := n.data.Log.Writes()
	ticks := w.writes.at(writes%2 == 1, writes)
	switch {
	case ticks >= w.in(n.cfg.Timing.Disk):
		return ErrDiskHangs
	case ticks >= w.in(n.cfg.Timing.Stall):
		if !n.transport.Mute.Swap(true) {
			n.pulse.stalls.Add(1)
			n.alarms.Raise(alarm.DiskStalls, fmt.Sprintf("a write to the Raft log takes longer than %v: look at this peer's disk. If it led, another peer takes over; after %v in one write it stops",
				n.cfg.Timing.Stall, n.cfg.Timing.Disk))
		}
	default:
		if n.transport.Mute.Swap(false) {
			n.alarms.Clear(alarm.DiskStalls)
		}
	}
	return nil
}

func (w *watchdog) progress(r *raft.Raft) error {
	n := w.n
	bound := w.in(n.cfg.Timing.Progress)
	installing := n.transport.Installing()

	if w.alive == nil {
		w.alive = n.transport.Probe()
	}
	select {
	case <-w.alive:
		w.alive, w.loop = nil, 0
	default:
		if installing || w.writes.ticks > 0 {
			w.loop = 0
		} else if w.loop++; w.loop >= bound {
			return fmt.Errorf("%w: its main loop takes no message", ErrNoProgress)
		}
	}

	calls, applied, commit := n.machine.Calls(), r.AppliedIndex(), r.CommitIndex()
	if w.machine.at(calls%2 == 1 || applied < commit && !installing, calls, applied, commit) >= bound {
		return fmt.Errorf("%w: the state machine stays at index %d, committed is %d", ErrNoProgress, n.Applied(), commit)
	}

	leads := r.State() == raft.Leader
	refusals, outcomes := n.queue.refusals.Load(), n.queue.outcomes.Load()
	switch {
	case !leads || outcomes != w.outcomes || n.transfers.Load() > 0:
		w.refused = 0
	case refusals != w.refusals:
		w.refused++
	}
	w.refusals, w.outcomes = refusals, outcomes
	if w.refused >= min(bound, w.in(max(10*n.cfg.Timing.Election, 5*time.Second))) {
		return fmt.Errorf("%w: a transfer of leadership never ended, and it refuses proposals", ErrNoProgress)
	}

	waits := w.majority(r) && leads && r.LastIndex() > commit
	if w.commit.at(waits, commit, r.CurrentTerm(), n.transport.Advances.Load()) >= bound {
		return fmt.Errorf("%w: index %d was not committed, although a majority answers", ErrNoProgress, commit+1)
	}
	return nil
}

// majority reports whether the main loops of a majority of the voters answered this leader's
// appends since the last tick.
func (w *watchdog) majority(r *raft.Raft) bool {
	votes := newTally(r.GetConfiguration().Configuration(), w.n.cfg.ID)
	for id := range votes.waiting {
		now := w.n.transport.Contact(raft.ServerID(id)).Answers.Load()
		votes.count(id, now != w.answers[raft.ServerID(id)])
		w.answers[raft.ServerID(id)] = now
	}
	return votes.won()
}
