package catalogbackup

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/secret"
)

var check = testkit.NoError

// fakeManifestStore keeps a manifest in memory.
type fakeManifestStore struct {
	text    string
	version secret.Version
	after   error // returned by SetBackupManifest, although it has succeeded
}

func (h *fakeManifestStore) BackupManifest(context.Context) (string, secret.Version, error) {
	return h.text, h.version, nil
}
func (h *fakeManifestStore) BackupManifestChanged() <-chan struct{}             { return nil }
func (h *fakeManifestStore) KeepReplacedManifest(context.Context, string) error { return nil }
func (h *fakeManifestStore) SetBackupManifest(_ context.Context, text string, version secret.Version) error {
	if version != h.version {
		return secret.Errorf(secret.CodeConflict, "another version")
	}
	h.text, h.version = text, version+1
	return h.after
}

// fixture is a catalog with its backup.
type fixture struct {
	*testkit.Storage
	*Manager
	t         *testing.T
	manifests *fakeManifestStore
}

func newFixture(t *testing.T, stores ...string) *fixture {
	t.Parallel()
	f := &fixture{Storage: testkit.NewStorage(t, stores...), t: t, manifests: &fakeManifestStore{}}
	f.Manager = f.managerOf(f.Storage.Catalog, f.manifests)
	check(t, newManifest(f.Storage.Catalog.ID()).write(t.Context(), f.manifests))
	return f
}

func (f *fixture) managerOf(c *catalog.Catalog, manifests *fakeManifestStore) *Manager {
	return &Manager{
		Catalog: c, Blobs: f.Storage.Blobs, Manifests: manifests, ScratchDir: f.t.TempDir(), Log: f.Storage.Log,
		RequireNoRunningGateway: func(context.Context) error { return nil },
	}
}

// put stores an object in a new bucket, and saves the backup.
func (f *fixture) put(lock placement.RegionLock) int64 {
	f.t.Helper()
	id := f.PutObjectInNewBucket(f.t, rand.Text(), lock)
	check(f.t, f.Save(f.t.Context()))
	return id
}

// touch changes a bucket, which needs no store.
func (f *fixture) touch(bucket int64) {
	check(f.t, f.Storage.Catalog.UpdateBucketSettings(f.t.Context(), bucket,
		func(*catalog.Bucket) error { return nil }))
}

// wantRestored restores a copy of a manifest, and fails the test unless it has the objects of some buckets.
func (f *fixture) wantRestored(from fakeManifestStore, buckets ...int64) RestoreReport {
	f.t.Helper()
	restored := f.managerOf(testkit.NewCatalog(f.t), &from)
	report, err := restored.Restore(f.t.Context(), nil)
	check(f.t, err)
	for _, bucket := range buckets {
		check(f.t, testkit.ErrOf(restored.Catalog.Object(f.t.Context(), bucket, testkit.Canary, "")))
	}
	return report
}

// setOutage stops the named stores, and brings all others back.
func (f *fixture) setOutage(names ...string) {
	f.Storage.Blobs.Close() // a late deletion would report an earlier outage again
	for name, store := range f.Storage.Blobs.Backends() {
		if f.Backends[name].SetRules(); slices.Contains(names, name) {
			f.Backends[name].SetRules(s3server.Rule{Fault: s3server.Internal})
		} else {
			check(f.t, store.CheckHealth(f.t.Context()))
		}
	}
}

func (f *fixture) manifest() manifest {
	m, err := readManifest(f.t.Context(), f.manifests)
	check(f.t, err)
	return m
}

func (f *fixture) alarms() []string {
	s, err := f.Status(f.t.Context())
	check(f.t, err)
	return s.Alarms
}

// wantHealing fails the test unless there is an alarm, which a dump ends.
func (f *fixture) wantHealing() {
	f.t.Helper()
	if len(f.alarms()) == 0 || !f.manifest().needsDump(f.Storage.Blobs.Backends()) {
		f.t.Fatalf("no dump is due, or there is no alarm: %q", f.alarms())
	}
	if check(f.t, f.uploadFullDump(f.t.Context())); len(f.alarms()) > 0 ||
		f.manifest().needsDump(f.Storage.Blobs.Backends()) {
		f.t.Fatalf("after a dump: %q", f.alarms())
	}
}

func (f *fixture) deleteCopies(p backupPart) {
	f.Storage.Blobs.Delete(blob.BackupsFolder, p.File.Segments[0].blob())
}

