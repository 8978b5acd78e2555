package audit_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
)

// findAllPages returns the records of all pages.
func findAllPages(t *testing.T, dir string, q audit.Query) (all []audit.Record, pages int, damaged bool) {
	t.Helper()
	for {
		page, err := audit.Find(t.Context(), dir, q)
		if err != nil {
			t.Fatal(err)
		}
		if len(page.Records) > 500 {
			t.Errorf("%d records in one page", len(page.Records))
		}
		if n := len(page.Records); n > 0 && (page.LastSeq < page.Records[n-1].Seq || page.LastTime.IsZero()) {
			t.Errorf("searched to record %d of %s, and found %d", page.LastSeq, page.LastTime, page.Records[n-1].Seq)
		}
		all, damaged, pages = append(all, page.Records...), damaged || page.IsDamaged, pages+1
		if page.IsLast {
			return all, pages, damaged
		}
		if page.LastSeq <= q.After {
			t.Fatalf("the search does not get past record %d", q.After)
		}
		q.After = page.LastSeq
	}
}

func TestFind(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	now := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	log, err := audit.Open(audit.Config{
		Dir:          dir,
		PeerID:       "nexus-1",
		MaxFileBytes: 40_000,
		Now:          func() time.Time { now = now.Add(time.Minute); return now },
	})
	if err != nil {
		t.Fatal(err)
	}
	const records = 3000
	for i := range records {
		r := audit.Record{
			Op:        "secret.get",
			Phase:     audit.PhaseDecision,
			Decision:  audit.DecisionAllow,
			Path:      fmt.Sprintf("1.%d", i%3),
			Caller:    fmt.Sprintf("spiffe://example.org/%d", i%2),
			RequestID: fmt.Sprint(i),
		}
		if i%1000 == 7 {
			r.Phase, r.Path, r.Decision = audit.PhaseDenialSeriesStart, "1.9", audit.DecisionDeny
		}
		if err := log.Append(r, false); err != nil {
			t.Fatal(err)
		}
	}
	start := now.Add(-time.Duration(log.RecordCount()) * time.Minute)
	for name, c := range map[string]struct {
		query audit.Query
		want  func(i int) bool
	}{
		"everything": {audit.Query{}, func(int) bool { return true }},
		"a path": {audit.Query{Paths: []string{"1.1", "2.1"}}, func(i int) bool {
			return i%3 == 1 || i%1000 == 7
		}},
		"an identity": {audit.Query{Caller: "spiffe://example.org/1"}, func(i int) bool { return i%2 == 1 }},
		"both": {audit.Query{Caller: "spiffe://example.org/1", Paths: []string{"1.0"}}, func(i int) bool {
			return i%2 == 1 && (i%3 == 0 || i%1000 == 7)
		}},
		"another path":   {audit.Query{Paths: []string{"1.1\"", "1"}}, func(i int) bool { return i%1000 == 7 }},
		"none of theirs": {audit.Query{Caller: "spiffe://example.org/"}, func(i int) bool { return false }},
	} {
		got, pages, damaged := findAllPages(t, dir, c.query)
		var requests []string
		for _, r := range got {
			if r.Op != audit.OpFileStart {
				requests = append(requests, r.RequestID)
			}
		}
		var want []string
		for i := range records {
			if c.want(i) {
				want = append(want, fmt.Sprint(i))
			}
		}
		if !slices.Equal(requests, want) || damaged || len(want) > 600 && pages < 2 {
			t.Errorf("%s: %d records in %d pages, want %d", name, len(requests), pages, len(want))
		}
	}
	got, _, _ := findAllPages(t, dir, audit.Query{
		Since: start.Add(1000 * time.Minute),
		Until: start.Add(1100 * time.Minute),
	})
	if len(got) != 101 || got[0].Seq != 1000 {
		t.Errorf("%d records of 101 minutes, from number %d on", len(got), got[0].Seq)
	}

	// What is damaged hides nothing behind it.
	list := logFiles(t, dir)
	editFile(t, list[1], func(b []byte) []byte {
		lines := bytes.SplitAfter(b, []byte("\n"))
		lines[3] = []byte(strings.Repeat("x", 200_000) + "\n\x00\n")
		return bytes.Join(lines, nil)
	})
	if all, _, damaged := findAllPages(t, dir, audit.Query{}); !damaged || len(all) != int(log.RecordCount())-1 {
		t.Errorf("%d records of %d, damaged %t", len(all), log.RecordCount(), damaged)
	}
	if page, err := audit.Find(t.Context(), dir, audit.Query{}); err != nil || page.OldestSeq != 1 {
		t.Error(page.OldestSeq, err)
	}
}

