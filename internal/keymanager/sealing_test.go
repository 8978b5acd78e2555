package keymanager_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// wantSealedError checks that the single peer of cl serves no request that needs keys.
func wantSealedError(t *testing.T, cl *client.Client) {
	t.Helper()
	short, cancel := context.WithTimeout(ctx, 300*time.Millisecond)
	defer cancel()
	if _, _, err := cl.Get(short, "a/b", 0); err == nil {
		t.Error("a sealed peer served a secret")
	}
	if _, err := cl.Put(short, "a/b", map[string]string{"v": "y"}, nil); err == nil {
		t.Error("a sealed peer took a secret")
	}
	if err := cl.RotateKeys(short); err == nil {
		t.Error("a sealed peer rotated keys")
	}
}

// A sealed cluster stays sealed. This includes a peer that restarts while all Keepers have
// their shares. Only an operator can unseal it.
func TestSealOutlastsRestarts(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, super, "a/b", "x")
	var each []*client.Client
	for i := range 3 {
		each = append(each, c.Client(nodetest.RolePath("superuser"), i))
	}
	if err := c.Client(nodetest.RolePath("admin")).Seal(ctx, ""); secret.CodeOf(err) != secret.CodeDenied {
		t.Fatal("an admin sealed the cluster:", err)
	}
	follower := (c.WaitLeader() + 1) % 3
	for range 2 { // the second time, it is already sealed
		if err := each[follower].Seal(ctx, ""); err != nil {
			t.Fatal(err)
		}
	}
	for i := range 3 {
		wantSealedError(t, each[i])
		c.Stop(i)
		c.Start(i)
		nodetest.Eventually(t, "the peer knows that the cluster is sealed", func() error {
			for _, p := range c.Node(i).Status(ctx).Peers {
				if p.ID == c.Node(i).Health().Peer && p.Sealed &&
					strings.Contains(p.Reason, "an operator sealed the cluster") {
					return nil
				}
			}
			return errors.New("it does not say so")
		})
		wantSealedError(t, each[i])
	}
	share := types.SubmitShareRequest{Index: 1, Share: make([]byte, 32)}
	if _, err := c.Client(nodetest.RolePath("restore")).Restore(ctx,
		share); nodetest.ErrorReason(err) != "operator_sealed" {
		t.Error("a recovery share at a sealed cluster:", err)
	}
	if err := super.Unseal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	c.WaitReady()
	for _, cl := range each {
		if v := nodetest.Get(t, cl, "a/b"); v != "x" {
			t.Errorf("read %q", v)
		}
	}
}

// One peer is sealed individually. The other peers serve and lead. The peer stays sealed after
// its own restarts and after an unsealing of the cluster.
func TestSealOfOnePeer(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, super, "a/b", "x")
	leader := c.WaitLeader()
	id := c.Node(leader).Health().Peer
	alone := c.Client(nodetest.RolePath("superuser"), leader)
	if err := super.Seal(ctx, "nobody"); secret.CodeOf(err) != secret.CodeNotFound {
		t.Fatal("sealed a peer that is not there:", err)
	}
	if err := super.Seal(ctx, id); err != nil {
		t.Fatal(err)
	}
	wantSealedError(t, alone)
	nodetest.Eventually(t, "another peer leads", func() error {
		if c.WaitLeader() == leader {
			return errors.New("a peer without keys leads on")
		}
		return nil
	})
	var others []int
	for i := range 3 {
		if i != leader {
			others = append(others, i)
		}
	}
	rest := c.Client(nodetest.RolePath("superuser"), others...)
	nodetest.Put(t, rest, "a/c", "y")

	c.Stop(leader)
	c.Start(leader)
	if err := rest.Unseal(ctx, ""); err != nil { // unseals the cluster, which is not sealed
		t.Fatal(err)
	}
	nodetest.Eventually(t, "the peer follows and says why it is sealed", func() error {
		for _, p := range c.Node(others[0]).Status(ctx).Peers {
			if p.ID == id && p.Reachable && p.Sealed && strings.Contains(p.Reason, "an operator sealed this peer") {
				return nil
			}
		}
		return errors.New("it does not say so")
	})
	wantSealedError(t, alone)
	if err := rest.Unseal(ctx, id); err != nil {
		t.Fatal(err)
	}
	c.WaitReady()
	if v := nodetest.Get(t, alone, "a/c"); v != "y" {
		t.Errorf("read %q", v)
	}
}

// A peer is repeatedly sealed while it unseals. It never ends up with keys.
func TestPeerSealRacesWithUnseal(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, super, "a/b", "x")
	id := c.Node(0).Health().Peer
	for range 30 {
		if err := super.Unseal(ctx, id); err != nil {
			t.Fatal(err)
		}
		if err := super.Seal(ctx, id); err != nil {
			t.Fatal(err)
		}
		if !c.Node(0).Health().Sealed {
			t.Fatal("the peer has keys after its seal was acknowledged")
		}
	}
	wantSealedError(t, super)
	if err := super.Unseal(ctx, id); err != nil {
		t.Fatal(err)
	}
	c.WaitReady()
	if v := nodetest.Get(t, super, "a/b"); v != "x" {
		t.Errorf("read %q", v)
	}
}

// Keys in flight to a peer when it was sealed individually do not stay in its memory.
func TestSealOfOnePeerDropsLateKeys(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	super := c.Client(nodetest.RolePath("superuser"))
	if err := super.Seal(ctx, "nexus-3"); err != nil {
		t.Fatal(err)
	}
	n := c.Node(2)
	// the peer may drop them at the same time
	nodetest.Eventually(t, "keys come", func() error { return n.UnsealFromKeepers(ctx) })
	n.TriggerUnseal()
	nodetest.Eventually(t, "the keys are gone", func() error {
		if n.HasKeys() {
			return errors.New("they are here")
		}
		return nil
	})
}
