package cluster_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// behind returns a cluster of three in which one peer is stopped and needs a snapshot. It also
// returns the leader and the id of the stopped peer.
func behind(
	t *testing.T, tune func(id string, cfg *cluster.Config),
) (c *clustertest.Cluster, l *cluster.Node, late string) {
	t.Helper()
	c = clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		cfg.SnapshotAfterLogBytes = 64 << 10
		if tune != nil {
			tune(id, cfg)
		}
	}
	c.StartAll()
	l = c.Leader()
	late = c.Follower().ID()
	c.Stop(late)
	writeUntilCompacted(t, c, l, 20)
	return c, l, late
}

func writeUntilCompacted(t *testing.T, c *clustertest.Cluster, l *cluster.Node, above uint64) {
	t.Helper()
	pad := strings.Repeat("x", 4096)
	eventually(t, "a snapshot and a short log", func() bool {
		for i := range 20 {
			c.Propose(l, fmt.Sprint(i, pad))
		}
		first, err := l.Data().Log.FirstIndex()
		return err == nil && first > above
	})
}

func otherThan(c *clustertest.Cluster, ids ...string) *cluster.Node {
	for id, n := range c.Nodes {
		if !strings.Contains(strings.Join(ids, " "), id) {
			return n
		}
	}
	return nil
}

var patient = cluster.Timing{
	HeartbeatTimeout:   time.Second,
	ElectionTimeout:    time.Second,
	LeaderLeaseTimeout: time.Second,
}

// One peer is down. Another one installs a snapshot, which takes long. The responder answers the leader's
// heartbeats for the busy peer, and the watchdog does not treat the install as a hang.
func TestSlowInstallKeepsTheLeader(t *testing.T) {
	t.Parallel()
	release := make(chan struct{})
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		clustertest.ManualElections(id, cfg)
		cfg.SnapshotAfterLogBytes = 64 << 10
		if id == "n3" && c.HasStopped.Load() {
			withManualWatchdogTicks(id, cfg)
			cfg.StateMachine.(*journal.FSM).HoldRestore(release)
		}
	}
	c.StartAll()
	l := elect(c, "n1")
	c.Stop("n3")
	writeUntilCompacted(t, c, l, 20)
	c.Start("n3")
	late, term := c.Nodes["n3"], l.Status().Term
	eventually(t, "the restore to begin", func() bool { return c.Journals["n3"].RestoresBegun() == 1 })
	// The leader loses its connections, and sends the same snapshot again.
	c.Net.Cut("n1", "n3")
	c.Net.Heal()
	c.Stop("n2")
	proposed := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
		defer cancel()
		_, err := l.Propose(ctx, []byte("meanwhile"))
		proposed <- err
	}()

	id := []byte("n1")
	beat := &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: id, Addr: id},
		Term:      term,
	}
	for range 16 {
		eventually(t, "an answer to a heartbeat", func() bool {
			var resp raft.AppendEntriesResponse
			return l.Transport().AppendEntries("n3", "n3", beat, &resp) == nil && resp.Success
		})
		if !tick(late) {
			t.Fatal("the watchdog stopped the peer")
		}
	}
	close(release)
	if err := <-proposed; err != nil {
		t.Errorf("proposed meanwhile: %v", err)
	}
	c.WaitInSync()
	if s := l.Status(); s.State != cluster.StateLeader || s.Term != term {
		t.Errorf("leadership was lost: %v in term %d, was %d", s.State, s.Term, term)
	}
	// The leader may have another snapshot by now, but none is restored twice.
	j := c.Journals["n3"]
	eventually(t, "each restored snapshot to be counted as one install", func() bool {
		restored := j.RestoredIndexes()
		installs, once := late.Stats().SnapshotsInstalled, slices.Compact(slices.Clone(restored))
		return len(once) == len(restored) && installs.Count == uint64(len(once)) && installs.LastDuration > 0 &&
			installs.LastBytes > 0
	})
	if s := late.Status(); len(s.Alarms) > 0 {
		t.Errorf("alarms %v", s.Alarms)
	}
}

