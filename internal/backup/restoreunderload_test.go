package backup_test

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// pairWorkload is a load on two secrets that always change together. It remembers every answer with
// its index.
type pairWorkload struct {
	t    *testing.T
	stop chan struct{}
	done sync.WaitGroup

	mu     sync.Mutex // guards the fields below
	writes []pairObservation
	reads  []pairObservation
}

type pairObservation struct {
	index uint64
	value string
}

func (p *pairWorkload) write(cl *client.Client) {
	for n := 0; ; n++ {
		select {
		case <-p.stop:
			return
		default:
		}
		v := fmt.Sprint(n)
		answer, err := cl.Transact(ctx, types.Operation{
			Op:     "put",
			Path:   "pair/x",
			Values: secret.Values{"value": secret.Text(v)},
		},
			types.Operation{Op: "put", Path: "pair/y", Values: secret.Values{"value": secret.Text(v)}})
		if err != nil {
			p.t.Errorf("a write under a restore: %v", err)
			return
		}
		p.mu.Lock()
		p.writes = append(p.writes, pairObservation{answer.Index, v})
		p.mu.Unlock()
	}
}

func (p *pairWorkload) read(cl *client.Client) {
	last := uint64(0)
	for n := 0; ; n++ {
		select {
		case <-p.stop:
			return
		default:
		}
		got, answer, err := cl.Get(ctx, []string{"pair/x", "pair/y"}[n%2], 0)
		if err != nil {
			p.t.Errorf("a read under a restore: %v", err)
			return
		}
		if answer.Index < last {
			p.t.Errorf("a read went back from index %d to %d", last, answer.Index)
		}
		last = answer.Index
		p.mu.Lock()
		p.reads = append(p.reads, pairObservation{answer.Index, got["value"]})
		p.mu.Unlock()
	}
}

// check compares every read with the last value that was written or restored at its index.
func (p *pairWorkload) check(restoredAt uint64, restored string) {
	p.t.Helper()
	close(p.stop)
	p.done.Wait()
	// A write in the same entry as the restore came before it. After it, the write would have been
	// refused.
	events := append(slices.Clone(p.writes), pairObservation{restoredAt, restored})
	slices.SortStableFunc(events, func(a, b pairObservation) int { return cmp.Compare(a.index, b.index) })
	before, after := 0, 0
	for _, r := range p.reads {
		next, _ := slices.BinarySearchFunc(events, r.index+1, func(e pairObservation, i uint64) int {
			return cmp.Compare(e.index, i)
		})
		at := next - 1
		if at < 0 {
			continue
		}
		if events[at].value != r.value {
			p.t.Errorf("index %d read %q, and %q was written last, at %d; restored at %d",
				r.index, r.value, events[at].value, events[at].index, restoredAt)
		}
		if r.index < restoredAt {
			before++
		} else {
			after++
		}
	}
	if before == 0 || after == 0 {
		p.t.Errorf("%d reads before the restore and %d after it show nothing", before, after)
	}
	p.t.Logf("%d writes, %d reads before, %d after", len(p.writes), before, after)
}

// largeSecretCount is the number of secrets. It is enough for several chunks.
const largeSecretCount = 24

// putLargeSecrets fills a cluster.
func putLargeSecrets(t *testing.T, cl *client.Client, value string) {
	t.Helper()
	for i := range largeSecretCount {
		nodetest.Put(t, cl, fmt.Sprintf("large/%d", i), value+strings.Repeat("x", 200<<10))
	}
}

// restoreWithHook runs the restore of a plan at a peer. In the middle of staging, it pauses the restore
// and runs between.
func restoreWithHook(t *testing.T, n *nodetest.Node, code string, between func()) (types.RestorePlan, error) {
	t.Helper()
	once := false
	return n.RestoreLive(ctx, code, func(s types.RestoreProgress) {
		if !once && s.Step == "staging" && s.Done >= s.Total/2 {
			once = true
			between()
		}
	})
}

