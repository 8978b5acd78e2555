package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
)

func TestFormProposeReadRestart(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.SteadyTiming
	c.StartAll()
	c.Leader()
	for i, p := range c.Peers {
		want := fmt.Sprintf("from %s", p.ID)
		r := c.Propose(c.Nodes[p.ID], want)
		if got := string(r.Data); got != fmt.Sprintf("%d:%s", i+1, want) || r.Index == 0 || r.Term == 0 {
			t.Errorf("proposed at %s: %+v", p.ID, r)
		}
		for _, q := range c.Peers {
			ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
			index, err := c.Nodes[q.ID].WaitRead(ctx)
			cancel()
			if err != nil || index < r.Index || !c.Journals[q.ID].Has(want) {
				t.Errorf("written at %s, read at %s: index %d of %d, %v", p.ID, q.ID, index, r.Index, err)
			}
		}
	}
	before := c.WaitInSync()
	id, inc, ok := c.Nodes["n2"].Identity()
	if !ok || inc != 1 {
		t.Fatal("no identity")
	}
	c.StopAll()
	c.StartAll()
	c.Leader()
	if id2, _, _ := c.Nodes["n2"].Identity(); id2 != id {
		t.Error("identity changed over a restart")
	}
	if _, err := c.Nodes["n1"].WaitRead(context.Background()); err != nil {
		t.Fatal(err)
	}
	c.Propose(c.Nodes["n3"], "after")
	if after := c.WaitInSync(); len(after) != len(before)+1 {
		t.Errorf("after a restart: %q, before %q", after, before)
	}
}

func TestSinglePeerFormsCluster(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "only")
	c.StartAll()
	n := c.Leader()
	c.Propose(n, "x")
	if _, err := n.WaitRead(context.Background()); err != nil {
		t.Fatal(err)
	}
	c.StopAll()
	if _, err := n.Propose(t.Context(), []byte("late")); !errors.Is(err, cluster.ErrStopped) {
		t.Errorf("a proposal to a stopped peer: %v", err)
	}
	c.StartAll()
	if _, err := c.Nodes["only"].WaitRead(context.Background()); err != nil {
		t.Fatal(err)
	}
	if !c.Journals["only"].Has("x") {
		t.Error("lost a write over a restart")
	}
}

func TestConfigIsChecked(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2")
	for name, spoil := range map[string]func(*cluster.Config){
		"not in its list": func(c *cluster.Config) { c.ID = "n9" },
		"an id twice":     func(c *cluster.Config) { c.InitialVoters = append(c.InitialVoters, c.InitialVoters[0]) },
		"an address twice": func(c *cluster.Config) {
			c.InitialVoters = append(c.InitialVoters, cluster.Peer{ID: "n3", Address: c.InitialVoters[0].Address})
		},
		"an id with slash": func(c *cluster.Config) {
			c.InitialVoters = append(c.InitialVoters, cluster.Peer{ID: "a/b", Address: "x:1"})
		},
		"no directory": func(c *cluster.Config) { c.Dir = "" },
	} {
		cfg := c.Config("n1")
		cfg.InitialVoters = append([]cluster.Peer(nil), cfg.InitialVoters...)
		spoil(&cfg)
		if n, err := cluster.Start(context.Background(), cfg); err == nil {
			t.Errorf("%s: accepted", name)
			_ = n.Shutdown(context.Background())
		}
	}
}

// A change of the members fails when the configuration that it is based on is no longer the newest.
func TestChangeOfAnOldConfigurationIsRejected(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1")
	c.StartAll()
	l := c.Leader()
	must(t, l.AddLearner(clustertest.Context(t), "n2", c.NewAddress("n2")))
	c.Propose(l, "a")
	log := l.MembershipLog()
	index, _, err := log.ConfigurationIndex()
	must(t, err)
	if err := log.ChangeConfiguration(clustertest.Context(t), raft.AddNonvoter,
		raft.Server{ID: "late", Address: "127.0.0.1:1"},
		index-1); !errors.Is(err, cluster.ErrChangeInProgress) {
		t.Errorf("on an old configuration: %v", err)
	}
	must(t, l.TakeSnapshot()) // a snapshot also has the index
	if again, _, err := log.ConfigurationIndex(); err != nil || again != index {
		t.Errorf("index %d, then %d (%v)", index, again, err)
	}
}
