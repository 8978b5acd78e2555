package repair_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"golang.org/x/time/rate"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/repair"
	"github.com/spike-ha/spike-ha/gateway/internal/spool"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
)

var check = testkit.NoError

type fakeBackup struct {
	err      error
	obsolete time.Time
}

func (b fakeBackup) Save(context.Context) error     { return b.err }
func (b fakeBackup) PartRetentionCutoff() time.Time { return b.obsolete }

func (fakeBackup) CheckCopies(context.Context, bool) (map[string]int64, map[string]bool, error) {
	return nil, nil, nil
}

func TestOnlyUnneededCopiesAreDeleted(t *testing.T) {
	r := testkit.NewStorage(t, "de-1", "de-2")
	store, later := r.Backends["de-1"], time.Now().Add(26*time.Hour)
	leave := func(stores *blob.Store, folder blob.Folder) {
		_, err := stores.Write(t.Context(), blob.WriteTarget{
			Folder:        folder,
			PlacementRule: placement.Rule{Class: placement.StorageClasses[1]},
		}, bytes.NewReader([]byte{1}), 1)
		check(t, err)
	}
	r.PutObjectInNewBucket(t, "used", "")
	// This one belongs to another catalog, in the same bucket.
	other := blob.New(r.Catalog.CopyTagOrigin()+1, spool.NewPool(spool.Config{}), r.Log)
	other.SetBackends(r.Blobs.Backends())
	leave(other, blob.ObjectsFolder)
	check(t, os.WriteFile(filepath.Join(store.Data, "blobs", "objects", "foreign"),
		nil, 0o600))
	needed := store.Files(t, blob.ObjectsFolder)
	leave(r.Blobs, blob.ObjectsFolder)
	leave(r.Blobs, blob.BackupsFolder)

	w := repair.Worker{Catalog: r.Catalog, Blobs: r.Blobs, Log: r.Log}
	for i, step := range []struct {
		backup         fakeBackup
		now            time.Time
		extra, backups int
	}{
		{fakeBackup{}, time.Now(), 2, 1},                        // all are too young
		{fakeBackup{errors.ErrUnsupported, later}, later, 3, 1}, // the catalog may not be the current one
		{fakeBackup{}, later, 2, 1},                             // the copies of the forgotten blobs are found only now
		{fakeBackup{obsolete: later}, later.Add(25 * time.Hour), 0, 0},
	} {
		r.DeleteObjectAndBucket(t, r.PutObjectInNewBucket(t, "deleted", ""))
		w.CatalogBackup = step.backup
		err := errors.Join(testkit.ErrOf(w.CompareNextBlobsWithListings(t.Context(), catalog.BlobID{}, step.now)),
			w.DeleteObsoleteBackups(t.Context()), w.DeleteUnusedBlobs(t.Context(), step.now))
		extra, backups := len(store.Files(t, blob.ObjectsFolder))-len(needed), len(store.Files(t, blob.BackupsFolder))
		if !errors.Is(err, step.backup.err) || extra != step.extra || backups != step.backups {
			t.Errorf("step %d: %d unneeded copies, %d pieces, %v", i, extra, backups, err)
		}
	}
	for _, path := range needed {
		_, err := os.Stat(path)
		check(t, err)
	}
}

func TestRepairsKeepToTheirBudget(t *testing.T) {
	r := testkit.NewStorage(t, "de-1", "de-2")
	for _, name := range []string{"a", "b", "c"} {
		o, err := r.Catalog.Object(t.Context(), r.PutObjectInNewBucket(t, name, ""), testkit.Canary, "")
		check(t, err)
		b, err := r.Catalog.Blob(t.Context(), o.Segments[0].Blob)
		check(t, errors.Join(err, r.Catalog.MarkForRepair(t.Context(), b)))
	}
	check(t, os.RemoveAll(filepath.Join(r.Backends["de-1"].Data, "blobs", "objects")))
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour) // too short for the budget to grow
	defer cancel()
	w := repair.Worker{Catalog: r.Catalog, Blobs: r.Blobs, RepairByteLimiter: rate.NewLimiter(1, 512<<10), Log: r.Log}
	err := w.RepairAll(ctx)
	if n := len(r.Backends["de-1"].Files(t, blob.ObjectsFolder)); n != 2 {
		t.Errorf("%d repairs with a budget for two, %v", n, err)
	}
}
