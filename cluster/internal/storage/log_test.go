package storage

import (
	"bytes"
	"errors"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

func TestDropDiverging(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		before      []uint64 // indexes in the log before, all of term 1
		index, term uint64
		first, last uint64 // bounds of the log afterwards
	}{
		"it has the snapshot's entry":  {[]uint64{1, 2, 3, 4}, 3, 1, 1, 4},
		"it has another one there":     {[]uint64{1, 2, 3, 4}, 3, 2, 0, 0},
		"it ends before the snapshot":  {[]uint64{1, 2, 3}, 9, 2, 0, 0},
		"a gap before what follows":    {[]uint64{1, 2, 10, 11}, 9, 2, 10, 11},
		"it begins after the snapshot": {[]uint64{10, 11}, 9, 2, 10, 11},
		"it is empty":                  {nil, 9, 2, 0, 0},
		"there is no snapshot":         {[]uint64{1, 2}, 0, 0, 1, 2},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store, err := OpenLog(t.TempDir(), 1<<20)
			testkit.Must(t, err)
			defer store.bolt.Close()
			for _, i := range c.before {
				testkit.Must(t, store.StoreLog(&raft.Log{Index: i, Term: 1, Type: raft.LogCommand}))
			}
			testkit.Must(t, store.dropDivergingEntries(c.index, c.term))
			if first, last, err := store.IndexRange(); err != nil || first != c.first || last != c.last {
				t.Errorf("from %d to %d is left (%v), want %d to %d", first, last, err, c.first, c.last)
			}
		})
	}
}

// The library may delete what a snapshot covers, and what was never committed. It must not delete
// committed entries at the end of the log.
func TestCommittedEntriesStay(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		entries, committed, lo, hi uint64
		stay                       bool
	}{
		"the front":                          {5, 4, 1, 3, false},
		"a tail that was never committed":    {5, 3, 4, 5, false},
		"a tail with a committed entry":      {5, 4, 4, 5, true},
		"all, of which some were committed":  {5, 4, 1, 5, true},
		"an empty log, in which nothing is":  {0, 40, 0, 30, false},
		"an empty log, up to what committed": {0, 40, 0, 40, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			data, err := Open(t.Context(), t.TempDir(), Options{
				SnapshotAfterLogBytes: 1 << 20,
				Logger:                hclog.NewNullLogger(),
			})
			testkit.Must(t, err)
			defer data.Close()
			for i := range c.entries {
				testkit.Must(t, data.Cache.StoreLog(&raft.Log{Index: i + 1, Term: 1, Type: raft.LogCommand}))
			}
			testkit.Must(t, data.Log.RecordCommitted(c.committed))
			err = data.Guard(func(error) {}).Log().DeleteRange(c.lo, c.hi)
			if stayed := errors.As(err, new(*CommitConflictError)); stayed != c.stay || err != nil && !stayed {
				t.Errorf("%v", err)
			}
		})
	}
}

// A compaction in steps leaves the same entries as one at once, also where indexes are missing.
func TestCompactionInSteps(t *testing.T) {
	t.Parallel()
	s, err := OpenLog(t.TempDir(), 1<<20)
	testkit.Must(t, err)
	defer func() { testkit.Must(t, s.bolt.Close()) }()
	var entries []*raft.Log
	for i := range uint64(4 * maxEntriesPerDelete) {
		index := 7 + i
		if i > maxEntriesPerDelete {
			index += 1 << 40
		}
		entries = append(entries, &raft.Log{Index: index, Term: 1})
	}
	testkit.Must(t, s.StoreLogs(entries))
	keep := entries[3*maxEntriesPerDelete+1].Index
	testkit.Must(t, s.DeleteRange(1, keep-1))
	if first, last, err := s.IndexRange(); err != nil || first != keep || last != entries[len(entries)-1].Index {
		t.Errorf("from %d to %d is left (%v), want from %d", first, last, err, keep)
	}
}

