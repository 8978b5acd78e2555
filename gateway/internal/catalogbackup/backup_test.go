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
func (h *fakeManifestStore) BackupManifestChanged() <-chan struct{} { return nil }
func (h *fakeManifestStore) SetBackupManifest(_ context.Context, text string, version secret.Version) error {
	if version != h.version {
		return secret.Errorf(secret.CodeConflict, "another version")
	}
	h.text, h.version = text, version+1
	return h.after
}

func TestBackup(t *testing.T) {
	r, kept := testkit.NewStorage(t, "de-1", "de-2", "us-1", "us-2"), &fakeManifestStore{}
	of := func(c *catalog.Catalog, h *fakeManifestStore) *Manager {
		return &Manager{Catalog: c, Blobs: r.Blobs, Manifests: h, TempDir: t.TempDir(), Log: r.Log}
	}
	restores := func(t *testing.T, h fakeManifestStore, bucket int64) {
		t.Helper()
		restored := of(testkit.NewCatalog(t), &h)
		check(t, restored.Restore(t.Context(), nil))
		_, err := restored.Catalog.Object(t.Context(), bucket, testkit.Canary, "")
		check(t, err)
	}
	b := of(r.Catalog, kept)
	check(t, b.Open(t.Context()))
	german := r.PutObjectInNewBucket(t, "german", "DE")
	// One name goes back and forth between two locks that have no country in common.
	moving, earlier := r.PutObjectInNewBucket(t, "moving", "US"), map[int64]fakeManifestStore{}
	for i := range 12 {
		check(t, b.Save(t.Context()))
		earlier[moving] = *kept
		r.DeleteObjectAndBucket(t, moving)
		moving = r.PutObjectInNewBucket(t, "moving", []placement.RegionLock{"DE", "US"}[i%2])
	}

	t.Run("EachEarlierHeadRestoresItsState", func(t *testing.T) {
		for bucket, h := range earlier {
			restores(t, h, bucket)
		}
	})

	t.Run("RowsStayWithinTheirLocks", func(t *testing.T) {
		h, err := readManifest(t.Context(), kept)
		if err != nil || len(h.Parts) < 2 || len(h.Parts) > 5 {
			t.Fatalf("%d pieces, %v", len(h.Parts), err)
		}
		open := func(b blobFile) io.Reader {
			reader, err := b.open(t.Context(), r.Blobs)
			check(t, err)
			return reader
		}
		for _, p := range h.Parts {
			var files []blobFile
			check(t, json.NewDecoder(open(p.Files)).Decode(&files))
			for _, file := range files {
				text, err := gzip.NewReader(open(file))
				check(t, err)
				for lines := json.NewDecoder(text); lines.More(); {
					var l numberedStatement
					check(t, lines.Decode(&l))
					for _, c := range file.Segments[0].Copies {
						if l.RegionLock != "" && string(l.RegionLock) != testkit.LocationOf(c.Backend).Country {
							t.Errorf("%s has %+v", c.Backend, l)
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

	t.Run("AFailedRestoreEndsNoCatalog", func(t *testing.T) {
		for _, name := range []string{"de-1", "de-2"} {
			r.Backends[name].SetRules(s3server.Rule{Fault: s3server.FlippedBit, Method: "GET"})
			defer r.Backends[name].SetRules()
		}
		if of(testkit.NewCatalog(t), kept).Restore(t.Context(), nil) == nil {
			t.Error("a damaged backup was restored")
		}
		check(t, b.Save(t.Context()))
	})

	// outage stops some stores. After their return, the backup must become whole by itself.
	outage := func(t *testing.T, names ...string) (end func()) {
		for _, name := range names {
			r.Backends[name].SetRules(s3server.Rule{Fault: s3server.Internal})
		}
		return func() {
			if len(b.Alarms()) == 0 {
				t.Error("there was no alarm")
			}
			r.Blobs.Close() // a late deletion would report the outage again
			for name, m := range r.Blobs.Backends() {
				r.Backends[name].SetRules()
				check(t, m.CheckHealth(t.Context()))
			}
			b.nextFullDumpAt = time.Time{}
			_ = b.saveIfLeaseHolder(t.Context(), "test") // it still reports the outage
			if check(t, b.Save(t.Context())); len(b.Alarms()) > 0 {
				t.Error(b.Alarms())
			}
		}
	}
	touch := func(bucket int64) {
		check(t, r.Catalog.UpdateBucketSettings(t.Context(), bucket, func(*catalog.Bucket) error { return nil }))
	}

	t.Run("OneLockDoesNotHoldUpTheOthers", func(t *testing.T) {
		end := outage(t, "de-1", "de-2")
		var later int64
		for i := range 4 {
			touch(german)
			if later = r.PutObjectInNewBucket(t, fmt.Sprint("later", i), "US"); b.Save(t.Context()) == nil {
				t.Error("all changes are said to be saved")
			}
		}
		during, abandoning := *kept, of(testkit.NewCatalog(t), new(*kept))
		check(t, abandoning.Restore(t.Context(), []placement.RegionLock{"DE"}))
		_, err := abandoning.Catalog.Object(t.Context(), later, testkit.Canary, "")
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

	t.Run("OnlyTheCurrentCatalogSaves", func(t *testing.T) {
		ahead := &fakeManifestStore{
			version: 1,
			text:    fmt.Sprintf(`{"catalogue":%q,"pieces":[{"number":9999}]}`, r.Catalog.ID()),
		}
		if err := of(r.Catalog, ahead).Save(t.Context()); !errors.Is(err, ErrCatalogStale) {
			t.Error(err)
		}
		check(t, of(testkit.NewCatalog(t), kept).Restore(t.Context(), nil))
		if err := b.Save(t.Context()); !errors.Is(err, ErrCatalogReplaced) {
			t.Error(err)
		}
	})
}

// A manifest that an earlier program has written must stay readable, or objects are lost.
func TestGoldenManifest(t *testing.T) {
	want, err := os.ReadFile("testdata/head.json")
	check(t, err)
	h, err := readManifest(t.Context(), &fakeManifestStore{text: string(want), version: 1})
	check(t, err)
	if got, err := json.MarshalIndent(h, "", "\t"); err != nil || string(got)+"\n" != string(want) ||
		h.lastPart().Number != 7 {
		t.Errorf("%s\n%v", got, err)
	}
}
