package cluster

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

	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// behind returns a cluster of three in which one peer is stopped and needs a snapshot. It also
// returns the leader and the id of the stopped peer.
func behind(t *testing.T, tune func(id string, cfg *Config)) (c *testCluster, l *Node, late string) {
	t.Helper()
	c = newTestCluster(t, "n1", "n2", "n3")
	c.tune = func(id string, cfg *Config) {
		cfg.SnapshotBytes = 64 << 10
		if tune != nil {
			tune(id, cfg)
		}
	}
	c.startAll()
	l = c.leader()
	late = c.follower().cfg.ID
	c.stop(late)
	writeUntilCompacted(t, c, l, 20)
	return c, l, late
}

func writeUntilCompacted(t *testing.T, c *testCluster, l *Node, above uint64) {
	t.Helper()
	pad := strings.Repeat("x", 4096)
	eventually(t, "a snapshot and a short log", func() bool {
		for i := range 20 {
			c.propose(l, fmt.Sprint(i, pad))
		}
		first, err := l.data.Log.FirstIndex()
		return err == nil && first > above
	})
}

func otherThan(c *testCluster, ids ...string) *Node {
	for id, n := range c.nodes {
		if !strings.Contains(strings.Join(ids, " "), id) {
			return n
		}
	}
	return nil
}

var patient = Timing{Heartbeat: time.Second, Election: time.Second, Lease: time.Second}

// One peer is down. Another one installs a snapshot, which takes long. The responder answers the leader's
// heartbeats for the busy peer, and the watchdog does not treat the install as a hang.
func TestSlowInstallKeepsTheLeader(t *testing.T) {
	t.Parallel()
	release := make(chan struct{})
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = func(id string, cfg *Config) {
		manual(id, cfg)
		cfg.SnapshotBytes = 64 << 10
		if id == "n3" && c.stopped.Load() {
			withManualWatchdogTicks(id, cfg)
			cfg.StateMachine.(*journal).holdRestore = release
		}
	}
	c.startAll()
	l := c.elect("n1")
	c.stop("n3")
	writeUntilCompacted(t, c, l, 20)
	c.start("n3")
	late, term := c.nodes["n3"], l.Status().Term
	eventually(t, "the restore to begin", func() bool { return restores(c.sms["n3"]) == 1 })
	// The leader loses its connections, and sends the same snapshot again.
	c.net.cut("n1", "n3")
	c.net.heal()
	c.stop("n2")
	proposed := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), time.Hour)
		defer cancel()
		_, err := l.Propose(ctx, []byte("meanwhile"))
		proposed <- err
	}()

	id := []byte("n1")
	beat := &raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: id, Addr: id}, Term: term}
	for range 16 {
		eventually(t, "an answer to a heartbeat", func() bool {
			var resp raft.AppendEntriesResponse
			return l.transport.AppendEntries("n3", "n3", beat, &resp) == nil && resp.Success
		})
		if !tick(late) {
			t.Fatal("the watchdog stopped the peer")
		}
	}
	close(release)
	if err := <-proposed; err != nil {
		t.Errorf("proposed meanwhile: %v", err)
	}
	c.same()
	if s := l.Status(); s.State != StateLeader || s.Term != term {
		t.Errorf("leadership was lost: %v in term %d, was %d", s.State, s.Term, term)
	}
	// The leader may have another snapshot by now, but none is restored twice.
	j := c.sms["n3"]
	eventually(t, "each restored snapshot to be counted as one install", func() bool {
		j.mu.Lock()
		defer j.mu.Unlock()
		installs, once := late.Stats().SnapshotsInstalled, slices.Compact(slices.Clone(j.restored))
		return len(once) == len(j.restored) && installs.Count == uint64(len(once)) && installs.LastDuration > 0 && installs.LastBytes > 0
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
	c, l, late := behind(t, func(id string, cfg *Config) {
		cfg.Timing, cfg.disableHeartbeatResponder = patient, true
		if id == slow {
			cfg.StateMachine.(*journal).holdRestore = release
		}
	})
	other := otherThan(c, l.cfg.ID, late)
	slow = late
	c.start(late)
	eventually(t, "the restore to begin", func() bool { return restores(c.sms[late]) == 1 })
	c.stop(other.cfg.ID)
	eventually(t, "leadership to be lost", func() bool { return l.Status().State != StateLeader })
}

func restores(j *journal) int {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.restores
}

// A peer's log contradicts a snapshot at the snapshot's own index. The leader would send the
// snapshot forever (hashicorp/raft#697). The peer stops, and works after a restart.
func TestSlowLogThatContradictsASnapshot(t *testing.T) {
	t.Parallel()
	c, l, late := withTail(t, func(_, last uint64) uint64 { return last + 20 })
	c.start(late)
	n := c.nodes[late]
	select {
	case <-n.Done():
	case <-time.After(20 * time.Second):
		t.Fatalf("it goes on: %+v", n.Status())
	}
	if !errors.Is(n.Err(), ErrNoProgress) {
		t.Fatalf("stopped because of %v", n.Err())
	}
	delete(c.nodes, late)
	c.start(late)
	c.propose(l, "after")
	c.same()
	if c.sms[late].has("never") {
		t.Error("applied what was never committed")
	}
}

// A peer has uncommitted entries of an earlier term. They must not stay in its log when a later
// snapshot is installed. Otherwise the peer could send them to others when it leads.
func TestSlowLogThatEndsBeforeASnapshot(t *testing.T) {
	t.Parallel()
	c, l, late := withTail(t, func(first, _ uint64) uint64 { return first - 1 })
	c.start(late)
	c.propose(l, "after")
	c.same()
	c.stop(late)
	store, err := storage.OpenLog(filepath.Join(c.dir, late), 1<<30)
	must(t, err)
	defer store.Close()
	first, last, err := store.Bounds()
	must(t, err)
	for i := first; i <= last; i++ {
		var e raft.Log
		if err := store.GetLog(i, &e); err == nil && bytes.Contains(e.Data, []byte("never")) {
			t.Fatalf("the log, from %d to %d, has entry %d of term %d, which was never committed", first, last, i, e.Term)
		}
	}
}

// withTail returns a cluster with a stopped peer that needs a snapshot. The peer's log also has
// uncommitted entries of an earlier term, up to the index that end returns. end gets the first and
// the last index of the leader's log.
func withTail(t *testing.T, end func(first, last uint64) uint64) (c *testCluster, l *Node, late string) {
	t.Helper()
	c = newTestCluster(t, "n1", "n2", "n3")
	c.tune = func(_ string, cfg *Config) { cfg.SnapshotBytes = 64 << 10 }
	c.startAll()
	l = c.leader()
	late = c.follower().cfg.ID
	c.propose(l, "before")
	c.same()
	term := l.Status().Term
	c.stop(late)
	eventually(t, "a later term", func() bool {
		l = c.leader()
		if l.Status().Term > term {
			return true
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = l.TransferLeadership(ctx, otherThan(c, l.cfg.ID).cfg.ID)
		return false
	})
	writeUntilCompacted(t, c, l, 20)

	store, err := storage.OpenLog(filepath.Join(c.dir, late), 1<<30)
	must(t, err)
	defer func() { must(t, store.Close()) }()
	last, err := store.LastIndex()
	must(t, err)
	first, _, err := l.data.Log.Bounds()
	must(t, err)
	for i := last + 1; i <= end(first, l.Status().LastIndex); i++ {
		must(t, store.StoreLog(&raft.Log{Index: i, Term: term, Type: raft.LogCommand, Data: raftfsm.EncodeCommands([][]byte{[]byte("never")})}))
	}
	return c, l, late
}
