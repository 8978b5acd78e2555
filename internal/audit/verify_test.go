package audit_test

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
)

// readAllFiles returns the files of a log by their paths.
func readAllFiles(t *testing.T, dir string) map[string][]byte {
	t.Helper()
	all := map[string][]byte{}
	for _, path := range logFiles(t, dir) {
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		all[path] = b
	}
	return all
}

// Verify finds the change of any single line, wherever it is: an edited, missing, doubled or moved
// record. The chain then no longer leads to the anchor, unless the change is behind the anchor.
func TestVerifyFindsEachChangedLine(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 1200)
	appendRecords(t, log, 20)
	anchor := takeAnchor(t, log)
	log.Close()
	all := readAllFiles(t, dir)
	if len(all) < 4 {
		t.Fatal(len(all), " files")
	}
	for path, whole := range all {
		lines := bytes.SplitAfter(bytes.TrimSuffix(whole, []byte("\n")), []byte("\n"))
		lines[len(lines)-1] = append(slices.Clone(lines[len(lines)-1]), '\n')
		for i := range lines {
			for what, changed := range map[string][][]byte{
				"edited": slices.Replace(slices.Clone(lines), i, i+1,
					bytes.Replace(lines[i], []byte(`"peer":"nexus-1"`), []byte(`"peer":"nexus-1","by":"x"`), 1)),
				"missing": slices.Delete(slices.Clone(lines), i, i+1),
				"doubled": slices.Insert(slices.Clone(lines), i, lines[i]),
				"moved":   append(slices.Delete(slices.Clone(lines), i, i+1), lines[i]),
			} {
				if what == "moved" && i == len(lines)-1 {
					continue
				}
				if err := os.WriteFile(path, bytes.Join(changed, nil), 0o600); err != nil {
					t.Fatal(err)
				}
				behind := what == "doubled" &&
					bytes.HasPrefix(lines[i], fmt.Appendf(nil, `{"seq":%d,`, anchor.RecordCount))
				if report := verify(t, dir, &anchor); len(report.Findings) == 0 || report.ChainReachesAnchor != behind {
					t.Errorf("line %d of %s %s: %+v", i+1, filepath.Base(path), what, report)
				}
			}
		}
		if err := os.WriteFile(path, whole, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	wantFinding(t, "as it was", verify(t, dir, &anchor), "")
}

// The findings say which records are missing.
func TestVerifyNamesMissingRecords(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 1200)
	appendRecords(t, log, 20)
	log.Close()
	list := logFiles(t, dir)
	for _, at := range []int{0, 1} {
		first, last, err := audit.SeqRangeOfFile(list[at])
		if err != nil {
			t.Fatal(err)
		}
		whole := readAllFiles(t, dir)[list[at]]
		if err := os.Remove(list[at]); err != nil {
			t.Fatal(err)
		}
		report := verify(t, dir, nil)
		wantFinding(t, list[at], report, audit.FindingMissing)
		if want := fmt.Sprintf("records %d to %d are missing",
			first, last); !strings.Contains(report.Findings[0].Detail, want) {
			t.Errorf("%q, want %q", report.Findings[0].Detail, want)
		}
		if err := os.WriteFile(list[at], whole, 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

// The report has the extent of the log, and counts the refusals in series.
func TestReport(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	now := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	log, err := audit.Open(audit.Config{
		Dir:          dir,
		PeerID:       "nexus-1",
		MaxFileBytes: 600,
		Now:          func() time.Time { now = now.Add(time.Minute); return now },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	begun := now
	for _, r := range []audit.Record{
		{RequestID: "a", Phase: audit.PhaseDenialSeriesStart},
		{RequestID: "b", Phase: audit.PhaseDenialSeriesStart},
		{RequestID: "c", Phase: audit.PhaseDenialSeriesStart},
		{},
		{Op: audit.OpDenialSeriesEnd, RequestID: "b", Phase: audit.PhaseDenialSeriesEnd, SeriesDenialCount: 7},
		{Op: audit.OpDenialSeriesEnd, RequestID: "a", Phase: audit.PhaseDenialSeriesEnd, SeriesDenialCount: 4},
	} {
		if err := log.Append(r, false); err != nil {
			t.Fatal(err)
		}
	}
	anchor := takeAnchor(t, log)
	got := verify(t, dir, nil)
	want := audit.VerifyReport{
		Peer:                "nexus-1",
		FileCount:           len(logFiles(t, dir)),
		VerifiedRecordCount: log.RecordCount(),
		FirstRecordTime:     begun,
		LastRecordTime:      now,
		LastSeq:             anchor.RecordCount,
		HeadHash:            strings.TrimPrefix(anchor.String(), fmt.Sprint(anchor.RecordCount, ":")),
		DenialsInSeries:     11,
		OpenDenialSeries:    1,
	}
	if fmt.Sprintf("%+v", got) != fmt.Sprintf("%+v", want) || got.FileCount < 2 {
		t.Errorf("%+v\nwant %+v", got, want)
	}
}

// What cannot be verified is an error or a finding, never a good log.
func TestVerifyUnreadableFiles(t *testing.T) {
	t.Parallel()
	if report, err := audit.Verify(t.TempDir(), nil); err == nil {
		t.Errorf("an empty directory: %+v", report)
	}
	if report, err := audit.Verify(filepath.Join(t.TempDir(), "none"), nil); err == nil {
		t.Errorf("no directory: %+v", report)
	}
	dir := t.TempDir()
	log := openLog(t, dir, 0)
	appendRecords(t, log, 5)
	log.Close()
	next := filepath.Join(dir, fmt.Sprintf("audit-%020d.jsonl", log.RecordCount()+1))
	if err := os.Symlink(filepath.Join(dir, "none"), next); err != nil {
		t.Fatal(err)
	}
	if report, err := audit.Verify(dir, nil); err == nil {
		t.Errorf("a file that cannot be opened: %+v", report)
	}
	if err := os.Remove(next); err != nil {
		t.Fatal(err)
	}
	for what, c := range map[string]struct{ was, is, want string }{
		"a newer format":     {`"format":1`, `"format":2`, "newer than the 1 this program knows"},
		"no opening record":  {`"op":"audit.file"`, `"op":"secret.get"`, "its first lines were removed"},
		"not the first hash": {`"prev":"0`, `"prev":"1`, "not a valid start"},
	} {
		one := t.TempDir()
		log := openLog(t, one, 0)
		log.Close()
		editFile(t, logFiles(t, one)[0], func(b []byte) []byte {
			return bytes.Replace(b, []byte(c.was), []byte(c.is), 1)
		})
		if got := fmt.Sprint(verify(t, one, nil).Findings); !strings.Contains(got, c.want) {
			t.Errorf("%s: %s, want %q", what, got, c.want)
		}
	}
}

// A partial record at the end is normal only in the last file. A file fits only its own name, even
// with a single record.
func TestVerifyModifiedFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 1200)
	appendRecords(t, log, 20)
	log.Close()
	list := logFiles(t, dir)
	for i, path := range list {
		editFile(t, path, func(b []byte) []byte { return append(b, `{"seq`...) })
		wantFinding(t, path, verify(t, dir, nil),
			map[bool]string{true: "", false: audit.FindingAltered}[i == len(list)-1])
		if first, last, err := audit.SeqRangeOfFile(path); err == nil {
			t.Errorf("a torn file has records %d to %d", first, last)
		}
		editFile(t, path, func(b []byte) []byte { return bytes.TrimSuffix(b, []byte(`{"seq`)) })
		editFile(t, path, func(b []byte) []byte { return bytes.TrimSuffix(b, []byte("\n")) })
		if first, last, err := audit.SeqRangeOfFile(path); err == nil {
			t.Errorf("a file without its last byte has records %d to %d", first, last)
		}
		editFile(t, path, func(b []byte) []byte { return append(b, '\n') })
	}
	one := t.TempDir()
	openLog(t, one, 0).Close()
	if err := os.Rename(logFiles(t, one)[0], filepath.Join(one, fmt.Sprintf("audit-%020d.jsonl", 2))); err != nil {
		t.Fatal(err)
	}
	wantFinding(t, "renamed", verify(t, one, nil), audit.FindingForeign)
}

func TestParseAnchor(t *testing.T) {
	t.Parallel()
	head := strings.Repeat("ab", 32)
	if a, err := audit.ParseAnchor("7:" + head); err != nil || a.String() != "7:"+head {
		t.Error(a, err)
	}
	for _, bad := range []string{
		"", "7", "7:", ":" + head, "-7:" + head, "x:" + head, "7:" + head[2:], "7:" + head + "ab", "7:" + head[1:],
		"7:" + strings.Repeat("xy", 32),
	} {
		if a, err := audit.ParseAnchor(bad); err == nil {
			t.Errorf("%q is the anchor %s", bad, a)
		}
	}
}

// An empty file is a finding. So is each change of the peer, between files or within one.
func TestVerifyForeignFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	appendRecords(t, openLog(t, dir, 1), 2)
	whole := verify(t, dir, nil)
	if err := os.WriteFile(filepath.Join(dir, "audit-00000000000000000000.jsonl"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	editFile(t, logFiles(t, dir)[3], func(b []byte) []byte {
		return bytes.Replace(b, []byte("nexus-1"), []byte("nexus-2"), 1)
	})
	report := verify(t, dir, nil)
	var kinds []string
	for _, f := range report.Findings {
		kinds = append(kinds, f.Kind)
	}
	if strings.Join(kinds, " ") != "missing foreign altered foreign" ||
		report.VerifiedRecordCount != whole.VerifiedRecordCount ||
		report.Peer != whole.Peer {
		t.Errorf("%+v", report)
	}
}

// chainedLines returns the text of a file with these records. Their numbers continue from the first.
func chainedLines(records ...audit.Record) string {
	var text []byte
	var at audit.ChainAnchor
	for _, r := range records {
		r.Seq, r.Op = cmp.Or(r.Seq, at.RecordCount+1), cmp.Or(r.Op, audit.OpFileStart)
		r.Peer, r.PrevHash = "nexus-1", cmp.Or(r.PrevHash, fmt.Sprintf("%x", at.HeadHash))
		line, _ := json.Marshal(r)
		at = audit.ChainAnchor{RecordCount: r.Seq, HeadHash: sha256.Sum256(line)}
		text = append(append(text, line...), '\n')
	}
	return string(text)
}

// writeLogFile writes the file of a log that begins with record first, and returns its path.
func writeLogFile(t *testing.T, dir string, first uint64, text string) string {
	t.Helper()
	path := filepath.Join(dir, fmt.Sprintf("audit-%020d.jsonl", first))
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestFindingsHaveTheirKindAndLine(t *testing.T) {
	t.Parallel()
	one := chainedLines(audit.Record{})
	sized := func(size int) string {
		return chainedLines(audit.Record{GrantedBy: strings.Repeat("x", size-len(one)-len(`,"by":""`))})
	}
	for name, c := range map[string]struct {
		text     string
		anchored uint64 // count of an anchor that no record has
		want     string
	}{
		"the longest line":    {sized(64 << 10), 0, ""},
		"a longer line":       {one + sized(64<<10+2), 0, "altered:2 "},
		"no records":          {one + "x\nx\n", 0, "altered:2 "},
		"a newer format":      {chainedLines(audit.Record{FormatVersion: 2}) + "x\n", 0, "missing:1 altered:1 "},
		"a skipped number":    {chainedLines(audit.Record{}, audit.Record{Seq: 3}), 0, "missing:2 "},
		"no opening record":   {chainedLines(audit.Record{Op: "x"}), 0, "missing:1 "},
		"one zero":            {one + "\x00\nx\n", 0, ""},
		"another last record": {one, 1, "altered:0 "},
		"one record less":     {one, 2, "missing:0 "},
	} {
		dir, got := t.TempDir(), ""
		path := writeLogFile(t, dir, 1, c.text)
		for _, f := range verify(t, dir, &audit.ChainAnchor{RecordCount: c.anchored}).Findings {
			if got += fmt.Sprintf("%s:%d ", f.Kind, f.Line); f.File != filepath.Base(path) {
				t.Errorf("%s: %+v", name, f)
			}
		}
		if got != c.want {
			t.Errorf("%s: %q, want %q", name, got, c.want)
		}
	}
}