// While half of the records are staged, leadership moves, a peer restarts from a snapshot with
// the staging area, and another peer joins. All of this happens under load.
//
// The restore continues. No read or write fails, and all of them see the restore at the same
// index. Every peer has the same state, even one that joins later. The archive can restore the
// states before the restore, in its middle, and after it.
func TestLongRestoreLiveUnderLoad(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Cluster.SnapshotAfterLogBytes = "file://"+dir, 4<<20
	}})
	a := nodetest.OpenArchive(t, dir)
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.RotateKeys(t, super, "audit-path")
	putLargeSecrets(t, super, "archived ")
	for _, path := range []string{"pair/x", "pair/y"} {
		nodetest.Put(t, super, path, "archived")
	}
	then := waitShipped(t, c, a)
	data := nodetest.WaitEqualHashes(t, c, 0, 1, 2)
	putLargeSecrets(t, super, "later ")
	load := &pairWorkload{t: t, stop: make(chan struct{})}
	load.done.Go(func() { load.write(c.Client(nodetest.RolePath("superuser"), 0, 1, 2)) })
	for i := range 3 {
		cl := c.Client(nodetest.RolePath("superuser"), i, (i+1)%3, (i+2)%3)
		load.done.Go(func() { load.read(cl) })
	}
	leader := c.WaitLeader()
	driver, restarts := (leader+1)%3, (leader+2)%3
	plan, err := c.Node(driver).PlanRestore(ctx, types.RestoreArchiveRequest{Index: then})
	if err != nil || plan.DataHash != hex.EncodeToString(data[:]) {
		t.Fatalf("%+v, %v", plan, err)
	}
	joined, middle := 0, uint64(0)
	done, err := restoreWithHook(t, c.Node(driver), plan.Code, func() {
		nodetest.Eventually(t, "leadership moves", func() error {
			return c.Node(c.WaitLeader()).TransferLeadershipTo(ctx, fmt.Sprintf("nexus-%d", restarts+1))
		})
		nodetest.Eventually(t, "the peer knows what is staged", func() error {
			if s, ok := c.Node(restarts).Staged(); !ok || s.StagedRecords == 0 {
				return errors.New("it does not")
			}
			return nil
		})
		middle = c.Node(restarts).Applied()
		c.Stop(restarts)
		c.Start(restarts)
		var id, address string
		joined, id, address = c.StartJoiningPeer()
		nodetest.Eventually(t, "a peer joins", func() error { return super.AddMember(ctx, id, address) })
		nodetest.Eventually(t, "the peers that came know what is staged", func() error {
			for _, i := range []int{restarts, joined} {
				if s, ok := c.Node(i).Staged(); !ok || s.StagedRecords == 0 {
					return fmt.Errorf("peer %d does not", i+1)
				}
			}
			return nil
		})
	})
	if err != nil || done.RestoredAtIndex == 0 {
		t.Fatalf("%+v, %v", done, err)
	}
	nodetest.Eventually(t, "reads and writes go on", func() error {
		load.mu.Lock()
		defer load.mu.Unlock()
		if n := len(load.writes); n == 0 || load.writes[n-1].index < done.RestoredAtIndex+100 {
			return errors.New("too few")
		}
		return nil
	})
	load.check(done.RestoredAtIndex, "archived")
	late, id, address := c.StartJoiningPeer()
	nodetest.Eventually(t, "another joins", func() error { return super.AddMember(ctx, id, address) })
	c.WaitReady()
	for _, i := range []int{0, 1, 2, joined, late} {
		cl := c.Client(nodetest.RolePath("superuser"), i)
		for n := range largeSecretCount {
			if v := nodetest.Get(t, cl, fmt.Sprintf("large/%d", n)); !strings.HasPrefix(v, "archived ") {
				t.Errorf("large/%d through peer %d: %.10s", n, i+1, v)
			}
		}
		if d := c.Node(i).Damaged(); d != 0 {
			t.Errorf("peer %d cannot open %d records", i+1, d)
		}
	}
	nodetest.WaitEqualHashes(t, c, 0, 1, 2, joined, late)

	waitShipped(t, c, a)
	shares := nodetest.ExportRecoveryShares(t, c)
	for _, at := range []struct {
		index uint64
		data  [32]byte
	}{{then, data}, {middle, [32]byte{}}, {done.RestoredAtIndex, data}, {0, [32]byte{}}} {
		report, err := backup.VerifyArchivedState(ctx,
			backup.ArchiveReadOptions{Archive: a, RecoveryShares: shares, TargetIndex: at.index})
		if err != nil || at.data != [32]byte{} && report.DataHash != at.data ||
			report.SecretCount != largeSecretCount+2 {
			t.Errorf("back to index %d: %+v, %v", at.index, report, err)
		}
	}
	// Then go forward again, to the state that the restore replaced.
	forward, err := c.Node(0).PlanRestore(ctx, types.RestoreArchiveRequest{Index: done.RestoredAtIndex - 1})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Node(0).RestoreLive(ctx, forward.Code, func(types.RestoreProgress) {}); err != nil {
		t.Fatal(err)
	}
	if v := nodetest.Get(t, super, "large/3"); !strings.HasPrefix(v, "later ") {
		t.Errorf("forward again: %.10s", v)
	}
}

