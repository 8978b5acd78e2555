package snapshot_test

import (
	"errors"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

// namer names and stores objects without a key.
type namer struct{ snapshot.Cipher }

func (namer) NameMAC(string) ([]byte, error) { return make([]byte, 32), nil }

func (namer) Seal(w io.Writer, _ []byte) (io.WriteCloser, error) { return unencrypted{w}, nil }

type unencrypted struct{ io.Writer }

func (unencrypted) Close() error { return nil }

func TestCheckFork(t *testing.T) {
	t.Parallel()
	type write struct{ incarnation, hour int }
	for name, c := range map[string]struct {
		writes      []write
		storedAtEnd bool // the backend's clock shows one time for all objects, as in a copy
		older       uint64
	}{
		"one after the other":       {writes: []write{{1, 0}, {1, 1}, {2, 2}, {2, 3}}},
		"the older wrote last":      {writes: []write{{1, 0}, {2, 1}, {1, 2}}, older: 1},
		"the newer wrote last":      {writes: []write{{1, 0}, {2, 1}, {1, 2}, {2, 3}}, older: 1},
		"not the one just before":   {writes: []write{{1, 0}, {2, 1}, {3, 2}, {1, 3}}, older: 1},
		"ended by another restore":  {writes: []write{{1, 0}, {2, 1}, {1, 2}, {3, 3}}},
		"expired":                   {writes: []write{{1, 0}, {2, 1}, {1, 2}, {2, 200}}},
		"expired by only one clock": {writes: []write{{1, 0}, {2, 1}, {1, 2}, {2, 200}}, storedAtEnd: true, older: 1},
	} {
		t.Run(name, func(t *testing.T) {
			dir, err := snapshot.NewDirectoryBucket(t.TempDir())
			if err != nil {
				t.Fatal(err)
			}
			a := snapshot.New(dir, "", "")
			var list []snapshot.ObjectInfo
			for n, w := range c.writes {
				h := snapshot.Header{
					ClusterID:    [16]byte{1},
					Incarnation:  uint64(w.incarnation),
					LastIndex:    uint64(n + 1),
					WriterPeerID: "a",
					Created:      time.Date(2030, 1, 1, w.hour, 0, 0, 0, time.UTC),
				}
				item, err := a.PutKeyring(t.Context(), h, namer{}, []byte("keys"))
				if err != nil {
					t.Fatal(err)
				}
				if !c.storedAtEnd {
					item.Modified = h.Created
				}
				// A snapshot makes the incarnation count. This one is gone, which must not hide the rest.
				gone := snapshot.ObjectInfo{Kind: snapshot.KindSnapshot, Incarnation: h.Incarnation}
				gone.Name = "gone"
				list = append(list, item, gone)
			}
			fork := new(snapshot.IncarnationForkError)
			if err := a.CheckIncarnationFork(t.Context(), list, nil); err != nil && !errors.As(err, &fork) ||
				fork.OlderIncarnation != c.older {
				t.Errorf("got %v, want a fork with incarnation %d", err, c.older)
			}
		})
	}
}

// An older incarnation may go on under keys that the reader lacks. Retention deletes its objects only
// when it has certainly ended.
func TestForkWithUnknownKeys(t *testing.T) {
	t.Parallel()
	type write struct {
		incarnation, index uint64
		hour, stored       int // by the peer's clock, and by the backend's
		unknown            bool
	}
	const week = 200 // hours, a little more
	for name, c := range map[string]struct {
		writes        []write
		fork, deletes bool
	}{
		"just restored":           {},
		"alone for a week":        {writes: []write{{2, 101, week, week, false}}, deletes: true},
		"a week by one clock":     {writes: []write{{2, 101, week, 6, false}}},
		"authentic":               {writes: []write{{1, 11, 6, 6, false}}, fork: true},
		"unknown":                 {writes: []write{{1, 11, 6, 6, true}}, fork: true},
		"unknown, a slow clock":   {writes: []write{{1, 11, 2, 6, true}}, fork: true},
		"unknown, in a copy":      {writes: []write{{1, 11, 6, 2, true}}, fork: true},
		"unknown, ended before":   {writes: []write{{1, 11, 2, 2, true}}},
		"unknown, ended long ago": {writes: []write{{1, 11, 6, 6, true}, {2, 101, week, week, false}}},
		"unknown, not the end":    {writes: []write{{1, 3, 6, 6, true}, {2, 101, week, week, false}}, deletes: true},
		"a forgery hides nothing": {writes: []write{{1, 11, 6, 6, true}, {1, 99, 0, 7, true}}, fork: true},
		"unknown, in the newest":  {writes: []write{{2, 101, 6, 6, true}, {3, 200, 7, 7, true}}},
	} {
		t.Run(name, func(t *testing.T) {
			dir, err := snapshot.NewDirectoryBucket(t.TempDir())
			if err != nil {
				t.Fatal(err)
			}
			a := snapshot.New(dir, "", "")
			at := func(hour int) time.Time { return time.Date(2030, 1, 1, hour, 0, 0, 0, time.UTC) }
			var ours, unknown []snapshot.ObjectInfo
			verified := map[string]bool{}
			for _, w := range append([]write{
				{1, 5, 0, 0, false}, {1, 10, 1, 1, false}, {2, 100, 5, 5, false},
			}, c.writes...) {
				h := snapshot.Header{
					ClusterID:    [16]byte{1},
					Incarnation:  w.incarnation,
					LastIndex:    w.index,
					FormatLevel:  1,
					WriterPeerID: "a",
					Created:      at(w.hour),
				}
				item, _, err := a.PutSnapshot(t.Context(), h, namer{}, func(io.Writer) error { return nil }, nil)
				if err != nil {
					t.Fatal(err)
				}
				if item.Modified = at(w.stored); w.unknown {
					unknown = append(unknown, item)
				} else {
					ours, verified[item.Name] = append(ours, item), true
				}
			}
			if err := a.CheckIncarnationFork(t.Context(), ours,
				unknown); errors.As(err, new(*snapshot.IncarnationForkError)) != c.fork {
				t.Errorf("got %v, want a fork: %t", err, c.fork)
			}
			_, drop, err := a.SplitByRetention(t.Context(), ours, snapshot.Retention{MinNewestSnapshots: 1}, verified)
			older := func(i snapshot.ObjectInfo) bool { return i.Incarnation == 1 }
			if err != nil || slices.ContainsFunc(drop, older) != c.deletes {
				t.Errorf("retention drops %v, %v", drop, err)
			}
		})
	}
}
