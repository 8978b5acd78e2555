package backup_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// newArchivingCluster starts a cluster that ships into a directory, at the newest format level.
func newArchivingCluster(t *testing.T) (*nodetest.Cluster, *snapshot.Archive, *client.Client) {
	t.Helper()
	dir := t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Archive.SnapshotInterval = "file://"+dir, 2*time.Second
	}})
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.RotateKeys(t, super, "audit-path") // succeeds once the level has risen
	return c, nodetest.OpenArchive(t, dir), super
}

// dataHash returns the hash of the secrets and policies at peer i, with every acknowledged write.
func dataHash(t *testing.T, c *nodetest.Cluster, i int) [32]byte {
	t.Helper()
	return nodetest.WaitEqualHashes(t, c, i)
}

// A state from the archive replaces the current one on all peers at once. Later changes are
// gone. The plan announces all of this.
func TestRestoreLive(t *testing.T) {
	t.Parallel()
	c, a, super := newArchivingCluster(t)
	for i := range 20 {
		nodetest.Put(t, super, fmt.Sprintf("a/%d", i), "first")
	}
	if _, err := super.PutPolicy(ctx, types.Policy{
		Name:        "readers",
		SPIFFEID:    nodetest.ExactPattern("spiffe://" + nodetest.TrustDomain + "/workload/a"),
		Path:        nodetest.PrefixPattern("a/"),
		Permissions: []string{"read"},
	}); err != nil {
		t.Fatal(err)
	}
	then := waitShipped(t, c, a)
	for i := range 10 {
		nodetest.Put(t, super, fmt.Sprintf("a/%d", i), "second")
	}
	nodetest.Put(t, super, "b", "new")
	if _, err := super.Purge(ctx, "a/15"); err != nil {
		t.Fatal(err)
	}
	if _, err := super.DeletePolicy(ctx, "readers"); err != nil {
		t.Fatal(err)
	}
	waitShipped(t, c, a)

	q := types.RestoreArchiveRequest{Index: then}
	plan, err := super.RestoreArchive(ctx, q, nil)
	if err != nil {
		t.Fatal(err)
	}
	want := types.RecordChanges{Added: 1, Removed: 1, Changed: 10}
	if plan.Index != then || plan.Secrets != 20 || plan.Policies != 1 || plan.LiveSecrets != 20 ||
		plan.SecretChanges != want ||
		plan.PolicyChanges != (types.RecordChanges{Added: 1}) || plan.LiveIndex <= then ||
		plan.NewestLiveChange == nil ||
		plan.RestoredAtIndex != 0 {
		t.Fatalf("%+v", plan)
	}
	if v := nodetest.Get(t, super, "b"); v != "new" {
		t.Fatal("a plan changed something")
	}
	wrong := []byte(plan.Code)
	wrong[len(wrong)-1] ^= 1
	if _, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: string(wrong)},
		nil); nodetest.ErrorReason(err) != "plan_outdated" && secret.CodeOf(err) != secret.CodeInvalid {
		t.Fatalf("a wrong code: %v", err)
	}
	admin := c.Client(nodetest.RolePath("admin"))
	if _, err := admin.RestoreArchive(ctx, q, nil); secret.CodeOf(err) != secret.CodeDenied {
		t.Fatalf("an admin: %v", err)
	}

	watch, err := super.Watch(ctx, client.WatchOptions{Prefix: "a/"})
	if err != nil {
		t.Fatal(err)
	}
	watched := make(chan error, 1)
	go func() {
		_, err := watch.Next(ctx)
		watched <- err
	}()
	done, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: plan.Code}, nil)
	if err != nil || done.RestoredAtIndex <= plan.LiveIndex {
		t.Fatalf("%+v, %v", done, err)
	}
	if err := <-watched; secret.CodeOf(err) != secret.CodeWatchIndexCompacted {
		t.Errorf("a watch that goes on after a restore: %v", err)
	}
	for i := range 3 {
		cl := c.Client(nodetest.RolePath("superuser"), i)
		for n := range 20 {
			if v := nodetest.Get(t, cl, fmt.Sprintf("a/%d", n)); v != "first" {
				t.Errorf("a/%d through peer %d: %s", n, i+1, v)
			}
		}
		if _, _, err := cl.Get(ctx, "b", 0); secret.CodeOf(err) != secret.CodeNotFound {
			t.Errorf("b through peer %d: %v", i+1, err)
		}
		if _, err := cl.GetPolicy(ctx, "readers"); err != nil {
			t.Error(err)
		}
		if d := c.Node(i).Damaged(); d != 0 {
			t.Errorf("peer %d cannot open %d records", i+1, d)
		}
	}
	data := nodetest.WaitEqualHashes(t, c, 0, 1, 2)
	if fmt.Sprintf("%x", data) != plan.DataHash {
		t.Error("the data hash is not that of the archive")
	}
	again, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: plan.Code}, nil)
	if err != nil || again.RestoredAtIndex != done.RestoredAtIndex {
		t.Errorf("the same code again: %+v, %v", again, err)
	}
	nodetest.Put(t, super, "a/1", "third")
	if _, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: plan.Code}, nil); err != nil ||
		nodetest.Get(t, super, "a/1") != "third" {
		t.Errorf("it was done again: %v", err)
	}
}

