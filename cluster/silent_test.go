package cluster

import (
	"context"
	"errors"
	"testing"
	"time"
)

// A leader falls silent, and another one takes over. A follower stops waiting for the previous
// leader's answers. The outcome of the forwarded proposals is then unknown, and later proposals are
// not delayed.
func TestUnresponsiveLeaderDoesNotBlockProposals(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = func(id string, cfg *Config) {
		steady(id, cfg)
		cfg.Timing.RequestTimeout = time.Hour
	}
	c.startAll()
	old := c.leader()
	hold := make(chan struct{})
	sm := c.sms[old.cfg.ID]
	sm.mu.Lock()
	sm.hold = hold // this leader takes proposals, and never answers
	sm.mu.Unlock()
	defer close(hold)

	follower := c.follower()
	answers := make(chan error, 2*maxBatchesInFlight)
	for range cap(answers) {
		go func() {
			_, err := follower.Propose(context.Background(), []byte("forwarded"))
			answers <- err
		}()
	}
	eventually(t, "the leader has something that it does not answer", func() bool {
		return old.Status().LastIndex > old.Applied() && c.sms[follower.cfg.ID].has("forwarded")
	})
	must(t, old.TransferLeadership(t.Context(), ""))
	for range cap(answers) {
		select {
		case err := <-answers:
			if err != nil && !errors.Is(err, ErrUnknownOutcome) {
				t.Error(err)
			}
		case <-time.After(time.Minute):
			t.Fatal("a proposal waits for the peer that led")
		}
	}
}
