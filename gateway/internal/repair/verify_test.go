package repair_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/repair"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
)

// TestDamageIsFoundWithoutARead has more blobs than one step of the pass that hashes. Each case builds on those before.
func TestDamageIsFoundWithoutARead(t *testing.T) {
	r, now := testkit.NewStorage(t, "de-1", "de-2"), time.Now()
	w := &repair.Worker{
		Catalog:           r.Catalog,
		Blobs:             r.Blobs,
		CatalogBackup:     fakeBackup{},
		Log:               r.Log,
		RepairByteLimiter: repair.NewByteLimiter(1 << 40),
		VerifyByteLimiter: repair.NewByteLimiter(1 << 40),
		HashPassPeriod:    100 * time.Hour,
	}
	for i := range 40 {
		r.PutObjectInNewBucket(t, fmt.Sprint("bucket", i), "")
	}
	blobs, err := r.Catalog.ListBlobs(t.Context(), catalog.BlobID{}, 100)
	check(t, err)
	path := func(b catalog.Blob, i int) string {
		name := blob.CopyObjectName{Folder: blob.ObjectsFolder, Blob: b.ID, Tag: b.Copies[i].Tag}
		return filepath.Join(r.Backends[b.Copies[i].Backend].Data, "blobs", name.String())
	}
	wantStates := func(t *testing.T, want map[int]catalog.BlobState) {
		t.Helper()
		for i, b := range blobs {
			if b, err := r.Catalog.Blob(t.Context(), b.ID); err != nil || b.State != want[i] {
				t.Errorf("blob %d is %q instead of %q, %v", i, b.State, want[i], err)
			}
		}
	}
	check(t, errors.Join(os.Remove(path(blobs[37], 0)), os.Truncate(path(blobs[38], 1), 5),
		os.WriteFile(path(blobs[39], 0), make([]byte, blobs[39].Size), 0o600)))

	t.Run("ListsShowMissingCopiesAtOnce", func(t *testing.T) {
		check(t, w.AdvanceVerifyPasses(t.Context(), "test", now))
		wantStates(t, map[int]catalog.BlobState{37: catalog.BlobDamaged, 38: catalog.BlobDamaged})
	})

	t.Run("AnOverduePassIsAnAlarm", func(t *testing.T) {
		if _, _, alarms, err := w.VerifyPassStatus(t.Context(), now.Add(101*time.Hour)); err != nil ||
			len(alarms) == 0 {
			t.Errorf("%q, %v", alarms, err)
		}
	})

	t.Run("EveryCopyIsHashedWithinThePeriod", func(t *testing.T) {
		later := now.Add(99 * time.Hour)
		for range 3 { // each call does at least one step
			check(t, w.AdvanceVerifyPasses(t.Context(), "test", later))
		}
		if _, hashed, alarms, err := w.VerifyPassStatus(t.Context(), later); err != nil || hashed.IsZero() ||
			len(alarms) > 0 {
			t.Errorf("%v, %q, %v", hashed, alarms, err)
		}
		wantStates(t, map[int]catalog.BlobState{
			37: catalog.BlobDamaged,
			38: catalog.BlobDamaged,
			39: catalog.BlobDamaged,
		})
		check(t, w.RepairAll(t.Context()))
		wantStates(t, nil)
	})

	t.Run("TheReportNamesLostObjects", func(t *testing.T) {
		check(t, errors.Join(os.Remove(path(blobs[3], 0)), os.Remove(path(blobs[3], 1))))
		var lost []objects.LostObject
		var unknown int64
		for request, isFirst := (objects.VerifyRequest{HashCopies: true}), true; isFirst ||
			request.Cursor != ""; isFirst = false {
			step, err := w.Verify(t.Context(), request)
			check(t, err)
			lost, unknown = append(lost, step.Lost...), unknown+step.Unknown["de-1"]+step.Unknown["de-2"]
			request.Cursor = step.Cursor
		}
		if len(lost) != 1 || lost[0].Key != testkit.Canary || lost[0].Tenant != "acme" || unknown != 2 {
			t.Errorf("lost: %+v; %d copies that repairs have replaced", lost, unknown)
		}
		wantStates(t, map[int]catalog.BlobState{3: catalog.BlobLost})
	})

	t.Run("AStoreThatCannotBeAskedIsNamed", func(t *testing.T) {
		r.Blobs.SetBackends(map[string]blob.Backend{"de-1": r.Blobs.Backends()["de-1"]})
		for _, cursor := range []string{"", "hash"} {
			step, err := w.Verify(t.Context(), objects.VerifyRequest{Cursor: cursor})
			if err != nil || !slices.Equal(step.UnreachableBackends, []string{"de-2"}) {
				t.Errorf("stage %q: %q, %v", cursor, step.UnreachableBackends, err)
			}
		}
	})
}
