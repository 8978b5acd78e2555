package search_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/search"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/timeslice"
)

// fakeKeys "decrypts" a name by cutting off "encrypted ".
type fakeKeys struct {
	hashes []string
	sealed bool
}

func (k fakeKeys) HashPaths(string) ([]string, error) { return k.hashes, nil }

func (k fakeKeys) DecryptAuditPath(name string) (string, error) {
	if k.sealed {
		return "", errors.New("sealed")
	}
	return strings.TrimPrefix(name, "encrypted "), nil
}

type fakeArchive struct {
	parts []audit.ArchivedFile
	err   error
}

func (a *fakeArchive) ArchivedAuditFiles(context.Context) ([]audit.ArchivedFile, error) {
	return slices.Clone(a.parts), a.err
}

// collectPages returns all pages of a search.
func collectPages(t *testing.T, ctx context.Context, s *search.Searcher, q types.AuditSearchRequest, names bool) (
	records []types.AuditRecord, gaps []types.AuditGap,
) {
	t.Helper()
	for pages := 1; ; pages++ {
		page, err := s.Search(ctx, q, names)
		if err != nil || pages > 100 {
			t.Fatal(err, pages)
		}
		records, gaps = append(records, page.Records...), append(gaps, page.Gaps...)
		if q.Next = page.Next; q.Next == "" {
			return records, gaps
		}
	}
}

var midnight = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

func hour(n int) time.Time { return midnight.Add(time.Duration(n) * time.Hour) }

// fixture is a sealed peer "a" that is searched through a peer with keys. Its log has a file for each of
// the hours 1 to 4, with 400 reads. The archive has the first three.
type fixture struct {
	t           *testing.T
	dir         string
	log         *audit.Log
	now         time.Time
	files       []string
	archive     fakeArchive
	net         *fakeNetwork
	incarnation uint64
	unconfirmed bool
	search      *search.Searcher
}

func newFixture(t *testing.T) *fixture {
	s := &fixture{
		t:           t,
		dir:         t.TempDir(),
		now:         midnight,
		incarnation: 1,
		net: &fakeNetwork{
			handlers: map[string]func(context.Context, []byte) ([]byte, error){},
			down:     map[string]bool{},
		},
	}
	s.open()
	for h := 1; h <= 4; h++ {
		for i := range 400 {
			s.now = hour(h).Add(time.Duration(i) * time.Millisecond)
			s.must(s.log.Append(audit.Record{
				Op:            "secret.get",
				Caller:        "thief",
				Path:          strings.Repeat("0", 16) + "." + strings.Repeat("0", 32),
				EncryptedPath: fmt.Sprintf("encrypted hour/%d/%d", h, i),
			}, false))
		}
		if h < 4 {
			s.must(s.log.Rotate())
		}
	}
	s.files, _ = filepath.Glob(filepath.Join(s.dir, "*"))
	for i, path := range s.files[:3] {
		content, err := os.ReadFile(path)
		s.must(err)
		first, last, err := audit.SeqRangeOfFile(path)
		s.must(err)
		s.archive.parts = append(s.archive.parts, audit.ArchivedFile{
			Name:        filepath.Base(path),
			PeerID:      "a",
			Incarnation: 1,
			FirstSeq:    first,
			LastSeq:     last,
			UploadedAt:  hour(i + 1).Add(time.Minute),
			WithContent: func(read func(io.Reader) error) error { return read(bytes.NewReader(content)) },
		})
	}
	cfg := search.Config{
		AuditDir:           s.dir,
		Transport:          fakeLink{s.net, "a"},
		PeerIDs:            func() []string { return []string{"a"} },
		Replica:            replica.New(nil, fsm.New(fsm.Options{}), time.Now),
		PathCrypter:        fakeKeys{sealed: true},
		Archive:            &s.archive,
		Incarnation:        func() uint64 { return s.incarnation },
		IsAnchorReconciled: func() bool { return !s.unconfirmed },
		Scheduler:          new(timeslice.Scheduler),
	}
	search.New(cfg).RegisterHandlers()
	cfg.PathCrypter = fakeKeys{}
	s.search = search.New(cfg)
	return s
}

func (s *fixture) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *fixture) open() {
	log, err := audit.Open(audit.Config{Dir: s.dir, PeerID: "a", Now: func() time.Time { return s.now }})
	s.must(err)
	s.log = log
	s.t.Cleanup(func() { log.Close() })
}

// restartWithout restarts the peer at hour 5 without some files.
func (s *fixture) restartWithout(files []string, reconcile bool) {
	anchor, err := s.log.SyncAndGetAnchor()
	s.must(errors.Join(err, s.log.Close()))
	s.remove(files...)
	s.now = hour(5)
	s.open()
	if reconcile {
		_, err = s.log.ReconcileWithAnchor(anchor)
		s.must(err)
	}
}

// emptyOpenFile does what logrotate's copytruncate does. The peer writes on at hour 5.
func (s *fixture) emptyOpenFile() {
	_, err := s.log.SyncAndGetAnchor()
	s.must(errors.Join(err, os.Truncate(s.files[3], 0)))
	s.now = hour(5)
	s.must(s.log.Append(audit.Record{Op: "secret.get", Caller: "other"}, true))
}

func (s *fixture) remove(files ...string) {
	for _, path := range files {
		s.must(os.Remove(path))
	}
}

