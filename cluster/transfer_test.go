package cluster

import (
	"errors"
	"testing"
)

// A voter that is down does not get leadership, neither by name nor as the voter with the longest
// log. The leader keeps all its abilities. A voter that has just come back can get leadership.
func TestSlowTransferToAPeerThatIsDown(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = steady
	c.startAll()
	l := c.leader()
	down := c.follower()
	id := down.cfg.ID
	c.propose(l, "before")
	c.same()
	c.stop(id)
	for range 20 { // the leader contacts the silent peer less and less often
		c.propose(l, "while it is down")
	}
	term := l.Status().Term
	if err := l.RequestTransfer(t.Context(), id); !errors.Is(err, ErrTransferTargetNotReady) {
		t.Errorf("to a peer that is down: %v", err)
	}
	if s := l.Status(); s.State != StateLeader || s.Term != term {
		t.Errorf("the leader is %s in term %d, and was in %d", s.State, s.Term, term)
	}
	c.propose(l, "at once")

	c.start(id)
	eventually(t, "it answers", func() bool { return c.nodes[id].Status().Leader != "" })
	if err := l.RequestTransfer(t.Context(), id); err != nil && !errors.Is(err, ErrTransferTargetNotReady) {
		t.Errorf("to a peer that has just come back: %v", err)
	}
	c.propose(c.leader(), "at once, too")

	l = c.leader()
	down = c.follower()
	c.stop(down.cfg.ID)
	must(t, l.RequestTransfer(t.Context(), ""))
	if now := c.leader().cfg.ID; now == l.cfg.ID || now == down.cfg.ID {
		t.Errorf("%s leads after %s handed over, and %s is down", now, l.cfg.ID, down.cfg.ID)
	}
}
