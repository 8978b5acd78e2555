package backup_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/snapshot"
)

var ctx = context.Background()

// waitShipped waits until the archive has everything that any peer has applied, and returns an
// index that restores it. The peers may be further by then, because they write entries of their own.
func waitShipped(t *testing.T, c *nodetest.Cluster, a *snapshot.Archive) uint64 {
	t.Helper()
	want := uint64(0)
	for i := range 3 {
		want = max(want, c.Node(i).Applied())
	}
	nodetest.Eventually(t, "all is in the archive", func() error {
		list, err := a.List(ctx, [16]byte{})
		if err != nil {
			return err
		}
		plan, err := snapshot.PlanRestore(list, 0, 0)
		if err != nil {
			return err
		}
		if plan.TargetIndex < want {
			return fmt.Errorf("%d of %d", plan.TargetIndex, want)
		}
		want = max(want, plan.Snapshot.LastIndex) // the archive may have begun after that index
		return nil
	})
	return want
}

// Every peer, every Keeper and every disk is lost. The archive and the recovery shares restore
// the cluster: with all acknowledged data, without deleted data, and with a higher incarnation.
// Other peers can join it.
func TestRestoreFromArchive(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Archive.SnapshotInterval = "file://"+dir, 2*time.Second
	}})
	a := nodetest.OpenArchive(t, dir)
	super := c.Client(nodetest.RolePath("superuser"))
	for i := range 30 {
		nodetest.Put(t, super, fmt.Sprintf("a/%d", i), fmt.Sprint("first ", i))
	}
	waitShipped(t, c, a)
	nodetest.Eventually(t, "keys are rotated", func() error { return super.RotateKeys(ctx) })
	for i := range 20 {
		nodetest.Put(t, super, fmt.Sprintf("a/%d", i), fmt.Sprint("second ", i))
	}
	if _, err := super.Purge(ctx, "a/25"); err != nil {
		t.Fatal(err)
	}
	nodetest.Eventually(t, "keys are rotated", func() error { return super.RotateKeys(ctx) })
	shares := nodetest.ExportRecoveryShares(t, c)
	nodetest.Eventually(t, "what is stored is under the new key, so that nothing changes any more", func() error {
		keys, err := super.Keys(ctx)
		if err != nil {
			return err
		}
		for _, e := range keys.Epochs {
			if e.Purpose == "data" && e.Status == "retired" {
				return errors.New("it is not yet")
			}
		}
		return nil
	})
	waitShipped(t, c, a)
	before := dataHash(t, c, 0)
	for i := range 3 {
		c.Stop(i)
		if err := os.RemoveAll(c.DataDir(i)); err != nil {
			t.Fatal(err)
		}
	}
	for i := range 3 {
		c.StopKeeper(i)
		c.StartKeeper(i)
	}

	restoring := node.RestoreOptions{
		ArchiveReadOptions: backup.ArchiveReadOptions{Archive: a, RecoveryShares: shares[:1]},
		DataDir:            c.DataDir(0),
		ID:                 "nexus-1",
		AdvertiseAddress:   c.PeerAddress(0),
		OperatorName:       "a test",
	}
	if _, _, err := node.RestoreDataDir(ctx, restoring); err == nil {
		t.Fatal("restored with too few shares")
	}
	wrong := shares[1]
	wrong.Share = bytes.Clone(wrong.Share)
	wrong.Share[0] ^= 1
	restoring.RecoveryShares = []types.SubmitShareRequest{shares[0], wrong}
	if _, _, err := node.RestoreDataDir(ctx, restoring); nodetest.ErrorReason(err) != "share_wrong" {
		t.Fatalf("a wrong share: %v", err)
	}
	if _, err := os.Stat(filepath.Join(c.DataDir(0), "raft")); !errors.Is(err, os.ErrNotExist) {
		t.Fatal("something was installed")
	}
	restoring.RecoveryShares = shares[1:]
	report, err := backup.VerifyArchivedState(ctx, restoring.ArchiveReadOptions)
	if err != nil || report.SecretCount != 29 || report.DataHash != before {
		t.Fatalf("%+v, %v", report, err)
	}
	forged := filepath.Join(dir, "v1", fmt.Sprintf("%x", report.ClusterID), fmt.Sprintf("%020d", uint64(1<<63)))
	if err := errors.Join(os.MkdirAll(forged, 0o700),
		os.WriteFile(filepath.Join(forged, "claim"), []byte("x"), 0o600)); err != nil {
		t.Fatal(err)
	}
	restored, incarnation, err := node.RestoreDataDir(ctx, restoring)
	if err != nil || restored.DataHash != before || incarnation <= 1 || incarnation > 1<<32 {
		t.Fatalf("%+v, %d, %v", restored, incarnation, err)
	}
	c.Configure(0, func(cfg *node.Config) { cfg.Cluster.InitialPeers = "nexus-1=" + c.PeerAddress(0) })
	c.Start(0)
	for i := 1; i < 3; i++ {
		c.Configure(i, func(cfg *node.Config) {
			cfg.Cluster.InitialPeers, cfg.Cluster.PeersToJoin = "", "nexus-1="+c.PeerAddress(0)
		})
		c.Start(i)
	}
	first := c.Client(nodetest.RolePath("superuser"), 0)
	keeper := c.Client(nodetest.RolePath("restore"), 0)
	for _, s := range shares[1:] {
		nodetest.Eventually(t, "the share is taken", func() error {
			_, err := keeper.Restore(ctx, s)
			if r := nodetest.ErrorReason(err); r == "share_given_already" || r == "not_sealed" {
				return nil
			}
			return err
		})
	}
	for i := 1; i < 3; i++ {
		id := fmt.Sprintf("nexus-%d", i+1)
		nodetest.Eventually(t, id+" is added", func() error { return first.AddMember(ctx, id, c.PeerAddress(i)) })
		nodetest.Eventually(t, id+" is promoted", func() error { return first.PromoteMember(ctx, id) })
	}
	c.WaitReady()
	for i := range 3 {
		cl := c.Client(nodetest.RolePath("superuser"), i)
		for n := range 30 {
			want := fmt.Sprint("first ", n)
			if n < 20 {
				want = fmt.Sprint("second ", n)
			}
			if n == 25 {
				if _, _, err := cl.Get(ctx, "a/25", 0); err == nil {
					t.Error("what was purged is back")
				}
			} else if v := nodetest.Get(t, cl, fmt.Sprintf("a/%d", n)); v != want {
				t.Errorf("a/%d is %q, want %q", n, v, want)
			}
		}
	}
	nodetest.Put(t, first, "a/25", "anew")
	waitShipped(t, c, a)
	list, err := a.List(ctx, [16]byte{})
	if err != nil || snapshot.HighestIncarnationWithSnapshot(list) != incarnation {
		t.Errorf("the new cluster ships as incarnation %d, it is %d; %v",
			snapshot.HighestIncarnationWithSnapshot(list), incarnation, err)
	}
}

// An invalid address of an archive is refused at the start. The error does not repeat it,
// because it may hold credentials.
func TestArchiveAddresses(t *testing.T) {
	t.Parallel()
	cfg := node.DefaultConfig()
	cfg.Cluster.InitialPeers, cfg.KeyManager.KeeperURLs = "nexus-1=127.0.0.1:8555", "keeper-1=https://127.0.0.1:8554"
	for address, good := range map[string]bool{
		"": true, "file:///srv/archive": true, "s3://bucket": true,
		"s3://bucket/production/eu?endpoint=https://s3.example.org&region=eu": true,
		"/srv/archive": false, "file://host/srv": false, "file:relative": false, "file:///srv?x=y": false,
		"https://bucket": false, "s3://bucket/a b": false,
		"s3://bucket/../other": false, "s3:/bucket": false, "s3:bucket": false, "s3://": false,
		"s3://bucket?endpint=https://x": false, "s3://%zz:secret@": false,
	} {
		cfg.Archive.URL = address
		err := cfg.Validate()
		if (err == nil) != good {
			t.Errorf("%q: %v", address, err)
		}
		if err != nil && strings.Contains(err.Error(), "secret") {
			t.Errorf("%q: %v", address, err)
		}
	}
}