// Between the archived state and its restore, keys are rotated twice, all records are
// re-encrypted, and the root key is replaced. All peers can decrypt the restored records, which
// are then under the newest keys. Rotations during the staging do not disturb the restore.
func TestLongRestoreLiveAfterRotations(t *testing.T) {
	t.Parallel()
	c, a, super := newArchivingCluster(t)
	putLargeSecrets(t, super, "archived ")
	then := waitShipped(t, c, a)
	putLargeSecrets(t, super, "later ")
	limited := types.Quota{Path: "large", MaxSecrets: largeSecretCount}
	if _, err := super.PutQuota(ctx, limited); err != nil {
		t.Fatal(err)
	}
	nodetest.RotateKeys(t, super, "data", "archive")
	nodetest.WaitKeysArchived(t, super, 1)
	rekey(t, c, super)
	nodetest.RotateKeys(t, super, "data")
	nodetest.Eventually(t, "no key is retired", func() error { return checkNoRetiredKeys(super) })
	waitShipped(t, c, a)
	plan, err := c.Node(1).PlanRestore(ctx, types.RestoreArchiveRequest{Index: then})
	if err != nil {
		t.Fatal(err)
	}
	done, err := restoreWithHook(t, c.Node(1), plan.Code, func() { nodetest.RotateKeys(t, super, "data") })
	if err != nil {
		t.Fatal(err)
	}
	whole := func() {
		t.Helper()
		for i := range 3 {
			cl := c.Client(nodetest.RolePath("superuser"), i)
			for n := range largeSecretCount {
				if v := nodetest.Get(t, cl, fmt.Sprintf("large/%d", n)); !strings.HasPrefix(v, "archived ") {
					t.Errorf("large/%d through peer %d: %.10s", n, i+1, v)
				}
			}
			if d := c.Node(i).Damaged(); d != 0 {
				t.Errorf("peer %d cannot open %d records", i+1, d)
			}
		}
	}
	whole()
	nodetest.Eventually(t, "no key is retired", func() error { return checkNoRetiredKeys(super) })
	whole()
	// The archived secrets are older than their quota.
	for i := range 3 {
		nodetest.Eventually(t, "the quota counts what was restored", func() error {
			list, err := c.Client(nodetest.RolePath("admin"), i).ListQuotas(ctx)
			if err != nil || len(list) != 1 || list[0].Quota != limited || list[0].Secrets != largeSecretCount {
				return fmt.Errorf("%+v, %v", list, err)
			}
			return nil
		})
	}
	if _, err := super.Put(ctx, "large/more", map[string]string{"k": "v"},
		nil); secret.CodeOf(err) != secret.CodeStateFull {
		t.Errorf("a secret beyond the quota: %v", err)
	}
	waitShipped(t, c, a)
	nodetest.WaitEqualHashes(t, c, 0, 1, 2)
	shares := nodetest.ExportRecoveryShares(t, c)
	for _, index := range []uint64{then, done.RestoredAtIndex, 0} {
		if report, err := backup.VerifyArchivedState(ctx,
			backup.ArchiveReadOptions{Archive: a, RecoveryShares: shares, TargetIndex: index}); err != nil ||
			report.SecretCount != largeSecretCount {
			t.Errorf("back to index %d: %+v, %v", index, report, err)
		}
	}
}

