package backup_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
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

// newMaintainedCluster starts a cluster with an archive in a directory and with its own clock.
func newMaintainedCluster(
	t *testing.T, change func(*node.Config),
) (c *nodetest.Cluster, a *snapshot.Archive, dir string, time *nodetest.Clock) {
	t.Helper()
	dir, time = t.TempDir(), &nodetest.Clock{}
	c = nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Now = "file://"+dir, time.Now
		cfg.Archive.SnapshotInterval = 10_000 * 3600e9 // only the tests, which advance this clock, cause snapshots
		if change != nil {
			change(cfg)
		}
	}})
	return c, nodetest.OpenArchive(t, dir), dir, time
}

func newestSnapshot(t *testing.T, a *snapshot.Archive) snapshot.ObjectInfo {
	t.Helper()
	list, err := a.List(ctx, [16]byte{})
	if err != nil {
		t.Fatal(err)
	}
	plan, err := snapshot.PlanRestore(list, 0, 0)
	if err != nil && !errors.As(err, new(*snapshot.LogGapError)) {
		t.Fatal(err)
	}
	return plan.Snapshot
}

// corruptObject damages one byte in the middle of an object.
func corruptObject(t *testing.T, dir, name string) {
	t.Helper()
	file := filepath.Join(dir, filepath.FromSlash(name))
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	b[len(b)/2] ^= 1
	if err := os.WriteFile(file, b, 0o600); err != nil {
		t.Fatal(err)
	}
}

func runDrill(t *testing.T, cl *client.Client) types.DrillResponse {
	t.Helper()
	d, err := cl.DrillArchive(ctx)
	if err != nil || !d.Done {
		t.Fatalf("%+v, %v", d, err)
	}
	return d
}

// Every peer can make the snapshot, and drills are recorded on all peers. A successful drill
// has the hash of the state. A drill that finds a flipped bit causes an alarm, until another
// succeeds.
func TestSaveAndDrill(t *testing.T) {
	t.Parallel()
	c, a, dir, _ := newMaintainedCluster(t, nil)
	super := c.Client(nodetest.RolePath("superuser"))
	for i := range 20 {
		nodetest.Put(t, super, fmt.Sprintf("a/%d", i), fmt.Sprint("value ", i))
	}
	if _, err := super.Purge(ctx, "a/7"); err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		peer := c.Client(nodetest.RolePath("superuser"), i)
		saved, err := peer.SaveSnapshot(ctx)
		if err != nil || !saved.Done || saved.Size == 0 {
			t.Fatalf("%+v, %v", saved, err)
		}
		// The leader may make the first snapshot of the archive at the same time.
		list, err := a.List(ctx, [16]byte{})
		if err != nil || !slices.ContainsFunc(list, func(o snapshot.ObjectInfo) bool {
			return o.Name == saved.Name && o.LastIndex == saved.Index && o.Size == saved.Size
		}) {
			t.Fatalf("%+v is not in the archive: %+v, %v", saved, list, err)
		}
		d := runDrill(t, peer)
		hash := dataHash(t, c, i)
		if !d.OK || d.Secrets != 19 || d.Versions != 19 || d.Peer != fmt.Sprintf("nexus-%d", i+1) ||
			d.DataHash != fmt.Sprintf("%x", hash) || d.Index < saved.Index {
			t.Fatalf("%+v", d)
		}
	}
	for i := range 3 { // a follower may not have applied the change yet
		changed, err := super.Put(ctx, "fresh", map[string]string{"v": fmt.Sprint(i)}, nil)
		if err != nil {
			t.Fatal(err)
		}
		if index := exportedIndex(t, c.Client(nodetest.RolePath("superuser"), i)); index < changed.Index {
			t.Errorf("what was acknowledged at %d is not in an archive of %d", changed.Index, index)
		}
	}
	corruptObject(t, dir, newestSnapshot(t, a).Name)
	d := runDrill(t, super)
	if d.OK || !strings.Contains(d.Reason, "failed to decrypt") || d.Object == "" || d.DataHash != "" {
		t.Fatalf("%+v", d)
	}
	for i := range 3 {
		st, err := c.Client(nodetest.RolePath("operator"), i).Status(ctx)
		if err != nil || st.LastSuccessfulDrill == nil || !st.LastSuccessfulDrill.OK || st.LastDrill == nil ||
			st.LastDrill.ID != d.ID || !hasDrillAlarm(st) {
			t.Fatalf("%+v, %v", st, err)
		}
		answer, err := c.Client(nodetest.RolePath("operator"), i).Snapshots(ctx)
		if err != nil || len(answer.Drills) != 4 || answer.Drills[0].Reason != d.Reason || answer.ShippingPeer == "" ||
			answer.DrillIntervalSeconds != 86400 {
			t.Fatalf("%+v, %v", answer, err)
		}
	}
	if _, err := super.SaveSnapshot(ctx); err != nil {
		t.Fatal(err)
	}
	if d := runDrill(t, super); !d.OK {
		t.Fatalf("%+v", d)
	}
	if st, err := super.Status(ctx); err != nil || hasDrillAlarm(st) {
		t.Fatalf("%+v, %v", st.Alarms, err)
	}
	for _, role := range []string{"admin", "operator", "recover"} {
		cl := c.Client(nodetest.RolePath(role))
		_, saving := cl.SaveSnapshot(ctx)
		_, drilling := cl.DrillArchive(ctx)
		_, _, exporting := cl.ExportSnapshot(ctx)
		for _, err := range []error{saving, drilling, exporting} {
			if secret.CodeOf(err) != secret.CodeDenied {
				t.Errorf("%s: %v", role, err)
			}
		}
	}
}

