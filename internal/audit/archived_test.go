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

// copies returns copies of the closed files of a log.
func copies(t *testing.T, dir string, incarnation uint64) (parts []audit.Part) {
	t.Helper()
	list, err := audit.Closed(dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, path := range list {
		b, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		first, last, err := audit.Span(path)
		if err != nil {
			t.Fatal(err)
		}
		parts = append(parts, audit.Part{Name: fmt.Sprintf("%d/%d-%d", incarnation, first, last), Incarnation: incarnation, First: first, Last: last,
			Read: func(read func(io.Reader) error) error { return read(bytes.NewReader(b)) }})
	}
	return parts
}

func archived(t *testing.T, parts []audit.Part) *audit.Archived {
	t.Helper()
	a, err := audit.VerifyArchived("nexus-1", parts, 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// find fails the test unless the report has one finding of the kind, or none if kind is empty.
func find(t *testing.T, what string, r audit.Report, kind string) {
	t.Helper()
	if kind == "" && len(r.Findings) > 0 || kind != "" && (len(r.Findings) != 1 || r.Findings[0].Kind != kind) {
		t.Errorf("%s: %+v, want %q", what, r.Findings, kind)
	}
}

func TestVerifyArchived(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := open(t, dir, 2000)
	fill(t, log, 60)
	anchor := anchored(t, log)
	early := copies(t, dir, 1)
	fill(t, log, 60)
	all := copies(t, dir, 1)
	if len(early) < 5 || len(all) < len(early)+5 {
		t.Fatal(len(early), len(all))
	}
	local := func(what string, parts []audit.Part, dir string, current bool, kind string) {
		t.Helper()
		r, err := archived(t, parts).VerifyLocal(dir, nil, current)
		if err != nil {
			t.Fatal(err)
		}
		find(t, what, r, kind)
	}
	with, err := audit.VerifyArchived("nexus-1", all, 1, &anchor)
	if err != nil || !with.Report.Anchored {
		t.Errorf("%+v, %v", with, err)
	}
	find(t, "whole", with.Report, "")
	anchor.Head[0]++
	if with, err = audit.VerifyArchived("nexus-1", all, 1, &anchor); err != nil {
		t.Fatal(err)
	}
	find(t, "another anchor", with.Report, audit.Altered)
	if with, err = audit.VerifyArchived("nexus-1", all, 2, &anchor); err != nil {
		t.Fatal(err)
	}
	find(t, "an anchor of another incarnation", with.Report, "")
	find(t, "without the first", archived(t, all[1:]).Report, audit.Missing)
	find(t, "without one", archived(t, append(all[:2:2], all[3:]...)).Report, audit.Missing)
	renamed := append([]audit.Part{}, all...)
	renamed[1].Last++
	if len(archived(t, renamed).Report.Findings) == 0 {
		t.Error("a copy whose name says more records")
	}
	for err, kind := range map[error]string{audit.ErrAltered: audit.Altered, audit.ErrMissing: audit.Missing} {
		bad := append([]audit.Part{}, all...)
		bad[2].Read = func(func(io.Reader) error) error { return err }
		find(t, err.Error(), archived(t, bad).Report, kind)
	}
	lost := errors.New("the store is away")
	bad := append([]audit.Part{}, all...)
	bad[2].Read = func(func(io.Reader) error) error { return lost }
	if _, err := audit.VerifyArchived("nexus-1", bad, 1, nil); !errors.Is(err, lost) {
		t.Errorf("the store's error: %v", err)
	}
	other, err := audit.VerifyArchived("nexus-2", all[:1], 1, nil)
	if err != nil {
		t.Fatal(err)
	}
	find(t, "of another peer", other.Report, audit.Foreign)

	// In the next incarnation the same log continues, completely or in part, or another log begins.
	fill(t, log, 60)
	next := copies(t, dir, 2)
	find(t, "all of it again", archived(t, append(all[:len(all):len(all)], next...)).Report, "")
	find(t, "going on", archived(t, append(all[:len(all):len(all)], next[len(all):]...)).Report, "")
	find(t, "going on with a gap", archived(t, append(all[:len(all):len(all)], next[len(all)+1:]...)).Report, audit.Missing)
	anew := t.TempDir()
	second := open(t, anew, 2000)
	fill(t, second, 60)
	find(t, "another", archived(t, append(all[:len(all):len(all)], copies(t, anew, 2)...)).Report, "")
	find(t, "another that goes on as if it were this one", archived(t, append(all[:1:1], copies(t, anew, 2)[1:]...)).Report, map[bool]string{true: audit.Altered, false: audit.Missing}[copies(t, anew, 2)[1].First == all[0].Last+1])

	// Check the log itself too.
	local("the log", all, dir, true, "")
	local("another log", all, anew, true, audit.Altered)
	local("another log of a later incarnation", all, anew, false, "")
	files := files(t, dir)
	for _, f := range files[:len(early)] {
		if err := os.Remove(f); err != nil {
			t.Fatal(err)
		}
	}
	local("old files moved away", all, dir, true, "")
	local("just those that were copied", early, dir, true, "")
	local("one more than those that were copied", early[:len(early)-1], dir, true, audit.Missing)
	log.Close()
	for _, f := range files[len(all)-1:] {
		if err := os.Remove(f); err != nil {
			t.Fatal(err)
		}
	}
	local("cut", all, dir, true, audit.Missing)
}

// A file whose name was changed is not taken for records from 0 on.
func TestSpanOfAChangedName(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := open(t, dir, 0)
	fill(t, log, 5)
	log.Close()
	changed := filepath.Join(dir, "audit-copy.jsonl")
	if err := os.Rename(files(t, dir)[0], changed); err != nil {
		t.Fatal(err)
	}
	if first, last, err := audit.Span(changed); err == nil {
		t.Errorf("records %d to %d", first, last)
	}
}

// A closed file never grows again, even if a crash damages the next file.
func TestClosedFilesStayClosed(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	log := open(t, dir, 0)
	fill(t, log, 5)
	count := log.Count()
	log.Close()
	path := files(t, dir)[0]
	before, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	next := filepath.Join(dir, fmt.Sprintf("audit-%020d.jsonl", count+1))
	if err := os.WriteFile(next, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if list, err := audit.Closed(dir); err != nil || len(list) != 0 {
		t.Errorf("closed before a record is in the next: %v, %v", list, err)
	}
	// Incomplete record, as after a crash.
	if err := os.WriteFile(next, []byte(`{"seq`), 0o600); err != nil {
		t.Fatal(err)
	}
	if list, err := audit.Closed(dir); err != nil || len(list) != 1 {
		t.Errorf("%v, %v", list, err)
	}
	log = open(t, dir, 0)
	fill(t, log, 5)
	if now, err := os.ReadFile(path); err != nil || !bytes.Equal(now, before) {
		t.Errorf("the closed file has grown, %v", err)
	}
	if first, last, err := audit.Span(path); err != nil || first != 1 || last != count {
		t.Errorf("%d to %d, %v", first, last, err)
	}
	find(t, "the log", verify(t, dir, nil), "")
}

// A download that breaks off is an error, and says nothing about the log.
func TestArchivedCopyThatBreaksOff(t *testing.T) {
	t.Parallel()
	lost := errors.New("the store is away")
	for _, begin := range []string{"", "no record\n"} {
		part := audit.Part{Name: "1/1-2", Incarnation: 1, First: 1, Last: 2, Read: func(read func(io.Reader) error) error {
			return read(io.MultiReader(bytes.NewBufferString(begin), iotest.ErrReader(lost)))
		}}
		if _, err := audit.VerifyArchived("nexus-1", []audit.Part{part}, 1, nil); !errors.Is(err, lost) {
			t.Errorf("after %q: %v", begin, err)
		}
	}
}

// single returns a copy whose name says that it has one record. Without text it is unreadable.
func single(incarnation, seq uint64, text string) audit.Part {
	return audit.Part{Name: fmt.Sprintf("%d/%d", incarnation, seq), Incarnation: incarnation,
		First: seq, Last: seq, Read: func(read func(io.Reader) error) error {
			if text == "" {
				return audit.ErrAltered
			}
			return read(strings.NewReader(text))
		}}
}

func TestHowCopiesContinueOneAnother(t *testing.T) {
	t.Parallel()
	one := chained(audit.Record{})
	head := fmt.Sprintf("%x", sha256.Sum256([]byte(one[:len(one)-1])))
	next := func(incarnation, seq uint64, prev string) audit.Part {
		return single(incarnation, seq, chained(audit.Record{Seq: seq, Prev: prev}))
	}
	broken := func(incarnation uint64, prev string) audit.Part {
		r := audit.Record{Seq: 9, Op: audit.OpBreak, Detail: "lost", Prev: prev}
		return single(incarnation, 9, chained(r))
	}
	for name, c := range map[string]struct {
		first      string
		second     audit.Part
		want, says string
	}{
		"the same number":       {one, next(1, 1, head), "altered ", "has records to 1"},
		"one number skipped":    {one, next(1, 3, head), "missing ", "records 2 to 2"},
		"edited":                {one, next(1, 2, "ab"), "altered ", "cut, edited or exchanged"},
		"skipped at a restore":  {one, next(2, 3, head), "missing ", "records 2 to 2"},
		"another hash":          {one, next(2, 2, "ab"), "altered ", "does not continue 1/1:"},
		"torn before a restore": {one + "{", next(2, 2, head), "altered ", "before it was archived"},
		"another name":          {one, single(2, 2, one), "altered ", "not those of its name"},
		"no record":             {one, single(1, 2, "x\n"), "missing altered ", "has no records"},
		"a break at a restore":  {one, broken(2, head), "broken ", "lost"},
		"a break after a cut":   {one, broken(2, "ab"), "broken missing ", "before the break"},
		"a break after damage":  {"", broken(1, head), "altered broken ", "cannot be read"},
	} {
		r, got := archived(t, []audit.Part{single(1, 1, c.first), c.second}).Report, ""
		for _, f := range r.Findings {
			got += f.Kind + " "
		}
		if got != c.want || r.Files != 2 || !strings.Contains(fmt.Sprint(r.Findings), c.says) {
			t.Errorf("%s: %+v", name, r)
		}
	}
	if r := archived(t, nil).Report; r.Peer != "nexus-1" || r.Files != 0 {
		t.Errorf("without copies: %+v", r)
	}
}

func TestLocalLogIsComparedFromItsFirstRecord(t *testing.T) {
	t.Parallel()
	lines := strings.SplitAfter(chained(audit.Record{}, audit.Record{}), "\n")
	a, dir := archived(t, []audit.Part{single(1, 2, lines[1]), single(1, 1, lines[0])}), t.TempDir()
	find(t, "copies in any order", a.Report, "")
	if _, err := a.VerifyLocal(dir, nil, true); err == nil {
		t.Error("a directory without a log passes")
	}
	for text, want := range map[string]string{
		lines[0]:                       "ends at record 1, and the archive has its records to 2",
		chained(audit.Record{By: "x"}): "to 1 are not those that the archive has in 1/1",
	} {
		store(t, dir, 1, text)
		r, err := a.VerifyLocal(dir, nil, true)
		if err != nil || !strings.Contains(fmt.Sprint(r.Findings), want) {
			t.Errorf("%+v, %v; want %q", r, err, want)
		}
	}
}

func TestSpanEndsAtOrAfterItsName(t *testing.T) {
	t.Parallel()
	for first, want := range map[uint64]uint64{5: 5, 6: 0} {
		_, last, err := audit.Span(store(t, t.TempDir(), first, chained(audit.Record{Seq: 5})))
		if last != want || (err != nil) != (want == 0) {
			t.Errorf("records %d to %d, %v", first, last, err)
		}
	}
}

// Record numbers can begin anew after a restore. So copies are ordered by incarnation first.
func TestCopiesAreOrderedByIncarnation(t *testing.T) {
	t.Parallel()
	one := chained(audit.Record{})
	two := strings.TrimPrefix(chained(audit.Record{}, audit.Record{}), one)
	r := archived(t, []audit.Part{single(2, 1, one), single(1, 2, two), single(1, 1, one)}).Report
	if len(r.Findings) > 0 || r.Count != 1 || r.Files != 3 {
		t.Errorf("%+v", r)
	}
}

// A copy that is missing or altered gives a finding. Any other failure ends the verification.
func TestFailuresOfACopy(t *testing.T) {
	t.Parallel()
	failing := func(err error) []audit.Part {
		return []audit.Part{{Name: "copy", First: 1, Last: 7, Read: func(read func(io.Reader) error) error {
			return read(iotest.ErrReader(fmt.Errorf("object: %w", err)))
		}}}
	}
	find(t, "missing", archived(t, failing(audit.ErrMissing)).Report, "")
	r := archived(t, failing(audit.ErrAltered)).Report
	if find(t, "altered", r, audit.Altered); !strings.Contains(fmt.Sprint(r.Findings), "records 1 to 7") {
		t.Errorf("%+v", r.Findings)
	}
	if _, err := audit.VerifyArchived("nexus-1", failing(io.ErrClosedPipe), 1, nil); !errors.Is(err, io.ErrClosedPipe) {
		t.Error(err)
	}
}
