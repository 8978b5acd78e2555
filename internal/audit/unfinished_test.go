package audit_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
)

// describeUnfinished describes each unfinished change as "request:outcomes/intents".
func describeUnfinished(t *testing.T, dir string, count uint64) string {
	t.Helper()
	found, err := audit.FindUnfinishedWrites(dir, count)
	if err != nil {
		t.Fatal(err)
	}
	var list []string
	for _, u := range found {
		list = append(list, fmt.Sprintf("%s:%d/%d", u.Intents[0].RequestID, u.OutcomeCount, len(u.Intents)))
	}
	return strings.Join(list, " ")
}

// A change is unfinished from its first intent until it has an outcome for each intent. Its records
// may lie in several files.
func TestUnfinishedChanges(t *testing.T) {
	t.Parallel()
	for _, fileBytes := range []int64{0, 1} {
		dir := t.TempDir()
		if got := describeUnfinished(t, dir, 0); got != "" {
			t.Errorf("without files: %q", got)
		}
		log := openLog(t, dir, fileBytes)
		after := map[uint64]string{}
		for _, step := range []struct{ request, phase, write, want string }{
			{"b", audit.PhaseIntent, "1", "b:0/1"},
			{"a", audit.PhaseIntent, "2", "b:0/1 a:0/1"},
			{"b", audit.PhaseIntent, "", "b:0/2 a:0/1"},
			{"no write id", audit.PhaseIntent, "", "b:0/2 a:0/1 no write id:0/1"},
			{"no write id", audit.PhaseOutcome, "", "b:0/2 a:0/1"},
			{"a", audit.PhaseOutcomePending, "", "b:0/2 a:0/1"},
			{"no intent", audit.PhaseOutcome, "3", "b:0/2 a:0/1"},
			{"a", "", "", "b:0/2 a:0/1"},
			{"b", audit.PhaseOutcome, "", "b:1/2 a:0/1"},
			{"b", audit.PhaseOutcome, "", "a:0/1"},
			{"a", audit.PhaseOutcome, "", ""},
		} {
			if err := log.Append(audit.Record{
				Op:        "secret.put",
				RequestID: step.request,
				Phase:     step.phase,
				WriteID:   step.write,
			}, false); err != nil {
				t.Fatal(err)
			}
			after[log.RecordCount()] = step.want
		}
		for count, want := range after {
			if got := describeUnfinished(t, dir, count); got != want {
				t.Errorf("after record %d: %q, want %q", count, got, want)
			}
		}
		all := logFiles(t, dir)
		editFile(t, all[len(all)-1], func(b []byte) []byte { return b[:len(b)-1] })
		if got := describeUnfinished(t, dir, log.RecordCount()); got != "a:0/1" {
			t.Errorf("with a torn last outcome: %q", got)
		}
	}
}

// The search begins with the last file that was opened more than a week before the newest one.
func TestUnfinishedChangesAreRecent(t *testing.T) {
	t.Parallel()
	dir, now := t.TempDir(), time.Now()
	log, err := audit.Open(audit.Config{
		Dir:          dir,
		PeerID:       "nexus-1",
		MaxFileBytes: 1,
		Now:          func() time.Time { return now },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	for _, request := range []string{"a", "b", "c", "d"} {
		now = now.Add(7 * 24 * time.Hour)
		if err := log.Append(audit.Record{
			RequestID: request,
			Phase:     audit.PhaseIntent,
			WriteID:   request,
		}, false); err != nil {
			t.Fatal(err)
		}
	}
	if got := describeUnfinished(t, dir, log.RecordCount()); got != "b:0/1 c:0/1 d:0/1" {
		t.Error(got)
	}
}

// No reader takes a file or a directory that it cannot read for an empty one.
func TestUnreadableLogIsAnError(t *testing.T) {
	t.Parallel()
	const name = "audit-00000000000000000001.jsonl"
	dangling := t.TempDir()
	if err := os.Symlink("none", filepath.Join(dangling, name)); err != nil {
		t.Fatal(err)
	}
	for _, dir := range []string{dangling, filepath.Join(dangling, "none")} {
		errs := map[string]error{}
		_, errs["FindUnfinished"] = audit.FindUnfinishedWrites(dir, 1)
		_, errs["Find"] = audit.Find(t.Context(), dir, audit.Query{})
		_, errs["Closed"] = audit.ListClosedFiles(dir)
		_, _, errs["Span"] = audit.SeqRangeOfFile(filepath.Join(dir, name))
		for reader, err := range errs {
			if !errors.Is(err, os.ErrNotExist) {
				t.Errorf("%s of %s: %v", reader, dir, err)
			}
		}
	}
}

// A file that opens but gives an error is not taken for an empty one, wherever it is in the log.
func TestFailedReadIsAnError(t *testing.T) {
	t.Parallel()
	for broken := range uint64(3) {
		dir := t.TempDir()
		for i := range uint64(3) {
			path := writeLogFile(t, dir, i+1, chainedLines(audit.Record{Seq: i + 1}))
			if i != broken {
				continue
			}
			if err := errors.Join(os.Remove(path), os.Mkdir(path, 0o700)); err != nil {
				t.Fatal(err)
			}
		}
		errs := map[string]error{}
		_, errs["FindUnfinished"] = audit.FindUnfinishedWrites(dir, 3)
		_, errs["Find"] = audit.Find(t.Context(), dir, audit.Query{})
		_, errs["Verify"] = audit.Verify(dir, nil)
		for reader, err := range errs {
			if !errors.Is(err, syscall.EISDIR) {
				t.Errorf("%s, file %d: %v", reader, broken+1, err)
			}
		}
	}
}
