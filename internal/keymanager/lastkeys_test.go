package keymanager_test

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"

	"filippo.io/age"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/seal/recoveryfile"
)

// writeRecovery creates the recovery files and reports them to the cluster, like spikectl.
func writeRecovery(t *testing.T, c *nodetest.Cluster) {
	t.Helper()
	key, err := age.GenerateX25519Identity()
	if err != nil {
		t.Fatal(err)
	}
	cl := c.Client(nodetest.RolePath("recover"))
	files, err := cl.Recover(ctx, types.RecoverRequest{
		Recipients:        []string{key.Recipient().String()},
		AllowSingleHolder: true,
	})
	if err != nil {
		t.Fatal(err)
	}
	file, err := recoveryfile.Parse([]byte(files[0].Content))
	if err != nil {
		t.Fatal(err)
	}
	if err := cl.ConfirmRecoverySharesWritten(ctx, fmt.Sprintf("%x", file.ShareSetID)); err != nil {
		t.Fatal(err)
	}
}

// The last peers with keys keep them while too few Keepers could return them. Neither sealing
// the cluster, nor sealing each peer, nor a removal takes these keys. Recovery shares of the
// current set, or force, permit it.
func TestClusterProtectsLastCopyOfKeys(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, su, "a/b", "x")
	if !nodetest.HasAlarm(t, su, "recovery-missing") {
		t.Error("no alarm while people hold nothing that opens the cluster")
	}
	c.StopKeeper(0)
	c.StopKeeper(1)
	if err := su.Seal(ctx, ""); nodetest.ErrorReason(err) != "last_keys" ||
		!strings.Contains(err.Error(),
			"1 of 3 Keepers prove their shares now and 2 are needed (keeper-1 is unreachable") {
		t.Error("the cluster was sealed for ever:", err)
	}
	// Two peers are sealed at once, and each counts on the keys of the other.
	leader := c.WaitLeader()
	id := func(i int) string { return fmt.Sprintf("nexus-%d", i+1) }
	if err := su.Seal(ctx, id(leader)); err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	errs := make([]error, 2)
	for i := range errs {
		wg.Go(func() { errs[i] = su.Seal(ctx, id((leader+1+i)%3)) })
	}
	wg.Wait()
	if nodetest.ErrorReason(errs[0]) != "last_keys" && nodetest.ErrorReason(errs[1]) != "last_keys" {
		t.Fatal("both of the last peers with keys were sealed:", errs)
	}
	last := (leader + 1) % 3
	if errs[0] == nil {
		last = (leader + 2) % 3
	}
	if errs[0] != nil && errs[1] != nil { // both were refused
		if err := su.Seal(ctx, id((last+1)%3)); err != nil {
			t.Fatal(err)
		}
	}
	if err := su.Seal(ctx, id(last)); nodetest.ErrorReason(err) != "last_keys" {
		t.Error("the last peer with keys was sealed:", err)
	}
	if err := su.Seal(ctx, ""); nodetest.ErrorReason(err) != "last_keys" {
		t.Error("the cluster was sealed, at a peer without keys or with:", err)
	}
	if err := c.Client(nodetest.RolePath("superuser"), leader).Seal(ctx, ""); nodetest.ErrorReason(err) != "last_keys" {
		t.Error("the cluster was sealed through a peer without keys:", err)
	}
	if err := su.RemoveMember(ctx, id(last)); nodetest.ErrorReason(err) != "last_keys" {
		t.Error("the last peer with keys was removed:", err)
	}
	if v := nodetest.Get(t, c.Client(nodetest.RolePath("superuser"), last), "a/b"); v != "x" {
		t.Errorf("read %q", v)
	}

	writeRecovery(t, c)
	if nodetest.HasAlarm(t, su, "recovery-missing") {
		t.Error("the alarm goes on after recovery shares were written")
	}
	if err := su.Seal(ctx, ""); err != nil {
		t.Error("people could open the cluster again:", err)
	}
}

