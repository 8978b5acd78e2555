package cluster

import (
	"sync/atomic"
	"testing"
	"time"
)

// A main loop may wait for its disk longer than the heartbeat timeout. The leader keeps its
// leadership.
func TestLeaderWithSlowDiskStaysLeader(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	var slow atomic.Int64
	c.tune = func(_ string, cfg *Config) {
		// A busy machine may depose a leader with shorter timeouts, even with a fast disk.
		cfg.Timing = fast
		cfg.beforeStore = func() error { time.Sleep(time.Duration(slow.Load())); return nil }
	}
	c.startAll()
	l := c.leader()
	term := l.Status().Term
	slow.Store(int64(5 * fast.Heartbeat / 2))
	c.propose(l, "slow")
	slow.Store(0)
	c.propose(l, "fast")
	if s := l.Status(); s.State != StateLeader || s.Term != term {
		t.Errorf("leadership was lost: %+v", s)
	}
}

// With disks so slow that no candidate gets its votes within the election timeout, the peers still
// elect a leader.
func TestSlowElectionOnSlowDisks(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	var slow atomic.Int64
	c.tune = func(_ string, cfg *Config) {
		cfg.beforeStore = func() error { time.Sleep(time.Duration(slow.Load())); return nil } // the fault
	}
	c.startAll()
	l := c.leader()
	slow.Store(int64(fast.Election))
	for _, p := range c.peers { // a leader that stops would hand leadership over, which takes no such election
		if p.ID != l.cfg.ID {
			c.net.cut(l.cfg.ID, p.ID)
		}
	}
	eventually(t, "another peer leads", func() bool {
		for _, n := range c.nodes {
			if n != l && n.Status().State == StateLeader {
				return true
			}
		}
		return false
	})
	slow.Store(0)
	c.net.heal()
	c.propose(c.leader(), "after")
}

// The disks of both followers stall repeatedly for twice the heartbeat timeout. No peer starts an
// election, and all proposals are applied.
func TestSlowStalledFollowersStartNoElection(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	var slow atomic.Int64
	var leader atomic.Pointer[string]
	c.tune = func(id string, cfg *Config) {
		cfg.Timing = patient
		cfg.beforeStore = func() error {
			if l := leader.Load(); l != nil && *l != id {
				time.Sleep(time.Duration(slow.Load())) // the fault
			}
			return nil
		}
	}
	c.startAll()
	l := c.leader()
	leader.Store(&l.cfg.ID)
	term := l.Status().Term
	for range 3 {
		slow.Store(int64(2 * patient.Heartbeat))
		c.propose(l, "while the disks stall")
		slow.Store(0)
		c.propose(l, "afterwards")
	}
	for id, n := range c.nodes {
		if s := n.Status(); s.Term != term || s.Leader != l.cfg.ID {
			t.Errorf("%s is in term %d and follows %s; it was term %d of %s", id, s.Term, s.Leader, term, l.cfg.ID)
		}
	}
}
