package e2e

import (
	"context"
	"fmt"
	"os"
	"testing"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// faultCluster is a cluster of real programs in which a test causes faults.
type faultCluster struct {
	*harness.Cluster
	t testing.TB
}

func newFaultCluster(t testing.TB, o harness.Options) *faultCluster {
	t.Helper()
	dir, err := os.MkdirTemp("", "spike") // short, because socket paths have a limit
	if err != nil {
		t.Fatal(err)
	}
	o.Dir = dir
	if o.Binaries == "" {
		o.Binaries = bin
	}
	limit, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := harness.Start(limit, o)
	t.Cleanup(func() {
		c.Close()
		if t.Failed() {
			c.WriteLogTails(t.Output(), 4000)
		}
		os.RemoveAll(dir)
	})
	if err != nil {
		t.Fatal(err)
	}
	return &faultCluster{c, t}
}

func (c *faultCluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *faultCluster) client(path string, peers ...int) *client.Client {
	c.t.Helper()
	cl, done, err := c.Client(ctx, path, peers...)
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(done)
	return cl
}

func (c *faultCluster) eventually(what string, check func() error) {
	c.t.Helper()
	limit, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if err := harness.Poll(limit, check); err != nil {
		c.t.Fatalf("%s: %v", what, err)
	}
}

// leader waits for a leader that reports itself as the leader.
func (c *faultCluster) leader(cl *client.Client) (leader int) {
	c.t.Helper()
	c.eventually("a leader", func() error {
		s, err := status(cl)
		if err != nil {
			return err
		}
		for i := range c.Peers() {
			for _, p := range s.Peers {
				if p.ID == s.Leader && p.ID == harness.PeerName(i) && p.Reachable && p.State == "leader" {
					leader = i
					return nil
				}
			}
		}
		return fmt.Errorf("leader %q", s.Leader)
	})
	return leader
}