func TestEachManifestRestoresItsState(t *testing.T) {
	f, earlier := newFixture(t, "de-1", "de-2", "us-1", "us-2"), map[int64]fakeManifestStore{}
	// One name goes back and forth between two locks that have no country in common.
	for i := range 12 {
		moving := f.PutObjectInNewBucket(t, "moving", []placement.RegionLock{"DE", "US"}[i%2])
		check(t, f.Save(t.Context()))
		if i == 3 {
			check(t, f.uploadFullDump(t.Context()))
		}
		earlier[moving] = *f.manifests
		f.DeleteObjectAndBucket(t, moving)
	}
	for bucket, from := range earlier {
		if report := f.wantRestored(from, bucket); report.Objects != 1 || len(report.Losses) > 0 {
			t.Errorf("%+v", report)
		}
	}
	for lock, s := range f.manifest().ChainsByRegionLock {
		check(t, testkit.Expect(len(s.partsSinceLastDump()) <= 4, "the parts are not merged: %+v", s))
		for _, p := range s.Parts {
			check(t, p.File.read(t.Context(), f.Storage.Blobs, func(r io.Reader) error {
				images, err := io.ReadAll(r)
				for _, name := range slices.Concat(p.BackendSets...) {
					foreign := map[string]string{"DE": `"lock":"US"`, "US": `"lock":"DE"`}[testkit.LocationOf(name).
						Country]
					check(t, testkit.Expect(!bytes.Contains(images, []byte(foreign)), "%s has rows of %q", name, lock))
				}
				return err
			}))
		}
	}
	f.manifests.after = errors.ErrUnsupported
	last := f.PutObjectInNewBucket(t, "last", "DE")
	check(t, testkit.Expect(f.Save(t.Context()) != nil, "the error is lost"))
	f.manifests.after = nil
	f.Storage.Blobs.Close()
	f.wantRestored(*f.manifests, last) // the manifest was written despite the error
}

func TestNoPartIsReplacedByAWeakerOne(t *testing.T) {
	f := newFixture(t, "de-1", "de-2", "de-3", "de-4")
	buckets := []int64{f.put(""), f.put(""), f.put("")}
	f.setOutage("de-2", "de-3", "de-4")
	for i := range 20 {
		f.touch(buckets[0])
		if check(t, f.Save(t.Context())); i%8 == 7 {
			check(t, f.uploadFullDump(t.Context()))
		}
	}
	check(t, f.uploadFullDump(t.Context()))
	f.setOutage("de-1")
	if report := f.wantRestored(*f.manifests, buckets...); len(report.Losses) != 1 ||
		!strings.Contains(report.Losses[0], "[de-1]") {
		t.Errorf("the restore does not say what is missing: %+v", report)
	}
	f.wantHealing()
	check(t, testkit.Expect(len(f.wantRestored(*f.manifests, buckets...).Losses) == 0, "changes are missing"))
}

func TestThePreviousGenerationStandsInForALostDump(t *testing.T) {
	f := newFixture(t, "de-1", "de-2")
	var buckets []int64
	for range 3 {
		buckets = append(buckets, f.put(""))
		check(t, f.uploadFullDump(t.Context()))
	}
	buckets = append(buckets, f.put(""))
	s := f.manifest().ChainsByRegionLock[""]
	check(t, testkit.Expect(len(s.Parts) == 4, "two generations have %d parts", len(s.Parts)))
	f.deleteCopies(s.partsSinceLastDump()[0])
	if report := f.wantRestored(*f.manifests, buckets...); len(report.Losses) > 0 {
		t.Errorf("%+v", report)
	}
	check(t, f.RunRestoreDrill(t.Context()))
	f.wantHealing()

	f.put("")
	f.deleteCopies(f.manifest().ChainsByRegionLock[""].partsSinceLastDump()[1])
	if f.RunRestoreDrill(t.Context()) == nil || !strings.Contains(strings.Join(f.alarms(), " "), "drill") {
		t.Errorf("a drill passes without the last changes: %q", f.alarms())
	}
}

func TestOneLockDoesNotHoldUpTheOthers(t *testing.T) {
	f := newFixture(t, "de-1", "de-2", "us-1", "us-2")
	german := f.PutObjectInNewBucket(t, "reused", "DE")
	check(t, f.Save(t.Context()))
	f.setOutage("de-1", "de-2")
	f.DeleteObjectAndBucket(t, german)
	american := f.PutObjectInNewBucket(t, "reused", "US")
	check(t, testkit.Expect(f.Save(t.Context()) != nil, "all changes are said to be saved"))
	during, before := *f.manifests, *f.manifests

	restored := f.managerOf(testkit.NewCatalog(t), &during)
	if _, err := restored.Restore(t.Context(), nil); err == nil || during != before {
		t.Fatalf("a restore without any part of a lock: %v", err)
	}
	check(t, testkit.ErrOf(restored.Restore(t.Context(), []placement.RegionLock{"DE"})))
	check(t, testkit.ErrOf(restored.Catalog.Object(t.Context(), american, testkit.Canary, "")))

	f.setOutage()
	if report := f.wantRestored(before, german, american); len(report.RenamedBuckets) != 1 || len(report.Losses) != 2 {
		t.Errorf("%+v", report)
	}
	check(t, f.Save(t.Context()))
	check(t, testkit.Expect(f.wantRestored(*f.manifests, american).Buckets == 1, "a deleted bucket is back"))
}

