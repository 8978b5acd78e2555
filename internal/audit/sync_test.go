package audit

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
)

// The fsync of a rotation reports a lost page only once. A concurrent fsync of the same file for a
// durable record then succeeds, but must not count.
func TestNoFsyncCountsAfterAFailedOne(t *testing.T) {
	t.Parallel()
	l, err := Open(Config{Dir: t.TempDir(), PeerID: "nexus-1"})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	lost := errors.New("a page was lost")
	l.markSyncFailed(lost)
	if err := l.sync(); !errors.Is(err, lost) {
		t.Fatalf("an fsync after a failed one answered %v", err)
	}
}

// A disk may refuse all changes for a while, even the removal of a partial record. The log
// continues when the disk works again.
func TestWritesResumeAfterReadOnlyPeriod(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	l, err := Open(Config{Dir: dir, PeerID: "nexus-1"})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if err := l.Append(Record{Op: "before"}, true); err != nil {
		t.Fatal(err)
	}
	well := l.file
	if l.file, err = os.Open(well.Name()); err != nil { // read-only, so each write fails
		t.Fatal(err)
	}
	for range 3 {
		if err := l.Append(Record{Op: "meanwhile"}, true); err == nil {
			t.Fatal("a record that could not be written was acknowledged")
		}
	}
	if l.Err() == nil {
		t.Error("the log says that it is well")
	}
	if _, err := well.WriteString(`{"seq":`); err != nil { // partial record of a failed write
		t.Fatal(err)
	}
	l.file.Close()
	l.file = well
	if err := l.Append(Record{Op: "after"}, true); err != nil {
		t.Fatal(err)
	}
	if report, err := Verify(dir, nil); err != nil || len(report.Findings) != 0 || report.VerifiedRecordCount != 6 ||
		l.Err() != nil {
		t.Errorf("%+v, %v, %v", report, err, l.Err())
	}
}

// breakFsync gives l a file that accepts writes but no fsync.
func breakFsync(t *testing.T, l *Log) {
	t.Helper()
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	drained := make(chan struct{})
	go func() {
		defer close(drained)
		_, _ = io.Copy(io.Discard, r)
	}()
	l.file.Close()
	l.file = w
	t.Cleanup(func() {
		w.Close()
		<-drained
		r.Close()
	})
}

