package cluster_test

import (
	"errors"
	"testing"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
)

// A voter that is down does not get leadership, neither by name nor as the voter with the longest
// log. The leader keeps all its abilities. A voter that has just come back can get leadership.
func TestSlowTransferToAPeerThatIsDown(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.SteadyTiming
	c.StartAll()
	l := c.Leader()
	down := c.Follower()
	id := down.ID()
	c.Propose(l, "before")
	c.WaitInSync()
	c.Stop(id)
	for range 20 { // the leader contacts the silent peer less and less often
		c.Propose(l, "while it is down")
	}
	term := l.Status().Term
	if err := l.RequestLeaderTransfer(t.Context(), id); !errors.Is(err, cluster.ErrTransferTargetNotReady) {
		t.Errorf("to a peer that is down: %v", err)
	}
	if s := l.Status(); s.State != cluster.StateLeader || s.Term != term {
		t.Errorf("the leader is %s in term %d, and was in %d", s.State, s.Term, term)
	}
	c.Propose(l, "at once")

	c.Start(id)
	eventually(t, "it answers", func() bool { return c.Nodes[id].Status().Leader != "" })
	if err := l.RequestLeaderTransfer(t.Context(), id); err != nil &&
		!errors.Is(err, cluster.ErrTransferTargetNotReady) {
		t.Errorf("to a peer that has just come back: %v", err)
	}
	c.Propose(c.Leader(), "at once, too")

	l = c.Leader()
	down = c.Follower()
	c.Stop(down.ID())
	must(t, l.RequestLeaderTransfer(t.Context(), ""))
	if now := c.Leader().ID(); now == l.ID() || now == down.ID() {
		t.Errorf("%s leads after %s handed over, and %s is down", now, l.ID(), down.ID())
	}
}