func TestOnlyTheCurrentCatalogSaves(t *testing.T) {
	f := newFixture(t, "de-1", "de-2")
	first := f.put("")
	wantError := func(err, want error) {
		t.Helper()
		check(t, testkit.Expect(errors.Is(err, want), "%v instead of %v", err, want))
	}
	other := f.managerOf(testkit.NewCatalog(t), f.manifests)
	wantError(other.Open(t.Context()), ErrCatalogEmpty)
	wantError(other.AdoptCatalog(t.Context()), ErrCatalogEmpty)

	// A restore beside a running gateway, and one that a gateway overtakes, change nothing.
	other.RequireNoRunningGateway = func(context.Context) error { return errors.ErrUnsupported }
	wantError(testkit.ErrOf(other.Restore(t.Context(), nil)), errors.ErrUnsupported)
	other.RequireNoRunningGateway = func(context.Context) error { f.put(""); return nil }
	check(t, testkit.Expect(testkit.ErrOf(other.Restore(t.Context(), nil)) != nil, "a restore drops saved changes"))

	// A purged manifest is written again, and gives no other catalog a chance.
	*f.manifests = fakeManifestStore{}
	wantError(other.Open(t.Context()), ErrManifestMissing)
	check(t, f.Save(t.Context()))

	// A cluster that is restored has an earlier manifest, whose next changes may be gone.
	earlier, second := f.manifests.text, f.put("DE")
	check(t, f.uploadFullDump(t.Context()))
	f.manifests.text = earlier
	check(t, f.Save(t.Context()))
	f.wantRestored(*f.manifests, first, second)

	other.RequireNoRunningGateway = f.RequireNoRunningGateway
	check(t, testkit.ErrOf(other.Restore(t.Context(), nil)))
	unsaved := f.PutObjectInNewBucket(t, "unsaved", "")
	wantError(f.Save(t.Context()), ErrCatalogReplaced)
	check(t, f.AdoptCatalog(t.Context()))
	wantError(other.Save(t.Context()), ErrCatalogReplaced)
	f.wantRestored(*f.manifests, first, second, unsaved)

	ahead := f.manifest()
	ahead.Checkpoint.ChangeBatch++
	check(t, ahead.write(t.Context(), f.manifests))
	wantError(f.Save(t.Context()), ErrCatalogStale)
}

func TestALargePartKeepsTheManifestSmall(t *testing.T) {
	f := newFixture(t, "de-1")
	images, w := testkit.RandomBytes(maxInlineSegments*segmentSize+1), f.newBackupPartWriter("", classesByStrength)
	p, err := w.finish(t.Context(), w.write(t.Context(), images))
	check(t, errors.Join(err, testkit.Expect(len(p.File.Segments) == 1, "%d segments", len(p.File.Segments))))
	check(t, p.File.read(t.Context(), f.Storage.Blobs, func(r io.Reader) error {
		got, err := io.ReadAll(r)
		return errors.Join(err, testkit.Expect(bytes.Equal(got, images), "%d other bytes", len(got)))
	}))
}

// A manifest that an earlier program has written must stay readable, or objects are lost.
func TestGoldenManifest(t *testing.T) {
	want, err := os.ReadFile("testdata/manifest.json")
	check(t, err)
	m, err := parseManifest(string(want))
	check(t, err)
	if got, err := json.MarshalIndent(m, "", "\t"); err != nil || string(got)+"\n" != string(want) ||
		m.lastBackedUpBatch() != 7 {
		t.Errorf("%s\n%v", got, err)
	}
}

func FuzzParseManifest(f *testing.F) {
	golden, err := os.ReadFile("testdata/manifest.json")
	check(f, err)
	f.Add(string(golden))
	f.Fuzz(func(_ *testing.T, text string) {
		if m, err := parseManifest(text); err == nil {
			m.needsDump(nil)
			m.advanceCheckpoint(catalog.OutboxCheckpoint{ChangeBatch: 9}, []placement.RegionLock{"US"})
		}
	})
}
