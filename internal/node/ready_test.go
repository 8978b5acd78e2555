package node_test

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// Each reason for which clients should not use a peer.
func TestReadiness(t *testing.T) {
	t.Parallel()
	type facts struct {
		s                                       cluster.Status
		draining, sealed, unaudited, noIdentity bool
	}
	for _, c := range []struct {
		want string
		what func(*facts)
	}{
		{"", func(*facts) {}},
		{"", func(f *facts) { f.s.State, f.s.SinceLeaderContact = cluster.StateLeader, 0 }},
		{"", func(f *facts) { f.s.UnappliedEntries = node.ReadyLag }},
		{"not ready: lagging behind the leader", func(f *facts) { f.s.UnappliedEntries = node.ReadyLag + 1 }},
		{"not ready: no leader", func(f *facts) { f.s.Leader = "" }},
		{"not ready: no leader", func(f *facts) { f.s.State = cluster.StateCandidate }},
		{"not ready: no recent contact with the leader", func(f *facts) { f.s.SinceLeaderContact = time.Second + 1 }},
		{"not ready: no recent contact with the leader", func(f *facts) { f.s.SinceLeaderContact = -1 }},
		{"not ready: forming", func(f *facts) { f.s = cluster.Status{State: cluster.StateForming} }},
		{"not ready: removed", func(f *facts) { f.s.State = cluster.StateRemoved }},
		{"not ready: stopped", func(f *facts) { f.s.State = cluster.StateStopped }},
		{"not ready: draining", func(f *facts) { f.draining = true }},
		{"not ready: sealed", func(f *facts) { f.sealed = true }},
		{"not ready: audit log failed", func(f *facts) { f.unaudited = true }},
		{"not ready: no identity", func(f *facts) { f.noIdentity = true }},
	} {
		f := facts{s: cluster.Status{State: cluster.StateFollower, Leader: "a", SinceLeaderContact: time.Second}}
		c.what(&f)
		got := ""
		if err := node.Readiness(f.s, f.draining, f.sealed, f.unaudited, f.noIdentity, time.Second); err != nil {
			got = err.Error()
		}
		if got != c.want {
			t.Errorf("%+v: %q, want %q", f, got, c.want)
		}
	}
}

// The probes of a cluster from its start to its end. The peers are alive all the time, even if
// little works. They are ready when they can serve clients.
func TestSlowProbes(t *testing.T) {
	t.Parallel()
	c := nodetest.New(t, nodetest.Options{Configure: func(i int, cfg *node.Config) {
		nodetest.WithMetrics(i, cfg)
		cfg.Audit.MaxFileBytes = 1 // one file per record, so that a missing directory is noticed at once
	}})
	probes := func(what string, i, ready int, why string) {
		t.Helper()
		nodetest.Eventually(t, what, func() error {
			if got, said := nodetest.FetchFromMetricsPort(t, c, i, "/livez"); got != http.StatusOK || said != "ok\n" {
				t.Fatalf("%s: not alive: %d %s", what, got, said)
			}
			if got, said := nodetest.FetchFromMetricsPort(t, c, i, "/readyz"); got != ready || said != why+"\n" {
				return fmt.Errorf("%d %s", got, said)
			}
			return nil
		})
	}
	c.WaitLeader()
	for i := range 3 {
		probes("without a root key", i, http.StatusServiceUnavailable, "not ready: sealed")
	}
	c.Bootstrap()
	for i := range 3 {
		probes("in service", i, http.StatusOK, "ok")
	}

	// Without an audit log there are no answers and no clients, until the log can be written again.
	audit := c.DataDir(0) + "/audit"
	if err := os.Rename(audit, audit+".away"); err != nil {
		t.Fatal(err)
	}
	one, short := c.Client(nodetest.RolePath("superuser"), 0), func() context.Context {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		t.Cleanup(cancel)
		return ctx
	}
	if _, _, err := one.Get(short(), "a", 0); secret.CodeOf(err) != secret.CodeUnavailable {
		t.Errorf("without an audit log: %v", err)
	}
	probes("without an audit log", 0, http.StatusServiceUnavailable, "not ready: audit log failed")
	if s := nodetest.Scrape(t, c, 0); s["spike_audit_failed"] != 1 || s["spike_audit_failures_total"] < 1 ||
		s["spike_core_ready"] != 0 {
		t.Errorf("failed %v, failures %v, ready %v",
			s["spike_audit_failed"], s["spike_audit_failures_total"], s["spike_core_ready"])
	}
	if err := os.Rename(audit+".away", audit); err != nil {
		t.Fatal(err)
	}
	nodetest.Eventually(t, "it answers again", func() error {
		if _, _, err := one.Get(short(), "a", 0); secret.CodeOf(err) != secret.CodeNotFound {
			return err
		}
		return nil
	})
	probes("with its audit log", 0, http.StatusOK, "ok")

	// After a restart without Keepers, the peer is alive but not ready.
	for i := range 3 {
		c.StopKeeper(i)
	}
	c.Stop(1)
	c.Start(1)
	probes("without Keepers", 1, http.StatusServiceUnavailable, "not ready: sealed")
	if s := nodetest.Scrape(t, c, 1); s["spike_core_unsealed"] != 0 {
		t.Error("it says that it is unsealed")
	}
	// A single peer of three has no leader. A restart would not help.
	c.Stop(1)
	c.Stop(2)
	probes("without a majority", 0, http.StatusServiceUnavailable, "not ready: no leader")
}

// A peer whose Raft cannot continue is not alive.
func TestLivenessEnds(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Configure: nodetest.WithMetrics})
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	c.Node(0).ProposeUnknownLevel(ctx)
	nodetest.Eventually(t, "it is not alive", func() error {
		if got, said := nodetest.FetchFromMetricsPort(t, c, 0, "/livez"); got != http.StatusServiceUnavailable ||
			said != "the Raft loop is stalled\n" {
			return fmt.Errorf("%d %s", got, said)
		}
		return nil
	})
	if got, said := nodetest.FetchFromMetricsPort(t, c, 0, "/readyz"); got != http.StatusServiceUnavailable ||
		said != "not ready: stopped\n" {
		t.Errorf("%d %s", got, said)
	}
}
