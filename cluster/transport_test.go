package cluster_test

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
)

// A main loop may wait for its disk longer than the heartbeat timeout. The leader keeps its
// leadership.
func TestLeaderWithSlowDiskStaysLeader(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	var slow atomic.Int64
	c.Configure = func(_ string, cfg *cluster.Config) {
		// A busy machine may depose a leader with shorter timeouts, even with a fast disk.
		cfg.Timing = clustertest.FastTiming
		cfg.SetBeforeStore(func() error { time.Sleep(time.Duration(slow.Load())); return nil })
	}
	c.StartAll()
	l := c.Leader()
	term := l.Status().Term
	slow.Store(int64(5 * clustertest.FastTiming.HeartbeatTimeout / 2))
	c.Propose(l, "slow")
	slow.Store(0)
	c.Propose(l, "fast")
	if s := l.Status(); s.State != cluster.StateLeader || s.Term != term {
		t.Errorf("leadership was lost: %+v", s)
	}
}

// With disks so slow that no candidate gets its votes within the election timeout, the peers still
// elect a leader.
func TestSlowElectionOnSlowDisks(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	var slow atomic.Int64
	c.Configure = func(_ string, cfg *cluster.Config) {
		cfg.SetBeforeStore(func() error { time.Sleep(time.Duration(slow.Load())); return nil }) // the fault
	}
	c.StartAll()
	l := c.Leader()
	slow.Store(int64(clustertest.FastTiming.ElectionTimeout))
	for _, p := range c.Peers { // a leader that stops would hand leadership over, which takes no such election
		if p.ID != l.ID() {
			c.Net.Cut(l.ID(), p.ID)
		}
	}
	eventually(t, "another peer leads", func() bool {
		for _, n := range c.Nodes {
			if n != l && n.Status().State == cluster.StateLeader {
				return true
			}
		}
		return false
	})
	slow.Store(0)
	c.Net.Heal()
	c.Propose(c.Leader(), "after")
}

// The disks of both followers stall repeatedly for twice the heartbeat timeout. No peer starts an
// election, and all proposals are applied.
func TestSlowStalledFollowersStartNoElection(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	var slow atomic.Int64
	var leader atomic.Pointer[string]
	c.Configure = func(id string, cfg *cluster.Config) {
		cfg.Timing = patient
		cfg.SetBeforeStore(func() error {
			if l := leader.Load(); l != nil && *l != id {
				time.Sleep(time.Duration(slow.Load())) // the fault
			}
			return nil
		})
	}
	c.StartAll()
	l := c.Leader()
	leader.Store(new(l.ID()))
	term := l.Status().Term
	for range 3 {
		slow.Store(int64(2 * patient.HeartbeatTimeout))
		c.Propose(l, "while the disks stall")
		slow.Store(0)
		c.Propose(l, "afterwards")
	}
	for id, n := range c.Nodes {
		if s := n.Status(); s.Term != term || s.Leader != l.ID() {
			t.Errorf("%s is in term %d and follows %s; it was term %d of %s", id, s.Term, s.Leader, term, l.ID())
		}
	}
}
