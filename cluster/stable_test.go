package cluster_test

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"time"

	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// A peer with a damaged vote does not start, because it could vote twice in a term.
func TestDamagedVote(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	l := c.Leader()
	c.Propose(l, "only")
	id := l.ID()
	c.Stop(id)
	path := filepath.Join(c.Dir, id, storage.LogFile)
	bolt, err := raftboltdb.NewBoltStore(path)
	must(t, err)
	voted, err := bolt.Get([]byte("Vote"))
	must(t, err)
	voted[7] ^= 1
	must(t, bolt.Set([]byte("Vote"), voted))
	must(t, bolt.Close())
	var corrupt *cluster.CorruptLogError
	if err := c.TryStart(id); !errors.As(err, &corrupt) {
		t.Errorf("started: %v", err)
	}
}

// A running peer that cannot read its vote stops. The library would continue without ever voting
// again.
func TestDamagedVoteAtRunTimeStopsThePeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	f := c.Follower()
	damage := func() { // in a transaction, so that a concurrent write of bbolt is not damaged
		b, err := f.Data().Log.RawBoltStore().Get([]byte("Vote"))
		if err == nil {
			b[len(b)-1]++ // an exclusive or would repair the byte the second time
			err = f.Data().Log.RawBoltStore().Set([]byte("Vote"), b)
		}
		// The peer has just stopped, or has not voted yet.
		if err != nil && !errors.Is(err, bbolterrors.ErrDatabaseNotOpen) && !errors.Is(err, raftboltdb.ErrKeyNotFound) {
			t.Error(err)
		}
	}
	eventually(t, "the peer to end", func() bool {
		select {
		case <-f.Done():
			return true
		default:
		}
		damage() // repeated, because a candidate writes its vote again
		for id, n := range c.Nodes {
			if n.IsLeader() {
				ctx, cancel := context.WithTimeout(context.Background(), time.Second)
				defer cancel()
				for other := range c.Nodes {
					if other != id && other != f.ID() {
						_ = n.TransferLeadership(ctx, other) // the other peer then asks for votes
					}
				}
			}
		}
		return false
	})
	var corrupt *cluster.CorruptLogError
	if err := f.Err(); !errors.As(err, &corrupt) {
		t.Errorf("it stopped because of: %v", err)
	}
	delete(c.Nodes, f.ID())
	c.Propose(c.Leader(), "others go on")
	var again *cluster.CorruptLogError
	if err := c.TryStart(f.ID()); !errors.As(err, &again) {
		t.Errorf("started again: %v", err)
	}
}