// A search finds each record that a directory or the archive has, and names each other period.
func TestEveryPeriodIsSearchedOrReported(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		fault        func(*fixture)
		since, until int // hours
		records      int
		gaps         string // reason, and the hours from and until; -1 is open
	}{
		"whole":       {func(*fixture) {}, 0, 9, 1600, ""},
		"files moved": {func(s *fixture) { s.remove(s.files[0], s.files[2]) }, 0, 9, 1600, ""},
		"a file is nowhere": {
			func(s *fixture) { s.remove(s.files[1]); s.archive.parts = nil }, 0, 9, 1200,
			"moved 1 2",
		},
		"that file is too old": {func(s *fixture) { s.remove(s.files[1]); s.archive.parts = nil }, 3, 9, 800, ""},
		"lost":                 {func(s *fixture) { s.restartWithout(s.files, true) }, 0, 9, 1200, "lost 3 5"},
		"lost, and no archive": {
			func(s *fixture) { s.restartWithout(s.files, true); s.archive.parts = nil }, 0, 9, 0,
			"lost -1 5",
		},
		"lost, and an object too": {func(s *fixture) {
			s.restartWithout(s.files, true)
			s.archive.parts = slices.Delete(s.archive.parts, 1, 2)
		}, 0, 9, 800, "lost 1 3, lost 3 5"},
		"lost after the period":  {func(s *fixture) { s.restartWithout(s.files, true) }, 0, 2, 401, ""},
		"lost before the period": {func(s *fixture) { s.restartWithout(s.files, true) }, 6, 9, 0, ""},
		"cut": {
			func(s *fixture) { s.restartWithout(s.files[2:], true) }, 0, 9, 1200,
			"lost 1 3, lost 3 5",
		},
		"emptied while open": {func(s *fixture) { s.emptyOpenFile() }, 4, 4, 0, "damaged -1 3"},
		"emptied, and restarted": {
			func(s *fixture) { s.emptyOpenFile(); s.restartWithout(nil, true) }, 4, 4, 0,
			"lost 3 5",
		},
		"not compared yet": {func(s *fixture) { s.unconfirmed = true }, 0, 9, 1600, "unconfirmed -1 -1"},
		"down":             {func(s *fixture) { s.net.down["a"] = true }, 0, 9, 1200, "silent 3 -1"},
		"down, and the store lies about times": {func(s *fixture) {
			s.net.down["a"] = true
			for i := range s.archive.parts {
				s.archive.parts[i].UploadedAt = hour(-9)
			}
		}, 0, 9, 1200, "silent 3 -1"},
		"the archive fails": {
			func(s *fixture) { s.remove(s.files[1]); s.archive.err = errors.New("503") }, 0, 9, 1200,
			"archive 1 2, moved 1 2",
		},
		"an altered object": {func(s *fixture) {
			s.remove(s.files[:2]...)
			s.archive.parts[0].WithContent = func(func(io.Reader) error) error { return audit.ErrAltered }
		}, 0, 9, 1200, "archive -1 2"},
		"an edited record": {func(s *fixture) {
			content, err := os.ReadFile(s.files[3])
			s.must(err)
			s.must(os.WriteFile(s.files[3], bytes.Replace(content, []byte("thief"), []byte("other"), 1), 0o600))
		}, 4, 9, 399, "damaged -1 4"},
		"restored": {
			func(s *fixture) { s.restartWithout(s.files, false); s.incarnation = 2 }, 0, 9, 1200,
			"restored -1 5",
		},
		"recovered": {func(s *fixture) { s.incarnation = 2 }, 1, 9, 1600, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newFixture(t)
			c.fault(s)
			q := types.AuditSearchRequest{Identity: "thief", Since: hour(c.since), Until: hour(c.until)}
			records, gaps := collectPages(t, t.Context(), s.search, q, true)
			hourOf := func(t time.Time) int { return max(-1, int(t.Sub(midnight).Hours())) }
			var got []string
			for _, g := range gaps {
				got = append(got, fmt.Sprint(g.Reason, " ", hourOf(g.From), " ", hourOf(g.Until)))
			}
			if len(records) != c.records || strings.Join(got, ", ") != c.gaps {
				t.Errorf("%d records and the gaps %q, want %d and %q", len(records), got, c.records, c.gaps)
			}
			if !slices.IsSortedFunc(records, func(x, y types.AuditRecord) int { return x.Time.Compare(y.Time) }) {
				t.Error("the records are not in the order of time")
			}
		})
	}
}

// A path selects whole segments, even at a sealed peer and in the archive. Names are shown on request.
func TestPrefixesAndNames(t *testing.T) {
	t.Parallel()
	s := newFixture(t)
	s.remove(s.files[0])
	for path, want := range map[string]int{"hour": 1600, "hour/": 1600, "hour/1": 400, "hour/2/1": 1, "hou": 0} {
		for _, names := range []bool{false, true} {
			records, gaps := collectPages(t, t.Context(), s.search, types.AuditSearchRequest{Path: path}, names)
			wrong := func(r types.AuditRecord) bool { return strings.HasPrefix(r.Name, path) != names }
			if len(records) != want || len(gaps) > 0 || slices.ContainsFunc(records, wrong) {
				t.Errorf("%s, names %t: %d records, %v", path, names, len(records), gaps)
			}
		}
	}
}
