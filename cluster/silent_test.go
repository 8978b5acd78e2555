package cluster_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
)

// A leader falls silent, and another one takes over. A follower stops waiting for the previous
// leader's answers. The outcome of the forwarded proposals is then unknown, and later proposals are
// not delayed.
func TestUnresponsiveLeaderDoesNotBlockProposals(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		clustertest.SteadyTiming(id, cfg)
		cfg.Timing.RequestTimeout = time.Hour
	}
	c.StartAll()
	old := c.Leader()
	hold := make(chan struct{})
	sm := c.Journals[old.ID()]
	sm.HoldApply(hold) // this leader takes proposals, and never answers
	defer close(hold)

	follower := c.Follower()
	answers := make(chan error, 2*cluster.MaxBatchesInFlight)
	for range cap(answers) {
		go func() {
			_, err := follower.Propose(context.Background(), []byte("forwarded"))
			answers <- err
		}()
	}
	eventually(t, "the leader has something that it does not answer", func() bool {
		return old.Status().LastIndex > old.AppliedIndex() && c.Journals[follower.ID()].Has("forwarded")
	})
	must(t, old.TransferLeadership(t.Context(), ""))
	for range cap(answers) {
		select {
		case err := <-answers:
			if err != nil && !errors.Is(err, cluster.ErrUnknownOutcome) {
				t.Error(err)
			}
		case <-time.After(time.Minute):
			t.Fatal("a proposal waits for the peer that led")
		}
	}
}
