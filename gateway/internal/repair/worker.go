// Package repair finds damaged blobs, repairs them, and deletes what nothing needs any more.
//
// Each gateway runs a worker, and all may work at once. The package assumes that their clocks differ
// by hours at most. It guarantees:
//
//   - A missing copy is found within a day, and an altered one within HashPassPeriod, or there is an alarm.
//   - A repair only adds copies, and stays within its budget.
//   - A copy is deleted only after the catalog and its backup have both ceased to name it.
//   - Objects in a store that were not made for this catalog are left alone by sweeps.
package repair

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	day = 24 * time.Hour
	// blobsPerRepairBatch is the number of blobs that are repaired at once.
	blobsPerRepairBatch = 8
	// minRateLimitedBytesPerBlob is what a small blob counts for in the budget. So the budget also limits requests.
	minRateLimitedBytesPerBlob = 256 << 10
	// unusedBlobRetention is how long unused blobs stay. Reads in flight still find them, and so does a catalog that
	// is restored with an older manifest. It is well above catalog.MaxUncommittedCopyAge.
	unusedBlobRetention = day
)

// Backup is the backup of the catalog.
type Backup interface {
	// Save returns nil once the backup has all earlier changes, and only for the current catalog.
	Save(context.Context) error
	// PartRetentionCutoff returns the time before which parts of the backup are not needed.
	PartRetentionCutoff() time.Time
	// CheckCopies returns the number of damaged copies of the backup, by store, and the stores that did not answer.
	CheckCopies(ctx context.Context, readAll bool) (damaged map[string]int64, unreachable map[string]bool, err error)
}

// Worker does the background work of one gateway.
type Worker struct {
	Catalog       *catalog.Catalog
	Blobs         *blob.Store
	CatalogBackup Backup
	// Budgets for the bytes of blobs that are repaired, and of those that are hashed: see NewByteLimiter.
	RepairByteLimiter, VerifyByteLimiter *rate.Limiter
	HashPassPeriod                       time.Duration // time within which every copy is hashed
	Log                                  *slog.Logger

	orphans orphanTracker
}

// NewByteLimiter returns a budget for a Worker.
func NewByteLimiter(bytesPerSecond int64) *rate.Limiter {
	return rate.NewLimiter(rate.Limit(bytesPerSecond), 2*blob.SegmentSize)
}

func rateLimitedBytes(b catalog.Blob) int { return max(b.Size, minRateLimitedBytesPerBlob) }

// Run works until ctx ends.
func (w *Worker) Run(ctx context.Context) {
	var loops sync.WaitGroup
	defer loops.Wait()
	repeat := func(what string, every time.Duration, do func() error) {
		loops.Go(func() {
			for wait.Sleep(ctx, every) {
				if err := do(); err != nil && ctx.Err() == nil {
					w.Log.Warn(what+" failed; retrying later", "error", err)
				}
			}
		})
	}
	holder := rand.Text()
	repeat("repairing blobs", time.Second, func() error { return w.RepairAll(ctx) })
	repeat("verifying blobs", verifyPassAdvanceInterval, func() error {
		return w.AdvanceVerifyPasses(ctx, holder, time.Now())
	})
	repeat("deleting unused blobs", time.Minute, func() error { return w.DeleteUnusedBlobs(ctx, time.Now()) })
	repeat("deleting obsolete parts of the catalog's backup", time.Hour, func() error {
		if ok, err := w.Catalog.AcquireLease(ctx, "sweep", rand.Text(), day); !ok {
			return err
		}
		return w.DeleteObsoleteBackups(ctx)
	})
}

// RepairAll repairs blobs until none is due, or until all repairs of a batch have failed.
func (w *Worker) RepairAll(ctx context.Context) error {
	for {
		due, err := w.Catalog.LeaseBlobsForRepair(ctx, blobsPerRepairBatch)
		if err != nil || len(due) == 0 {
			return err
		}
		results := make(chan error)
		for _, b := range due {
			go func() { results <- w.repairBlob(ctx, b) }()
		}
		repaired := 0
		for range due {
			if err := <-results; err == nil {
				repaired++
			} else if ctx.Err() == nil {
				w.Log.Warn("repairing a blob failed; retrying later", "error", err)
			}
		}
		if repaired == 0 {
			return nil
		}
	}
}

func (w *Worker) repairBlob(ctx context.Context, b catalog.Blob) error {
	if err := w.RepairByteLimiter.WaitN(ctx, rateLimitedBytes(b)); err != nil {
		return err
	}
	copies, check, err := w.Blobs.Repair(ctx, b)
	var recordErr error
	switch {
	case ctx.Err() != nil:
	case copies != nil:
		recordErr = w.Catalog.ReplaceCopies(ctx, b, copies, len(check.UnreachableBackends) == 0)
	case check.IsLost():
		recordErr = w.Catalog.SetBlobState(ctx, b, catalog.BlobLost)
	case len(check.BackendsWithDamage) > 0 && (check.IntactCopies > 0 || b.State != catalog.BlobLost):
		recordErr = w.Catalog.SetBlobState(ctx, b, catalog.BlobDamaged)
	}
	if err := errors.Join(err, ignoreBlobChanged(recordErr)); err != nil {
		return fmt.Errorf("failed to repair blob %x with the placement rule %s, in the stores %v: %w",
			b.ID, b.PlacementRule, b.BackendNames(), err)
	}
	return nil
}

// ignoreBlobChanged drops the error which says that another worker was faster.
func ignoreBlobChanged(err error) error {
	if errors.Is(err, catalog.ErrBlobChanged) {
		return nil
	}
	return err
}

// DeleteUnusedBlobs deletes the blobs that nothing has used for a day.
func (w *Worker) DeleteUnusedBlobs(ctx context.Context, now time.Time) error {
	for {
		unused, hasMore, err := w.Catalog.RemoveUnusedBlobs(ctx, now.Add(-unusedBlobRetention))
		if err != nil || !hasMore {
			return err
		}
		if err := w.CatalogBackup.Save(ctx); err != nil {
			return err
		}
		var deletions errgroup.Group
		deletions.SetLimit(blobsPerRepairBatch)
		for _, b := range unused {
			deletions.Go(func() error {
				if ctx.Err() == nil {
					w.Blobs.Delete(blob.ObjectsFolder, b)
				}
				return ctx.Err()
			})
		}
		if err := deletions.Wait(); err != nil {
			return err
		}
	}
}
