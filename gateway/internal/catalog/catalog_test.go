package catalog_test

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
)

var (
	check = testkit.NoError
	rule  = placement.Rule{Class: placement.StorageClasses[0], RegionLock: "CH,DE"}
)

// database is a new database of one engine.
type database struct {
	address     string
	openCatalog func(context.Context, string, catalog.KeyWrapper) (*catalog.Catalog, error)
	openTables  func(context.Context, string, fs.FS) (sqldb.DB, error)
}

type engine func(testing.TB) database

var engines = map[string]func(testing.TB) engine{
	"SQLite": func(testing.TB) engine {
		return func(t testing.TB) database {
			return database{filepath.Join(t.TempDir(), "c.db"), catalog.OpenSQLite, sqldb.OpenSQLite}
		}
	},
	"PostgreSQL": func(t testing.TB) engine {
		server := testkit.StartPostgres(t)
		return func(t testing.TB) database {
			return database{server.CreateDatabase(t), catalog.OpenPostgres, sqldb.OpenPostgres}
		}
	},
}

func open(t testing.TB, d database) *catalog.Catalog {
	t.Helper()
	c, err := d.openCatalog(t.Context(), d.address, testkit.PlainKeys{})
	check(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// tables opens the database as an attacker who has no key.
func (d database) tables(t testing.TB) sqldb.DB {
	t.Helper()
	db, err := d.openTables(t.Context(), d.address, os.DirFS("."))
	check(t, err)
	t.Cleanup(func() { db.Close() })
	return db
}

// fixture is a catalog with stores and one bucket.
type fixture struct {
	*catalog.Catalog
	t        testing.TB
	engine   engine
	database database
	second   *catalog.Catalog // the same catalog, at another gateway
	bucket   int64
}

func newFixture(t testing.TB, e engine) fixture {
	database := e(t)
	f := fixture{Catalog: open(t, database), t: t, engine: e, database: database, second: open(t, database)}
	for _, name := range []string{"ch-1", "ch-2", "de-1", "de-2", "us-1"} {
		check(t, f.RegisterBackend(t.Context(), testkit.LocationOf(name), "blobs", nil))
	}
	return f.inNewBucket()
}

func (f fixture) inNewBucket() fixture {
	f.bucket = rand.Int64()
	check(f.t, f.CreateBucket(f.t.Context(), catalog.Bucket{
		ID:            f.bucket,
		Name:          fmt.Sprint("b", f.bucket),
		Tenant:        "acme",
		PlacementRule: rule,
	}))
	return f
}

func (f fixture) configure(s catalog.BucketSettings) {
	check(f.t, f.UpdateBucketSettings(f.t.Context(), f.bucket, func(b *catalog.Bucket) error {
		b.BucketSettings = s
		return nil
	}))
}

func (f fixture) setState(name string, state catalog.BackendState) {
	check(f.t, f.SetBackendState(f.t.Context(), name, state,
		func(catalog.BackendState, catalog.BackendUsage) error { return nil }))
}

func copiesIn(stores ...string) (copies []catalog.Copy) {
	for _, name := range stores {
		copies = append(copies, catalog.Copy{
			Backend: name,
			Tag:     catalog.CopyTag{UnixHour: uint32(time.Now().Unix() / 3600), Random: rand.Uint32()},
		})
	}
	return copies
}

// content returns a new blob, and the segment that uses it.
func content() ([]catalog.Blob, []catalog.Segment) {
	b := catalog.Blob{
		ID:            catalog.BlobID(testkit.RandomBytes(64)[48:]),
		Size:          116,
		SHA256:        [32]byte{1},
		PlacementRule: rule,
		Copies:        copiesIn("ch-1", "de-1", "de-2"),
	}
	return []catalog.Blob{b}, []catalog.Segment{{Blob: b.ID, Size: 100, WrappedKey: [48]byte{2}}}
}

func (f fixture) put(key string, when catalog.Precondition) (catalog.Object, error) {
	blobs, segments := content()
	return f.PutObject(f.t.Context(), f.bucket, catalog.Object{Key: key, Size: 100, Segments: segments}, blobs, when)
}

func (f fixture) delete(key, version string) error {
	return errOf(f.DeleteObject(f.t.Context(), f.bucket, catalog.DeleteRequest{Key: key, Version: version}))
}

// wantUnusedBlobs fails the test unless exactly n blobs are unused.
func (f fixture) wantUnusedBlobs(n int) {
	f.t.Helper()
	removed := 0
	for hasMore := true; hasMore; {
		blobs, more, err := f.RemoveUnusedBlobs(f.t.Context(), time.Now().Add(time.Hour))
		check(f.t, err)
		removed, hasMore = removed+len(blobs), more
	}
	if removed != n {
		f.t.Fatalf("%d blobs are released instead of %d", removed, n)
	}
}

func errOf[T any](_ T, err error) error { return err }

func wantError(t testing.TB, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("%v instead of %v", err, want)
	}
}

func TestCatalogOnSQLite(t *testing.T) { runSuite(t, engines["SQLite"](t)) }

func TestInteropCatalogOnPostgreSQL(t *testing.T) {
	e := engines["PostgreSQL"](t)
	runSuite(t, e)
	t.Run("OtherKeysDoNotWait", func(t *testing.T) {
		f := newFixture(t, e)
		other := f
		other.Catalog = f.second
		check(t, errOf(f.put("a", func(*catalog.Object) error { return errOf(other.put("b", nil)) })))
	})
}

// runSuite runs the cases that every engine must pass.
func runSuite(t *testing.T, e engine) {
	suite := map[string]func(*testing.T, fixture){
		"ObjectsAreReadBack": testObjectsAreReadBack, "OneOfManyCreates": testOneConcurrentCreateWins,
		"BlobsOutliveTheirUses": testBlobsOutliveTheirReferences,
		"VersionsFollowS3":      testVersionsFollowS3, "ListsAreComplete": testListsAreComplete,
		"AssemblyHoldsNoLock": testAssemblyHoldsNoLock,
		"LocksHold":           testObjectLocksHold, "UploadsEndAtOnce": testUploadsCompleteAtomically,
		"CopiesAreJudged": testCopiesAreValidated, "RepairsAreNotForgotten": testRepairsAreNotForgotten,
		"ABackupFollows":  testReplayReproducesCatalog,
		"LostChangesShow": testDivergenceIsDetected, "GoldenDump": testGoldenDump,
		"PiecesMissNoLateCommit": testPiecesMissNoLateCommit, "ForgedRowsAreRefused": testForgedRowsAreRefused,
		"RowsAreEncrypted": testRowsAreEncrypted, "TenantsHaveTheirOwnNames": testTenantsHaveTheirOwnNames,
		"TheKeyOutlivesARestoreOfTheCluster": testTheKeyOutlivesARestoreOfTheCluster,
		"ASecondProviderGetsItsCopies":       testASecondProviderGetsItsCopies,
	}
	for name, run := range suite {
		t.Run(name, func(t *testing.T) { run(t, newFixture(t, e)) })
	}
}

func testObjectsAreReadBack(t *testing.T, f fixture) {
	blobs, segments := content()
	meta := catalog.ObjectMeta{
		Headers: catalog.Headers{ContentType: "'; --", UserMetadata: map[string]string{"a": "ü\x00"}},
	}
	want, err := f.PutObject(t.Context(), f.bucket, catalog.Object{
		Key:      "a/\x00\xff/é",
		ETag:     "e",
		Meta:     meta,
		Segments: segments,
	}, blobs, nil)
	check(t, err)
	if got, err := f.second.Object(t.Context(), f.bucket, want.Key, ""); err != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("%v\n%v, %v", got, want, err)
	}
	if got, err := f.second.Blob(t.Context(), blobs[0].ID); err != nil || !reflect.DeepEqual(got, blobs[0]) {
		t.Fatalf("%v\n%v, %v", got, blobs[0], err)
	}
}

