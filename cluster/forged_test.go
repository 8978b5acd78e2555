package cluster

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"time"

	hclog "github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// forge replaces the entries of a stopped peer from an index on by others of a later term, so that
// the peer wins the next election. An attacker who can write to its disk can do that.
func (c *testCluster) forge(id string, from uint64) {
	c.t.Helper()
	store, err := storage.OpenLog(filepath.Join(c.dir, id), 1<<30)
	must(c.t, err)
	defer func() { must(c.t, store.Close()) }()
	term, err := store.Stable.Term()
	must(c.t, err)
	_, last, err := store.Bounds()
	must(c.t, err)
	must(c.t, store.DeleteRange(from, last))
	term += 10
	for i := from; i <= last+5; i++ {
		must(c.t, store.StoreLog(&raft.Log{Index: i, Term: term, Type: raft.LogCommand, Data: raftfsm.EncodeCommands([][]byte{[]byte("forged")})}))
	}
	must(c.t, store.Stable.SetTerm(term))
}

// A changed disk makes a peer win an election. The other peers stop instead of deleting what they
// have acknowledged, even when they have just started. Without that peer they serve again, with
// everything.
func TestSlowForgedDiskDeletesNothing(t *testing.T) {
	t.Parallel()
	for name, restarted := range map[string]bool{"the others run": false, "the others were restarted": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newTestCluster(t, "n1", "n2", "n3")
			c.tune = reluctant
			c.startAll()
			c.propose(c.leader(), "granted")
			revoked := c.propose(c.leader(), "revoked")
			c.same()
			c.stop("n1")
			if restarted {
				c.stop("n2")
				c.stop("n3")
			}
			c.forge("n1", revoked.Index)
			if restarted {
				c.start("n2", "n3")
			}
			c.start("n1")
			for _, id := range []string{"n2", "n3"} {
				n := c.nodes[id]
				select {
				case <-n.Done():
				case <-time.After(20 * time.Second):
					t.Fatalf("%s goes on: %+v", id, n.Status())
				}
				var contradicted *CommitConflictError
				if err := n.Err(); !errors.As(err, &contradicted) || contradicted.Leader != "n1" || contradicted.Index > revoked.Index {
					t.Fatalf("%s stopped because of %v", id, err)
				}
				delete(c.nodes, id)
			}
			c.stop("n1")
			c.start("n2", "n3")
			c.propose(c.leader(), "after")
			if all := c.same(); len(all) != 3 || all[1] != "revoked" {
				t.Errorf("what is left: %q", all)
			}
		})
	}
}

// A changed disk holds a snapshot far ahead of what the cluster has committed. The peer wins the
// election, and the others do not install the snapshot.
func TestSlowForgedSnapshotIsNotInstalled(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = reluctant
	c.startAll()
	c.propose(c.leader(), "acknowledged")
	c.same()
	c.stop("n1")

	data, err := storage.Open(context.Background(), filepath.Join(c.dir, "n1"), storage.Options{SnapshotBytes: 1 << 30, Logger: hclog.NewNullLogger()})
	must(t, err)
	const index, term = 1 << 20, 50
	var conf raft.Configuration
	for _, p := range c.peers {
		conf.Servers = append(conf.Servers, raft.Server{Suffrage: raft.Voter, ID: raft.ServerID(p.ID), Address: raft.ServerAddress(p.Address)})
	}
	_, transport := raft.NewInmemTransport("")
	sink, err := data.Snapshots.Create(raft.SnapshotVersionMax, index, term, conf, index, transport)
	must(t, err)
	must(t, raftfsm.WriteSnapshot(sink, journalSnapshot{index: index}, index, term))
	must(t, data.Log.Stable.SetTerm(term))
	must(t, data.Close())

	c.start("n1")
	eventually(t, "the snapshot to be refused", func() bool {
		return c.nodes["n2"].Stats().InstallFailures > 0 && c.nodes["n3"].Stats().InstallFailures > 0
	})
	c.stop("n1")
	c.propose(c.leader(), "after")
	if all := c.same(); len(all) != 2 || all[0] != "acknowledged" {
		t.Errorf("what is left: %q", all)
	}
}
