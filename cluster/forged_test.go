package cluster_test

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"time"

	hclog "github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// forge replaces the entries of a stopped peer from an index on by others of a later term, so that
// the peer wins the next election. An attacker who can write to its disk can do that.
func forge(c *clustertest.Cluster, id string, from uint64) {
	c.T.Helper()
	store, err := storage.OpenLog(filepath.Join(c.Dir, id), 1<<30)
	must(c.T, err)
	defer func() { must(c.T, store.Close()) }()
	term, err := store.Stable.Term()
	must(c.T, err)
	_, last, err := store.IndexRange()
	must(c.T, err)
	must(c.T, store.DeleteRange(from, last))
	term += 10
	for i := from; i <= last+5; i++ {
		must(c.T, store.StoreLog(&raft.Log{
			Index: i,
			Term:  term,
			Type:  raft.LogCommand,
			Data:  raftfsm.EncodeCommands([][]byte{[]byte("forged")}),
		}))
	}
	must(c.T, store.Stable.SetTerm(term))
}

// A changed disk makes a peer win an election. The other peers stop instead of deleting what they
// have acknowledged, even when they have just started. Without that peer they serve again, with
// everything.
func TestSlowForgedDiskDeletesNothing(t *testing.T) {
	t.Parallel()
	for name, restarted := range map[string]bool{"the others run": false, "the others were restarted": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := clustertest.New(t, "n1", "n2", "n3")
			c.Configure = clustertest.PreferFirstPeer
			c.StartAll()
			c.Propose(c.Leader(), "granted")
			revoked := c.Propose(c.Leader(), "revoked")
			c.WaitInSync()
			c.Stop("n1")
			if restarted {
				c.Stop("n2")
				c.Stop("n3")
			}
			forge(c, "n1", revoked.Index)
			if restarted {
				c.Start("n2", "n3")
			}
			c.Start("n1")
			for _, id := range []string{"n2", "n3"} {
				n := c.Nodes[id]
				select {
				case <-n.Done():
				case <-time.After(20 * time.Second):
					t.Fatalf("%s goes on: %+v", id, n.Status())
				}
				var contradicted *cluster.CommitConflictError
				if err := n.Err(); !errors.As(err, &contradicted) || contradicted.Leader != "n1" ||
					contradicted.ConflictIndex > revoked.Index {
					t.Fatalf("%s stopped because of %v", id, err)
				}
				delete(c.Nodes, id)
			}
			c.Stop("n1")
			c.Start("n2", "n3")
			c.Propose(c.Leader(), "after")
			if all := c.WaitInSync(); len(all) != 3 || all[1] != "revoked" {
				t.Errorf("what is left: %q", all)
			}
		})
	}
}

// A changed disk holds a snapshot far ahead of what the cluster has committed. The peer wins the
// election, and the others do not install the snapshot.
func TestSlowForgedSnapshotIsNotInstalled(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.PreferFirstPeer
	c.StartAll()
	c.Propose(c.Leader(), "acknowledged")
	c.WaitInSync()
	c.Stop("n1")

	data, err := storage.Open(context.Background(), filepath.Join(c.Dir, "n1"),
		storage.Options{SnapshotAfterLogBytes: 1 << 30, Logger: hclog.NewNullLogger()})
	must(t, err)
	const index, term = 1 << 20, 50
	var conf raft.Configuration
	for _, p := range c.Peers {
		conf.Servers = append(conf.Servers, raft.Server{
			Suffrage: raft.Voter,
			ID:       raft.ServerID(p.ID),
			Address:  raft.ServerAddress(p.Address),
		})
	}
	_, transport := raft.NewInmemTransport("")
	sink, err := data.Snapshots.Create(raft.SnapshotVersionMax, index, term, conf, index, transport)
	must(t, err)
	must(t, raftfsm.WriteSnapshot(sink, journal.Snapshot{Index: index}, index, term))
	must(t, data.Log.Stable.SetTerm(term))
	must(t, data.Close())

	c.Start("n1")
	eventually(t, "the snapshot to be refused", func() bool {
		return c.Nodes["n2"].Stats().SnapshotInstallFailures > 0 && c.Nodes["n3"].Stats().SnapshotInstallFailures > 0
	})
	c.Stop("n1")
	c.Propose(c.Leader(), "after")
	if all := c.WaitInSync(); len(all) != 2 || all[0] != "acknowledged" {
		t.Errorf("what is left: %q", all)
	}
}
