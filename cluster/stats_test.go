package cluster_test

import (
	"context"
	"errors"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
)

// sampleCounts returns the number of observations in each histogram of n, by name.
func sampleCounts(t *testing.T, n *cluster.Node) map[string]uint64 {
	t.Helper()
	registry := prometheus.NewRegistry()
	for _, h := range n.Histograms() {
		registry.MustRegister(h)
	}
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	counts := map[string]uint64{}
	for _, f := range families {
		counts[f.GetName()] = f.GetMetric()[0].GetHistogram().GetSampleCount()
	}
	return counts
}

// The counters change with the events: proposals by outcome, rounds, applied entries, elections,
// snapshots.
func TestStatsCountProposalsAndElections(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.SteadyTiming
	c.StartAll()
	l, f := c.Leader(), c.Follower()
	before, there := f.Stats(), l.Stats()
	countsBefore := sampleCounts(t, f)
	for range 3 {
		c.Propose(f, "abc")
	}
	if _, err := f.Propose(context.Background(), make([]byte, f.Config().MaxCommandBytes+1)); !errors.Is(err,
		cluster.ErrMessageTooLarge) {
		t.Errorf("too large: %v", err)
	}
	if _, err := f.WaitRead(context.Background()); err != nil {
		t.Fatal(err)
	}
	s := f.Stats()
	if s.ProposalsApplied-before.ProposalsApplied != 3 || s.ProposedBytes-before.ProposedBytes != 9 ||
		s.ProposalsRefused != 0 || s.ProposalsOutcomeUnknown != 0 {
		t.Errorf("proposals: %+v, before %+v", s, before)
	}
	const proposals, rounds, entries = "spike_raft_proposal_seconds", "spike_raft_read_round_seconds", "spike_raft_" +
		"apply_seconds"
	if counts := sampleCounts(t, f); counts[proposals]-countsBefore[proposals] != 3 ||
		counts[rounds] <= countsBefore[rounds] || counts[entries] <= countsBefore[entries] {
		t.Errorf("histograms: %v, before %v", counts, countsBefore)
	}
	if now := l.Stats(); now.ProposalsApplied != there.ProposalsApplied || now.Elections == 0 ||
		now.LeaderChanges == 0 ||
		s.LeaderChanges == 0 {
		t.Errorf("the leader: %+v, before %+v", now, there)
	}
	if err := l.TakeSnapshot(); err != nil {
		t.Fatal(err)
	}
	if taken := l.Stats().SnapshotsTaken; taken.Count != 1 || taken.LastBytes <= 0 || taken.LastDuration <= 0 {
		t.Errorf("taken: %+v", taken)
	}

	// Only the leader can tell how many voters may fail, from the voters that answer it.
	if n, err := l.FailureTolerance(); n != 1 || err != nil {
		t.Errorf("of three: %d, %v", n, err)
	}
	if _, err := f.FailureTolerance(); !errors.Is(err, cluster.ErrNoLeader) {
		t.Errorf("a follower: %v", err)
	}
	c.Stop(f.ID())
	if n, err := l.FailureTolerance(); n != 0 || err != nil {
		t.Errorf("of three, one down: %d, %v", n, err)
	}
	if err := l.CheckAlive(); err != nil {
		t.Errorf("the leader: %v", err)
	}
}

// A peer's lag counts the entries that a leader reported as committed, even those that the peer has
// not received.
func TestStatusReportsLag(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	f := c.Follower()
	c.Propose(f, "a")
	var s cluster.Status
	eventually(t, "told of what is committed, and no lag", func() bool {
		s = f.Status()
		heard := f.Transport().LeaderCommitIndex.Load()
		return s.UnappliedEntries == 0 && heard > 0 && heard >= s.CommitIndex && s.AppliedIndex > 0
	})
	f.Transport().LeaderCommitIndex.Store(s.CommitIndex + 7)
	if got := f.Status().UnappliedEntries; got != 7 {
		t.Errorf("7 entries away: %d", got)
	}
}
