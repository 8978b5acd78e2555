package audit_test

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/spike-ha/spike-ha/internal/audit"
)

// archivedCopies returns copies of the closed files of a log.
func archivedCopies(t *testing.T, dir string, incarnation uint64) (parts []audit.ArchivedFile) {
	t.Helper()
	list, err := audit.ListClosedFiles(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range list {
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		first, last, err := audit.SeqRangeOfFile(path)
		if err != nil {
			t.Fatal(err)
		}
		parts = append(parts, audit.ArchivedFile{
			Name:        fmt.Sprintf("%d/%d-%d", incarnation, first, last),
			Incarnation: incarnation,
			FirstSeq:    first,
			LastSeq:     last,
			WithContent: func(read func(io.Reader) error) error { return read(bytes.NewReader(b)) },
		})
	}
	return parts
}

func verifyArchived(t *testing.T, parts []audit.ArchivedFile) *audit.ArchiveVerifyResult {
	t.Helper()
	a, err := audit.VerifyArchived("nexus-1", parts, 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// wantFinding fails the test unless the report has one finding of the kind, or none if kind is empty.
func wantFinding(t *testing.T, what string, r audit.VerifyReport, kind string) {
	t.Helper()
	if kind == "" && len(r.Findings) > 0 || kind != "" && (len(r.Findings) != 1 || r.Findings[0].Kind != kind) {
		t.Errorf("%s: %+v, want %q", what, r.Findings, kind)
	}
}

func TestVerifyArchived(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 2000)
	appendRecords(t, log, 60)
	anchor := takeAnchor(t, log)
	early := archivedCopies(t, dir, 1)
	appendRecords(t, log, 60)
	all := archivedCopies(t, dir, 1)
	if len(early) < 5 || len(all) < len(early)+5 {
		t.Fatal(len(early), len(all))
	}
	local := func(what string, parts []audit.ArchivedFile, dir string, current bool, kind string) {
		t.Helper()
		r, err := verifyArchived(t, parts).VerifyLocalLog(dir, nil, current)
		if err != nil {
			t.Fatal(err)
		}
		wantFinding(t, what, r, kind)
	}
	with, err := audit.VerifyArchived("nexus-1", all, 1, &anchor)
	if err != nil || !with.Report.ChainReachesAnchor {
		t.Errorf("%+v, %v", with, err)
	}
	wantFinding(t, "whole", with.Report, "")
	anchor.HeadHash[0]++
	if with, err = audit.VerifyArchived("nexus-1", all, 1, &anchor); err != nil {
		t.Fatal(err)
	}
	wantFinding(t, "another anchor", with.Report, audit.FindingAltered)
	if with, err = audit.VerifyArchived("nexus-1", all, 2, &anchor); err != nil {
		t.Fatal(err)
	}
	wantFinding(t, "an anchor of another incarnation", with.Report, "")
	wantFinding(t, "without the first", verifyArchived(t, all[1:]).Report, audit.FindingMissing)
	wantFinding(t, "without one", verifyArchived(t, append(all[:2:2], all[3:]...)).Report, audit.FindingMissing)
	renamed := append([]audit.ArchivedFile{}, all...)
	renamed[1].LastSeq++
	if len(verifyArchived(t, renamed).Report.Findings) == 0 {
		t.Error("a copy whose name says more records")
	}
	for err, kind := range map[error]string{
		audit.ErrAltered: audit.FindingAltered,
		audit.ErrMissing: audit.FindingMissing,
	} {
		bad := append([]audit.ArchivedFile{}, all...)
		bad[2].WithContent = func(func(io.Reader) error) error { return err }
		wantFinding(t, err.Error(), verifyArchived(t, bad).Report, kind)
	}
	lost := errors.New("the store is away")
	bad := append([]audit.ArchivedFile{}, all...)
	bad[2].WithContent = func(func(io.Reader) error) error { return lost }
	if _, err := audit.VerifyArchived("nexus-1", bad, 1, nil); !errors.Is(err, lost) {
		t.Errorf("the store's error: %v", err)
	}
	other, err := audit.VerifyArchived("nexus-2", all[:1], 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	wantFinding(t, "of another peer", other.Report, audit.FindingForeign)

	// In the next incarnation the same log continues, completely or in part, or another log begins.
	appendRecords(t, log, 60)
	next := archivedCopies(t, dir, 2)
	wantFinding(t, "all of it again", verifyArchived(t, append(all[:len(all):len(all)], next...)).Report, "")
	wantFinding(t, "going on", verifyArchived(t, append(all[:len(all):len(all)], next[len(all):]...)).Report, "")
	wantFinding(t, "going on with a gap",
		verifyArchived(t, append(all[:len(all):len(all)], next[len(all)+1:]...)).Report, audit.FindingMissing)
	anew := t.TempDir()
	second := openLog(t, anew, 2000)
	appendRecords(t, second, 60)
	wantFinding(t, "another", verifyArchived(t, append(all[:len(all):len(all)], archivedCopies(t, anew, 2)...)).Report,
		"")
	wantFinding(t, "another that goes on as if it were this one",
		verifyArchived(t, append(all[:1:1], archivedCopies(t, anew, 2)[1:]...)).Report,
		map[bool]string{
			true:  audit.FindingAltered,
			false: audit.FindingMissing,
		}[archivedCopies(t, anew, 2)[1].FirstSeq == all[0].LastSeq+1])

	// Check the log itself too.
	local("the log", all, dir, true, "")
	local("another log", all, anew, true, audit.FindingAltered)
	local("another log of a later incarnation", all, anew, false, "")
	files := logFiles(t, dir)
	for _, f := range files[:len(early)] {
		if err := os.Remove(f); err != nil {
			t.Fatal(err)
		}
	}
	local("old files moved away", all, dir, true, "")
	local("just those that were copied", early, dir, true, "")
	local("one more than those that were copied", early[:len(early)-1], dir, true, audit.FindingMissing)
	log.Close()
	for _, f := range files[len(all)-1:] {
		if err := os.Remove(f); err != nil {
			t.Fatal(err)
		}
	}
	local("cut", all, dir, true, audit.FindingMissing)
}

// A file whose name was changed is not taken for records from 0 on.
func TestRecordRangeRejectsRenamedFile(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 0)
	appendRecords(t, log, 5)
	log.Close()
	changed := filepath.Join(dir, "audit-copy.jsonl")
	if err := os.Rename(logFiles(t, dir)[0], changed); err != nil {
		t.Fatal(err)
	}
	if first, last, err := audit.SeqRangeOfFile(changed); err == nil {
		t.Errorf("records %d to %d", first, last)
	}
}

// A closed file never grows again, even if a crash damages the next file.
func TestClosedFilesStayClosed(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := openLog(t, dir, 0)
	appendRecords(t, log, 5)
	count := log.RecordCount()
	log.Close()
	path := logFiles(t, dir)[0]
	before, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	next := filepath.Join(dir, fmt.Sprintf("audit-%020d.jsonl", count+1))
	if err := os.WriteFile(next, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if list, err := audit.ListClosedFiles(dir); err != nil || len(list) != 0 {
		t.Errorf("closed before a record is in the next: %v, %v", list, err)
	}
	// Incomplete record, as after a crash.
	if err := os.WriteFile(next, []byte(`{"seq`), 0o600); err != nil {
		t.Fatal(err)
	}
	if list, err := audit.ListClosedFiles(dir); err != nil || len(list) != 1 {
		t.Errorf("%v, %v", list, err)
	}
	log = openLog(t, dir, 0)
	appendRecords(t, log, 5)
	if now, err := os.ReadFile(path); err != nil || !bytes.Equal(now, before) {
		t.Errorf("the closed file has grown, %v", err)
	}
	if first, last, err := audit.SeqRangeOfFile(path); err != nil || first != 1 || last != count {
		t.Errorf("%d to %d, %v", first, last, err)
	}
	wantFinding(t, "the log", verify(t, dir, nil), "")
}

// A download that breaks off is an error, and says nothing about the log.
func TestTruncatedArchivedFile(t *testing.T) {
	t.Parallel()
	lost := errors.New("the store is away")
	for _, begin := range []string{"", "no record\n"} {
		part := audit.ArchivedFile{
			Name:        "1/1-2",
			Incarnation: 1,
			FirstSeq:    1,
			LastSeq:     2,
			WithContent: func(read func(io.Reader) error) error {
				return read(io.MultiReader(bytes.NewBufferString(begin), iotest.ErrReader(lost)))
			},
		}
		if _, err := audit.VerifyArchived("nexus-1", []audit.ArchivedFile{part}, 1, nil); !errors.Is(err, lost) {
			t.Errorf("after %q: %v", begin, err)
		}
	}
}

// singleRecordFile returns a copy whose name says that it has one record. Without text it is unreadable.
func singleRecordFile(incarnation, seq uint64, text string) audit.ArchivedFile {
	return audit.ArchivedFile{
		Name:        fmt.Sprintf("%d/%d", incarnation, seq),
		Incarnation: incarnation,
		FirstSeq:    seq,
		LastSeq:     seq,
		WithContent: func(read func(io.Reader) error) error {
			if text == "" {
				return audit.ErrAltered
			}
			return read(strings.NewReader(text))
		},
	}
}

func TestArchivedFilesFormOneChain(t *testing.T) {
	t.Parallel()
	one := chainedLines(audit.Record{})
	head := fmt.Sprintf("%x", sha256.Sum256([]byte(one[:len(one)-1])))
	next := func(incarnation, seq uint64, prev string) audit.ArchivedFile {
		return singleRecordFile(incarnation, seq, chainedLines(audit.Record{Seq: seq, PrevHash: prev}))
	}
	broken := func(incarnation uint64, prev string) audit.ArchivedFile {
		r := audit.Record{Seq: 9, Op: audit.OpChainBreak, Detail: "lost", PrevHash: prev}
		return singleRecordFile(incarnation, 9, chainedLines(r))
	}
	for name, c := range map[string]struct {
		first      string
		second     audit.ArchivedFile
		want, says string
	}{
		"the same number":       {one, next(1, 1, head), "altered ", "has records up to 1"},
		"one number skipped":    {one, next(1, 3, head), "missing ", "records 2 to 2"},
		"edited":                {one, next(1, 2, "ab"), "altered ", "truncated, edited or replaced"},
		"skipped at a restore":  {one, next(2, 3, head), "missing ", "records 2 to 2"},
		"another hash":          {one, next(2, 2, "ab"), "altered ", "does not continue 1/1:"},
		"torn before a restore": {one + "{", next(2, 2, head), "altered ", "before it was archived"},
		"another name":          {one, singleRecordFile(2, 2, one), "altered ", "does not match its name"},
		"no record":             {one, singleRecordFile(1, 2, "x\n"), "missing altered ", "has no records"},
		"a break at a restore":  {one, broken(2, head), "broken ", "lost"},
		"a break after a cut":   {one, broken(2, "ab"), "broken missing ", "before the chain break"},
		"a break after damage":  {"", broken(1, head), "altered broken ", "cannot be read"},
	} {
		r, got := verifyArchived(t, []audit.ArchivedFile{singleRecordFile(1, 1, c.first), c.second}).Report, ""
		for _, f := range r.Findings {
			got += f.Kind + " "
		}
		if got != c.want || r.FileCount != 2 || !strings.Contains(fmt.Sprint(r.Findings), c.says) {
			t.Errorf("%s: %+v", name, r)
		}
	}
	if r := verifyArchived(t, nil).Report; r.Peer != "nexus-1" || r.FileCount != 0 {
		t.Errorf("without copies: %+v", r)
	}
}

func TestLocalLogIsComparedFromItsFirstRecord(t *testing.T) {
	t.Parallel()
	lines := strings.SplitAfter(chainedLines(audit.Record{}, audit.Record{}), "\n")
	a, dir := verifyArchived(t, []audit.ArchivedFile{
		singleRecordFile(1, 2, lines[1]), singleRecordFile(1, 1, lines[0]),
	}), t.TempDir()
	wantFinding(t, "copies in any order", a.Report, "")
	if _, err := a.VerifyLocalLog(dir, nil, true); err == nil {
		t.Error("a directory without a log passes")
	}
	for text, want := range map[string]string{
		lines[0]: "ends at record 1, but the archive has records up to 2",
		chainedLines(audit.Record{GrantedBy: "x"}): "to 1 differ from the archived copy 1/1",
	} {
		writeLogFile(t, dir, 1, text)
		r, err := a.VerifyLocalLog(dir, nil, true)
		if err != nil || !strings.Contains(fmt.Sprint(r.Findings), want) {
			t.Errorf("%+v, %v; want %q", r, err, want)
		}
	}
}

func TestRecordRangeEndsAtOrAfterFirstSeq(t *testing.T) {
	t.Parallel()
	for first, want := range map[uint64]uint64{5: 5, 6: 0} {
		_, last, err := audit.SeqRangeOfFile(writeLogFile(t, t.TempDir(), first, chainedLines(audit.Record{Seq: 5})))
		if last != want || (err != nil) != (want == 0) {
			t.Errorf("records %d to %d, %v", first, last, err)
		}
	}
}

// Record numbers can begin anew after a restore. So copies are ordered by incarnation first.
func TestCopiesAreOrderedByIncarnation(t *testing.T) {
	t.Parallel()
	one := chainedLines(audit.Record{})
	two := strings.TrimPrefix(chainedLines(audit.Record{}, audit.Record{}), one)
	r := verifyArchived(t, []audit.ArchivedFile{
		singleRecordFile(2, 1, one), singleRecordFile(1, 2, two), singleRecordFile(1, 1, one),
	}).Report
	if len(r.Findings) > 0 || r.LastSeq != 1 || r.FileCount != 3 {
		t.Errorf("%+v", r)
	}
}

// A copy that is missing or altered gives a finding. Any other failure ends the verification.
func TestArchivedFileReadErrors(t *testing.T) {
	t.Parallel()
	failing := func(err error) []audit.ArchivedFile {
		return []audit.ArchivedFile{
			{Name: "copy", FirstSeq: 1, LastSeq: 7, WithContent: func(read func(io.Reader) error) error {
				return read(iotest.ErrReader(fmt.Errorf("object: %w", err)))
			}},
		}
	}
	wantFinding(t, "missing", verifyArchived(t, failing(audit.ErrMissing)).Report, "")
	r := verifyArchived(t, failing(audit.ErrAltered)).Report
	if wantFinding(t, "altered", r, audit.FindingAltered); !strings.Contains(fmt.Sprint(r.Findings), "records 1 to 7") {
		t.Errorf("%+v", r.Findings)
	}
	if _, err := audit.VerifyArchived("nexus-1", failing(io.ErrClosedPipe), 1, nil); !errors.Is(err, io.ErrClosedPipe) {
		t.Error(err)
	}
}
