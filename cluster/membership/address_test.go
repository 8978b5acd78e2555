package membership_test

import (
	"errors"
	"net"
	"slices"
	"testing"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
)

// moveAddress gives a stopped peer another address. The peer's own list has the new address from then on.
func moveAddress(c *clustertest.Cluster, id string) (address string) {
	c.T.Helper()
	address = c.NewAddress(id)
	delete(c.Joiners, id)
	c.Peers = slices.Clone(c.Peers) // other peers may have been started with the old list
	for i := range c.Peers {
		if c.Peers[i].ID == id {
			c.Peers[i].Address = address
		}
	}
	return address
}

// waitForAddresses waits until all committed configurations have the addresses of c.peers.
func waitForAddresses(c *clustertest.Cluster) {
	c.T.Helper()
	eventually(c.T, "the new addresses in every configuration", func() bool {
		for _, n := range c.Nodes {
			for _, m := range n.Status().Members {
				if m.Address != c.Address(m.ID) {
					return false
				}
			}
		}
		return true
	})
}

// All peers get new addresses at the same time, and each is started with the new addresses of all.
func TestSlowAllPeersMoveAtOnce(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.WaitInSync()
	for _, p := range c.Peers {
		c.Stop(p.ID)
	}
	for _, p := range c.Peers {
		moveAddress(c, p.ID)
	}
	c.StartAll()
	c.Propose(c.Leader(), "b")
	waitForAddresses(c)
	c.WaitInSync()
	if n := len(c.Nodes["n1"].Status().Members); n != 3 {
		t.Errorf("%d members", n)
	}
	for _, m := range c.Leader().Status().Members {
		if !m.Voter {
			t.Errorf("%s lost its vote", m.ID)
		}
	}
}

// The peers move one after the other, and the others are not reconfigured. They find a moved peer
// because it finds one of them. In the end, each configured address is out of date, except for a
// peer's own.
func TestSlowPeersMoveUnannounced(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	first := slices.Clone(c.Peers)
	own := map[string]string{}
	c.Configure = func(id string, cfg *cluster.Config) {
		cfg.InitialVoters = slices.Clone(first)
		for i := range cfg.InitialVoters {
			if a := own[id]; cfg.InitialVoters[i].ID == id && a != "" {
				cfg.InitialVoters[i].Address = a
			}
		}
	}
	c.StartAll()
	for i, p := range first {
		c.Leader()
		c.Stop(p.ID)
		own[p.ID] = moveAddress(c, p.ID)
		c.Start(p.ID)
		c.Propose(c.Leader(), string(rune('a'+i)))
		waitForAddresses(c)
	}
	c.WaitInSync()
	// Now all peers restart at once, at their current addresses. The log has these addresses.
	for _, p := range first {
		c.Stop(p.ID)
	}
	c.StartAll()
	c.Propose(c.Leader(), "at last")
	c.WaitInSync()
}

// A peer that announces a wrong address, or another peer's, changes nothing.
func TestMovesAreChecked(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	other := clustertest.New(t, "n1", "n2", "n3")
	other.CA = c.CA // same trust domain and ids, but another cluster
	nowhere := clustertest.Listen(t, "127.0.0.1:0")
	must(t, nowhere.Close())
	c.StartAll()
	other.StartAll()
	c.WaitInSync()
	other.Leader()
	// A busy machine may have no leader for a moment, so the query is repeated.
	answer := func(ask func() error) (err error) {
		eventually(t, "an answer of n1, leading", func() bool {
			makeLeader(c, "n1")
			err = ask()
			return !errors.Is(err, cluster.ErrNoLeader) && !errors.Is(err, cluster.ErrNotReady) &&
				!errors.Is(err, cluster.ErrUnknownOutcome)
		})
		return err
	}
	for _, x := range []struct {
		id, address string
		want, cause error
	}{
		{"n2", "name-that-is-not.invalid:1", cluster.ErrAddressUnreachable, nil},
		{"n2", nowhere.Addr().String(), cluster.ErrAddressUnreachable, nil},
		{"n2", c.Address("n3"), cluster.ErrMemberExists, nil},
		{"n2", other.Address("n3"), cluster.ErrAddressUnreachable, cluster.ErrWrongPeer},
		{"n2", other.Address("n2"), cluster.ErrAddressUnreachable, cluster.ErrForeignData},
		{"n2", "no port", cluster.ErrInvalidChange, nil},
		{"n9", c.Address("n2"), cluster.ErrUnknownPeer, nil},
	} {
		err := answer(func() error {
			return c.Nodes["n1"].Membership().UpdateAddress(clustertest.Context(t), x.id, x.address)
		})
		if !errors.Is(err, x.want) || x.cause != nil && !errors.Is(err, x.cause) {
			t.Errorf("%s to %s: %v, want %v, %v", x.id, x.address, err, x.want, x.cause)
		}
		var dns *net.DNSError
		if x.address == "name-that-is-not.invalid:1" && !errors.As(err, &dns) {
			t.Errorf("%v is not about the name", err)
		}
	}
	err := answer(func() error {
		return c.Nodes["n2"].Membership().UpdateAddress(clustertest.Context(t), "n3", nowhere.Addr().String())
	})
	if !errors.Is(err, cluster.ErrInvalidChange) {
		t.Errorf("n2 moved n3: %v", err)
	}
	waitForAddresses(c)
}

// A learner can move like any other peer, and stays without a vote.
func TestSlowLearnerMoves(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		if id == "n4" {
			cfg.AdvertiseAddress = c.Joiners[id]
		}
	}
	c.StartAll()
	l := c.Leader()
	must(t, l.AddLearner(clustertest.Context(t), "n4", c.NewAddress("n4")))
	c.Start("n4")
	c.Propose(l, "a")
	c.WaitInSync()
	c.Stop("n4")
	address := c.NewAddress("n4")
	c.Start("n4")
	c.Propose(l, "b")
	c.WaitInSync()
	for _, id := range []string{"n1", "n2", "n3"} {
		eventually(t, id+" knows where n4 is", func() bool {
			return slices.Contains(c.Nodes[id].Membership().Addresses("n4"), address)
		})
	}
	if voter, known := memberStatus(l, "n4"); voter || !known {
		t.Errorf("n4: member %t, voter %t", known, voter)
	}
}