// A peer that is about to stop still has its keys, but will soon lose them. So another peer must not
// count on them when it drops its own. Until the peer stops, no operator may seal it either.
func TestKeysOfLeavingPeersCountAsLast(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.API.DrainGracePeriod = 0
	}})
	su := c.Client(nodetest.RolePath("superuser"))
	c.StopKeeper(0)
	c.StopKeeper(1)
	if err := su.Seal(ctx, "nexus-3"); err != nil {
		t.Fatal(err)
	}
	c.Node(0).PrepareShutdown(ctx)
	for _, asked := range []int{0, 2} {
		if err := c.Client(nodetest.RolePath("superuser"), asked).RemoveMember(ctx,
			"nexus-2"); nodetest.ErrorReason(err) != "last_keys" {
			t.Errorf("nexus-%d removed the last peer that keeps its keys: %v", asked+1, err)
		}
	}
	c.Node(1).PrepareShutdown(ctx)
	if err := c.Client(nodetest.RolePath("superuser"), 2).Seal(ctx, ""); nodetest.ErrorReason(err) != "last_keys" {
		t.Error("the cluster was sealed while the peers with keys leave:", err)
	}
	for _, id := range []string{"nexus-1", "nexus-2"} { // the peer is still leaving after a refusal
		if err := su.Seal(ctx, id); nodetest.ErrorReason(err) != "last_keys" {
			t.Errorf("%s was sealed: %v", id, err)
		}
	}
}

// A cluster with good Keepers may be sealed, and force seals it in any case.
func TestForcedSeal(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	su := c.Client(nodetest.RolePath("superuser"))
	for range 2 {
		if err := su.Seal(ctx, ""); err != nil {
			t.Fatal(err)
		}
	}
	if err := su.Unseal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	c.WaitReady()
	c.StopKeeper(0)
	c.StopKeeper(1)
	if err := su.Seal(ctx, "nexus-1"); nodetest.ErrorReason(err) != "last_keys" {
		t.Fatal(err)
	}
	if err := su.ForceSeal(ctx, "nexus-1"); err != nil {
		t.Fatal(err)
	}
	if !c.Node(0).Health().Sealed {
		t.Error("it has its keys")
	}
}

// After a rekey, the old recovery shares are useless, so the alarm is active again.
func TestRekeyRequiresNewRecoveryShares(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	su := c.Client(nodetest.RolePath("superuser"))
	writeRecovery(t, c)
	status, err := su.Status(ctx)
	if err != nil {
		t.Fatal(err)
	}
	old := status.Peers[0].ShareSet
	c.StopKeeper(0)
	if err := su.Rekey(ctx, types.RekeyRequest{}); nodetest.ErrorReason(err) != "keepers_missing" ||
		nodetest.HasAlarm(t, su, "recovery-missing") {
		t.Error("a rekey without a Keeper, which would end the shares that people hold:", err)
	}
	c.StartKeeper(0)
	nodetest.Eventually(t, "a rekey", func() error { return su.Rekey(ctx, types.RekeyRequest{}) })
	if !nodetest.HasAlarm(t, su, "recovery-missing") {
		t.Error("shares from before a rekey count for the set after it")
	}
	if err := c.Client(nodetest.RolePath("recover")).ConfirmRecoverySharesWritten(ctx,
		old); nodetest.ErrorReason(err) != "superseded" {
		t.Error(err)
	}
}

// A process can always stop, but the last one with keys warns of the consequences.
func TestLastPeerWarnsWhenItStops(t *testing.T) {
	t.Parallel()
	var log nodetest.SafeBuffer
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Log: slog.NewTextHandler(&log, nil)})
	c.Node(0).PrepareShutdown(ctx)
	if strings.Contains(log.String(), "last unsealed peer") {
		t.Error("it warns although the Keepers are good")
	}
	c.StopKeeper(0)
	c.StopKeeper(1)
	c.Node(0).PrepareShutdown(ctx)
	if !strings.Contains(log.String(), "the last unsealed peer is stopping; do not stop or restart any Keeper") {
		t.Error(errors.New(log.String()))
	}
}
