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
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/gateway/internal/repair"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
)

var check = testkit.Check

type backup struct {
	err      error
	obsolete time.Time
}

func (b backup) Save(context.Context) error { return b.err }
func (b backup) Obsolete() time.Time        { return b.obsolete }

func TestOnlyUnneededCopiesAreDeleted(t *testing.T) {
	r := testkit.NewRig(t, "de-1", "de-2")
	store, later := r.Stores["de-1"], time.Now().Add(26*time.Hour)
	leave := func(stores *blob.Stores, folder blob.Folder) {
		_, err := stores.Write(t.Context(), blob.Target{Folder: folder, Rule: placement.Rule{Class: placement.Classes[1]}}, bytes.NewReader([]byte{1}), 1)
		check(t, err)
	}
	r.Put(t, "used", "")
	other := blob.New(r.Catalogue.Origin()+1, 0, r.Log) // of another catalogue, in the same bucket
	other.Use(r.Blobs.Members())
	leave(other, blob.Objects)
	check(t, os.WriteFile(filepath.Join(store.Data, "blobs", r.Blobs.Prefix(blob.Objects), "foreign"), nil, 0o600))
	needed := store.Files(t, blob.Objects)
	leave(r.Blobs, blob.Objects)
	leave(r.Blobs, blob.Backups)

	for i, step := range []struct {
		backup         backup
		now            time.Time
		extra, backups int
	}{
		{backup{}, time.Now(), 2, 1},                        // all are too young
		{backup{errors.ErrUnsupported, later}, later, 3, 1}, // the catalogue may not be the current one
		{backup{}, later, 0, 1},
		{backup{obsolete: later}, later, 0, 0},
	} {
		r.Delete(t, r.Put(t, "deleted", ""))
		w := repair.Worker{Catalogue: r.Catalogue, Stores: r.Blobs, Backup: step.backup, Log: r.Log}
		err := errors.Join(w.Sweep(t.Context(), step.now), w.Release(t.Context(), step.now))
		extra, backups := len(store.Files(t, blob.Objects))-len(needed), len(store.Files(t, blob.Backups))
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
	r := testkit.NewRig(t, "de-1", "de-2")
	for _, name := range []string{"a", "b", "c"} {
		o, err := r.Catalogue.Object(t.Context(), r.Put(t, name, ""), testkit.Canary, "")
		check(t, err)
		b, err := r.Catalogue.Blob(t.Context(), o.Segments[0].Blob)
		check(t, errors.Join(err, r.Catalogue.Suspect(t.Context(), b)))
	}
	check(t, os.RemoveAll(filepath.Join(r.Stores["de-1"].Data, "blobs", "objects")))
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour) // too short for the budget to grow
	defer cancel()
	w := repair.Worker{Catalogue: r.Catalogue, Stores: r.Blobs, Log: r.Log}
	err := w.RepairAll(ctx, rate.NewLimiter(1, 512<<10))
	if n := len(r.Stores["de-1"].Files(t, blob.Objects)); n != 2 {
		t.Errorf("%d repairs with a budget for two, %v", n, err)
	}
}
