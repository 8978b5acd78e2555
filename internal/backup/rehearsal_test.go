package backup_test

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/snapshot"
)

// archivingPeer starts a cluster of one peer with the archive in dir.
func archivingPeer(t *testing.T, dir string) *nodetest.Cluster {
	t.Helper()
	return nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Audit.MaxFileBytes = "file://"+dir, 2<<10
	}})
}

// emptyPeer returns a stopped peer with the archive in dir, without data and with empty Keepers.
func emptyPeer(t *testing.T, dir string) *nodetest.Cluster {
	t.Helper()
	c := nodetest.New(t, nodetest.Options{Peers: 1, Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Audit.MaxFileBytes = "file://"+dir, 2<<10
	}})
	c.Stop(0)
	if err := os.RemoveAll(c.DataDir(0)); err != nil {
		t.Fatal(err)
	}
	return c
}

// restoredPeer restores the archive in dir into another cluster, and waits until that serves.
func restoredPeer(t *testing.T, dir string, shares []types.SubmitShareRequest, rehearse bool) *nodetest.Cluster {
	t.Helper()
	c := emptyPeer(t, dir)
	_, _, err := node.RestoreDataDir(ctx, node.RestoreOptions{
		ArchiveReadOptions: backup.ArchiveReadOptions{Archive: nodetest.OpenArchive(t, dir), RecoveryShares: shares},
		DataDir:            c.DataDir(0),
		ID:                 "nexus-1",
		AdvertiseAddress:   c.PeerAddress(0),
		OperatorName:       "a test",
		IsRehearsal:        rehearse,
	})
	if err != nil {
		t.Fatal(err)
	}
	c.Start(0)
	giveShares(t, c, shares)
	return c
}

func giveShares(t *testing.T, c *nodetest.Cluster, shares []types.SubmitShareRequest) {
	t.Helper()
	cl := c.Client(nodetest.RolePath("restore"))
	for _, s := range shares[:2] {
		nodetest.Eventually(t, "the share is taken", func() error {
			_, err := cl.Restore(ctx, s)
			if r := nodetest.ErrorReason(err); r == "share_given_already" || r == "not_sealed" {
				return nil
			}
			return err
		})
	}
	c.WaitReady()
}

// saveIndex stores a snapshot, and returns its index.
func saveIndex(t *testing.T, cl *client.Client) uint64 {
	t.Helper()
	saved, err := cl.SaveSnapshot(ctx)
	if err != nil {
		t.Fatal(err)
	}
	return saved.Index
}

// filesIn returns the sizes of all files below dir, by path.
func filesIn(t *testing.T, dir string) map[string]int {
	t.Helper()
	sizes := map[string]int{}
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		b, err := os.ReadFile(path)
		sizes[path] = len(b)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return sizes
}