func rekey(t *testing.T, c *nodetest.Cluster, super *client.Client) {
	t.Helper()
	if err := super.Rekey(ctx, types.RekeyRequest{}); err != nil {
		t.Fatal(err)
	}
	nodetest.WaitRekeyFinished(t, c, super)
}

func checkNoRetiredKeys(super *client.Client) error {
	keys, err := super.Keys(ctx)
	if err != nil {
		return err
	}
	for _, e := range keys.Epochs {
		if e.Purpose == "data" && e.Status == "retired" || keys.RecordsToReencrypt > 0 {
			return fmt.Errorf("%+v, %d stale", e, keys.RecordsToReencrypt)
		}
	}
	return nil
}

// Events that end a restore in the middle, or keep it from starting. Each is reported
// correctly, and leaves nothing changed and nothing staged.
func TestSlowRestoreLiveRefuses(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(i int, cfg *node.Config) {
		if i < 2 {
			cfg.Archive.URL, cfg.Archive.SnapshotInterval = "file://"+dir, time.Hour
		}
	}})
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.Eventually(t, "an archiving peer leads", func() error {
		if c.WaitLeader() == 2 {
			return c.Node(2).TransferLeadershipTo(ctx, "nexus-1")
		}
		return nil
	})
	nodetest.RotateKeys(t, super, "audit-path")
	a := nodetest.OpenArchive(t, dir)
	putLargeSecrets(t, super, "archived ")
	then := waitShipped(t, c, a)
	nodetest.Put(t, super, "large/0", "later")
	waitShipped(t, c, a)
	plan := func() types.RestorePlan {
		t.Helper()
		p, err := c.Node(0).PlanRestore(ctx, types.RestoreArchiveRequest{Index: then})
		if err != nil {
			t.Fatal(err)
		}
		return p
	}
	unchanged := func(what string) {
		t.Helper()
		if v := nodetest.Get(t, super, "large/0"); v != "later" {
			t.Errorf("%s: something was restored", what)
		}
		for i := range 3 {
			nodetest.Eventually(t, what+": nothing is staged", func() error {
				if s, ok := c.Node(i).Staged(); ok {
					return fmt.Errorf("%+v at peer %d", s, i+1)
				}
				return nil
			})
		}
	}
	want := func(what string, err error, code secret.Code, why string) {
		t.Helper()
		if secret.CodeOf(err) != code || nodetest.ErrorReason(err) != why {
			t.Errorf("%s: %v (%s, %s)", what, err, secret.CodeOf(err), nodetest.ErrorReason(err))
		}
	}
	_, err := c.Node(2).PlanRestore(ctx, types.RestoreArchiveRequest{})
	want("no archive", err, secret.CodeConflict, "no_archive")
	_, err = c.Node(0).PlanRestore(ctx, types.RestoreArchiveRequest{Index: then + 1<<20})
	want("an index that is not there", err, secret.CodeConflict, "archive_gap")
	_, err = c.Node(0).PlanRestore(ctx, types.RestoreArchiveRequest{Incarnation: 77})
	want("an incarnation that is not there", err, secret.CodeConflict, "archive_nothing")
	_, err = c.Node(0).PlanRestore(ctx, types.RestoreArchiveRequest{Time: time.Now().Add(-time.Hour)})
	want("a time before the archive", err, secret.CodeConflict, "archive_nothing")
	for _, code := range []string{"x", "1-2-zz", "0-1-00", "1-1"} {
		_, err = c.Node(0).RestoreLive(ctx, code, nil)
		want(code, err, secret.CodeInvalid, "")
	}
	// Another restore takes its place in the middle.
	p := plan()
	_, err = restoreWithHook(t, c.Node(0), p.Code, func() {
		_, err := c.Node(0).PlanRestore(ctx, types.RestoreArchiveRequest{})
		want("two at one peer", err, secret.CodeConflict, "restore_running")
		if err := c.Node(1).Stage(ctx, 2); err != nil {
			t.Error(err)
		}
	})
	want("superseded", err, secret.CodeConflict, "superseded")
	if s, ok := c.Node(0).Staged(); !ok || s.ID != [16]byte{2} {
		t.Error("the restore that came in between was given up by the one before")
	}
	// The leader clears the staging area of a dead peer after some time without progress.
	leader, began := c.Node(c.WaitLeader()), time.Now()
	if err := leader.ClearAbandonedRestore(began, began.Add(backup.AbandonedRestoreTimeout-time.Second)); err != nil {
		t.Error(err)
	}
	if _, ok := leader.Staged(); !ok {
		t.Error("it was cleared too early")
	}
	if err := leader.ClearAbandonedRestore(began, began.Add(backup.AbandonedRestoreTimeout)); err != nil {
		t.Error(err)
	}
	unchanged("superseded")
	// The caller leaves.
	leaving, leave := context.WithCancel(ctx)
	_, err = c.Node(0).RestoreLive(leaving, p.Code, func(s types.RestoreProgress) {
		if s.Step == "staging" && s.Done > 0 {
			leave()
		}
	})
	want("who asked left", err, secret.CodeUnavailable, "")
	unchanged("who asked left")
	// An operator seals the cluster.
	_, err = restoreWithHook(t, c.Node(0), p.Code, func() {
		if err := super.Seal(ctx, ""); err != nil {
			t.Error(err)
		}
	})
	want("sealed in the middle", err, secret.CodeSealed, "")
	_, err = c.Node(0).PlanRestore(ctx, types.RestoreArchiveRequest{})
	want("sealed", err, secret.CodeSealed, "")
	if err := super.Unseal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	c.WaitReady()
	unchanged("sealed")
	_, err = c.Node(0).RestoreLive(ctx, p.Code, func(types.RestoreProgress) {})
	want("a plan from before the seal", err, secret.CodeConflict, "plan_outdated")
	// The state reaches its limit.
	limit := uint64(1 << 20)
	settings, err := super.PutSettings(ctx, types.SettingsRequest{StateLimitBytes: &limit})
	if err != nil {
		t.Fatal(settings, err)
	}
	_, err = c.Node(0).PlanRestore(ctx, types.RestoreArchiveRequest{Index: then})
	want("over the limit", err, secret.CodeStateFull, "")
	limit = 1 << 30
	if _, err := super.PutSettings(ctx, types.SettingsRequest{StateLimitBytes: &limit}); err != nil {
		t.Fatal(err)
	}
	// Damage is found before the restore begins, even if it occurs between the plan and the
	// restore.
	p = plan()
	corruptSegment(t, a, dir, then)
	_, err = c.Node(0).RestoreLive(ctx, p.Code, func(types.RestoreProgress) {})
	want("damaged", err, secret.CodeConflict, "archive_damaged")
	unchanged("damaged")
}

// corruptSegment changes a byte in the middle of the segment that holds an index.
func corruptSegment(t *testing.T, a *snapshot.Archive, dir string, index uint64) {
	t.Helper()
	list, err := a.List(ctx, [16]byte{})
	if err != nil {
		t.Fatal(err)
	}
	for _, i := range list {
		if i.Kind == snapshot.KindLogSegment && i.FirstIndex <= index && index <= i.LastIndex {
			name := filepath.Join(dir, i.Name)
			b, err := os.ReadFile(name)
			if err == nil {
				b[len(b)/2] ^= 1
				err = errors.Join(os.Chmod(name, 0o600), os.WriteFile(name, b, 0o600))
			}
			if err != nil {
				t.Fatal(err)
			}
			return
		}
	}
	t.Fatal("no segment holds it")
}
