package catalog_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
)

func dump(t testing.TB, c *catalog.Catalog) (images []byte, at catalog.OutboxCheckpoint) {
	at, err := c.Dump(t.Context(), func(lock placement.RegionLock, lines []byte) error {
		images = append(images, lines...)
		return testkit.Expect(lock == rule.RegionLock || !bytes.Contains(lines, []byte(`"lock"`)),
			"a row may leave the countries of its bucket: %s", lines)
	})
	check(t, err)
	return images, at
}

// rows returns the images of all rows, sorted.
func rows(t testing.TB, c *catalog.Catalog) []string {
	check(t, errOf(c.CloseChangeBatch(t.Context()))) // so that no change follows the rows
	images, _ := dump(t, c)
	return slices.Sorted(strings.Lines(string(images)))
}

// changesAfter closes a piece, and returns the images of the bucket's lock since a checkpoint.
func changesAfter(
	t testing.TB, c *catalog.Catalog, after catalog.OutboxCheckpoint,
) (images []byte, end catalog.OutboxCheckpoint) {
	end, err := c.CloseChangeBatch(t.Context())
	check(t, err)
	check(t, c.ReadChanges(t.Context(), rule.RegionLock, after.ChangeBatch, end.ChangeBatch, func(lines []byte) error {
		images = append(images, lines...)
		return nil
	}))
	return images, end
}

func load(t testing.TB, into *catalog.Catalog, images []byte, end error) (catalog.LoadResult, error) {
	return into.Load(t.Context(), func(apply func(io.Reader) error) error {
		return errors.Join(apply(bytes.NewReader(images)), end)
	})
}

// wantRestored fails the test unless images rebuild the fixture's catalog in another one.
func (f fixture) wantRestored(into *catalog.Catalog, images []byte) {
	f.t.Helper()
	if result, err := load(f.t, into, images, nil); err != nil || result.BrokenObjects > 0 {
		f.t.Fatalf("%+v, %v", result, err)
	}
	if got, want := rows(f.t, into), rows(f.t, f.Catalog); !slices.Equal(got, want) {
		f.t.Fatalf("the restored catalog has\n%s\ninstead of\n%s", got, want)
	}
	totals := func(c *catalog.Catalog) []any {
		all, err := c.Usage(f.t.Context())
		ofBucket, bucketErr := c.BucketUsage(f.t.Context(), f.bucket)
		return []any{all, err, ofBucket, bucketErr}
	}
	if got, want := totals(into), totals(f.Catalog); !reflect.DeepEqual(got, want) {
		f.t.Fatalf("the rows add up to\n%+v\nand the counters to\n%+v", got, want)
	}
}

// testReplayReproducesCatalog makes random changes around a dump, and restores both into this engine and SQLite.
func testReplayReproducesCatalog(t *testing.T, f fixture) {
	changeRandomly := func(r *rapid.T) {
		key := rapid.SampledFrom([]string{"a", "b'", "c\x00$1\xff"}).Draw(r, "key")
		o, err := f.put(key, nil)
		check(t, err)
		blob, err := f.Blob(t.Context(), o.Segments[0].Blob)
		check(t, err)
		rapid.SampledFrom([]func(){
			func() { check(t, f.delete(key, "")) },
			func() { check(t, f.delete(key, o.Version)) },
			func() { check(t, errOf(f.PutObject(t.Context(), f.bucket, o, nil, nil))) },
			func() { check(t, f.MarkForRepair(t.Context(), blob)) },
			func() { check(t, f.ReplaceCopies(t.Context(), blob, copiesIn("ch-1", "ch-2", "de-2"), true)) },
			func() {
				_, _, err := f.RemoveUnusedBlobs(t.Context(), time.Now())
				check(t, err)
			},
			func() {
				check(t, errOf(f.CompleteUpload(t.Context(), f.bucket, f.upload(1, 2), assembleFirstTwoParts, nil)))
			},
			func() { check(t, f.DeleteBucket(t.Context(), f.inNewBucket().bucket)) },
			func() { f.upload(1) },
			func() { f.configure(catalog.BucketSettings{Versioning: catalog.VersioningEnabled}) },
			func() { f = f.inNewBucket() },
		}).Draw(r, "change")()
	}
	rapid.Check(t, changeRandomly)
	images, at := dump(t, f.Catalog)
	check(t, f.TrimChanges(t.Context(), at.ChangeBatch))
	wantError(t, f.ReadChanges(t.Context(), rule.RegionLock, at.ChangeBatch-1, at.ChangeBatch, nil),
		catalog.ErrChangesTrimmed)
	rapid.Check(t, changeRandomly)
	changes, at := changesAfter(t, f.Catalog, at)
	for _, restored := range []*catalog.Catalog{open(t, f.engine(t)), testkit.NewCatalog(t)} {
		wantError(t, errOf(load(t, restored, images, errors.ErrUnsupported)), errors.ErrUnsupported)
		f.wantRestored(restored, slices.Concat(images, changes))
		check(t, restored.ResetOutboxTo(t.Context(), at))
		wantError(t, errOf(load(t, restored, nil, nil)), catalog.ErrCatalogInUse)
	}
}