// After a large snapshot, the next one waits until the log has grown by half its size. Otherwise most of
// the work would be for snapshots.
func TestSnapshotThresholdGrowsWithState(t *testing.T) {
	t.Parallel()
	const entry = 1 << 20
	s, err := OpenLog(t.TempDir(), 2*entry)
	testkit.Must(t, err)
	defer func() { testkit.Must(t, s.bolt.Close()) }()
	index := uint64(0)
	grow := func() (entries int) { // until the next snapshot is due
		for !s.IsSnapshotDue() {
			entries++
			index++
			testkit.Must(t, s.StoreLog(&raft.Log{Index: index, Term: 1, Data: make([]byte, entry)}))
		}
		<-s.SnapshotDue
		s.SubtractSnapshottedGrowth(s.GrowthSinceSnapshot())
		return entries
	}
	for _, c := range []struct {
		snapshot int64
		entries  int
	}{{0, 2}, {10 * entry, 2}, {20 * entry, 10}, {entry, 2}} {
		s.SetSnapshotSize(c.snapshot)
		if n := grow(); n != c.entries {
			t.Errorf("after a snapshot of %d bytes, the next one is due after %d entries, want %d",
				c.snapshot, n, c.entries)
		}
	}
}

// A change to any data that the checksum covers is noticed.
func TestEntryChecksum(t *testing.T) {
	t.Parallel()
	s, err := OpenLog(t.TempDir(), 1<<20)
	testkit.Must(t, err)
	defer func() { testkit.Must(t, s.bolt.Close()) }()
	good := raft.Log{Index: 5, Term: 3, Type: raft.LogCommand, Data: []byte("data")}
	for name, spoil := range map[string]func(*raft.Log){
		"term":      func(l *raft.Log) { l.Term++ },
		"type":      func(l *raft.Log) { l.Type = raft.LogBarrier },
		"data":      func(l *raft.Log) { l.Data = []byte("dat") },
		"no sum":    func(l *raft.Log) { l.Extensions = nil },
		"short sum": func(l *raft.Log) { l.Extensions = l.Extensions[:10] },
	} {
		testkit.Must(t, s.StoreLog(&good))
		var l raft.Log
		testkit.Must(t, s.bolt.GetLog(5, &l))
		spoil(&l)
		testkit.Must(t, s.bolt.StoreLog(&l))
		var corrupt *CorruptLogError
		if err := s.GetLog(5, &l); !errors.As(err, &corrupt) || corrupt.Index != 5 {
			t.Errorf("%s: %v", name, err)
		}
	}
	var l raft.Log
	if err := s.GetLog(6, &l); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("no entry: %v", err)
	}
}

func FuzzSnapshotHead(f *testing.F) {
	f.Add(EncodeSnapshotHeader(1, 2))
	f.Fuzz(func(t *testing.T, b []byte) {
		i, term, err := ReadSnapshotHeader(bytes.NewReader(b))
		if err == nil && !bytes.HasPrefix(b, EncodeSnapshotHeader(i, term)) {
			t.Errorf("%x", b)
		}
	})
}

func TestStoredFormatsMatchGolden(t *testing.T) {
	testkit.CheckGolden(t, "snapshot-head", EncodeSnapshotHeader(258, 7))

	dir := t.TempDir()
	s, err := OpenLog(dir, 1<<20)
	testkit.Must(t, err)
	when := time.Unix(1_700_000_000, 5).UTC()
	testkit.Must(t, s.StoreLog(&raft.Log{
		Index:      258,
		Term:       7,
		Type:       raft.LogCommand,
		Data:       []byte{1, 1, 1, 'x'},
		AppendedAt: when,
	}))
	var back raft.Log
	testkit.Must(t, s.GetLog(258, &back))
	if back.Extensions != nil || back.Term != 7 || !back.AppendedAt.Equal(when) {
		t.Errorf("read back %+v", back)
	}
	testkit.Must(t, s.Close())
	db, err := bbolt.Open(filepath.Join(dir, LogFile), 0o600, nil)
	testkit.Must(t, err)
	testkit.Must(t, db.View(func(tx *bbolt.Tx) error {
		k, v := tx.Bucket([]byte("logs")).Cursor().First()
		testkit.CheckGolden(t, "log-entry", append(append([]byte(nil), k...), v...))
		return nil
	}))
	testkit.Must(t, db.Close())
}