func testOneConcurrentCreateWins(t *testing.T, f fixture) {
	exists, results := errors.New("it exists"), make(chan error)
	for round := range 10 {
		for range 4 {
			f.Catalog, f.second = f.second, f.Catalog
			go func(f fixture) {
				results <- errOf(f.put(fmt.Sprint(round), func(current *catalog.Object) error {
					return map[bool]error{true: exists}[current != nil]
				}))
			}(f)
		}
		counts := map[error]int{}
		for range 4 {
			counts[<-results]++
		}
		if counts[nil] != 1 || counts[exists] != 3 {
			t.Fatal(counts)
		}
	}
}

func testBlobsOutliveTheirReferences(t *testing.T, f fixture) {
	o, err := f.put("a", nil)
	check(t, err)
	o.Key = "copy"
	for range 2 { // the second time onto itself
		check(t, errOf(f.PutObject(t.Context(), f.bucket, o, nil, nil)))
	}
	check(t, f.delete("a", ""))
	f.wantUnusedBlobs(0)
	wantError(t, f.DeleteBucket(t.Context(), f.bucket), catalog.ErrBucketNotEmpty)
	check(t, f.delete("copy", ""))
	f.wantUnusedBlobs(1)
	wantError(t, errOf(f.PutObject(t.Context(), f.bucket, o, nil, nil)), catalog.ErrBlobChanged)
	if u, err := f.Usage(t.Context()); err != nil || len(u.Placements) > 0 {
		t.Fatalf("%+v, %v", u, err)
	}
	check(t, f.DeleteBucket(t.Context(), f.bucket))
	f.inNewBucket()
	wantError(t, errOf(f.put("late", nil)), catalog.ErrNoBucket)
}

