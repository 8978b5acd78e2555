package cluster

import (
	"context"
	"sync"
	"testing"
	"time"
)

// Two of five members die and are removed, one after the other. A third dead member stays, because
// at least three voters must stay.
func TestSlowDeadMembersAreRemoved(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3", "n4", "n5")
	var mu sync.Mutex
	var buried []string
	c.tune = func(id string, cfg *Config) {
		cfg.DeadAfter, cfg.MinVoters = 500*time.Millisecond, 3
		cfg.RemoveDead = func(ctx context.Context, dead string, _ time.Duration) error {
			mu.Lock()
			buried = append(buried, dead)
			mu.Unlock()
			return c.started(id).Remove(ctx, dead)
		}
	}
	c.startAll()
	l := c.leaderIs("n1")
	c.propose(l, "a")
	c.same()
	c.stop("n4")
	c.stop("n5")
	eventually(t, "both are removed", func() bool { return len(c.leader().Status().Members) == 3 })
	mu.Lock()
	if len(buried) < 2 {
		t.Errorf("removed: %v", buried)
	}
	count := len(buried)
	mu.Unlock()
	c.stop("n3")
	l = c.leader()
	for deadline := time.Now().Add(1500 * time.Millisecond); time.Now().Before(deadline); {
		c.propose(l, "b") // the remaining members continue
		if len(l.Status().Members) != 3 {
			t.Fatal("below the least number of voters")
		}
	}
	mu.Lock()
	defer mu.Unlock()
	if len(buried) != count {
		t.Errorf("removed: %v", buried)
	}
}
