package cluster

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// withManualWatchdogTicks stops the time of the watchdog: it counts only the ticks that the test gives it. Each of its
// bounds is 8 ticks.
func withManualWatchdogTicks(_ string, cfg *Config) {
	cfg.Timing.ProgressTimeout, cfg.Timing.DiskStall, cfg.Timing.DiskTimeout = time.Second, time.Second, time.Second
	cfg.watchdogTicks = make(chan time.Time)
}

// tick gives the watchdog of n one tick. It returns false when the watchdog has stopped the peer.
func tick(n *Node) bool {
	select {
	case n.cfg.watchdogTicks <- time.Time{}:
		return true
	case <-n.raftHung:
		return false
	}
}

// tickAfterLoop gives a tick once the main loop has taken a message. So a slow machine never looks like a hang.
func tickAfterLoop(n *Node) bool {
	select {
	case <-n.transport.Probe():
		return tick(n)
	case <-n.raftHung:
		return false
	}
}

// keepsRunning fails the test if the watchdog stops the peer within four times its bound.
func keepsRunning(t *testing.T, n *Node) {
	t.Helper()
	for range 32 {
		if !tickAfterLoop(n) {
			<-n.Done()
			t.Fatalf("%s stopped: %v", n.cfg.ID, n.Err())
		}
	}
}

// stopsWithoutProgress calls step, which gives a tick, until the watchdog has stopped the peer for this reason.
func stopsWithoutProgress(t *testing.T, n *Node, why string, step func(*Node) bool) {
	t.Helper()
	eventually(t, "the watchdog to stop the peer", func() bool { return !step(n) })
	<-n.Done()
	if err := n.Err(); !errors.Is(err, ErrNoProgress) || !strings.Contains(err.Error(), why) {
		t.Errorf("it stopped because of %v", err)
	}
	if n.CheckAlive() == nil {
		t.Error("it says that it is alive")
	}
}

// When a leader's disk hangs, another peer leads long before the first one stops. When the disk
// works again, the previous leader follows, and its unfinished write is in no log.
func TestLeaderWhoseDiskHangsIsReplaced(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	var hung atomic.Pointer[string]
	release := make(chan struct{})
	c.tune = func(id string, cfg *Config) {
		cfg.Timing.DiskStall, cfg.Timing.DiskTimeout = 500*time.Millisecond, time.Hour
		cfg.beforeStore = func() error {
			if at := hung.Load(); at != nil && *at == id {
				<-release
			}
			return nil
		}
	}
	c.startAll()
	old := c.leader()
	c.propose(old, "before")
	hung.Store(&old.cfg.ID)
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	lost := make(chan error, 1)
	go func() {
		_, err := old.Propose(ctx, []byte("lost"))
		lost <- err
	}()
	var next *Node
	eventually(t, "another leader", func() bool {
		for _, n := range c.nodes {
			if n != old && n.isLeader() {
				next = n
			}
		}
		return next != nil
	})
	c.propose(next, "during")
	if s := old.Status(); old.Stats().DiskStalls == 0 || len(s.Alarms) != 1 || s.Alarms[0].Kind != alarm.DiskStalls {
		t.Errorf("the old leader says %d stalls, alarms %v", old.Stats().DiskStalls, s.Alarms)
	}
	if old.Err() != nil {
		t.Errorf("it stopped: %v", old.Err())
	}
	hung.Store(nil)
	close(release)
	if err := <-lost; !errors.Is(err, ErrUnknownOutcome) {
		t.Errorf("the proposer was told: %v", err)
	}
	eventually(t, "the old leader to follow", func() bool { return old.Status().State == StateFollower && old.leaderID() != "" })
	c.propose(old, "after")
	if got := strings.Join(c.same(), " "); strings.Contains(got, "lost") || !strings.Contains(got, "during") || !strings.Contains(got, "after") {
		t.Errorf("applied %s", got)
	}
	if bad := compareLogs(c); bad != "" {
		t.Error(bad)
	}
	eventually(t, "the alarm to end", func() bool { return len(old.Status().Alarms) == 0 })
}

// offerSnapshot sends a snapshot to a peer, as a leader does for a peer that lags.
func offerSnapshot(l, to *Node) {
	r := to.raft.Load()
	req := &raft.InstallSnapshotRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(l.cfg.ID), Addr: []byte(l.cfg.ID)},
		SnapshotVersion: raft.SnapshotVersionMax, Term: r.CurrentTerm(), LastLogIndex: r.LastIndex() + 1000, LastLogTerm: r.CurrentTerm(),
		Configuration: raft.EncodeConfiguration(r.GetConfiguration().Configuration()), ConfigurationIndex: 1}
	to.transport.Install(raft.RPC{Command: req, Reader: strings.NewReader(""), RespChan: make(chan raft.RPCResponse, 1)}, req)
}

// The state machine does not return from an entry.
func TestStuckStateMachineStopsThePeer(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = withManualWatchdogTicks
	c.startAll()
	l, f := c.leader(), c.follower()
	hold := make(chan struct{})
	defer close(hold)
	sm := c.sms[f.cfg.ID]
	sm.mu.Lock()
	sm.hold = hold
	sm.mu.Unlock()
	c.propose(l, "stuck")
	delete(c.nodes, f.cfg.ID)
	eventually(t, "the entry", func() bool { return f.fsm.ApplySeq()%2 == 1 })
	// The peer f accepts the snapshot, and cannot restore it. This is no reason to wait longer. It
	// cannot ask whether the others hold what the snapshot covers.
	for _, p := range c.peers {
		if p.ID != f.cfg.ID {
			c.net.cut(p.ID, f.cfg.ID)
		}
	}
	offerSnapshot(l, f)
	eventually(t, "an install", f.transport.IsInstalling)
	stopsWithoutProgress(t, f, "the state machine is stuck", tick)
	c.propose(c.leader(), "after")
	// The data is intact, so a new process could use it. In this test, the old Node locks the
	// directory as long as its state machine hangs.
	if err := c.tryStart(f.cfg.ID); !errors.Is(err, ErrDirInUse) {
		t.Errorf("a second life began: %v", err)
	}
}