// testVersionsFollowS3 compares random changes of one key with a model: a list of versions, the newest first.
func testVersionsFollowS3(t *testing.T, f fixture) {
	rapid.Check(t, func(r *rapid.T) {
		f := f.inNewBucket()
		var model []catalog.Object
		var versioning string
		unused := 0
		drop := func(id string) {
			model = slices.DeleteFunc(model, func(o catalog.Object) bool {
				if o.Version == id && !o.IsDeleteMarker {
					unused++
				}
				return o.Version == id
			})
		}
		push := func(o catalog.Object, err error) {
			if err != nil || (o.Version == catalog.NullVersionID) == (versioning == catalog.VersioningEnabled) {
				r.Fatalf("%+v, %v", o, err)
			}
			drop(o.Version)
			model = slices.Insert(model, 0, o)
		}
		for _, step := range rapid.SliceOfN(rapid.IntRange(0, 7), 1, 10).Draw(r, "steps") {
			switch {
			case step < 2:
				versioning = []string{catalog.VersioningEnabled, catalog.VersioningSuspended}[step]
				f.configure(catalog.BucketSettings{Versioning: versioning})
			case step == 2 && versioning == "":
				check(t, f.delete("k", ""))
				drop(catalog.NullVersionID)
			case step == 2:
				push(f.DeleteObject(t.Context(), f.bucket, catalog.DeleteRequest{Key: "k"}))
			case step == 3 && len(model) > 0:
				id := rapid.SampledFrom(model).Draw(r, "version").Version
				check(t, f.delete("k", id))
				drop(id)
			default:
				push(f.put("k", nil))
			}
		}
		q := catalog.ListQuery{Limit: 1}
		for i, want := range model {
			page, err := f.ListVersions(t.Context(), f.bucket, q)
			check(t, err)
			if got := page.Entries[0]; got.Version != want.Version || got.IsDeleteMarker != want.IsDeleteMarker ||
				got.IsLatest != (i == 0) || (page.Next.Key == "") != (i == len(model)-1) {
				r.Fatalf("version %d: %+v instead of %+v", i, page, want)
			}
			q.After = page.Next
		}
		if page, err := f.ListObjects(t.Context(), f.bucket, catalog.ListQuery{Limit: 9}); err != nil ||
			(len(page.Entries) == 1) != (len(model) > 0 && !model[0].IsDeleteMarker) {
			r.Fatalf("%+v, %v", page, err)
		}
		f.wantUnusedBlobs(unused)
	})
}

