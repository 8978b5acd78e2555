package lifecycle

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	rescanCheckInterval = time.Minute
	// leaseDuration is the time after which another gateway takes over. Two workers at once do no harm.
	leaseDuration = 10 * time.Minute
	maxClockSkew  = 15 * time.Minute
)

// ErrClockUnconfirmed means that nothing was deleted, because the time may be wrong.
var ErrClockUnconfirmed = errors.New("most stores do not confirm the gateway's time; check its clock and the stores")

// Auditor writes the audit log: see package authz.
type Auditor interface {
	// Record returns nil once the record is written. With durable, it then survives a crash.
	Record(r audit.Record, allowed, durable bool) error
}

// Worker applies the rules of all buckets. It is not safe for concurrent use.
type Worker struct {
	Catalog *catalog.Catalog
	Auditor Auditor
	// ReadBackendClocks asks each store for its time. A store that does not answer has the zero time.
	ReadBackendClocks func(context.Context) []time.Time
	Log               *slog.Logger

	leaseHolder        string
	lastScanByBucketID map[int64]scanInputs // by the ID of the bucket
}

// scanInputs is what makes another scan of a bucket necessary. Everything expires at a midnight.
type scanInputs struct {
	rules        string
	dayStartUnix int64 // its beginning, in seconds since 1970
}

// Run works until ctx ends.
func (w *Worker) Run(ctx context.Context) {
	for wait.Sleep(ctx, rescanCheckInterval) {
		if err := w.ApplyRules(ctx, time.Now()); err != nil && ctx.Err() == nil {
			w.Log.Warn("applying lifecycle rules failed; retrying later", "error", err)
		}
	}
}

// ApplyRules deletes what has expired at now. It scans a bucket once a day, and after its rules have changed. It does
// nothing while another gateway has the task. Error: ErrClockUnconfirmed, among others.
func (w *Worker) ApplyRules(ctx context.Context, now time.Time) error {
	buckets, err := w.Catalog.ListBuckets(ctx, "")
	buckets = slices.DeleteFunc(buckets, func(b catalog.Bucket) bool { return b.Lifecycle == "" })
	if err != nil || len(buckets) == 0 {
		return err
	}
	if !isTimeConfirmedByMajority(now, w.ReadBackendClocks(ctx)) { // before the lease, which also depends on the clock
		return ErrClockUnconfirmed
	}
	if w.leaseHolder == "" {
		w.leaseHolder = rand.Text()
	}
	if ok, err := w.Catalog.AcquireLease(ctx, "lifecycle", w.leaseHolder, leaseDuration); !ok {
		return err
	}
	scans := map[int64]scanInputs{}
	for _, b := range buckets {
		input := scanInputs{b.Lifecycle, now.Truncate(day).Unix()}
		if w.lastScanByBucketID[b.ID] != input {
			if failure := w.scanBucket(ctx, b, now); failure != nil {
				err = errors.Join(err, fmt.Errorf("applying lifecycle rules in the bucket with the ID %d: %w",
					b.ID, failure))
				continue
			}
		}
		scans[b.ID] = input
	}
	w.lastScanByBucketID = scans
	return err
}

func isTimeConfirmedByMajority(now time.Time, others []time.Time) bool {
	confirmations := 0
	for _, t := range others {
		if now.Sub(t).Abs() <= maxClockSkew {
			confirmations++
		}
	}
	return 2*confirmations > len(others)
}
