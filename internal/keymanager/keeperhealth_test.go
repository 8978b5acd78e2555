package keymanager_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

func checkHealthyKeepers(cl *client.Client, good int) error {
	a, err := cl.VerifyKeepers(ctx)
	if err == nil && a.VerifiedKeepers != good {
		err = fmt.Errorf("%d are good: %+v", a.VerifiedKeepers, a.Keepers)
	}
	return err
}

// Each unsealed peer makes the Keepers prove their shares. A sealed peer says that it cannot.
// All peers report which identities asked the Keepers.
func TestSlowKeepersProveTheirShares(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	for i := range 3 {
		cl := c.Client(nodetest.RolePath("operator"), i)
		nodetest.Eventually(t, "all are proven", func() error { return checkHealthyKeepers(cl, 3) })
	}
	if err := checkHealthyKeepers(c.Client("/workload/web"), 3); secret.CodeOf(err) != secret.CodeDenied {
		t.Errorf("a workload: %v", err)
	}
	c.StopKeeper(2)
	cl := c.Client(nodetest.RolePath("admin"))
	a, err := cl.VerifyKeepers(ctx)
	if err != nil || a.VerifiedKeepers != 2 || a.Keepers[2].Health != "unreachable" ||
		a.Keepers[2].LastContact == nil ||
		a.Keepers[2].LastContact.IsZero() {
		t.Fatalf("%+v, %v", a, err)
	}
	if a, err = cl.Keepers(ctx); err != nil || len(a.ShareSet) != 32 || a.Shares != 3 || a.Threshold != 2 {
		t.Fatalf("%+v, %v", a, err)
	}
	for _, k := range a.Keepers[:2] {
		asked := map[string]bool{}
		for _, q := range k.Callers {
			asked[strings.TrimPrefix(q.Peer, "spiffe://"+nodetest.TrustDomain+"/spike/nexus/")+" "+q.Op] = q.Count > 0
		}
		if k.Started == nil || k.Version == "" || len(k.Shares) != 1 || k.Shares[0].Set != a.ShareSet ||
			!k.Shares[0].Current || !asked["nexus-1 prove"] || !asked["nexus-2 prove"] || !asked["nexus-3 prove"] {
			t.Errorf("%+v", k)
		}
	}
	c.StartKeeper(2)
	nodetest.Eventually(t, "all are proven", func() error { return checkHealthyKeepers(cl, 3) })
}

// A script has the Keepers verified in a loop, more often than they answer one peer. They stay
// good, and a Keeper that restarts meanwhile gets its share again.
func TestSlowKeepersVerifiedInALoop(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	cl := c.Client(nodetest.RolePath("operator"))
	nodetest.Eventually(t, "all are proven", func() error { return checkHealthyKeepers(cl, 3) })
	for began, n := time.Now(), 0; n < 300 && time.Since(began) < 4*time.Second; n++ {
		if err := checkHealthyKeepers(cl, 3); err != nil {
			t.Fatalf("check %d: %v", n, err)
		}
	}
	c.StopKeeper(2)
	c.StartKeeper(2)
	nodetest.Eventually(t, "all are proven again", func() error { return checkHealthyKeepers(cl, 3) })
}

// A peer without keys cannot check any proof. It says so, and reports what the Keepers claim.
func TestSlowSealedPeerCannotVerifyKeepers(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	cl := c.Client(nodetest.RolePath("superuser"))
	nodetest.Eventually(t, "all are proven", func() error { return checkHealthyKeepers(cl, 3) })
	writeRecovery(t, c) // ends another alarm
	if err := cl.Seal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	short, cancel := context.WithTimeout(ctx, time.Second) // the client retries until another peer has keys
	defer cancel()
	_, err := cl.VerifyKeepers(short)
	if secret.CodeOf(err) != secret.CodeSealed || !strings.Contains(err.Error(), "unsealed") {
		t.Errorf("verify: %v", err)
	}
	a, err := cl.Keepers(ctx)
	if err != nil || a.VerifiedKeepers != 0 || a.Keepers[0].Health != "held" {
		t.Errorf("%+v, %v", a, err)
	}
	if s := c.Node(0).Status(ctx); len(s.Alarms) != 0 || s.Keepers[0].Health != "held" {
		t.Errorf("all say that they hold their shares: %+v", s)
	}
}

// Fewer good Keepers than one above the threshold cause an alarm, which lasts as long as the
// problem.
func TestSlowAlarmForFewKeepers(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	writeRecovery(t, c)
	alarm := func(words string) func() error {
		return func() error {
			s := c.Node(0).Status(ctx)
			switch {
			case words == "" && len(s.Alarms) == 0:
				return nil
			case words != "" && len(s.Alarms) == 1 && s.Alarms[0].Kind == "keepers-few" &&
				strings.Contains(s.Alarms[0].Detail, words) && !s.Alarms[0].Since.IsZero():
				return nil
			}
			return fmt.Errorf("%+v", s.Alarms)
		}
	}
	nodetest.Eventually(t, "no alarm while all are good", alarm(""))
	c.StopKeeper(0)
	nodetest.Eventually(t, "an alarm", alarm("if one more fails, a peer that restarts stays sealed"))
	since := c.Node(0).Status(ctx).Alarms[0].Since
	c.StopKeeper(1)
	nodetest.Eventually(t, "a worse one", alarm("a peer that restarts stays sealed; do not restart any peer"))
	if again := c.Node(0).Status(ctx).Alarms[0].Since; !again.Equal(since) {
		t.Errorf("it began at %s, and then at %s", since, again)
	}
	c.StartKeeper(0)
	c.StartKeeper(1)
	nodetest.Eventually(t, "its end", alarm(""))
}