// testListsAreComplete compares pages with a list that is made from all keys at once.
func testListsAreComplete(t *testing.T, f fixture) {
	keys := strings.Fields(
		"/ //a a a\x00 a/ a/a a/b/ a/b/a a/b/b a0 ab ab/ b b/a b\xff b\xffa c d e f g h i j k \xff \xff\xff/")
	for _, key := range keys {
		check(t, errOf(f.PutObject(t.Context(), f.bucket, catalog.Object{Key: key}, nil, nil)))
	}
	rapid.Check(t, func(r *rapid.T) {
		draw := func(from ...string) string { return rapid.SampledFrom(from).Draw(r, "text") }
		q := catalog.ListQuery{
			Prefix:    draw("", "a", "a/", "/", "x"),
			Delimiter: draw("", "/", "b/", "\xff"),
			After:     catalog.ListPosition{Key: draw("", "", "a", "a/a", "z")},
			Limit:     rapid.IntRange(1, 12).Draw(r, "limit"),
		}
		var want, got []string
		for _, key := range keys {
			rest, inside := strings.CutPrefix(key, q.Prefix)
			if before, _, found := strings.Cut(rest, q.Delimiter); found && q.Delimiter != "" {
				key = q.Prefix + before + q.Delimiter
			}
			if inside && key > q.After.Key {
				want = append(want, key)
			}
		}
		for more := true; more; more = q.After.Key != "" {
			page, err := f.ListObjects(t.Context(), f.bucket, q)
			for _, o := range page.Entries {
				page.CommonPrefixes = append(page.CommonPrefixes, o.Key)
			}
			if n := len(page.CommonPrefixes); err != nil || n > q.Limit || page.Next.Key != "" && n < q.Limit {
				r.Fatalf("a page of %d, %v", n, err)
			}
			got, q.After = append(got, slices.Sorted(slices.Values(page.CommonPrefixes))...), page.Next
		}
		if want = slices.Compact(want); !slices.Equal(got, want) {
			r.Fatalf("got  %q\nwant %q", got, want)
		}
	})
}

func testObjectLocksHold(t *testing.T, f fixture) {
	f.configure(catalog.BucketSettings{
		Versioning: catalog.VersioningEnabled,
		ObjectLock: &catalog.ObjectLockConfig{Mode: "COMPLIANCE", Days: 1},
	})
	o, err := f.put("k", nil)
	check(t, err)
	force := catalog.DeleteRequest{Key: "k", Version: o.Version, BypassGovernance: true}
	wantError(t, errOf(f.DeleteObject(t.Context(), f.bucket, force)), catalog.ErrObjectLocked)
	for _, want := range []error{catalog.ErrObjectLocked, nil} {
		check(t, f.UpdateObjectMeta(t.Context(), f.bucket, "k", "", func(o *catalog.Object) error {
			o.Meta.Retention.Until, o.Meta.LegalHold = time.Now().Add(-time.Second), new(want != nil)
			return nil
		}))
		wantError(t, errOf(f.DeleteObject(t.Context(), f.bucket, force)), want)
	}
}

// upload begins an upload with some parts.
func (f fixture) upload(numbers ...int) catalog.Upload {
	id, err := f.CreateUpload(f.t.Context(), f.bucket, "big", catalog.ObjectMeta{})
	check(f.t, err)
	u := catalog.Upload{ID: id, Key: "big"}
	for _, number := range numbers {
		blobs, segments := content()
		check(f.t, f.PutPart(f.t.Context(), f.bucket, u, catalog.UploadedPart{Number: number, Segments: segments},
			blobs))
	}
	return u
}

func assembleFirstTwoParts(parts []catalog.UploadedPart) (catalog.Object, error) {
	return catalog.Object{Key: "big", Segments: append(parts[0].Segments, parts[1].Segments...)}, nil
}

func testUploadsCompleteAtomically(t *testing.T, f fixture) {
	u, other := f.upload(1, 2, 2, 3), f.upload(1)
	f.wantUnusedBlobs(1)
	check(t, errOf(f.CompleteUpload(t.Context(), f.bucket, u, assembleFirstTwoParts, nil)))
	f.wantUnusedBlobs(1)
	wantError(t, f.PutPart(t.Context(), f.bucket, u, catalog.UploadedPart{Number: 1}, nil), catalog.ErrNoUpload)
	if page, err := f.ListUploads(t.Context(), f.bucket, catalog.ListQuery{Limit: 9}); err != nil ||
		len(page.Entries) != 1 || page.Entries[0].ID != other.ID {
		t.Fatalf("%+v, %v", page, err)
	}
	check(t, f.delete("big", ""))
	check(t, f.DeleteBucket(t.Context(), f.bucket))
	f.wantUnusedBlobs(3)
}

// testAssemblyHoldsNoLock replaces a part while the upload is being completed.
func testAssemblyHoldsNoLock(t *testing.T, f fixture) {
	u, calls := f.upload(1, 2), 0
	blobs, segments := content()
	o, err := f.CompleteUpload(t.Context(), f.bucket, u, func(parts []catalog.UploadedPart) (catalog.Object, error) {
		if calls++; calls == 1 {
			check(t, f.PutPart(t.Context(), f.bucket, u, catalog.UploadedPart{Number: 1, Segments: segments}, blobs))
		}
		return assembleFirstTwoParts(parts)
	}, nil)
	if err != nil || o.Segments[0] != segments[0] {
		t.Fatalf("%+v, %v", o, err)
	}
	f.wantUnusedBlobs(1)
}

