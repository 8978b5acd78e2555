package catalogbackup

import (
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/secret"
)

var check = testkit.Check

// heads keeps a head in memory.
type heads struct {
	text    string
	version secret.Version
	after   error // returned by SetHead, although it has succeeded
}

func (h *heads) Head(context.Context) (string, secret.Version, error) { return h.text, h.version, nil }
func (h *heads) HeadChanged() <-chan struct{}                         { return nil }
func (h *heads) SetHead(_ context.Context, text string, version secret.Version) error {
	if version != h.version {
		return secret.Errorf(secret.CodeConflict, "another version")
	}
	h.text, h.version = text, version+1
	return h.after
}

func TestBackup(t *testing.T) {
	r, kept := testkit.NewRig(t, "de-1", "de-2", "us-1", "us-2"), &heads{}
	of := func(c *catalog.Catalogue, h *heads) *Backup {
		return &Backup{Catalogue: c, Stores: r.Blobs, Heads: h, Dir: t.TempDir(), Log: r.Log}
	}
	restores := func(t *testing.T, h heads, bucket int64) {
		t.Helper()
		restored := of(testkit.Catalogue(t), &h)
		check(t, restored.Restore(t.Context(), nil))
		_, err := restored.Catalogue.Object(t.Context(), bucket, testkit.Canary, "")
		check(t, err)
	}
	b := of(r.Catalogue, kept)
	check(t, b.Open(t.Context()))
	german := r.Put(t, "german", "DE")
	// One name goes back and forth between two locks that have no country in common.
	moving, earlier := r.Put(t, "moving", "US"), map[int64]heads{}
	for i := range 12 {
		check(t, b.Save(t.Context()))
		earlier[moving] = *kept
		r.Delete(t, moving)
		moving = r.Put(t, "moving", []placement.Lock{"DE", "US"}[i%2])
	}

	t.Run("EachEarlierHeadRestoresItsState", func(t *testing.T) {
		for bucket, h := range earlier {
			restores(t, h, bucket)
		}
	})

	t.Run("RowsStayWithinTheirLocks", func(t *testing.T) {
		h, err := readHead(t.Context(), kept)
		if err != nil || len(h.Pieces) < 2 || len(h.Pieces) > 5 {
			t.Fatalf("%d pieces, %v", len(h.Pieces), err)
		}
		open := func(b body) io.Reader {
			reader, err := b.open(t.Context(), r.Blobs)
			check(t, err)
			return reader
		}
		for _, p := range h.Pieces {
			var files []body
			check(t, json.NewDecoder(open(p.Files)).Decode(&files))
			for _, file := range files {
				text, err := gzip.NewReader(open(file))
				check(t, err)
				for lines := json.NewDecoder(text); lines.More(); {
					var l line
					check(t, lines.Decode(&l))
					for _, c := range file.Segments[0].Copies {
						if l.Lock != "" && string(l.Lock) != testkit.Place(c.Store).Country {
							t.Errorf("%s has %+v", c.Store, l)
						}
					}
				}
			}
		}
	})

	t.Run("AHeadMayBeWrittenDespiteAnError", func(t *testing.T) {
		kept.after = errors.ErrUnsupported
		if b.Save(t.Context()) == nil {
			t.Error("the error is lost")
		}
		kept.after = nil
		r.Blobs.Close()
		restores(t, *kept, moving)
	})

	t.Run("AFailedRestoreEndsNoCatalogue", func(t *testing.T) {
		for _, name := range []string{"de-1", "de-2"} {
			r.Stores[name].Do(s3server.Rule{Fault: s3server.Flipped, Method: "GET"})
			defer r.Stores[name].Do()
		}
		if of(testkit.Catalogue(t), kept).Restore(t.Context(), nil) == nil {
			t.Error("a damaged backup was restored")
		}
		check(t, b.Save(t.Context()))
	})

	// outage stops some stores. After their return, the backup must become whole by itself.
	outage := func(t *testing.T, names ...string) (end func()) {
		for _, name := range names {
			r.Stores[name].Do(s3server.Rule{Fault: s3server.Internal})
		}
		return func() {
			if len(b.Alarms()) == 0 {
				t.Error("there was no alarm")
			}
			r.Blobs.Close() // a late deletion would report the outage again
			for name, m := range r.Blobs.Members() {
				r.Stores[name].Do()
				check(t, m.Check(t.Context()))
			}
			b.nextDump = time.Time{}
			_ = b.step(t.Context(), "test") // it still reports the outage
			if check(t, b.Save(t.Context())); len(b.Alarms()) > 0 {
				t.Error(b.Alarms())
			}
		}
	}
	touch := func(bucket int64) {
		check(t, r.Catalogue.Configure(t.Context(), bucket, func(*catalog.Bucket) error { return nil }))
	}

	t.Run("OneLockDoesNotHoldUpTheOthers", func(t *testing.T) {
		end := outage(t, "de-1", "de-2")
		var later int64
		for i := range 4 {
			touch(german)
			if later = r.Put(t, fmt.Sprint("later", i), "US"); b.Save(t.Context()) == nil {
				t.Error("all changes are said to be saved")
			}
		}
		during, abandoning := *kept, of(testkit.Catalogue(t), new(*kept))
		check(t, abandoning.Restore(t.Context(), []placement.Lock{"DE"}))
		_, err := abandoning.Catalogue.Object(t.Context(), later, testkit.Canary, "")
		check(t, err)
		end()
		restores(t, during, later)
		restores(t, during, german)
	})

	t.Run("ASingleCopyIsNotLeftAlone", func(t *testing.T) {
		defer outage(t, "us-1")()
		touch(moving)
		check(t, b.Save(t.Context()))
	})

	t.Run("OnlyTheCurrentCatalogueSaves", func(t *testing.T) {
		ahead := &heads{version: 1, text: fmt.Sprintf(`{"catalogue":%q,"pieces":[{"number":9999}]}`, r.Catalogue.ID())}
		if err := of(r.Catalogue, ahead).Save(t.Context()); !errors.Is(err, ErrOld) {
			t.Error(err)
		}
		check(t, of(testkit.Catalogue(t), kept).Restore(t.Context(), nil))
		if err := b.Save(t.Context()); !errors.Is(err, ErrReplaced) {
			t.Error(err)
		}
	})
}

// A head that an earlier program has written must stay readable, or objects are lost.
func TestGoldenHead(t *testing.T) {
	want, err := os.ReadFile("testdata/head.json")
	check(t, err)
	h, err := readHead(t.Context(), &heads{text: string(want), version: 1})
	check(t, err)
	if got, err := json.MarshalIndent(h, "", "\t"); err != nil || string(got)+"\n" != string(want) || h.last().Number != 7 {
		t.Errorf("%s\n%v", got, err)
	}
}
