package cluster_test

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

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// withManualWatchdogTicks stops the time of the watchdog: it counts only the ticks that the test gives it. Each of its
// bounds is 8 ticks.
func withManualWatchdogTicks(_ string, cfg *cluster.Config) {
	cfg.Timing.RaftProgressTimeout, cfg.Timing.LeaderDiskStallTimeout, cfg.Timing.FatalDiskWriteTimeout = time.Second,
		time.Second, time.Second
	cfg.SetWatchdogTicks(make(chan time.Time))
}

// tick gives the watchdog of n one tick. It returns false when the watchdog has stopped the peer.
func tick(n *cluster.Node) bool {
	select {
	case n.WatchdogTicks() <- time.Time{}:
		return true
	case <-n.RaftHung():
		return false
	}
}

// tickAfterLoop gives a tick once the main loop has taken a message. So a slow machine never looks like a hang.
func tickAfterLoop(n *cluster.Node) bool {
	select {
	case <-n.Transport().ProbeMainLoop():
		return tick(n)
	case <-n.RaftHung():
		return false
	}
}

// keepsRunning fails the test if the watchdog stops the peer within four times its bound.
func keepsRunning(t *testing.T, n *cluster.Node) {
	t.Helper()
	for range 32 {
		if !tickAfterLoop(n) {
			<-n.Done()
			t.Fatalf("%s stopped: %v", n.ID(), n.Err())
		}
	}
}

// stopsWithoutProgress calls step, which gives a tick, until the watchdog has stopped the peer for this reason.
func stopsWithoutProgress(t *testing.T, n *cluster.Node, why string, step func(*cluster.Node) bool) {
	t.Helper()
	eventually(t, "the watchdog to stop the peer", func() bool { return !step(n) })
	<-n.Done()
	if err := n.Err(); !errors.Is(err, cluster.ErrNoProgress) || !strings.Contains(err.Error(), why) {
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
	c := clustertest.New(t, "n1", "n2", "n3")
	var hung atomic.Pointer[string]
	release := make(chan struct{})
	c.Configure = func(id string, cfg *cluster.Config) {
		cfg.Timing.LeaderDiskStallTimeout, cfg.Timing.FatalDiskWriteTimeout = 500*time.Millisecond, time.Hour
		cfg.SetBeforeStore(func() error {
			if at := hung.Load(); at != nil && *at == id {
				<-release
			}
			return nil
		})
	}
	c.StartAll()
	old := c.Leader()
	c.Propose(old, "before")
	hung.Store(new(old.ID()))
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	lost := make(chan error, 1)
	go func() {
		_, err := old.Propose(ctx, []byte("lost"))
		lost <- err
	}()
	var next *cluster.Node
	eventually(t, "another leader", func() bool {
		for _, n := range c.Nodes {
			if n != old && n.IsLeader() {
				next = n
			}
		}
		return next != nil
	})
	c.Propose(next, "during")
	if s := old.Status(); old.Stats().DiskStalls == 0 || len(s.Alarms) != 1 || s.Alarms[0].Kind != alarm.DiskStalls {
		t.Errorf("the old leader says %d stalls, alarms %v", old.Stats().DiskStalls, s.Alarms)
	}
	if old.Err() != nil {
		t.Errorf("it stopped: %v", old.Err())
	}
	hung.Store(nil)
	close(release)
	if err := <-lost; !errors.Is(err, cluster.ErrUnknownOutcome) {
		t.Errorf("the proposer was told: %v", err)
	}
	eventually(t, "the old leader to follow", func() bool {
		return old.Status().State == cluster.StateFollower && old.Status().Leader != ""
	})
	c.Propose(old, "after")
	if got := strings.Join(c.WaitInSync(), " "); strings.Contains(got, "lost") || !strings.Contains(got, "during") ||
		!strings.Contains(got, "after") {
		t.Errorf("applied %s", got)
	}
	if bad := compareLogs(c); bad != "" {
		t.Error(bad)
	}
	eventually(t, "the alarm to end", func() bool { return len(old.Status().Alarms) == 0 })
}

// offerSnapshot sends a snapshot to a peer, as a leader does for a peer that lags.
func offerSnapshot(l, to *cluster.Node) {
	r := to.Raft()
	req := &raft.InstallSnapshotRequest{
		RPCHeader: raft.RPCHeader{
			ProtocolVersion: raft.ProtocolVersionMax,
			ID:              []byte(l.ID()),
			Addr:            []byte(l.ID()),
		},
		SnapshotVersion:    raft.SnapshotVersionMax,
		Term:               r.CurrentTerm(),
		LastLogIndex:       r.LastIndex() + 1000,
		LastLogTerm:        r.CurrentTerm(),
		Configuration:      raft.EncodeConfiguration(r.GetConfiguration().Configuration()),
		ConfigurationIndex: 1,
	}
	to.Transport().InstallFromRPC(raft.RPC{
		Command:  req,
		Reader:   strings.NewReader(""),
		RespChan: make(chan raft.RPCResponse, 1),
	}, req)
}

// The state machine does not return from an entry.
func TestStuckStateMachineStopsThePeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = withManualWatchdogTicks
	c.StartAll()
	l, f := c.Leader(), c.Follower()
	hold := make(chan struct{})
	defer close(hold)
	sm := c.Journals[f.ID()]
	sm.HoldApply(hold)
	c.Propose(l, "stuck")
	delete(c.Nodes, f.ID())
	eventually(t, "the entry", func() bool { return f.FSM().ApplyBeginEndCount()%2 == 1 })
	// The peer f accepts the snapshot, and cannot restore it. This is no reason to wait longer. It
	// cannot ask whether the others hold what the snapshot covers.
	for _, p := range c.Peers {
		if p.ID != f.ID() {
			c.Net.Cut(p.ID, f.ID())
		}
	}
	offerSnapshot(l, f)
	eventually(t, "an install", f.Transport().IsInstallingSnapshot)
	stopsWithoutProgress(t, f, "the state machine is stuck", tick)
	c.Propose(c.Leader(), "after")
	// The data is intact, so a new process could use it. In this test, the old Node locks the
	// directory as long as its state machine hangs.
	if err := c.TryStart(f.ID()); !errors.Is(err, cluster.ErrDirInUse) {
		t.Errorf("a second life began: %v", err)
	}
}