// If every share is needed, the alarm says that it will stay.
func TestAlarmWhereEveryShareIsNeeded(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1})
	writeRecovery(t, c)
	nodetest.Eventually(t, "the alarm", func() error {
		if s := c.Node(0).Status(ctx); len(s.Alarms) != 1 ||
			!strings.Contains(s.Alarms[0].Detail, "every share is needed") {
			return fmt.Errorf("%+v", s.Alarms)
		}
		return nil
	})
}

// Frequent requests for the status do not make the Keepers refuse requests.
func TestStatusDoesNotOverloadKeepers(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	cl := c.Client(nodetest.RolePath("superuser"))
	nodetest.Eventually(t, "all are proven", func() error { return checkHealthyKeepers(cl, 3) })
	for range 300 {
		for _, k := range c.Node(0).Status(ctx).Keepers {
			if k.Health != "good" {
				t.Fatalf("%+v", k)
			}
		}
	}
	a, err := cl.Keepers(ctx)
	if err != nil {
		t.Fatal(err)
	}
	for _, k := range a.Keepers {
		for _, q := range k.Callers {
			if q.Refused > 0 || q.Op == "prove" && q.Count > 150 {
				err = errors.Join(err, fmt.Errorf("%s: %+v", k.Name, q))
			}
		}
	}
	if err != nil {
		t.Error(err)
	}
}

// Keepers give shares to the members of their cluster only, and learn of new members and of removed
// ones.
func TestKeepersServeMembersOnly(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	at, id, address := c.StartJoiningPeer()
	joining := c.KeeperClient(0, "/spike/nexus/"+id)
	held, err := joining.ListShares(ctx)
	if err != nil || len(held) != 1 {
		t.Fatal(held, err)
	}
	if _, err := joining.FetchShare(ctx, held[0]); !errors.Is(err, seal.ErrPeerNotAllowed) {
		t.Errorf("a peer got a share before it was a member: %v", err)
	}
	su := c.Client(nodetest.RolePath("superuser"), 0)
	if err := su.AddMember(ctx, id, address); err != nil {
		t.Fatal(err)
	}
	nodetest.Eventually(t, "the new member is unsealed", func() error {
		if h := c.Node(at).Health(); h.Sealed {
			return fmt.Errorf("%+v", h)
		}
		return nil
	})
	nodetest.Eventually(t, "it is removed", func() error { return su.RemoveMember(ctx, id) })
	nodetest.Eventually(t, "Keepers refuse it", func() error {
		share, err := joining.FetchShare(ctx, held[0])
		if !errors.Is(err, seal.ErrPeerNotAllowed) {
			return fmt.Errorf("%d bytes, %w", len(share), err)
		}
		return nil
	})
}

// Operators seal the cluster during an intrusion. A peer that they remove then must lose its shares, too.
func TestRemovalReachesTheKeepersOfASealedCluster(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Keepers: 1})
	su, k := c.Client(nodetest.RolePath("superuser"), 0), c.KeeperClient(0, "/spike/nexus/intruder")
	held, err := k.ListShares(ctx)
	if err != nil || len(held) != 1 {
		t.Fatal(held, err)
	}
	awaitProof := func(want error) {
		t.Helper()
		nodetest.Eventually(t, "the Keeper knows the members", func() error {
			if _, err := k.ProveShare(ctx, held[0], [32]byte{}); !errors.Is(err, want) {
				return fmt.Errorf("%v, not %v", err, want)
			}
			return nil
		})
	}
	nodetest.Eventually(t, "it is added", func() error { return su.AddMember(ctx, "intruder", "127.0.0.1:1") })
	awaitProof(nil)
	clitest.Run(t, c, "operator", "seal", "--yes")
	nodetest.Eventually(t, "it is removed", func() error { return su.RemoveMember(ctx, "intruder") })
	awaitProof(seal.ErrPeerNotAllowed)
}

// A recovery is undone after the recovered peer has told all Keepers its members. The peer that was
// left out still gets its keys. In TestSlowStates of package cli, timing decides whether the Keepers were told.
func TestSlowUndoneRecoveryGetsItsKeys(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 2})
	nodetest.Put(t, c.Client(nodetest.RolePath("superuser")), "kept", "x")
	goOnFrom := func(i int, mistaken bool) *client.Client {
		t.Helper()
		c.Stop(0)
		c.Stop(1)
		if _, _, err := node.RecoverAsSolePeer(ctx, node.RecoverOptions{
			DataDir:          c.DataDir(i),
			AdvertiseAddress: c.PeerAddress(i),
			AllowSuperseded:  mistaken,
		}); err != nil {
			t.Fatal(err)
		}
		c.Start(i)
		c.WaitReady()
		return c.Client(nodetest.RolePath("superuser"), i)
	}
	// A Keeper that serves this new member has the members of the recovered cluster.
	if err := goOnFrom(1, false).AddMember(ctx, "witness", "127.0.0.1:1"); err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		k := c.KeeperClient(i, "/spike/nexus/witness")
		nodetest.Eventually(t, "the Keeper knows of the recovery", func() error {
			held, err := k.ListShares(ctx)
			if err == nil {
				_, err = k.FetchShare(ctx, held[len(held)-1])
			}
			return err
		})
	}
	c.Start(0)
	nodetest.Eventually(t, "the peer that was left out stops", func() error {
		if err := c.Node(0).Err(); !errors.Is(err, cluster.ErrIncarnationSuperseded) {
			return fmt.Errorf("its error is %v", err)
		}
		return nil
	})
	if v := nodetest.Get(t, goOnFrom(0, true), "kept"); v != "x" {
		t.Errorf("read %q", v)
	}
}