// A client lost the connection to the peer that does its restore, and asks another peer with
// the same code. If the first peer has completed the restore, the second one says so. It must
// not claim that nothing was changed.
func TestSlowRestoreLiveIsIdempotentPerPlanCode(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(_ int, cfg *node.Config) { cfg.Archive.URL = "file://" + dir },
	})
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.RotateKeys(t, super, "audit-path")
	nodetest.Put(t, super, "a", "first")
	then := waitShipped(t, c, nodetest.OpenArchive(t, dir))
	nodetest.Put(t, super, "a", "second")
	plan, err := c.Node(0).PlanRestore(ctx, types.RestoreArchiveRequest{Index: then})
	if err != nil {
		t.Fatal(err)
	}
	var first types.RestorePlan
	second, err := c.Node(1).RestoreLive(ctx, plan.Code, func(s types.RestoreProgress) {
		if first.RestoredAtIndex == 0 && s.Step == "reading" {
			if first, err = c.Node(0).RestoreLive(ctx, plan.Code, func(types.RestoreProgress) {}); err != nil {
				t.Error(err)
			}
		}
	})
	if err != nil || first.RestoredAtIndex == 0 || second.RestoredAtIndex != first.RestoredAtIndex {
		t.Fatalf("done at %d, and the other peer says %d, %v", first.RestoredAtIndex, second.RestoredAtIndex, err)
	}
	if v := nodetest.Get(t, super, "a"); v != "first" {
		t.Error(v)
	}
}

// While a restore waits for the list of the archive, objects under a new key arrive. It can read them.
func TestSlowRestorePlanDuringARotation(t *testing.T) {
	t.Parallel()
	server := s3server.Start(t)
	server.Bucket(t, "plan")
	archive, err := backup.OpenArchive(ctx, server.URL("plan"), t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	proxies := []*s3server.Proxy{server.Proxy(t, 1), server.Proxy(t, 1), server.Proxy(t, 1)}
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(i int, cfg *node.Config) { cfg.Archive.URL = proxies[i].URL("plan") },
	})
	waitShipped(t, c, archive)
	follower := (c.WaitLeader() + 1) % 3
	super := c.Client(nodetest.RolePath("superuser"), follower)

	nodetest.Eventually(t, "the peer has listed its audit files, so the next list is the restore's", func() error {
		if a := c.Node(follower).Status(ctx).Peers[follower].Archive; a == nil || a.Audit == nil ||
			a.Audit.LastSuccess.IsZero() {
			return fmt.Errorf("%+v", a)
		}
		return nil
	})
	listing := make(chan struct{})
	held, release := context.WithCancel(ctx)
	defer release()
	proxies[follower].SetRules(s3server.Rule{
		Method: "LIST",
		Times:  1,
		Before: func() { close(listing); <-held.Done() },
	})
	planned := make(chan error, 1)
	go func() {
		_, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{}, nil)
		planned <- err
	}()
	select {
	case <-listing:
	case err := <-planned:
		t.Fatalf("it ended without a list: %v", err)
	}
	nodetest.RotateKeys(t, super, "archive")
	nodetest.Put(t, super, "a", "x")
	waitShipped(t, c, archive)
	release()
	if err := <-planned; err != nil {
		t.Error(err)
	}
}

// A restore would seal a peer that lacks the new root key. So it is refused while that peer serves.
func TestSlowRestoreAfterAnUnfinishedRekey(t *testing.T) {
	t.Parallel()
	var proxies []*nodetest.KeeperProxy
	dir, gating := t.TempDir(), nodetest.WithKeeperProxies(t, 2, &proxies)
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(i int, cfg *node.Config) {
		gating(i, cfg)
		cfg.Archive.URL = "file://" + dir
	}})
	super := c.Client(nodetest.RolePath("superuser"), 0)
	nodetest.Put(t, super, "a", "first")
	waitShipped(t, c, nodetest.OpenArchive(t, dir))
	plan, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{}, nil)
	if err != nil {
		t.Fatal(err)
	}
	nodetest.Put(t, super, "a", "second")
	for _, g := range proxies {
		g.SetCut(true)
	}
	if err := super.Rekey(ctx, types.RekeyRequest{}); err != nil {
		t.Fatal(err)
	}
	confirm := types.RestoreArchiveRequest{Confirm: plan.Code}
	if _, err := super.RestoreArchive(ctx, confirm, nil); nodetest.ErrorReason(err) != "rekey_unfinished" {
		t.Fatal(err)
	}
	if v := nodetest.Get(t, c.Client(nodetest.RolePath("superuser"), 2), "a"); v != "second" {
		t.Fatal(v)
	}
	if err := super.Seal(ctx, "nexus-3"); err != nil {
		t.Fatal(err)
	}
	if _, err := super.RestoreArchive(ctx, confirm, nil); err != nil || nodetest.Get(t, super, "a") != "first" {
		t.Error(err)
	}
}