// A rehearsal reads the archive and changes nothing in it: not after a restart without any setting, and
// not when a peer that joined it leads.
func TestSlowRehearsalNeverWrites(t *testing.T) {
	t.Parallel()
	for _, how := range []string{"manually", "cold start"} {
		t.Run(how, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			production := archivingPeer(t, dir)
			nodetest.Put(t, production.Client(nodetest.RolePath("superuser")), "a", "archived")
			shares := nodetest.ExportRecoveryShares(t, production)
			saveIndex(t, production.Client(nodetest.RolePath("superuser")))
			production.Stop(0)
			before := filesIn(t, dir)

			var c *nodetest.Cluster
			if how == "manually" {
				c = restoredPeer(t, dir, shares, true)
			} else {
				c = emptyPeer(t, dir)
				c.Configure(0, func(cfg *node.Config) {
					cfg.Archive.RestoreLatestIfEmpty, cfg.Archive.IsRestoreRehearsal = true, true
				})
				c.Start(0)
				giveShares(t, c, shares)
			}
			nodetest.Eventually(t, "the Keepers have their shares", func() error {
				keepers := c.Node(0).Status(ctx).Keepers
				if slices.ContainsFunc(keepers, func(k types.KeeperStatus) bool { return k.Health != "good" }) {
					return fmt.Errorf("%+v", keepers)
				}
				return nil
			})
			c.Stop(0)
			c.Configure(0, func(cfg *node.Config) {
				cfg.Archive.RestoreLatestIfEmpty, cfg.Archive.IsRestoreRehearsal = false, false
			})
			c.Start(0)
			c.WaitReady()
			_, id, address := c.StartJoiningPeer()
			super := c.Client(nodetest.RolePath("superuser"))
			nodetest.Eventually(t, "the peer is added", func() error { return super.AddMember(ctx, id, address) })
			nodetest.Eventually(t, "the peer is promoted", func() error { return super.PromoteMember(ctx, id) })
			c.WaitReady()
			nodetest.Eventually(t, "the new peer leads", func() error {
				if err := c.Node(0).TransferLeadershipTo(ctx, id); c.WaitLeader() != 1 {
					return fmt.Errorf("not yet: %v", err)
				}
				return nil
			})

			for i := range 20 { // this also closes files of the audit log
				nodetest.Put(t, super, "a", fmt.Sprint("rehearsed ", i))
			}
			_, saving := super.SaveSnapshot(ctx)
			_, drilling := super.DrillArchive(ctx)
			if nodetest.ErrorReason(saving) != "rehearsal" || nodetest.ErrorReason(drilling) != "rehearsal" {
				t.Errorf("save: %v; drill: %v", saving, drilling)
			}
			plan, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{}, nil)
			if err == nil {
				_, err = super.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: plan.Code}, nil)
			}
			if err != nil || nodetest.Get(t, super, "a") != "archived" {
				t.Errorf("a restore into the rehearsal: %v", err)
			}
			status := c.Node(1).Status(ctx)
			for _, p := range status.Peers {
				if !rehearsal.IsIncarnation(status.Incarnation) || p.Reachable && !p.Archive.Rehearsal {
					t.Errorf("incarnation %d, %s: %+v", status.Incarnation, p.ID, p.Archive)
				}
			}
			c.Configure(1, func(cfg *node.Config) {
				if findings := fmt.Sprint(node.Diagnose(ctx, *cfg)); !strings.Contains(findings,
					"a restore rehearsal") {
					t.Errorf("the doctor probes the archive: %s", findings)
				}
			})
			c.Stop(0)
			c.Stop(1)
			if after := filesIn(t, dir); !maps.Equal(before, after) {
				t.Errorf("the archive had %v, and has %v", before, after)
			}
		})
	}
}