// Append acknowledges a durable record only after an fsync. A rotation also needs an fsync of the
// old file.
func TestNothingCountsAsDurableWithoutAnFsync(t *testing.T) {
	t.Parallel()
	for name, fileBytes := range map[string]int64{"a durable record": 0, "the next file": 1} {
		l, err := Open(Config{Dir: t.TempDir(), PeerID: "nexus-1", MaxFileBytes: fileBytes})
		if err != nil {
			t.Fatal(err)
		}
		breakFsync(t, l)
		if err := l.Append(Record{Op: "read"}, fileBytes == 0); !errors.Is(err, ErrNotDurable) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// The records that wait for a broken disk take a bounded amount of memory. When the disk works
// again, the next record is accepted, and the waiting ones are written before it.
func TestWaitingRecordsAreBounded(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	l, err := Open(Config{Dir: dir, PeerID: "nexus-1"})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	well := l.file
	if l.file, err = os.Open(well.Name()); err != nil { // read-only, so each write fails
		t.Fatal(err)
	}
	const size = 32 << 10
	var callers sync.WaitGroup
	for range 8 {
		callers.Go(func() {
			large := Record{Detail: strings.Repeat("x", size)}
			for range 2000 {
				if err := l.Append(large, false); err == nil {
					t.Error("a record that could not be written was acknowledged")
				}
			}
		})
	}
	callers.Wait()
	kept := l.RecordCount()
	if kept > 1+maxUnwrittenBytes/size {
		t.Errorf("%d records wait", kept)
	}
	l.file.Close()
	l.file = well
	if err := l.Append(Record{Op: "after"}, true); err != nil {
		t.Fatal(err)
	}
	if report, err := Verify(dir, nil); err != nil || len(report.Findings) != 0 ||
		report.VerifiedRecordCount != kept+1 {
		t.Errorf("%+v, %v", report, err)
	}
}

// openTempLog returns a new log, which ends with the test.
func openTempLog(t *testing.T, fileBytes int64) *Log {
	t.Helper()
	l, err := Open(Config{Dir: t.TempDir(), PeerID: "nexus-1", MaxFileBytes: fileBytes})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return l
}

func TestFailedFsyncEndsTheLog(t *testing.T) {
	t.Parallel()
	for name, do := range map[string]func(*Log) error{
		"Anchor":    func(l *Log) error { _, err := l.SyncAndGetAnchor(); return err },
		"Reconcile": func(l *Log) error { _, err := l.ReconcileWithAnchor(ChainAnchor{RecordCount: 1}); return err },
		"Close":     (*Log).Close,
	} {
		l := openTempLog(t, 0)
		breakFsync(t, l)
		if err := l.Append(Record{}, false); err != nil || l.SyncCount() != 1 {
			t.Fatalf("%d fsyncs, want only that of Open: %v", l.SyncCount(), err)
		}
		first := do(l)
		count := l.RecordCount()
		for i, err := range []error{first, l.Append(Record{}, false), l.write(), l.sync(), l.Err()} {
			if !errors.Is(err, ErrNotDurable) || l.RecordCount() != count {
				t.Errorf("%s, call %d: %v, and %d more records", name, i, err, l.RecordCount()-count)
			}
		}
		select {
		case <-l.SyncFailed():
		default:
			t.Errorf("%s: the loss is not signaled", name)
		}
	}
}

// A rotation may close the file of a concurrent fsync. It has made that file durable itself.
func TestFsyncOfARotatedFileSucceeds(t *testing.T) {
	t.Parallel()
	l := openTempLog(t, 1)
	previous := l.file
	if err := l.Append(Record{}, false); err != nil {
		t.Fatal(err)
	}
	defer l.file.Close()
	l.file = previous
	if err := l.sync(); err != nil || previous.Close() == nil {
		t.Error("the previous file is open, or its fsync fails:", err)
	}
}

// A write fills one file and cannot create the next. Only the rest waits, and is written once.
func TestWriteThatFailsBetweenFiles(t *testing.T) {
	t.Parallel()
	l := openTempLog(t, 1)
	taken := filepath.Join(l.cfg.Dir, fileName(3))
	if err := os.WriteFile(taken, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	l.appendToChain(Record{Op: "of a concurrent caller"})
	if err := l.Append(Record{}, false); !errors.Is(err, os.ErrExist) {
		t.Fatal(err)
	}
	if err := errors.Join(os.Remove(taken), l.Close()); err != nil || l.unwrittenBytes != 0 {
		t.Errorf("%d bytes still wait: %v", l.unwrittenBytes, err)
	}
	if r, err := Verify(l.cfg.Dir, nil); err != nil || len(r.Findings) > 0 || r.VerifiedRecordCount != 4 {
		t.Errorf("%+v, %v", r, err)
	}
}

func TestRewriteReportsItsFailures(t *testing.T) {
	t.Parallel()
	path := openTempLog(t, 0).file.Name()
	for _, mode := range []int{os.O_RDWR, os.O_RDONLY, os.O_WRONLY} {
		file, err := os.OpenFile(path, mode, 0)
		if err != nil {
			t.Fatal(err)
		}
		if err := rewriteFileForSync(file, 1); (err == nil) != (mode == os.O_RDWR) {
			t.Errorf("mode %d: %v", mode, err)
		}
		if mode == os.O_WRONLY && saveTornTail(file, 0) == nil {
			t.Error("unreadable records count as set aside")
		}
		file.Close()
	}
}
