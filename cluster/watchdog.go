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
// A leader whose disk hangs in one write for Timing.LeaderDiskStallTimeout falls silent. Its main loop waits for the
// disk, but its heartbeats would continue, and no other peer would take over (hashicorp/raft#503,
// #612). When the write ends, the main loop finds that it heard from no peer, and steps down.
//
// A peer whose disk hangs for Timing.FatalDiskWriteTimeout stops with ErrDiskHung. A peer whose Raft makes no
// progress for Timing.RaftProgressTimeout, although it could, stops with ErrNoProgress and must be started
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
	node         *Node
	tickInterval time.Duration

	diskStall                                    stallCounter
	applyStall                                   stallCounter
	commitStall                                  stallCounter
	mainLoopStallTicks, leaderTransferStallTicks int // in ticks
	mainLoopProbeDone                            <-chan struct{}
	lagTracker                                   lagTracker
	lastTermWithLeader                           uint64 // newest term in which this peer knew a leader

	lastTransferRejections, lastCompletedBatches uint64 // counters of the queue at the previous tick
	lastResponseCounts                           map[raft.ServerID]uint64
}

// stallCounter counts ticks during which a value stayed the same.
type stallCounter struct {
	lastProgressValues [4]uint64
	stalledTicks       int
}

// countTicksWithoutProgress counts one tick. It returns for how many ticks waiting has been true with the same values.
func (s *stallCounter) countTicksWithoutProgress(waiting bool, values ...uint64) int {
	var now [4]uint64
	copy(now[:], values)
	if s.stalledTicks++; !waiting || now != s.lastProgressValues {
		s.stalledTicks = 0
	}
	s.lastProgressValues = now
	return s.stalledTicks
}

// watchdogStats holds the time of the watchdog's last tick, and the number of disk stalls. Safe for
// concurrent use.
type watchdogStats struct {
	startedAt     time.Time
	lastTickNanos atomic.Int64 // nanoseconds from started to the last tick

	diskStalls atomic.Uint64 // writes to the log that took longer than Timing.LeaderDiskStallTimeout
}

func (p *watchdogStats) recordTick() { p.lastTickNanos.Store(int64(time.Since(p.startedAt))) }

func (p *watchdogStats) sinceLastTick() time.Duration {
	return time.Since(p.startedAt) - time.Duration(p.lastTickNanos.Load())
}

func (n *Node) runWatchdog() {
	t := n.cfg.Timing
	w := &watchdog{
		node: n,
		tickInterval: max(min(t.FatalDiskWriteTimeout, t.LeaderDiskStallTimeout, t.RaftProgressTimeout)/8,
			time.Millisecond),
		lastResponseCounts: make(map[raft.ServerID]uint64),
	}
	ticker := time.NewTicker(w.tickInterval)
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
		n.watchdogStats.recordTick()
		err := w.checkDisk()
		if r := n.raft.Load(); err == nil && r != nil && r.State() != raft.Shutdown {
			w.adjustElectionTimeout(r)
			w.checkFollowerLag(r)
			err = w.checkProgress(r)
		}
		if err != nil {
			close(n.raftHung)
			n.fail(err)
			return
		}
	}
}

// toTicks returns d as a number of ticks.
func (w *watchdog) toTicks(d time.Duration) int {
	return int(max((d+w.tickInterval-1)/w.tickInterval, 1))
}

func (w *watchdog) checkDisk() error {
	n := w.node
	writes := n.raftStores.Log.WriteBeginEndCount()
	ticks := w.diskStall.countTicksWithoutProgress(writes%2 == 1, writes)
	switch {
	case ticks >= w.toTicks(n.cfg.Timing.FatalDiskWriteTimeout):
		return ErrDiskHung
	case ticks >= w.toTicks(n.cfg.Timing.LeaderDiskStallTimeout):
		if !n.transport.OutboundMuted.Swap(true) {
			n.watchdogStats.diskStalls.Add(1)
			n.alarms.Raise(alarm.DiskStalls,
				fmt.Sprintf("a write to the Raft log takes longer than %v: check this peer's disk. "+
					"If it was the leader, another peer takes over; it stops if the write takes %v",
					n.cfg.Timing.LeaderDiskStallTimeout, n.cfg.Timing.FatalDiskWriteTimeout))
		}
	default:
		if n.transport.OutboundMuted.Swap(false) {
			n.alarms.Clear(alarm.DiskStalls)
		}
	}
	return nil
}

func (w *watchdog) checkProgress(r *raft.Raft) error {
	n := w.node
	bound := w.toTicks(n.cfg.Timing.RaftProgressTimeout)
	installing := n.transport.IsInstallingSnapshot()

	if w.mainLoopProbeDone == nil {
		w.mainLoopProbeDone = n.transport.ProbeMainLoop()
	}
	select {
	case <-w.mainLoopProbeDone:
		w.mainLoopProbeDone, w.mainLoopStallTicks = nil, 0
	default:
		if installing || w.diskStall.stalledTicks > 0 {
			w.mainLoopStallTicks = 0
		} else if w.mainLoopStallTicks++; w.mainLoopStallTicks >= bound {
			return fmt.Errorf("%w: the Raft main loop accepts no messages", ErrNoProgress)
		}
	}

	calls, applied, commit := n.fsm.ApplyBeginEndCount(), r.AppliedIndex(), r.CommitIndex()
	if w.applyStall.countTicksWithoutProgress(calls%2 == 1 ||
		applied < commit && !installing, calls, applied, commit) >= bound {
		return fmt.Errorf("%w: the state machine is stuck at index %d, the commit index is %d",
			ErrNoProgress, n.AppliedIndex(), commit)
	}

	leads := r.State() == raft.Leader
	refusals, outcomes := n.proposalQueue.leaderTransferRejections.Load(), n.proposalQueue.completedBatches.Load()
	switch {
	case !leads || outcomes != w.lastCompletedBatches || n.leaderTransfersInFlight.Load() > 0:
		w.leaderTransferStallTicks = 0
	case refusals != w.lastTransferRejections:
		w.leaderTransferStallTicks++
	}
	w.lastTransferRejections, w.lastCompletedBatches = refusals, outcomes
	if w.leaderTransferStallTicks >= min(bound, w.toTicks(max(10*n.cfg.Timing.ElectionTimeout, 5*time.Second))) {
		return fmt.Errorf("%w: a leadership transfer never finished, and the leader rejects proposals", ErrNoProgress)
	}

	waits := w.hasQuorumResponded(r) && leads && r.LastIndex() > commit
	if w.commitStall.countTicksWithoutProgress(waits, commit, r.CurrentTerm(),
		n.transport.AcceptedAppends.Load()) >= bound {
		return fmt.Errorf("%w: Raft log entry %d was not committed, although a majority of the voters responds",
			ErrNoProgress, commit+1)
	}
	return nil
}

// hasQuorumResponded reports whether the main loops of a majority of the voters answered this leader's
// appends since the last tick.
func (w *watchdog) hasQuorumResponded(r *raft.Raft) bool {
	votes := newVoteTally(r.GetConfiguration().Configuration(), w.node.cfg.ID)
	for id := range votes.pendingVoters {
		now := w.node.transport.FollowerStats(raft.ServerID(id)).MainLoopResponses.Load()
		votes.countAnswer(id, now != w.lastResponseCounts[raft.ServerID(id)])
		w.lastResponseCounts[raft.ServerID(id)] = now
	}
	return votes.hasQuorum()
}