// This test shows why the responder is needed: without it, the leader steps down during such an install.
func TestSlowInstallWithoutResponderCostsTheLeader(t *testing.T) {
	t.Parallel()
	release := make(chan struct{})
	defer close(release)
	slow := ""
	c, l, late := behind(t, func(id string, cfg *cluster.Config) {
		cfg.Timing = patient
		cfg.DisableHeartbeatResponder()
		if id == slow {
			cfg.StateMachine.(*journal.FSM).HoldRestore(release)
		}
	})
	other := otherThan(c, l.ID(), late)
	slow = late
	c.Start(late)
	eventually(t, "the restore to begin", func() bool { return c.Journals[late].RestoresBegun() == 1 })
	c.Stop(other.ID())
	eventually(t, "leadership to be lost", func() bool { return l.Status().State != cluster.StateLeader })
}

// A peer's log contradicts a snapshot at the snapshot's own index. The leader would send the
// snapshot forever (hashicorp/raft#697). The peer stops, and works after a restart.
func TestSlowLogThatContradictsASnapshot(t *testing.T) {
	t.Parallel()
	c, l, late := withTail(t, func(_, last uint64) uint64 { return last + 20 })
	c.Start(late)
	n := c.Nodes[late]
	select {
	case <-n.Done():
	case <-time.After(20 * time.Second):
		t.Fatalf("it goes on: %+v", n.Status())
	}
	if !errors.Is(n.Err(), cluster.ErrNoProgress) {
		t.Fatalf("stopped because of %v", n.Err())
	}
	delete(c.Nodes, late)
	c.Start(late)
	c.Propose(l, "after")
	c.WaitInSync()
	if c.Journals[late].Has("never") {
		t.Error("applied what was never committed")
	}
}

// A peer has uncommitted entries of an earlier term. They must not stay in its log when a later
// snapshot is installed. Otherwise the peer could send them to others when it leads.
func TestSlowLogThatEndsBeforeASnapshot(t *testing.T) {
	t.Parallel()
	c, l, late := withTail(t, func(first, _ uint64) uint64 { return first - 1 })
	c.Start(late)
	c.Propose(l, "after")
	c.WaitInSync()
	c.Stop(late)
	store, err := storage.OpenLog(filepath.Join(c.Dir, late), 1<<30)
	must(t, err)
	defer store.Close()
	first, last, err := store.IndexRange()
	must(t, err)
	for i := first; i <= last; i++ {
		var e raft.Log
		if err := store.GetLog(i, &e); err == nil && bytes.Contains(e.Data, []byte("never")) {
			t.Fatalf("the log, from %d to %d, has entry %d of term %d, which was never committed",
				first, last, i, e.Term)
		}
	}
}

// withTail returns a cluster with a stopped peer that needs a snapshot. The peer's log also has
// uncommitted entries of an earlier term, up to the index that end returns. end gets the first and
// the last index of the leader's log.
func withTail(
	t *testing.T, end func(first, last uint64) uint64,
) (c *clustertest.Cluster, l *cluster.Node, late string) {
	t.Helper()
	c = clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(_ string, cfg *cluster.Config) { cfg.SnapshotAfterLogBytes = 64 << 10 }
	c.StartAll()
	l = c.Leader()
	late = c.Follower().ID()
	c.Propose(l, "before")
	c.WaitInSync()
	term := l.Status().Term
	c.Stop(late)
	eventually(t, "a later term", func() bool {
		l = c.Leader()
		if l.Status().Term > term {
			return true
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = l.TransferLeadership(ctx, otherThan(c, l.ID()).ID())
		return false
	})
	writeUntilCompacted(t, c, l, 20)

	store, err := storage.OpenLog(filepath.Join(c.Dir, late), 1<<30)
	must(t, err)
	defer func() { must(t, store.Close()) }()
	last, err := store.LastIndex()
	must(t, err)
	first, _, err := l.Data().Log.IndexRange()
	must(t, err)
	for i := last + 1; i <= end(first, l.Status().LastIndex); i++ {
		must(t, store.StoreLog(&raft.Log{
			Index: i,
			Term:  term,
			Type:  raft.LogCommand,
			Data:  raftfsm.EncodeCommands([][]byte{[]byte("never")}),
		}))
	}
	return c, l, late
}
