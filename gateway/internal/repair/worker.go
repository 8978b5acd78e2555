// Package repair repairs blobs, and deletes what nothing needs any more.
//
// Each gateway runs a worker, and all may work at once. The package assumes that their clocks differ
// by hours at most. It guarantees:
//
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

	"golang.org/x/time/rate"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	day = 24 * time.Hour
	// repairBatchSize is the number of blobs that are repaired at once.
	repairBatchSize = 8
	// minRateLimitedBytesPerBlob is what a small blob counts for in the budget. So the budget also limits requests.
	minRateLimitedBytesPerBlob = 256 << 10
)

// Backup is the backup of the catalog.
type Backup interface {
	// Save returns nil once the backup has all earlier changes, and only for the current catalog.
	Save(context.Context) error
	// ObsoleteBefore returns the time before which parts of the backup are not needed.
	ObsoleteBefore() time.Time
}

// Worker does the background work of one gateway.
type Worker struct {
	Catalog            *catalog.Catalog
	Blobs              *blob.Store
	Backup             Backup
	BytesPerSecond     int64 // bytes of blobs that are repaired in a second
	DailyVerifySamples int   // random blobs whose copies are verified in a day
	Log                *slog.Logger
}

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
	budget := rate.NewLimiter(rate.Limit(w.BytesPerSecond), 2*blob.SegmentSize)
	repeat("repairing blobs", time.Second, func() error { return w.RepairAll(ctx, budget) })
	repeat("deleting unused blobs", time.Minute, func() error { return w.DeleteUnusedBlobs(ctx, time.Now()) })
	repeat("deleting orphaned blob copies", time.Hour, func() error {
		if ok, err := w.Catalog.AcquireLease(ctx, "sweep", rand.Text(), day); !ok {
			return err
		}
		return w.DeleteOrphanedCopies(ctx, time.Now())
	})
	if w.DailyVerifySamples > 0 {
		repeat("choosing a blob to verify", day/time.Duration(w.DailyVerifySamples), func() error {
			return w.verifyRandomBlob(ctx)
		})
	}
}

// RepairAll repairs blobs until none is due, or until all repairs of a batch have failed.
func (w *Worker) RepairAll(ctx context.Context, budget *rate.Limiter) error {
	for {
		due, err := w.Catalog.ClaimRepairs(ctx, repairBatchSize)
		if err != nil || len(due) == 0 {
			return err
		}
		results := make(chan error)
		for _, b := range due {
			go func() { results <- w.repairBlob(ctx, budget, b) }()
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

func (w *Worker) repairBlob(ctx context.Context, budget *rate.Limiter, b catalog.Blob) error {
	if err := budget.WaitN(ctx, max(b.Size, minRateLimitedBytesPerBlob)); err != nil {
		return err
	}
	copies, verified, err := w.Blobs.Repair(ctx, b)
	if err == nil {
		err = w.Catalog.ReplaceCopies(ctx, b, copies, verified)
	}
	if err != nil && !errors.Is(err, catalog.ErrBlobChanged) { // then another worker was faster
		return fmt.Errorf("failed to repair blob %x with the placement rule %s, in the stores %v: %w",
			b.ID, b.Rule, b.BackendNames(), err)
	}
	return nil
}

// verifyRandomBlob asks for the repair of a random blob, which verifies all its copies.
func (w *Worker) verifyRandomBlob(ctx context.Context) error {
	b, err := w.Catalog.RandomBlob(ctx)
	if errors.Is(err, catalog.ErrBlobChanged) {
		return nil
	} else if err != nil {
		return err
	}
	return w.Catalog.MarkForRepair(ctx, b)
}