// A second cluster is restored while production runs. Production raises an alarm, and no reader chooses
// between the two. Production can be restored by its number, with the keys that it made since.
func TestSlowTwoClustersInOneArchive(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	production := archivingPeer(t, dir)
	super := production.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, super, "a", "before")
	shares := nodetest.ExportRecoveryShares(t, production)
	saveIndex(t, super)
	stray := restoredPeer(t, dir, shares, false)
	straySuper := stray.Client(nodetest.RolePath("superuser"))
	saveIndex(t, straySuper)

	nodetest.Eventually(t, "production raises the alarm, and records a failed drill", func() error {
		s := production.Node(0).Status(ctx)
		raised := slices.ContainsFunc(s.Peers[0].Alarms, func(a types.Alarm) bool {
			return a.Kind == backup.AlarmIncarnationSuperseded
		})
		if !raised || s.LastDrill == nil || !strings.Contains(s.LastDrill.Reason, "higher incarnation") {
			return fmt.Errorf("%+v, %+v", s.Peers[0].Alarms, s.LastDrill)
		}
		return nil
	})
	nodetest.RotateKeys(t, super, "archive")
	nodetest.RotateKeys(t, super, "data")
	nodetest.Put(t, super, "a", "after")
	nodetest.Put(t, super, "b", "new")
	saveIndex(t, super)
	nodetest.Put(t, straySuper, "a", "the stray cluster writes last")
	saveIndex(t, straySuper)
	if d := runDrill(t, straySuper); !strings.Contains(d.Reason, "two clusters wrote") {
		t.Errorf("the drill of the stray cluster: %+v", d)
	}
	plan, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{}, nil)
	if err != nil || plan.Incarnation != 1 {
		t.Errorf("a restore into production: %+v, %v", plan, err)
	}
	stray.Stop(0)
	production.Stop(0)

	reading := backup.ArchiveReadOptions{Archive: nodetest.OpenArchive(t, dir), RecoveryShares: shares}
	if _, err := backup.VerifyArchivedState(ctx, reading); !errors.As(err, new(*snapshot.IncarnationForkError)) {
		t.Errorf("a reader chose: %v", err)
	}
	reading.Incarnation = 1
	if report, err := backup.VerifyArchivedState(ctx, reading); err != nil || report.SecretCount != 2 {
		t.Errorf("%+v, %v", report, err)
	}
	if err := os.RemoveAll(production.DataDir(0)); err != nil {
		t.Fatal(err)
	}
	production.Configure(0, func(cfg *node.Config) { cfg.Archive.RestoreLatestIfEmpty = true })
	production.Start(0)
	wantColdStartError(t, production, 0, "two clusters wrote", "--incarnation")
}

// Production makes new keys before the second cluster starts, so that one can authenticate nothing that
// production writes later. Readers still refuse to choose, and retention deletes nothing of production.
func TestForkAfterRotation(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	archive := nodetest.OpenArchive(t, dir)
	production := archivingPeer(t, dir)
	super := production.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, super, "a", "before")
	shares := nodetest.ExportRecoveryShares(t, production)
	saveIndex(t, super)
	reading := backup.ArchiveReadOptions{Archive: archive, RecoveryShares: shares}
	stray := emptyPeer(t, dir)
	_, incarnation, err := node.RestoreDataDir(ctx, node.RestoreOptions{
		ArchiveReadOptions: reading,
		DataDir:            stray.DataDir(0),
		ID:                 "nexus-1",
		AdvertiseAddress:   stray.PeerAddress(0),
		OperatorName:       "a test",
	})
	if err != nil {
		t.Fatal(err)
	}
	nodetest.RotateKeys(t, super, "archive")
	saveIndex(t, super)
	stray.Start(0)
	giveShares(t, stray, shares)
	straySuper := stray.Client(nodetest.RolePath("superuser"))
	saveIndex(t, straySuper)
	nodetest.Put(t, super, "b", "after")
	saveIndex(t, super)

	if d := runDrill(t, straySuper); !strings.Contains(d.Reason, "two clusters wrote") {
		t.Errorf("the drill of the stray cluster: %+v", d)
	}
	if _, err := backup.VerifyArchivedState(ctx, reading); !errors.As(err, new(*snapshot.IncarnationForkError)) {
		t.Errorf("a reader chose: %v", err)
	}
	reading.Incarnation = 1
	if report, err := backup.VerifyArchivedState(ctx, reading); err != nil || report.SecretCount != 2 {
		t.Errorf("production: %+v, %v", report, err)
	}
	reading.Incarnation = incarnation
	report, err := backup.VerifyArchivedState(ctx, reading)
	if err != nil {
		t.Fatal(err)
	}
	_, drop, err := archive.SplitByRetention(ctx, report.ClusterObjects, snapshot.Retention{MinNewestSnapshots: 1},
		map[string]bool{report.SnapshotName: true})
	if err != nil || slices.ContainsFunc(drop, func(i snapshot.ObjectInfo) bool { return i.Incarnation == 1 }) {
		t.Errorf("retention drops %v, %v", drop, err)
	}
}
