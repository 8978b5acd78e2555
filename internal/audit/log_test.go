package audit_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/internal/audit"
)

// An anchor is due after each 1024 records since the last one, not earlier and not twice.
func TestAnchorsAreDue(t *testing.T) {
	t.Parallel()
	log := openLog(t, t.TempDir(), 0)
	due := func() bool {
		select {
		case <-log.AnchorDue():
			return true
		default:
			return false
		}
	}
	for range 2 {
		since := takeAnchor(t, log)
		for log.RecordCount() < since.RecordCount+audit.RecordsPerAnchor-1 {
			appendRecords(t, log, 1)
		}
		if due() {
			t.Errorf("due after %d records", log.RecordCount()-since.RecordCount)
		}
		appendRecords(t, log, 1)
		if !due() || due() {
			t.Errorf("not due once after %d records", log.RecordCount()-since.RecordCount)
		}
	}
}

// A log refuses records after its end, and counts what it refused. Its files are for its owner only.
func TestRefusedRecordsAreCounted(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "audit")
	log := openLog(t, dir, 0)
	appendRecords(t, log, 3)
	if log.FailedAppendCount() != 0 || log.Err() != nil {
		t.Error(log.FailedAppendCount(), log.Err())
	}
	log.Close()
	for range 3 {
		if err := log.Append(audit.Record{Op: "x"}, false); err == nil {
			t.Error("a closed log took a record")
		}
	}
	if log.FailedAppendCount() != 3 || log.Err() == nil {
		t.Errorf("%d failures; %v", log.FailedAppendCount(), log.Err())
	}
	if _, err := log.SyncAndGetAnchor(); err == nil {
		t.Error("a closed log gave an anchor")
	}
	for path, want := range map[string]os.FileMode{dir: 0o700, logFiles(t, dir)[0]: 0o600} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm() != want {
			t.Errorf("%s: %v, %v", path, info.Mode(), err)
		}
	}
	// The lock ended with the log.
	openLog(t, dir, 0)
}

// The cluster's anchor may be any record of the log, also the first or the last one of a file.
func TestReconcileWithEachRecord(t *testing.T) {
	t.Parallel()
	log := openLog(t, t.TempDir(), 600)
	anchors := []audit.ChainAnchor{takeAnchor(t, log)}
	for range 10 {
		appendRecords(t, log, 1)
		anchors = append(anchors, takeAnchor(t, log))
	}
	for _, a := range anchors {
		if ok, err := log.ReconcileWithAnchor(a); !ok || err != nil {
			t.Errorf("%s: %t, %v", a, ok, err)
		}
	}
}

// A log without an anchor in the cluster is a whole one.
func TestReconcileWithoutAnAnchor(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 0)
	appendRecords(t, log, 3)
	if ok, err := log.ReconcileWithAnchor(audit.ChainAnchor{}); !ok || err != nil || log.RecordCount() != 4 {
		t.Error(ok, err, log.RecordCount())
	}
	// An anchor is compared only with files that can be read.
	anchor := takeAnchor(t, log)
	if err := os.Rename(logFiles(t, dir)[0], filepath.Join(dir, "away")); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink("none", filepath.Join(dir, "audit-00000000000000000001.jsonl")); err != nil {
		t.Fatal(err)
	}
	if ok, err := log.ReconcileWithAnchor(anchor); ok || !errors.Is(err, os.ErrNotExist) || log.RecordCount() != 4 {
		t.Error(ok, err, log.RecordCount())
	}
}

// Open cuts nothing off and begins no new chain when it cannot read the last file, or cannot keep
// the records behind a hole. It succeeds once the obstacle is gone.
func TestOpenThatCannotResume(t *testing.T) {
	t.Parallel()
	for _, obstacle := range []string{"the last file", "the copy"} {
		dir := t.TempDir()
		log := openLog(t, dir, 0)
		appendRecords(t, log, 3)
		log.Close()
		path, broken := logFiles(t, dir)[0], filepath.Join(dir, "audit-00000000000000000005.jsonl")
		var before []byte
		editFile(t, path, func(b []byte) []byte {
			if obstacle == "the copy" {
				broken = fmt.Sprintf("%s.torn-at-%d", path, len(b))
				b = append(append(b, make([]byte, 4096)...), "behind the hole\n"...)
			}
			before = b
			return b
		})
		if err := os.Symlink("none/none", broken); err != nil {
			t.Fatal(err)
		}
		if _, err := audit.Open(audit.Config{Dir: dir, PeerID: "nexus-1"}); !errors.Is(err, os.ErrNotExist) {
			t.Fatalf("%s: %v", obstacle, err)
		}
		if after, err := os.ReadFile(path); err != nil || !bytes.Equal(before, after) {
			t.Errorf("%s: the log was changed: %v", obstacle, err)
		}
		if err := os.Remove(broken); err != nil {
			t.Fatal(err)
		}
		if log = openLog(t, dir, 0); log.RecordCount() != 4 {
			t.Errorf("%s: %d records", obstacle, log.RecordCount())
		}
	}
}

func TestFileEndsAtItsSizeAfterARestart(t *testing.T) {
	t.Parallel()
	for room, want := range []int{2, 1} {
		dir, text := t.TempDir(), chainedLines(audit.Record{})
		writeLogFile(t, dir, 1, text)
		appendRecords(t, openLog(t, dir, int64(len(text)+room)), 1)
		if got := logFiles(t, dir); len(got) != want {
			t.Errorf("with room for %d bytes: %q", room, got)
		}
	}
}

// Open must not take a file with one bad line for the remains of a rotation, which it removes.
func TestOpenKeepsAFileWithOneBadLine(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		"no record\n", `{"seq":1,"op":"audit.file"}` + "\n", strings.Repeat("x", 64<<10),
	} {
		dir := t.TempDir()
		path := writeLogFile(t, dir, 1, text)
		_, err := audit.Open(audit.Config{Dir: dir, PeerID: "nexus-1"})
		if !errors.Is(err, audit.ErrDamaged) || string(readAllFiles(t, dir)[path]) != text {
			t.Errorf("%.40q: %v", text, err)
		}
	}
}

func TestReconcileWithoutTheAnchoredFile(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	writeLogFile(t, dir, 5, chainedLines(audit.Record{Seq: 5}))
	log := openLog(t, dir, 0)
	if ok, err := log.ReconcileWithAnchor(audit.ChainAnchor{RecordCount: 1}); ok || err != nil ||
		log.RecordCount() != 6 {
		t.Error("without the file:", ok, err, log.RecordCount())
	}
	if err := os.RemoveAll(dir); err != nil {
		t.Fatal(err)
	}
	if ok, err := log.ReconcileWithAnchor(audit.ChainAnchor{RecordCount: 1}); ok || err == nil ||
		log.RecordCount() != 6 {
		t.Error("without the directory:", ok, err, log.RecordCount())
	}
}

func TestNoFileStaysOpen(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	writeLogFile(t, dir, 1, chainedLines(audit.Record{})+"\x00\n")
	log := openLog(t, dir, 1)
	appendRecords(t, log, 1)
	findAllPages(t, dir, audit.Query{})
	describeUnfinished(t, dir, 3)
	archivedCopies(t, dir, 1)
	verify(t, dir, nil)
	log.Close()
	links, _ := filepath.Glob("/proc/self/fd/*")
	if len(links) == 0 {
		t.Skip("the system does not list open files")
	}
	for _, link := range links {
		if path, _ := os.Readlink(link); strings.HasPrefix(path, dir) {
			t.Error(path, "is open")
		}
	}
}
