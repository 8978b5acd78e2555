package audit_test

import (
	"errors"
	"path/filepath"
	"testing"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/durable/durabletest"
)

const firstFile, secondFile = "audit-*01.jsonl", "audit-*02.jsonl"

// openFunc returns an operation that opens the log in dir. The log ends with the test.
func openFunc(t *testing.T, dir string) func() error {
	return func() error {
		log, err := audit.Open(audit.Config{Dir: dir, PeerID: "nexus-1"})
		if err == nil {
			t.Cleanup(func() { log.Close() })
		}
		return err
	}
}

func TestNewLogIsDurable(t *testing.T) {
	t.Parallel()
	durabletest.CheckFsyncs(t, func(dir string) func() error {
		return openFunc(t, filepath.Join(dir, "audit"))
	}, ".", "audit", "audit/"+firstFile)
}

// The previous file and the name of the next one are on the disk before a record counts as durable.
func TestRotationIsDurable(t *testing.T) {
	t.Parallel()
	durabletest.CheckFsyncs(t, func(dir string) func() error {
		log := openLog(t, dir, 1)
		return func() error { return log.Append(audit.Record{}, true) }
	}, firstFile, ".", secondFile)
}

// Open cuts records off only when their copy is on the disk. The removal of an empty last file is
// durable, too.
func TestRepairsAreDurable(t *testing.T) {
	t.Parallel()
	durabletest.CheckFsyncs(t, func(dir string) func() error {
		writeLogFile(t, dir, 1, chainedLines(audit.Record{})+"\x00\nbehind the hole\n")
		return openFunc(t, dir)
	}, firstFile+".torn-at-*", ".", firstFile)
	durabletest.CheckFsyncs(t, func(dir string) func() error {
		writeLogFile(t, dir, 1, chainedLines(audit.Record{}))
		writeLogFile(t, dir, 2, "")
		return openFunc(t, dir)
	}, ".", firstFile, ".", secondFile)
}

// A closed log adds no record to its chain, and begins no file.
func TestClosedLogStaysAsItIs(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 1)
	if err := log.Close(); err != nil {
		t.Fatal(err)
	}
	err := log.Append(audit.Record{}, true)
	if err == nil || errors.Is(err, audit.ErrNotDurable) || log.RecordCount() != 1 || len(logFiles(t, dir)) != 1 {
		t.Errorf("%d records in %v: %v", log.RecordCount(), logFiles(t, dir), err)
	}
}