// The main loop waits for an event that never comes.
func TestStuckMainLoopStopsThePeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = withManualWatchdogTicks
	c.StartAll()
	l, f := c.Leader(), c.Follower()
	// The library waits until a blocking observer is read.
	blocked := make(chan raft.Observation)
	// The observer blocks when there is no leader any more.
	o := raft.NewObserver(blocked, true, func(o *raft.Observation) bool {
		lost, ok := o.Data.(raft.LeaderObservation)
		return ok && lost.LeaderID == ""
	})
	f.Raft().RegisterObserver(o)
	for _, p := range c.Peers {
		c.Net.Cut(f.ID(), p.ID)
	}
	eventually(t, "no leader", func() bool { _, id := f.Raft().LeaderWithID(); return id == "" })
	delete(c.Nodes, f.ID())
	offerSnapshot(l, f) // f does not accept the snapshot
	stopsWithoutProgress(t, f, "the Raft main loop", tick)
	for { // lets the main loop end, for the leak test
		select {
		case <-blocked:
			continue
		case <-time.After(500 * time.Millisecond):
		}
		if lock, err := storage.LockDir(filepath.Join(c.Dir, f.ID())); err == nil {
			_ = lock.Close()
			return
		}
	}
}

// A leader refuses proposals because of a transfer that was never requested.
func TestTransferThatNeverEndsStopsTheLeader(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1")
	c.Configure = withManualWatchdogTicks
	c.StartAll()
	l := c.Leader()
	delete(c.Nodes, "n1")
	stopsWithoutProgress(t, l, "a leadership transfer", func(n *cluster.Node) bool {
		n.CountTransferRejection() // the queue counts this when the library refuses a proposal
		return tickAfterLoop(n)
	})
}

// A leader commits none of its entries. It stops only when a majority answers.
func TestSlowLeaderThatCommitsNothing(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		withManualWatchdogTicks(id, cfg)
		if id == "n1" { // n1 leads without a majority
			cfg.Timing.HeartbeatTimeout, cfg.Timing.ElectionTimeout, cfg.Timing.LeaderLeaseTimeout = time.Hour,
				time.Hour, time.Hour
		}
	}
	c.StartAll()
	eventually(t, "n1 leads", func() bool {
		l := c.Leader()
		if l.ID() == "n1" {
			return true
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = l.TransferLeadership(ctx, "n1")
		return false
	})
	l := c.Nodes["n1"]
	c.Propose(l, "before")
	c.Net.Cut("n1", "n2")
	c.Net.Cut("n1", "n3")
	go func() {
		_, _ = l.Propose(t.Context(), []byte("alone"))
	}()
	eventually(t, "an entry that is not committed", func() bool { s := l.Status(); return s.LastIndex > s.CommitIndex })
	keepsRunning(t, l)
	if s := l.Status(); s.State != cluster.StateLeader || l.Err() != nil {
		t.Fatalf("without a majority: %v, %v", s.State, l.Err())
	}
	delete(c.Nodes, "n1")
	stopsWithoutProgress(t, l, "was not committed", func(n *cluster.Node) bool {
		// As if the followers' main loops answered, and the library did not count the answers.
		n.Transport().FollowerStats("n2").MainLoopResponses.Add(1)
		return tickAfterLoop(n)
	})
}

// In these conditions nothing moves, and the watchdog must not stop a peer.
func TestSlowIdleClusterDoesNotTripWatchdog(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = withManualWatchdogTicks
	c.StartAll()
	l := c.Leader()
	c.Propose(l, "before")
	c.WaitInSync()
	for _, n := range c.Nodes { // an idle cluster
		keepsRunning(t, n)
	}
	for _, p := range c.Peers {
		if p.ID != l.ID() {
			c.Net.Cut(l.ID(), p.ID)
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
	_, _ = l.Propose(ctx, []byte("alone")) // n1 no longer leads, or finds that out now
	cancel()
	eventually(t, "the leader to step down", func() bool { return !l.IsLeader() })
	keepsRunning(t, l)
	c.Net.Heal()
	c.Propose(c.Leader(), "after")
	c.WaitInSync()
}

// compareLogs returns a difference between the logs or the state machines of the nodes, or "" when
// there is none.
func compareLogs(c *clustertest.Cluster) string {
	type at struct{ index, term uint64 }
	type entry struct{ peer, data string }
	seen := map[at]entry{}
	for id, n := range c.Nodes {
		last, _ := n.Data().Log.LastIndex()
		for i := uint64(1); i <= last; i++ {
			var l raft.Log
			if n.Data().Log.GetLog(i, &l) != nil {
				continue
			}
			k, e := at{l.Index, l.Term}, entry{id, fmt.Sprint(l.Type, string(l.Data))}
			if o, ok := seen[k]; ok && o.data != e.data {
				return fmt.Sprintf("index %d term %d: %q on %s, %q on %s", i, l.Term, o.data, o.peer, e.data, id)
			}
			seen[k] = e
		}
	}
	a, b := c.Journals["n2"].All(), c.Journals["n1"].All()
	if fmt.Sprint(a) != fmt.Sprint(b) {
		return fmt.Sprintf("state machines differ: %d and %d commands", len(a), len(b))
	}
	return ""
}
