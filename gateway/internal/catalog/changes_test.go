package catalog_test

import (
	"encoding/json"
	"errors"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
)

func dump(t testing.TB, c *catalog.Catalog) (list []catalog.Statement, at catalog.Checkpoint) {
	at, err := c.Dump(t.Context(), func(s catalog.Statement) error { list = append(list, s); return nil })
	check(t, err)
	return list, at
}

// rows returns all rows as sorted lines.
func rows(t testing.TB, c *catalog.Catalog) (lines []string) {
	list, _ := dump(t, c)
	for _, s := range list {
		text, err := json.Marshal(s)
		check(t, err)
		lines = append(lines, string(text))
	}
	return slices.Sorted(slices.Values(lines))
}

func replay(list []catalog.Statement, end error) func(func(catalog.Statement) error) error {
	return func(apply func(catalog.Statement) error) error {
		for _, s := range list {
			if err := apply(s); err != nil {
				return err
			}
		}
		return end
	}
}

// testReplayReproducesCatalog makes random changes around a dump, and restores both into this engine and SQLite.
func testReplayReproducesCatalog(t *testing.T, f fixture) {
	changeRandomly := func(r *rapid.T) {
		key := rapid.SampledFrom([]string{"a", "b'", "c\x00$1"}).Draw(r, "key")
		o, err := f.put(key, nil)
		check(t, err)
		blob, err := f.Blob(t.Context(), o.Segments[0].Blob)
		check(t, err)
		rapid.SampledFrom([]func(){
			func() { check(t, f.delete(key, "")) },
			func() { check(t, f.delete(key, o.Version)) },
			func() { check(t, f.MarkForRepair(t.Context(), blob)) },
			func() { check(t, f.ReplaceCopies(t.Context(), blob, copiesIn("ch-1", "ch-2", "de-2"), true)) },
			func() { check(t, errOf(f.RemoveUnusedBlobs(t.Context(), time.Now(), 3))) },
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
	list, at := dump(t, f.Catalog)
	check(t, f.TrimChanges(t.Context(), at.Number))
	_, _, err := f.ChangesAfter(t.Context(), at.Number-2, 1)
	wantError(t, err, catalog.ErrChangesTrimmed)
	rapid.Check(t, changeRandomly)
	for last, _ := f.LastChangeNumber(t.Context()); at.Number < last; {
		var more []catalog.Statement
		more, at, err = f.ChangesAfter(t.Context(), at.Number, 50_000)
		check(t, err)
		list = append(list, more...)
	}
	for _, s := range list {
		if s.RegionLock != rule.Lock && !strings.Contains(s.SQL, " store ") {
			t.Fatalf("a statement may leave the countries of its bucket: %+v", s)
		}
	}
	for _, restored := range []*catalog.Catalog{open(t, f.engine(t)), testkit.NewCatalog(t)} {
		// so that some rows are committed
		padding := slices.Repeat([]catalog.Statement{{SQL: "DELETE FROM lease"}}, 1000)
		wantError(t, restored.Restore(t.Context(), at.Number,
			replay(append(list[:9:9], padding...), errors.ErrUnsupported)), errors.ErrUnsupported)
		check(t, restored.Restore(t.Context(), at.Number, replay(list, nil)))
		wantError(t, restored.Restore(t.Context(), 1, replay(nil, nil)), catalog.ErrInUse)
		if got, want := rows(t, restored), rows(t, f.Catalog); !slices.Equal(got, want) {
			t.Fatalf("the restored catalog has\n%s\ninstead of\n%s", got, want)
		}
	}
}

func testDivergenceIsDetected(t *testing.T, f fixture) {
	lagging := newFixture(t, f.engine)
	check(t, errOf(f.put("lost", nil)))
	_, at := dump(t, f.Catalog)
	check(t, f.VerifyCheckpoint(t.Context(), at))
	for range 3 { // also after it has made as many other changes
		wantError(t, lagging.VerifyCheckpoint(t.Context(), at), catalog.ErrDiverged)
		check(t, errOf(lagging.put("other", nil)))
	}
}

// testGoldenDump pins the rows. A backup that an earlier program has written must stay readable.
func testGoldenDump(t *testing.T, f fixture) {
	text, err := os.ReadFile("testdata/dump.jsonl")
	check(t, err)
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	var list []catalog.Statement
	check(t, json.Unmarshal([]byte("["+strings.Join(lines, ",")+"]"), &list))
	c := open(t, f.engine(t))
	check(t, c.Restore(t.Context(), 9, replay(list, nil)))
	b, err := c.Bucket(t.Context(), "photos")
	check(t, err)
	o, err := c.Object(t.Context(), b.ID, "cat", "0000000000000009ABCDEFGHIJ")
	check(t, err)
	blob, err := c.Blob(t.Context(), o.Segments[0].Blob)
	check(t, err)
	if b.Rule != rule || b.ObjectLock.Days != 1 || !o.Meta.Retention.IsInEffect(true) || o.Segments[0].Size != 100 ||
		o.Segments[0].Part != 2 ||
		blob.Copies[1] != (catalog.Copy{Backend: "de-1", Tag: catalog.CopyTag{Origin: 4, Hour: 5, Random: 6}}) ||
		!slices.Equal(rows(t, c), lines) {
		t.Fatalf("%+v\n%+v\n%+v\n%s", b, o, blob, rows(t, c))
	}
}
