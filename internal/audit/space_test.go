package audit_test

import (
	"errors"
	"math"
	"testing"

	"github.com/spike-ha/spike-ha/internal/audit"
)

// The log leaves the reserve alone, except for outcomes. It opens even then, and recovers by itself.
func TestLogKeepsDiskReserveFree(t *testing.T) {
	t.Parallel()
	reserve := int64(math.MaxInt64)
	log, err := audit.Open(audit.Config{
		Dir:              t.TempDir(),
		PeerID:           "nexus-1",
		MinFreeDiskBytes: func() int64 { return reserve },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	err = log.Append(audit.Record{Phase: audit.PhaseIntent}, true)
	if err == nil || errors.Is(err, audit.ErrWriteDeferred) || log.Err() == nil || log.RecordCount() != 1 {
		t.Fatalf("%d records; %v; %v", log.RecordCount(), err, log.Err())
	}
	if err := log.Append(audit.Record{Phase: audit.PhaseOutcome}, true); err != nil || log.Err() == nil {
		t.Errorf("an outcome: %v; %v", err, log.Err())
	}
	reserve = 1
	if log.RetryWrites(); log.Err() != nil {
		t.Fatal(log.Err())
	}
	reserve = math.MaxInt64
	for n := 0; log.Append(audit.Record{Op: "secret.get"}, false) == nil; n++ {
		if n > 10_000 {
			t.Fatal("the log does not look at the free space again")
		}
	}
}

// An idle log does not grow by rotations.
func TestRotateClosesOnlyFilesWithRecords(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 0)
	for _, step := range []struct{ records, files int }{{0, 1}, {2, 2}, {0, 2}, {1, 3}} {
		appendRecords(t, log, step.records)
		if err := log.Rotate(); err != nil || len(logFiles(t, dir)) != step.files {
			t.Fatalf("%+v: %v, %v", step, logFiles(t, dir), err)
		}
	}
	if report, err := audit.Verify(dir, nil); err != nil || len(report.Findings) > 0 {
		t.Error(report.Findings, err)
	}
}
