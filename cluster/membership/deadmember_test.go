package membership_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
)

// Two of five members die and are removed, one after the other. A third dead member stays, because
// at least three voters must stay.
func TestSlowDeadMembersAreRemoved(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3", "n4", "n5")
	var mu sync.Mutex
	var buried []string
	c.Configure = func(id string, cfg *cluster.Config) {
		cfg.DeadMemberTimeout, cfg.MinVotersAfterCleanup = 500*time.Millisecond, 3
		cfg.RemoveDeadMember = func(ctx context.Context, dead string, _ time.Duration) error {
			mu.Lock()
			buried = append(buried, dead)
			mu.Unlock()
			return c.StartedNode(id).Remove(ctx, dead)
		}
	}
	c.StartAll()
	l := makeLeader(c, "n1")
	c.Propose(l, "a")
	c.WaitInSync()
	c.Stop("n4")
	c.Stop("n5")
	eventually(t, "both are removed", func() bool { return len(c.Leader().Status().Members) == 3 })
	mu.Lock()
	if len(buried) < 2 {
		t.Errorf("removed: %v", buried)
	}
	count := len(buried)
	mu.Unlock()
	c.Stop("n3")
	l = c.Leader()
	for deadline := time.Now().Add(1500 * time.Millisecond); time.Now().Before(deadline); {
		c.Propose(l, "b") // the remaining members continue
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
