package cluster

import (
	"context"
	"errors"
	"path/filepath"
	"testing"
	"time"

	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// A peer with a damaged vote does not start, because it could vote twice in a term.
func TestDamagedVote(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	l := c.leader()
	c.propose(l, "only")
	id := l.cfg.ID
	c.stop(id)
	path := filepath.Join(c.dir, id, storage.LogFile)
	bolt, err := raftboltdb.NewBoltStore(path)
	must(t, err)
	voted, err := bolt.Get([]byte("Vote"))
	must(t, err)
	voted[7] ^= 1
	must(t, bolt.Set([]byte("Vote"), voted))
	must(t, bolt.Close())
	var corrupt *CorruptLogError
	if err := c.tryStart(id); !errors.As(err, &corrupt) {
		t.Errorf("started: %v", err)
	}
}

// A running peer that cannot read its vote stops. The library would continue without ever voting
// again.
func TestDamagedVoteAtRunTimeStopsThePeer(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	f := c.follower()
	damage := func() { // in a transaction, so that a concurrent write of bbolt is not damaged
		b, err := f.data.Log.RawStore().Get([]byte("Vote"))
		if err == nil {
			b[len(b)-1]++ // an exclusive or would repair the byte the second time
			err = f.data.Log.RawStore().Set([]byte("Vote"), b)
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
		for id, n := range c.nodes {
			if n.isLeader() {
				ctx, cancel := context.WithTimeout(context.Background(), time.Second)
				defer cancel()
				for other := range c.nodes {
					if other != id && other != f.cfg.ID {
						_ = n.TransferLeadership(ctx, other) // the other peer then asks for votes
					}
				}
			}
		}
		return false
	})
	var corrupt *CorruptLogError
	if err := f.Err(); !errors.As(err, &corrupt) {
		t.Errorf("it stopped because of: %v", err)
	}
	delete(c.nodes, f.cfg.ID)
	c.propose(c.leader(), "others go on")
	var again *CorruptLogError
	if err := c.tryStart(f.cfg.ID); !errors.As(err, &again) {
		t.Errorf("started again: %v", err)
	}
}