// testPiecesMissNoLateCommit closes pieces and takes a dump while two gateways change the same keys and blobs.
func testPiecesMissNoLateCommit(t *testing.T, f fixture) {
	shared, err := f.put("shared", nil)
	check(t, err)
	var writers sync.WaitGroup
	for i := range 8 {
		writer, copied := f, shared
		writer.Catalog = []*catalog.Catalog{f.Catalog, f.second}[i%2]
		writers.Go(func() {
			for n := range 25 {
				copied.Key = fmt.Sprint((n + i) % 5)
				_, copyErr := writer.PutObject(t.Context(), f.bucket, copied, nil, nil)
				if err := errors.Join(copyErr, errOf(writer.put(fmt.Sprint(n%5), nil))); err != nil {
					t.Error(err)
				}
			}
		})
	}
	done := make(chan struct{})
	go func() { writers.Wait(); close(done) }()
	images, at := dump(t, f.Catalog)
	for isLast := false; !isLast; {
		select {
		case <-done:
			isLast = true
		default:
		}
		var changes []byte
		changes, at = changesAfter(t, f.second, at)
		images = append(images, changes...)
	}
	f.wantRestored(testkit.NewCatalog(t), images)
}

func testDivergenceIsDetected(t *testing.T, f fixture) {
	lagging := newFixture(t, f.engine)
	check(t, errOf(f.put("lost", nil)))
	_, at := dump(t, f.Catalog)
	check(t, f.VerifyCheckpoint(t.Context(), at))
	for range 3 { // also after it has made as many other pieces
		wantError(t, lagging.VerifyCheckpoint(t.Context(), at), catalog.ErrDivergedFromBackup)
		check(t, errors.Join(errOf(lagging.put("other", nil)), errOf(lagging.CloseChangeBatch(t.Context()))))
	}
}

// testGoldenDump pins the rows. A backup that an earlier program has written must stay readable.
func testGoldenDump(t *testing.T, f fixture) {
	golden, err := os.ReadFile("testdata/dump.jsonl")
	check(t, err)
	c := open(t, f.engine(t))
	check(t, errOf(load(t, c, golden, nil)))
	b, err := c.Bucket(t.Context(), "acme", "photos")
	check(t, err)
	o, err := c.Object(t.Context(), b.ID, "cat", "0000000000000009ABCDEFGHIJ")
	check(t, err)
	blob, err := c.Blob(t.Context(), o.Segments[0].Blob)
	check(t, err)
	if b.PlacementRule != rule || b.ObjectLock.Days != 1 || b.BlobWrappingKey[31] != 31 ||
		!o.Meta.Retention.IsInEffect(true) ||
		o.Segments[0].Size != 100 || o.Segments[0].PartPosition != 2 ||
		blob.Copies[1] != (catalog.Copy{
			Backend: "de-1",
			Tag:     catalog.CopyTag{OriginCatalog: 4, UnixHour: 5, Random: 6},
		}) ||
		!slices.Equal(rows(t, c), slices.Sorted(strings.Lines(string(golden)))) {
		t.Fatalf("%+v\n%+v\n%+v\n%s", b, o, blob, rows(t, c))
	}
}

func FuzzLoad(f *testing.F) {
	golden, err := os.ReadFile("testdata/dump.jsonl")
	check(f, err)
	for line := range bytes.Lines(golden) {
		f.Add(line)
	}
	c := testkit.NewCatalog(f)
	f.Fuzz(func(t *testing.T, images []byte) { _, _ = load(t, c, images, nil) })
}