func testCopiesAreValidated(t *testing.T, f fixture) {
	f.setState("ch-2", catalog.BackendRemoved)
	old := copiesIn("ch-1", "de-1", "de-2")
	old[0].Tag.UnixHour -= 13
	for _, copies := range [][]catalog.Copy{
		copiesIn("de-1", "de-2"), copiesIn("de-1", "de-2", "us-1"), copiesIn("ch-2", "de-1", "de-2"), old,
	} {
		blobs, segments := content()
		blobs[0].Copies = copies
		wantError(t,
			errOf(f.PutObject(t.Context(), f.bucket, catalog.Object{Key: "k", Segments: segments}, blobs, nil)),
			catalog.ErrTooFewCopies)
	}
}

func testRepairsAreNotForgotten(t *testing.T, f fixture) {
	claims := func(n int) []catalog.Blob {
		t.Helper()
		blobs, err := f.second.LeaseBlobsForRepair(t.Context(), 10)
		if err != nil || len(blobs) != n {
			t.Fatalf("%d blobs are due instead of %d, %v", len(blobs), n, err)
		}
		return blobs
	}
	f.setState("ch-1", catalog.BackendDraining)
	claims(0)
	check(t, errOf(f.put("in flight when the drain began", nil)))
	b := claims(1)[0]
	check(t, f.ReplaceCopies(t.Context(), b, copiesIn("ch-2", "de-1", "de-2"), true))
	wantError(t, f.ReplaceCopies(t.Context(), b, copiesIn("ch-2", "de-1", "de-2"), true), catalog.ErrBlobChanged)
	claims(0)
	b, err := f.Blob(t.Context(), b.ID)
	check(t, errors.Join(err, f.MarkForRepair(t.Context(), b)))
	check(t, f.ReplaceCopies(t.Context(), claims(1)[0], copiesIn("ch-2", "de-1", "de-2"), false))
	if u, err := f.Usage(t.Context()); err != nil || len(u.Placements) != 1 || !u.NeedsRepair(u.Placements[0]) ||
		u.Placements[0].Bytes != 116 {
		t.Fatalf("%+v, %v", u, err)
	}
}

func testASecondProviderGetsItsCopies(t *testing.T, f fixture) {
	alpha := []string{"de-3.alpha", "de-4.alpha", "de-5.alpha"}
	for _, name := range alpha {
		check(t, f.RegisterBackend(t.Context(), testkit.LocationOf(name), "blobs", nil))
	}
	put := func() error {
		blobs, segments := content()
		blobs[0].Copies = copiesIn(alpha...)
		return errOf(f.PutObject(t.Context(), f.bucket, catalog.Object{Key: "k", Segments: segments}, blobs, nil))
	}
	wantError(t, put(), catalog.ErrTooFewCopies)
	for _, name := range []string{"ch-1", "ch-2", "de-1", "de-2"} {
		f.setState(name, catalog.BackendRemoved)
	}
	check(t, put())
	for want := range 2 {
		if blobs, err := f.LeaseBlobsForRepair(t.Context(), 10); err != nil || len(blobs) != want {
			t.Fatalf("%d blobs are due instead of %d, %v", len(blobs), want, err)
		}
		f.setState("ch-1", catalog.BackendActive)
	}
}

func testTenantsHaveTheirOwnNames(t *testing.T, f fixture) {
	for _, tenant := range []string{"one", "two"} {
		b := catalog.Bucket{Name: "photos", Tenant: tenant, PlacementRule: rule}
		check(t, f.CreateBucket(t.Context(), b))
		wantError(t, f.second.CreateBucket(t.Context(), b), catalog.ErrBucketExists)
	}
	one, err := f.Bucket(t.Context(), "one", "photos")
	check(t, err)
	if two, err := f.Bucket(t.Context(), "two", "photos"); err != nil || one.ID == two.ID ||
		one.BlobWrappingKey == two.BlobWrappingKey {
		t.Fatalf("%+v and %+v, %v", one, two, err)
	}
	wantError(t, errOf(f.Bucket(t.Context(), "three", "photos")), catalog.ErrNoBucket)
}