// exportedIndex returns the index of the state that a peer exports.
func exportedIndex(t *testing.T, cl *client.Client) uint64 {
	t.Helper()
	in, size, err := cl.ExportSnapshot(ctx)
	if err != nil {
		t.Fatal(err)
	}
	defer in.Close()
	b, err := io.ReadAll(in)
	if err != nil || int64(len(b)) != size {
		t.Fatal(len(b), size, err)
	}
	file, err := snapshot.ReadTar(bytes.NewReader(b), size, "export")
	if err != nil {
		t.Fatal(err)
	}
	return newestSnapshot(t, snapshot.New(file, "", "")).LastIndex
}

func hasDrillAlarm(st types.Status) bool {
	for _, a := range st.Alarms {
		if a.Kind == "archive-drill-failed" {
			return true
		}
	}
	return false
}

// A new cluster starts from the file that any peer exports, while the original cluster
// continues.
func TestSlowSingleFileArchive(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1}) // without an archive
	super := c.Client(nodetest.RolePath("superuser"))
	for i := range 30 {
		nodetest.Put(t, super, fmt.Sprintf("a/%d", i), strings.Repeat("v", 1000))
	}
	in, size, err := super.ExportSnapshot(ctx)
	if err != nil {
		t.Fatal(err)
	}
	name := filepath.Join(t.TempDir(), "archive.tar")
	out, err := os.Create(name)
	if err != nil {
		t.Fatal(err)
	}
	n, err := io.Copy(out, in)
	if err = errors.Join(err, in.Close(), out.Close()); err != nil || n != size {
		t.Fatal(n, size, err)
	}
	before := dataHash(t, c, 0)
	file, err := snapshot.OpenTar(name)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	a := snapshot.New(file, "", "")
	restoring := node.RestoreOptions{
		ArchiveReadOptions: backup.ArchiveReadOptions{Archive: a, RecoveryShares: nodetest.ExportRecoveryShares(t, c)},
		DataDir:            filepath.Join(c.Dir, "other"),
		ID:                 "nexus-1",
		AdvertiseAddress:   c.PeerAddress(0),
		OperatorName:       "a test",
	}
	report, incarnation, err := node.RestoreDataDir(ctx, restoring)
	if err != nil || report.DataHash != before || report.SecretCount != 30 || incarnation <= 1 {
		t.Fatalf("%+v, %d, %v", report, incarnation, err)
	}
	c.Stop(0)
	c.StopKeeper(0)
	c.StopKeeper(1)
	c.StopKeeper(2)
	for i := range 3 {
		c.StartKeeper(i)
	}
	c.Configure(0, func(cfg *node.Config) { cfg.DataDir = restoring.DataDir })
	c.Start(0)
	restore := c.Client(nodetest.RolePath("restore"))
	for _, s := range restoring.RecoveryShares {
		nodetest.Eventually(t, "the share is taken", func() error {
			_, err := restore.Restore(ctx, s)
			if r := nodetest.ErrorReason(err); r == "share_given_already" || r == "not_sealed" {
				return nil
			}
			return err
		})
	}
	c.WaitReady()
	if v := nodetest.Get(t, c.Client(nodetest.RolePath("superuser")), "a/29"); v != strings.Repeat("v", 1000) {
		t.Error(v)
	}
	if err := c.Client(nodetest.RolePath("superuser")).Seal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	// This client makes one attempt, and waits for its response.
	once, err := client.New(client.Config{
		Addresses: c.Addresses(),
		Timeout:   time.Nanosecond,
		TLS:       c.IdentitySource(nodetest.RolePath("superuser")).ClientTLSConfig(nodetest.AllowAnyID),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer once.Close()
	if _, _, err := once.ExportSnapshot(ctx); secret.CodeOf(err) != secret.CodeSealed {
		t.Errorf("a sealed peer gave an archive out: %v", err)
	}
}

func objectNames(t *testing.T, a *snapshot.Archive, kind snapshot.Kind) (names []string) {
	t.Helper()
	list, err := a.List(ctx, [16]byte{})
	if err != nil {
		t.Fatal(err)
	}
	for _, i := range list {
		if i.Kind == kind {
			names = append(names, i.Name)
		}
	}
	return names
}

// waitForDrills waits until n drills are recorded.
func waitForDrills(t *testing.T, cl *client.Client, n int) types.SnapshotsResponse {
	t.Helper()
	var schedule types.SnapshotsResponse
	nodetest.Eventually(t, fmt.Sprintf("%d drills", n), func() (err error) {
		if schedule, err = cl.Snapshots(ctx); err == nil && len(schedule.Drills) < n {
			err = fmt.Errorf("%d drills", len(schedule.Drills))
		}
		return err
	})
	if len(schedule.Drills) > n {
		t.Fatalf("%d drills instead of %d", len(schedule.Drills), n)
	}
	return schedule
}

func ptr[T any](v T) *T { return &v }

// The leader runs a drill when the last recorded one is old enough, even if another leader ran that
// one. It prunes after a successful drill, and never after a failed one. The settings survive
// a restart.
func TestLongScheduledDrillsAndRetention(t *testing.T) {
	t.Parallel()
	c, a, dir, clock := newMaintainedCluster(t, nil)
	super := c.Client(nodetest.RolePath("superuser"))
	if _, err := super.PutSettings(ctx, types.SettingsRequest{
		ArchiveDrillSeconds: ptr(uint64(3600)),
		KeepMinimum:         ptr(uint32(1)),
		KeepHourly:          ptr(uint32(1)),
	}); err != nil {
		t.Fatal(err)
	}
	nodetest.SaveSnapshots(t, super, 3)
	if n := len(objectNames(t, a, snapshot.KindSnapshot)); n < 3 {
		t.Fatalf("%d snapshots", n)
	}
	clock.Advance(2 * time.Minute) // a new leader needs some time; the first drill is due at once
	schedule := waitForDrills(t, super, 1)
	if d := schedule.Drills[0]; !d.OK || schedule.NextDrill == nil || schedule.NextDrill.Sub(d.Time) != time.Hour {
		t.Fatalf("%+v", schedule)
	}
	nodetest.Eventually(t, "what may go has gone", func() error {
		if left := objectNames(t, a, snapshot.KindSnapshot); len(left) != 1 {
			return fmt.Errorf("%d snapshots are left", len(left))
		}
		return nil
	})
	nodetest.Eventually(t, "it is shown", func() error {
		if p := nodetest.GetSchedule(t, super).LastPrune; p == nil || p.Deleted == 0 || p.Error != "" {
			return fmt.Errorf("%+v", p)
		}
		return nil
	})
	if d := runDrill(t, super); !d.OK { // the remaining objects can be restored
		t.Fatalf("%+v", d)
	}

	before := c.WaitLeader()
	next := (before + 1) % 3
	nodetest.Eventually(t, "another leads", func() error {
		_ = c.Node(c.WaitLeader()).TransferLeadershipTo(ctx, fmt.Sprintf("nexus-%d", next+1))
		if c.WaitLeader() != next {
			return errors.New("not yet")
		}
		return nil
	})
	nodetest.Eventually(t, "it ships", func() error {
		if nodetest.GetSchedule(t, super).ShippingPeer != fmt.Sprintf("nexus-%d", next+1) {
			return errors.New("not yet")
		}
		return nil
	})
	clock.Advance(60 * time.Minute)
	nodetest.Eventually(t, "it drills, a minute after it began to lead", func() error {
		clock.Advance(10 * time.Second)
		if len(nodetest.GetSchedule(t, super).Drills) < 3 {
			return errors.New("not yet")
		}
		return nil
	})
	schedule = waitForDrills(t, super, 3)
	if d := schedule.Drills[0]; !d.OK || d.Peer != fmt.Sprintf("nexus-%d", next+1) {
		t.Fatalf("%+v", d)
	}

	nodetest.SaveSnapshots(t, super, 3)
	corruptObject(t, dir, newestSnapshot(t, a).Name)
	there := objectNames(t, a, snapshot.KindSnapshot)
	clock.Advance(61 * time.Minute)
	if d := waitForDrills(t, super, 4).Drills[0]; d.OK {
		t.Fatalf("%+v", d)
	}
	clock.Advance(61 * time.Minute) // after the next drill, the leader has had enough time to prune
	if d := waitForDrills(t, super, 5).Drills[0]; d.OK {
		t.Fatalf("%+v", d)
	}
	if left := objectNames(t, a, snapshot.KindSnapshot); len(left) < len(there) {
		t.Fatalf("%d of %d snapshots were deleted after a drill that failed", len(there)-len(left), len(there))
	}
	nodetest.SaveSnapshots(t, super, 1)
	clock.Advance(61 * time.Minute)
	if d := waitForDrills(t, super, 6).Drills[0]; !d.OK {
		t.Fatalf("%+v", d)
	}
	nodetest.Eventually(t, "pruned again", func() error {
		if left := objectNames(t, a, snapshot.KindSnapshot); len(left) != 1 {
			return fmt.Errorf("%d snapshots are left", len(left))
		}
		return nil
	})

	c.Stop(before)
	c.Start(before)
	c.WaitReady()
	schedule = nodetest.GetSchedule(t, c.Client(nodetest.RolePath("operator"), before))
	if schedule.Retention != (types.Retention{Minimum: 1, Hourly: 1}) || schedule.DrillIntervalSeconds != 3600 ||
		len(schedule.Drills) != 6 {
		t.Fatalf("%+v", schedule)
	}
	if _, err := super.PutSettings(ctx, types.SettingsRequest{ArchiveDrillSeconds: ptr(uint64(0))}); err != nil {
		t.Fatal(err)
	}
	// this change leaves the other settings unchanged
	if _, err := super.PutSettings(ctx, types.SettingsRequest{MaxVersions: ptr(uint32(7))}); err != nil {
		t.Fatal(err)
	}
	if schedule = nodetest.GetSchedule(t, super); schedule.NextDrill != nil || schedule.Retention.Minimum != 1 ||
		schedule.DrillIntervalSeconds != 0 {
		t.Fatalf("%+v", schedule)
	}
}

// A drill finds a missing segment, and a missing archive.
func TestSlowDrillFindsWhatIsMissing(t *testing.T) {
	t.Parallel()
	c, a, dir, _ := newMaintainedCluster(t, nil)
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.SaveSnapshots(t, super, 1)
	segments := func() (list []snapshot.ObjectInfo) {
		all, err := a.List(ctx, [16]byte{})
		if err != nil {
			t.Fatal(err)
		}
		plan, _ := snapshot.PlanRestore(all, 0, 0)
		return plan.Segments
	}
	nodetest.Eventually(t, "three segments go on from the snapshot", func() error {
		nodetest.Put(t, super, "more", "v")
		if n := len(segments()); n < 3 {
			return fmt.Errorf("%d", n)
		}
		return nil
	})
	if d := runDrill(t, super); !d.OK || d.ReplayedEntries == 0 {
		t.Fatalf("%+v", d)
	}
	lost := segments()[1]
	if err := os.Remove(filepath.Join(dir, filepath.FromSlash(lost.Name))); err != nil {
		t.Fatal(err)
	}
	if d := runDrill(t, super); d.OK ||
		!strings.Contains(d.Reason, fmt.Sprintf("from index %d to %d are missing", lost.FirstIndex, lost.LastIndex)) ||
		d.Object == "" {
		t.Fatalf("%+v", d)
	}
	// the peers still store objects there
	nodetest.Eventually(t, "nothing is there any more", func() error { return os.RemoveAll(filepath.Join(dir, "v1")) })
	if d := runDrill(t, super); d.OK || d.Object != "" {
		t.Fatalf("%+v", d)
	}
}

// A backend that hangs cannot delay a drill beyond its time limit, and a canceled drill is not
// recorded. A backend that forbids deletion is a state, and not a repeated error.
func TestSlowRetentionWithBackendThatForbidsDeletes(t *testing.T) {
	t.Parallel()
	server := s3server.Start(t)
	proxy := server.Proxy(t, 1)
	server.Bucket(t, "schedule")
	clock := &nodetest.Clock{}
	// One peer and no scheduled drills: a new leader would prune again, and a schedule would add drills.
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1, Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Now = proxy.URL("schedule"), clock.Now
	}})
	super := c.Client(nodetest.RolePath("superuser"))
	settings := types.SettingsRequest{KeepMinimum: ptr(uint32(1)), ArchiveDrillSeconds: ptr(uint64(0))}
	if _, err := super.PutSettings(ctx, settings); err != nil {
		t.Fatal(err)
	}
	nodetest.SaveSnapshots(t, super, 3)

	proxy.SetRules(s3server.Rule{Fault: s3server.Hang, Method: "GET", Name: "/snapshot/"})
	waiting, leave := context.WithCancel(ctx)
	defer leave()
	left := make(chan types.DrillResponse, 1)
	go func() {
		d, _ := super.DrillArchive(waiting)
		left <- d
	}()
	nodetest.Eventually(t, "the drill hangs", func() error {
		if hit, _ := proxy.Hits(); hit == 0 {
			return errors.New("it has not begun")
		}
		return nil
	})
	leave()
	if d := <-left; d.Done {
		t.Fatalf("%+v", d)
	}
	if err := super.Seal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	if err := super.Unseal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	c.WaitReady()
	proxy.SetRules(s3server.Rule{Fault: s3server.Denied, Method: "GET", Name: "/snapshot/"}) // for new requests only
	var refused types.DrillResponse
	nodetest.Eventually(t, "the drill from before the seal has ended", func() (err error) {
		refused, err = super.DrillArchive(ctx)
		return err
	})
	if hit, _ := proxy.Hits(); hit != 1 {
		t.Errorf("%d requests: the drill from before the seal went on until its request was retried", hit)
	}
	if refused.OK || !strings.Contains(refused.Reason, "denied the request") {
		t.Fatalf("%+v", refused)
	}
	proxy.SetRules(s3server.Rule{Fault: s3server.Denied, Method: "DELETE"})
	nodetest.Eventually(t, "another drill is made", func() error {
		d, err := super.DrillArchive(ctx)
		if err == nil && !d.OK {
			t.Fatalf("%+v", d)
		}
		return err
	})
	if schedule := nodetest.GetSchedule(t, super); len(schedule.Drills) != 2 || !schedule.Drills[0].OK ||
		schedule.Drills[1].ID != refused.ID {
		t.Fatalf("what was given up is on record: %+v", schedule.Drills)
	}
	var pruned *types.PruneResult
	nodetest.Eventually(t, "the refusal is shown", func() error {
		clock.Advance(10 * time.Second) // the leader waits a minute from when it notices the unseal
		if pruned = nodetest.GetSchedule(t, super).LastPrune; pruned == nil || !pruned.DeleteForbidden ||
			pruned.Deleted != 0 {
			return fmt.Errorf("%+v", pruned)
		}
		return nil
	})
	hits, _ := proxy.Hits()
	clock.Advance(30 * time.Minute)
	for i := range 3 { // each takes the shipper a second, in which it checks its work twice
		if _, err := super.Put(ctx, "time", map[string]string{"v": fmt.Sprint(i)}, nil); err != nil {
			t.Fatal(err)
		}
		want := c.Node(c.WaitLeader()).Applied()
		nodetest.Eventually(t, "it is shipped", func() error {
			st, err := super.Status(ctx)
			if err != nil {
				return err
			}
			for _, p := range st.Peers {
				if p.Archive != nil && p.Archive.IsShipping && p.Archive.ShippedIndex >= want {
					return nil
				}
			}
			return errors.New("not yet")
		})
	}
	if again := nodetest.GetSchedule(t, super).LastPrune; again == nil || !again.Time.Equal(pruned.Time) {
		t.Errorf("%+v, then %+v", pruned, again)
	}
	if now, _ := proxy.Hits(); now != hits {
		t.Errorf("it tried %d more times to delete", now-hits)
	}
}
