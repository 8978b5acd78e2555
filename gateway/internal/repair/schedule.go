package repair

import (
	"context"
	"encoding/binary"
	"fmt"
	"math"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// Two passes go over all blobs again and again: one compares them with the stores' lists, and one hashes them. Ids are
// random, so the last id tells how far a pass has come. Each pass is paced to end a little before its period does.
const (
	compareListingsPassName = "compare"
	hashCopiesPassName      = "hash"

	verifyPassAdvanceInterval = 15 * time.Second
	// compareStepInterval is the time between two steps of a comparison, unless that would take more than a day.
	compareStepInterval        = 30 * time.Second
	targetPassFractionOfPeriod = 0.8
)

// AdvanceVerifyPasses does the steps of both passes that are due at a time, unless another gateway has their leases.
func (w *Worker) AdvanceVerifyPasses(ctx context.Context, holder string, now time.Time) error {
	usage, err := w.Catalog.Usage(ctx)
	if err != nil {
		return err
	}
	var blobs int64
	for _, p := range usage.Placements {
		blobs += p.Blobs
	}
	period := time.Duration(min(blobs/blobsPerCompareStep+1, int64(day/compareStepInterval))) * compareStepInterval
	compare := func(ctx context.Context, after catalog.BlobID) (VerifyStepFindings, error) {
		return w.CompareNextBlobsWithListings(ctx, after, now)
	}
	if err := w.advanceVerifyPass(ctx, compareListingsPassName, holder, now, period, compare); err != nil {
		return err
	}
	return w.advanceVerifyPass(ctx, hashCopiesPassName, holder, now, w.HashPassPeriod, w.HashNextBlobs)
}

func (w *Worker) advanceVerifyPass(
	ctx context.Context, name, holder string, now time.Time, period time.Duration,
	nextStep func(context.Context, catalog.BlobID) (VerifyStepFindings, error),
) error {
	// One pass that is far behind must leave time for the other.
	for begin := time.Now(); time.Since(begin) < verifyPassAdvanceInterval; {
		p, err := w.Catalog.BlobScanProgress(ctx, name)
		if err != nil {
			return err
		}
		if p.LastBlob == (catalog.BlobID{}) && now.Sub(p.Started) >= period {
			p.Started = now
		} else if !isPassBehindSchedule(p, now, period) {
			return nil
		}
		if ok, err := w.Catalog.AcquireLease(ctx, name, holder, 4*verifyPassAdvanceInterval); !ok {
			return err
		}
		found, err := nextStep(ctx, p.LastBlob)
		if err != nil {
			return err
		}
		if p.LastBlob = found.ResumeAfterBlobID; found.ResumeAfterBlobID == (catalog.BlobID{}) {
			p.Finished = now
		}
		if err := w.Catalog.SaveBlobScanProgress(ctx, name, p); err != nil {
			return err
		}
	}
	return nil
}

// isPassBehindSchedule reports whether a pass is under way, and has covered a smaller share of the ids than of its
// time.
func isPassBehindSchedule(p catalog.BlobScanProgress, now time.Time, period time.Duration) bool {
	return p.LastBlob != catalog.BlobID{} &&
		fractionOfIDsBelow(p.LastBlob) <= float64(now.Sub(p.Started))/(targetPassFractionOfPeriod*float64(period))
}

// fractionOfIDsBelow returns the share of all ids that are below one, from 0 to 1.
func fractionOfIDsBelow(id catalog.BlobID) float64 {
	return float64(binary.BigEndian.Uint64(id[:])) / math.MaxUint64
}

// VerifyPassStatus returns the times at which the last complete passes ended, and alarms for those that are overdue.
func (w *Worker) VerifyPassStatus(
	ctx context.Context, now time.Time,
) (compared, hashed time.Time, alarms []string, err error) {
	compare, err := w.Catalog.BlobScanProgress(ctx, compareListingsPassName)
	if err != nil {
		return compared, hashed, nil, err
	}
	hash, err := w.Catalog.BlobScanProgress(ctx, hashCopiesPassName)
	isOverdue := func(p catalog.BlobScanProgress, period time.Duration) bool {
		return p.LastBlob != catalog.BlobID{} && now.Sub(p.Started) > period || !p.Started.IsZero() &&
			now.Sub(p.Started) > period+day
	}
	if isOverdue(compare, 2*day) {
		alarms = append(alarms,
			"the stores' lists were not compared with the catalog for two days; see the gateway's log")
	}
	if isOverdue(hash, w.HashPassPeriod) {
		alarms = append(alarms, fmt.Sprintf("only %.0f%% of the blobs were hashed within --verify-period; "+
			"raise it or --repair-budget, and see the gateway's log", 100*fractionOfIDsBelow(hash.LastBlob)))
	}
	return compare.Finished, hash.Finished, alarms, err
}
