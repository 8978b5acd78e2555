package cluster_test

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
)

// A damaged snapshot names a wrong member, so the peer does not start. As a leader, it would rename
// that member everywhere.
func TestDamagedSnapshotDescription(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	l := c.Leader()
	c.Propose(l, "only")
	must(t, l.TakeSnapshot())
	id := l.ID()
	c.Stop(id)
	list, err := filepath.Glob(filepath.Join(c.Dir, id, "snapshots", "*", "meta.json"))
	must(t, err)
	for _, path := range list {
		b, err := os.ReadFile(path)
		must(t, err)
		at := len(`{"Version":1,"ID":"`)
		for ; string(b[at:at+4]) != `"n3"`; at++ {
		}
		b[at+1] ^= 1
		must(t, os.WriteFile(path, b, 0o600))
	}
	if err := c.TryStart(id); len(list) == 0 || !errors.Is(err, cluster.ErrCorruptSnapshot) {
		t.Errorf("started from %d damaged snapshots: %v", len(list), err)
	}
}

// unrestorableStateMachine is a state machine that cannot read any snapshot.
type unrestorableStateMachine struct{ cluster.StateMachine }

func (unrestorableStateMachine) Restore(io.Reader) error {
	return errors.New("it has too many of something")
}

// A snapshot can be intact although the state machine refuses it. The operator is then not told to
// remove the data, because all peers may have the same snapshot.
func TestRefusedSnapshotIsNotDamaged(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1")
	c.Start("n1")
	l := c.Leader()
	c.Propose(l, "only")
	must(t, l.TakeSnapshot())
	c.Stop("n1")
	c.Configure = func(_ string, cfg *cluster.Config) { cfg.StateMachine = unrestorableStateMachine{cfg.StateMachine} }
	err := c.TryStart("n1")
	if !errors.Is(err, cluster.ErrUnreadableSnapshot) || errors.Is(err, cluster.ErrCorruptSnapshot) ||
		strings.Contains(err.Error(), "remove") {
		t.Errorf("the state machine refused its snapshot: %v", err)
	}
	c.Configure = nil
	c.Start("n1") // the data has not changed
}

// A leader with a damaged snapshot cannot bring a follower up to date. It stops, so that another
// peer can lead.
func TestSlowDamagedSnapshotAtRunTimeStopsThePeer(t *testing.T) {
	t.Parallel()
	// Most fields of the description are never read, so the test damages the index.
	for find, place := range map[string][]byte{"meta.json": []byte(`"Index":`), "state.bin": nil} {
		t.Run(find, func(t *testing.T) {
			t.Parallel()
			c := clustertest.New(t, "n1", "n2", "n3")
			c.Configure = func(id string, cfg *cluster.Config) {
				cfg.SnapshotAfterLogBytes = 64 << 10
				clustertest.ManualElections(id, cfg) // only a leader opens its snapshots
			}
			c.StartAll()
			l, late := elect(c, "n1"), "n3"
			c.Stop(late)
			writeUntilCompacted(t, c, l, 20)
			damaged := map[string]bool{}
			// damage damages all snapshots. It reports whether another one is being written.
			damage := func() (making bool) {
				list, err := filepath.Glob(filepath.Join(l.Config().Dir, "snapshots", "*", find))
				must(t, err)
				for _, path := range list {
					if strings.HasSuffix(filepath.Dir(path), ".tmp") {
						making = true
					} else if b, err := os.ReadFile(path); err == nil && !damaged[path] {
						b[bytes.Index(b, place)+len(place)] ^= 1
						// The leader must not see half of this write. A failure means that the snapshot was just
						// removed.
						spare := filepath.Join(c.Dir, "damaged")
						damaged[path] = os.WriteFile(spare, b, 0o600) == nil && os.Rename(spare, path) == nil
					}
				}
				return making
			}
			eventually(t, "all snapshots to be damaged", func() bool { return !damage() && len(damaged) > 0 })
			// The leader opens the newest snapshot each time that it tries to reach the missing peer, at
			// least every ten seconds. That peer is still down, so that it cannot get a snapshot that was
			// opened before the damage.
			for end := time.After(time.Minute); l.Err() == nil; damage() {
				select {
				case <-l.Done():
				case <-time.After(5 * time.Millisecond):
				case <-end:
					t.Fatalf("the peer goes on with %d damaged snapshots: %+v", len(damaged), l.Status())
				}
			}
			<-l.Done()
			if !errors.Is(l.Err(), cluster.ErrCorruptSnapshot) {
				t.Errorf("it stopped because of: %v", l.Err())
			}
			delete(c.Nodes, l.ID())
			c.Start(late)
			c.Propose(elect(c, "n2"), "others go on")
			c.WaitInSync()
		})
	}
}