// The main loop waits for an event that never comes.
func TestStuckMainLoopStopsThePeer(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = withManualWatchdogTicks
	c.startAll()
	l, f := c.leader(), c.follower()
	// The library waits until a blocking observer is read.
	blocked := make(chan raft.Observation)
	// The observer blocks when there is no leader any more.
	o := raft.NewObserver(blocked, true, func(o *raft.Observation) bool {
		lost, ok := o.Data.(raft.LeaderObservation)
		return ok && lost.LeaderID == ""
	})
	f.raft.Load().RegisterObserver(o)
	for _, p := range c.peers {
		c.net.cut(f.cfg.ID, p.ID)
	}
	eventually(t, "no leader", func() bool { _, id := f.raft.Load().LeaderWithID(); return id == "" })
	delete(c.nodes, f.cfg.ID)
	offerSnapshot(l, f) // f does not accept the snapshot
	stopsWithoutProgress(t, f, "the Raft main loop", tick)
	for { // lets the main loop end, for the leak test
		select {
		case <-blocked:
			continue
		case <-time.After(500 * time.Millisecond):
		}
		if lock, err := storage.LockDir(filepath.Join(c.dir, f.cfg.ID)); err == nil {
			_ = lock.Close()
			return
		}
	}
}

// A leader refuses proposals because of a transfer that was never requested.
func TestTransferThatNeverEndsStopsTheLeader(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1")
	c.tune = withManualWatchdogTicks
	c.startAll()
	l := c.leader()
	delete(c.nodes, "n1")
	stopsWithoutProgress(t, l, "a leadership transfer", func(n *Node) bool {
		n.queue.transferRejections.Add(1) // the queue counts this when the library refuses a proposal
		return tickAfterLoop(n)
	})
}

// A leader commits none of its entries. It stops only when a majority answers.
func TestSlowLeaderThatCommitsNothing(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = func(id string, cfg *Config) {
		withManualWatchdogTicks(id, cfg)
		if id == "n1" { // n1 leads without a majority
			cfg.Timing.Heartbeat, cfg.Timing.Election, cfg.Timing.Lease = time.Hour, time.Hour, time.Hour
		}
	}
	c.startAll()
	eventually(t, "n1 leads", func() bool {
		l := c.leader()
		if l.cfg.ID == "n1" {
			return true
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = l.TransferLeadership(ctx, "n1")
		return false
	})
	l := c.nodes["n1"]
	c.propose(l, "before")
	c.net.cut("n1", "n2")
	c.net.cut("n1", "n3")
	go func() {
		_, _ = l.Propose(t.Context(), []byte("alone"))
	}()
	eventually(t, "an entry that is not committed", func() bool { s := l.Status(); return s.LastIndex > s.CommitIndex })
	keepsRunning(t, l)
	if s := l.Status(); s.State != StateLeader || l.Err() != nil {
		t.Fatalf("without a majority: %v, %v", s.State, l.Err())
	}
	delete(c.nodes, "n1")
	stopsWithoutProgress(t, l, "was not committed", func(n *Node) bool {
		// As if the followers' main loops answered, and the library did not count the answers.
		n.transport.FollowerStats("n2").Responses.Add(1)
		return tickAfterLoop(n)
	})
}

// In these conditions nothing moves, and the watchdog must not stop a peer.
func TestSlowIdleClusterDoesNotTripWatchdog(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = withManualWatchdogTicks
	c.startAll()
	l := c.leader()
	c.propose(l, "before")
	c.same()
	for _, n := range c.nodes { // an idle cluster
		keepsRunning(t, n)
	}
	for _, p := range c.peers {
		if p.ID != l.cfg.ID {
			c.net.cut(l.cfg.ID, p.ID)
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
	_, _ = l.Propose(ctx, []byte("alone")) // n1 no longer leads, or finds that out now
	cancel()
	eventually(t, "the leader to step down", func() bool { return !l.isLeader() })
	keepsRunning(t, l)
	c.net.heal()
	c.propose(c.leader(), "after")
	c.same()
}

// compareLogs returns a difference between the logs or the state machines of the nodes, or "" when
// there is none.
func compareLogs(c *testCluster) string {
	type at struct{ index, term uint64 }
	type entry struct{ peer, data string }
	seen := map[at]entry{}
	for id, n := range c.nodes {
		last, _ := n.data.Log.LastIndex()
		for i := uint64(1); i <= last; i++ {
			var l raft.Log
			if n.data.Log.GetLog(i, &l) != nil {
				continue
			}
			k, e := at{l.Index, l.Term}, entry{id, fmt.Sprint(l.Type, string(l.Data))}
			if o, ok := seen[k]; ok && o.data != e.data {
				return fmt.Sprintf("index %d term %d: %q on %s, %q on %s", i, l.Term, o.data, o.peer, e.data, id)
			}
			seen[k] = e
		}
	}
	a, b := c.sms["n2"].all(), c.sms["n1"].all()
	if fmt.Sprint(a) != fmt.Sprint(b) {
		return fmt.Sprintf("state machines differ: %d and %d commands", len(a), len(b))
	}
	return ""
}
