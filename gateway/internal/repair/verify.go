package repair

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

const (
	// Numbers of blobs in one step of a pass.
	blobsPerCompareStep = 500
	blobsPerHashStep    = 16
	// maxListPagesPerStep bounds the work for a store that lists names without end.
	maxListPagesPerStep = 1000
)

// VerifyStepFindings are the results of one step of a pass over all blobs.
type VerifyStepFindings struct {
	CheckedBlobCount int // blobs that were checked
	// Numbers of copies by store: those that are missing or altered, and those that the catalog does not know.
	DamagedCopiesByBackend, OrphanCopiesByBackend map[string]int64
	UnreachableBackends                           map[string]bool // stores that could not be checked
	ResumeAfterBlobID                             catalog.BlobID  // where the next step begins; zero after the last one
}

// findingsCollector collects findings from several goroutines.
type findingsCollector struct {
	mu sync.Mutex // guards VerifyStepFindings
	VerifyStepFindings
}

// beginVerifyStep returns the blobs of a step. The stores that cannot even be asked are its first findings.
func (w *Worker) beginVerifyStep(
	ctx context.Context, after catalog.BlobID, size int,
) (*findingsCollector, []catalog.Blob, error) {
	blobs, err := w.Catalog.ListBlobs(ctx, after, size)
	s := &findingsCollector{VerifyStepFindings: VerifyStepFindings{
		CheckedBlobCount:       len(blobs),
		DamagedCopiesByBackend: map[string]int64{},
		OrphanCopiesByBackend:  map[string]int64{},
		UnreachableBackends:    map[string]bool{},
	}}
	if len(blobs) == size {
		s.ResumeAfterBlobID = blobs[size-1].ID
	}
	stores, storesErr := w.Catalog.Backends(ctx)
	for name, store := range stores {
		if _, hasSecret := w.Blobs.Backends()[name]; !hasSecret && store.State != catalog.BackendRemoved {
			s.UnreachableBackends[name] = true
		}
	}
	return s, blobs, errors.Join(err, storesErr)
}

// HashNextBlobs reads and hashes all copies of the blobs after an id, within the budget. It marks damaged blobs for
// repair.
func (w *Worker) HashNextBlobs(ctx context.Context, after catalog.BlobID) (VerifyStepFindings, error) {
	s, blobs, err := w.beginVerifyStep(ctx, after, blobsPerHashStep)
	if err == nil {
		err = w.checkBlobs(ctx, s, blobs, true)
	}
	return s.VerifyStepFindings, err
}

// CompareNextBlobsWithListings compares the blobs after an id with what the stores list, in both directions. It marks
// blobs that lack a copy for repair. It deletes the copies of this catalog that it has found unneeded a day before now,
// too.
//
// Names of copies begin with their blob's id. So each step covers the same range of the catalog and of every store.
func (w *Worker) CompareNextBlobsWithListings(
	ctx context.Context, after catalog.BlobID, now time.Time,
) (VerifyStepFindings, error) {
	// The catalog is read first: each copy that it names was stored before, and so is in the lists.
	s, blobs, err := w.beginVerifyStep(ctx, after, blobsPerCompareStep)
	if err != nil {
		return s.VerifyStepFindings, err
	}
	suspects := map[catalog.BlobID]catalog.Blob{}
	var stores errgroup.Group
	for _, store := range w.Blobs.Backends() {
		stores.Go(func() error {
			listed, err := listCopySizesInRange(ctx, store, after, s.ResumeAfterBlobID)
			s.mu.Lock()
			if err != nil {
				s.UnreachableBackends[store.Name] = true
			} else {
				s.OrphanCopiesByBackend[store.Name] = removeKnownCopies(listed, store.Name, blobs, suspects)
			}
			s.mu.Unlock()
			maps.DeleteFunc(listed, func(name blob.CopyObjectName, _ int64) bool {
				return name.Tag.OriginCatalog != w.Catalog.CopyTagOrigin()
			})
			before := now.Add(-unusedBlobRetention)
			return w.deleteOrphans(ctx, store, w.orphans.trackAndReturnOlder(store.Name, listed, before, now), before)
		})
	}
	err = errors.Join(stores.Wait(), w.checkBlobs(ctx, s, slices.Collect(maps.Values(suspects)), false))
	return s.VerifyStepFindings, err
}

// listCopySizesInRange returns the sizes of a store's copies of the blobs after one id through another, or to the end
// if that is zero.
func listCopySizesInRange(
	ctx context.Context, store blob.Backend, after, through catalog.BlobID,
) (map[blob.CopyObjectName]int64, error) {
	if store.Health() >= backend.HealthClockSkewed { // each attempt would wait for a timeout
		return nil, errors.New("the S3 store is down or its clock is wrong, so its copies were not listed")
	}
	listed := map[blob.CopyObjectName]int64{}
	marker, end := blob.ObjectsFolder.ListStartAfter(after), blob.ObjectsFolder.ListStartAfter(through)
	for range maxListPagesPerStep {
		entries, err := store.List(ctx, string(blob.ObjectsFolder)+"/", marker)
		if err != nil {
			return nil, err
		}
		for _, e := range entries {
			name, ok := blob.ParseCopyObjectName(e.Name)
			if marker = max(marker, e.Name); ok && name.Folder == blob.ObjectsFolder &&
				bytes.Compare(name.Blob[:], after[:]) > 0 && (through == catalog.BlobID{} || e.Name < end) {
				listed[name] = e.Size
			}
		}
		if len(entries) == 0 || through != (catalog.BlobID{}) && marker > end {
			return listed, nil
		}
	}
	return nil, errors.New("the store lists more names than it can have")
}

// removeKnownCopies removes the copies of blobs from a store's list, and returns how many remain. It adds the blobs
// whose copy is not in the list to suspects.
func removeKnownCopies(
	listed map[blob.CopyObjectName]int64, store string, blobs []catalog.Blob, suspects map[catalog.BlobID]catalog.Blob,
) int64 {
	for _, b := range blobs {
		for _, c := range b.Copies {
			name := blob.CopyObjectName{Folder: blob.ObjectsFolder, Blob: b.ID, Tag: c.Tag}
			if c.Backend == store && listed[name] != int64(b.Size) {
				suspects[b.ID] = b
			}
			delete(listed, name) // also a copy of another store, in case two names lead to one bucket
		}
	}
	return int64(len(listed))
}

// checkBlobs asks the stores for the copies of blobs, and records which blobs are damaged or lost.
func (w *Worker) checkBlobs(ctx context.Context, s *findingsCollector, blobs []catalog.Blob, readAll bool) error {
	var checks errgroup.Group
	checks.SetLimit(blobsPerRepairBatch)
	for _, b := range blobs {
		checks.Go(func() error {
			if readAll {
				if err := w.VerifyByteLimiter.WaitN(ctx, rateLimitedBytes(b)); err != nil {
					return err
				}
			}
			check, err := w.Blobs.CheckCopies(ctx, blob.ObjectsFolder, b, readAll)
			s.record(check)
			if err != nil || len(check.BackendsWithDamage) == 0 {
				return err
			}
			state := catalog.BlobDamaged
			if check.IsLost() {
				state = catalog.BlobLost
			}
			return ignoreBlobChanged(w.Catalog.SetBlobState(ctx, b, state))
		})
	}
	return checks.Wait()
}

func (s *findingsCollector) record(check blob.CopyCheckResult) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, name := range check.BackendsWithDamage {
		s.DamagedCopiesByBackend[name]++
	}
	for _, name := range check.UnreachableBackends {
		s.UnreachableBackends[name] = true
	}
}
