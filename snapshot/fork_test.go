package snapshot_test

import (
	"errors"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

// namer names objects without a key. Keyrings need no more of a Cipher.
type namer struct{ snapshot.Cipher }

func (namer) Tag(string) ([]byte, error) { return make([]byte, 32), nil }

func TestCheckFork(t *testing.T) {
	t.Parallel()
	type write struct{ incarnation, hour int }
	for name, c := range map[string]struct {
		writes      []write
		storedAtEnd bool // the store's clock shows one time for all objects, as in a copy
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
			dir, err := snapshot.NewDirectory(t.TempDir())
			if err != nil {
				t.Fatal(err)
			}
			a := snapshot.New(dir, "", "")
			var list []snapshot.Item
			for n, w := range c.writes {
				h := snapshot.Header{Cluster: [16]byte{1}, Incarnation: uint64(w.incarnation), Last: uint64(n + 1),
					Peer: "a", Created: time.Date(2030, 1, 1, w.hour, 0, 0, 0, time.UTC)}
				item, err := a.PutKeyring(t.Context(), h, namer{}, []byte("keys"))
				if err != nil {
					t.Fatal(err)
				}
				if !c.storedAtEnd {
					item.Modified = h.Created
				}
				// A snapshot makes the incarnation count. This one is gone, which must not hide the rest.
				gone := snapshot.Item{Kind: snapshot.Snapshot, Incarnation: h.Incarnation}
				gone.Name = "gone"
				list = append(list, item, gone)
			}
			fork := new(snapshot.ForkError)
			if err := a.CheckFork(t.Context(), list); err != nil && !errors.As(err, &fork) || fork.Older != c.older {
				t.Errorf("got %v, want a fork with incarnation %d", err, c.older)
			}
		})
	}
}
