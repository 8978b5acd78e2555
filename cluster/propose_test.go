package cluster_test

import (
	"context"
	"errors"
	"testing"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
)

// The leader checks a proposal from another peer like its own: the cluster, the size and the number
// of commands. When it refuses a message, it proposes no part of it.
func TestForwardedProposalsAreChecked(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Propose(c.Follower(), "before")
	many := make([][]byte, raftfsm.MaxCommandsPerEntry+1)
	for i := range many {
		many[i] = []byte("many")
	}
	for name, tc := range map[string]struct {
		scope    func(*peerpb.Scope) *peerpb.Scope
		commands [][]byte
		want     peerpb.Outcome
	}{
		"another cluster": {func(s *peerpb.Scope) *peerpb.Scope {
			s.ClusterId = make([]byte, 16)
			return s
		}, [][]byte{[]byte("foreign")}, peerpb.Outcome_OUTCOME_NOT_PROPOSED},
		"another incarnation": {func(s *peerpb.Scope) *peerpb.Scope {
			s.Incarnation++
			return s
		}, [][]byte{[]byte("foreign")}, peerpb.Outcome_OUTCOME_NOT_PROPOSED},
		"no cluster": {
			func(*peerpb.Scope) *peerpb.Scope { return nil },
			[][]byte{[]byte("foreign")},
			peerpb.Outcome_OUTCOME_NOT_PROPOSED,
		},
		"too large": {
			nil,
			[][]byte{[]byte("small"), make([]byte, c.Leader().Config().MaxCommandBytes+1)},
			peerpb.Outcome_OUTCOME_TOO_LARGE,
		},
		"too many": {nil, many, peerpb.Outcome_OUTCOME_TOO_LARGE},
		"good":     {nil, [][]byte{[]byte("good")}, peerpb.Outcome_OUTCOME_APPLIED},
	} {
		// The same peer must lead during the whole query. On a busy machine, leaders change.
		eventually(t, name, func() bool {
			l, f := c.Leader(), c.Follower()
			term := l.Status().Term
			conn, err := f.Mux().ControlConn(l.ID())
			must(t, err)
			scope := f.Membership().ClusterScope()
			if tc.scope != nil {
				scope = tc.scope(scope)
			}
			resp, err := peerpb.NewPeerClient(conn).Propose(context.Background(),
				&peerpb.ProposeRequest{Scope: scope, Commands: tc.commands})
			if s := l.Status(); s.State != cluster.StateLeader || s.Term != term {
				return false
			}
			if err != nil || len(resp.GetResults()) != len(tc.commands) {
				t.Errorf("%s: %d answers, %v", name, len(resp.GetResults()), err)
				return true
			}
			for _, r := range resp.GetResults() {
				if r.GetOutcome() != tc.want {
					t.Errorf("%s: %v, want %v", name, r.GetOutcome(), tc.want)
				}
			}
			return true
		})
	}
	f := c.Follower()
	c.Propose(f, "after")
	for _, got := range c.WaitInSync() {
		if got != "before" && got != "good" && got != "after" {
			t.Errorf("applied %.20q", got)
		}
	}
}

// Without a leader, clients keep trying. Proposals that they gave up must not stay in memory.
func TestCanceledProposalsLeaveTheQueue(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Start("n1")
	n := c.Nodes["n1"]
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	for range 4 * raftfsm.MaxCommandsPerEntry {
		if _, err := n.Propose(ctx, []byte("given up")); !errors.Is(err, cluster.ErrNoLeader) {
			t.Fatal(err)
		}
	}
	if kept, queued, bytes := n.QueueSize(); kept > 2*raftfsm.MaxCommandsPerEntry || queued != 0 || bytes != 0 {
		t.Errorf("%d proposals are kept; %d wait, with %d bytes", kept, queued, bytes)
	}
}