// The clock of a peer may go back by less than an hour. A search by time still finds all records.
func TestFindAfterTheClockWentBack(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	start := time.Date(2026, 1, 1, 12, 0, 0, 0, time.UTC)
	now := start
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
	times := []time.Duration{0, 50, 0, 55, 1, 200} // in minutes
	for i, at := range times {
		now = start.Add(at * time.Minute)
		if err := log.Append(audit.Record{Op: "secret.get", RequestID: fmt.Sprint(i)}, false); err != nil {
			t.Fatal(err)
		}
	}
	for since := 0; since < 60; since += 5 {
		for _, until := range []int{since, 58, 300} {
			got, _, _ := findAllPages(t, dir, audit.Query{
				Since: start.Add(time.Duration(since) * time.Minute),
				Until: start.Add(time.Duration(until) * time.Minute),
			})
			var requests, want []string
			for _, r := range got {
				if r.Op != audit.OpFileStart {
					requests = append(requests, r.RequestID)
				}
			}
			for i, at := range times {
				if int(at) >= since && int(at) <= until {
					want = append(want, fmt.Sprint(i))
				}
			}
			if !slices.Equal(requests, want) {
				t.Errorf("from minute %d to %d: %q, want %q", since, until, requests, want)
			}
		}
	}
}

// A search ends with its caller, and needs a directory that it can read.
func TestFindFailsWhenCanceledOrUnreadable(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	appendRecords(t, openLog(t, dir, 0), 5)
	ended, end := context.WithCancel(t.Context())
	end()
	if page, err := audit.Find(ended, dir, audit.Query{}); !errors.Is(err, context.Canceled) {
		t.Errorf("%+v, %v", page, err)
	}
	if page, err := audit.Find(t.Context(), filepath.Join(dir, "none"), audit.Query{}); err == nil {
		t.Errorf("%+v", page)
	}
}

func TestFindSkipsEachKindOfDamage(t *testing.T) {
	t.Parallel()
	for _, bad := range []string{"x\n", `{"seq":x,` + "\n", strings.Repeat("x", 64<<10) + "{}\n"} {
		dir := t.TempDir()
		writeLogFile(t, dir, 1, chainedLines(audit.Record{}, audit.Record{}))
		writeLogFile(t, dir, 3, bad+chainedLines(audit.Record{Seq: 4}))
		writeLogFile(t, dir, 5, "")
		page, err := audit.Find(t.Context(), dir, audit.Query{After: 1})
		if err != nil || !page.IsDamaged || !page.IsLast || len(page.Records) != 2 || page.LastSeq != 4 {
			t.Errorf("%.20q: %+v, %v", bad, page, err)
		}
	}
}

// Damage in a file shows whether Find has read that file.
func TestFindReadsOnlyFilesThatCanMatch(t *testing.T) {
	t.Parallel()
	dir, at := t.TempDir(), time.Unix(1e9, 0)
	if page, err := audit.Find(t.Context(), dir, audit.Query{}); err != nil || !page.IsLast {
		t.Errorf("without files: %+v, %v", page, err)
	}
	writeLogFile(t, dir, 5, chainedLines(audit.Record{Seq: 5, Time: at})+"x\n")
	if page, err := audit.Find(t.Context(), dir, audit.Query{}); err != nil || page.OldestSeq != 5 {
		t.Errorf("with one file: %+v, %v", page, err)
	}
	writeLogFile(t, dir, 7, chainedLines(audit.Record{Seq: 7, Time: at.Add(time.Hour)}))
	for _, c := range []struct {
		query audit.Query
		reads bool
	}{
		{audit.Query{After: 5}, true},
		{audit.Query{After: 6}, false},
		{audit.Query{After: 7}, false},
		{audit.Query{Since: at.Add(2 * time.Hour)}, true},
		{audit.Query{Since: at.Add(2*time.Hour + 1)}, false},
		{audit.Query{Until: at.Add(-time.Hour)}, true},
		{audit.Query{Until: at.Add(-time.Hour - 1)}, false},
	} {
		page, err := audit.Find(t.Context(), dir, c.query)
		if err != nil || page.IsDamaged != c.reads || page.LastSeq < c.query.After || !page.OldestTime.Equal(at) {
			t.Errorf("%+v: %+v, %v", c.query, page, err)
		}
	}
}

func TestPageEndsAtOneMebibyte(t *testing.T) {
	t.Parallel()
	dir, text := t.TempDir(), []byte{}
	for i := range 33 {
		text = fmt.Appendf(text, `{"seq":%d,"by":"%s"}`+"\n", 10+i, strings.Repeat("x", 32<<10-18))
	}
	writeLogFile(t, dir, 10, string(text))
	page, err := audit.Find(t.Context(), dir, audit.Query{})
	if err != nil || len(page.Records) != 32 || page.IsLast || page.LastSeq != 41 {
		t.Errorf("%d records to number %d, end %t, %v", len(page.Records), page.LastSeq, page.IsLast, err)
	}
}

// The caller would otherwise ask for the same page without end.
func TestFullPageWithoutProgressIsAnError(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	writeLogFile(t, dir, 1, strings.Repeat("{}\n", 501))
	if _, err := audit.Find(t.Context(), dir, audit.Query{}); !errors.Is(err, audit.ErrDamaged) {
		t.Error(err)
	}
}

func TestEndOfASeriesMatchesEveryPath(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	writeLogFile(t, dir, 1,
		chainedLines(audit.Record{}, audit.Record{
			Time:              time.Unix(1, 0).UTC(),
			Phase:             audit.PhaseDenialSeriesEnd,
			SeriesDenialCount: 7,
		}))
	got, _, _ := findAllPages(t, dir, audit.Query{Paths: []string{"a"}})
	if len(got) != 1 || got[0].SeriesDenialCount != 7 {
		t.Errorf("%+v", got)
	}
}
