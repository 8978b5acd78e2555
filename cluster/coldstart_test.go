package cluster

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/membership"
)

// fakeArchive is the state that is kept elsewhere, for any number of sets of peers.
type fakeArchive struct {
	mu      sync.Mutex
	claims  map[uint64]ColdStartAttempt
	next    uint64
	id      [16]byte
	entries []string
	// Called after a claim has succeeded. Its error replaces the success.
	claimed func(ColdStartAttempt) error
	refuse  error // error returned for each claim, before anything happens
	reads   int
}

func newFakeArchive(entries ...string) *fakeArchive {
	return &fakeArchive{claims: map[uint64]ColdStartAttempt{}, next: 8, id: vaultID, entries: entries}
}

var vaultID = [16]byte{1, 2, 3}

var errClaimed = errors.New("another peer claimed it")

// fakeRestoreSource is the RestoreSource of one peer. It reads from the vault.
type fakeRestoreSource struct {
	*fakeArchive
	node func() *Node // nil until the peer was started
	// Called before a peer is added or promoted.
	hold func(ctx context.Context, id string, promote bool) error
}

func (o fakeRestoreSource) Read(_ context.Context, begun *ColdStartAttempt) (SeedOptions, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.reads++
	s := SeedOptions{ClusterID: o.id, Incarnation: o.next, Index: 1 << 20, Term: 6, StateIndex: 50, StateTerm: 5}
	if begun != nil {
		s.Incarnation = begun.Incarnation
	}
	var list [][]byte
	for _, e := range o.entries {
		list = append(list, []byte(e))
	}
	s.State = journalSnapshot{list, 50}
	return s, nil
}

func (o fakeRestoreSource) Claim(_ context.Context, a ColdStartAttempt) error {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.refuse != nil {
		return o.refuse
	}
	if by, taken := o.claims[a.Incarnation]; taken && by.Nonce != a.Nonce {
		return fmt.Errorf("%w: %s", errClaimed, by.Peers[0].Address)
	}
	o.claims[a.Incarnation] = a
	if o.claimed != nil {
		return o.claimed(a)
	}
	return nil
}

func (o fakeRestoreSource) takeIn(ctx context.Context, _, id, address string) error {
	if o.hold != nil {
		if err := o.hold(ctx, id, address == ""); err != nil {
			return err
		}
	}
	return takeIn(o.node(), ctx, id, address)
}

// takeIn is Config.AutoAddPeer of the peer n, which is nil until it was started.
func takeIn(n *Node, ctx context.Context, id, address string) error {
	switch {
	case n == nil:
		return ErrNotReady
	case address == "":
		return n.Promote(ctx, id)
	}
	return n.AddLearner(ctx, id, address)
}

// restores configures the peers to begin with the state in v.
func (c *testCluster) restores(v *fakeArchive, more func(id string, cfg *Config, o *fakeRestoreSource)) {
	c.tune = func(id string, cfg *Config) {
		o := fakeRestoreSource{fakeArchive: v, node: func() *Node { return c.started(id) }}
		cfg.ColdStart = true
		if more != nil {
			more(id, cfg, &o)
		}
		cfg.RestoreSource, cfg.AutoAddPeer = o, o.takeIn
	}
}

// waitForAllVoters waits until all peers are voters and have the state of v.
func (c *testCluster) waitForAllVoters(v *fakeArchive) {
	c.t.Helper()
	eventually(c.t, "all are voters", func() bool {
		for _, n := range c.nodes {
			voters := 0
			for _, m := range n.Status().Members {
				if m.Voter && n.raft.Load() != nil {
					voters++
				}
			}
			if voters != len(c.peers) {
				return false
			}
		}
		return true
	})
	c.leader()
	c.propose(c.nodes[c.peers[1].ID], "after")
	if got, want := strings.Join(c.same(), " "), strings.Join(append(append([]string(nil), v.entries...), "after"), " "); got != want {
		c.t.Errorf("%s, not %s", got, want)
	}
	for id, n := range c.nodes {
		if got, inc, ok := n.Identity(); !ok || got != vaultID || inc != 8 {
			c.t.Errorf("%s is of %x, incarnation %d", id, got, inc)
		}
		if s := n.Status(); s.LastTerm <= 6 || s.LastIndex <= 1<<20 {
			c.t.Errorf("%s goes on at entry %d of term %d, which the cluster before may have had", id, s.LastIndex, s.LastTerm)
		}
	}
	eventually(c.t, "no peer is awaited any more", func() bool { return !c.awaits(c.peers[0].ID) })
}

// marker returns the marker on the disk of the peer id.
func (c *testCluster) marker(id string) *peerpb.Marker {
	c.t.Helper()
	m, err := membership.ReadMarker(filepath.Join(c.dir, id))
	must(c.t, err)
	return m
}

// awaits reports whether the peer id still has to add or promote others.
func (c *testCluster) awaits(id string) bool {
	m := c.marker(id)
	return len(m.GetAwaited()) > 0 || len(m.GetLearning()) > 0
}

func problem(t *testing.T, n *Node, is error, words string) {
	t.Helper()
	eventually(t, fmt.Sprintf("%s says %v, %q", n.cfg.ID, is, words), func() bool {
		err := n.Status().Problem
		return errors.Is(err, is) && strings.Contains(err.Error(), words)
	})
}

// The coordinator dies at each step of a cold start. After a restart, it continues.
func TestSlowColdStartSurvivesACrashAtEachStep(t *testing.T) {
	t.Parallel()
	errCrash := errors.New("crashed")
	for step, crash := range map[string]func(reached func(), cfg *Config, o *fakeRestoreSource){
		"none": func(reached func(), _ *Config, _ *fakeRestoreSource) { reached() },
		"attempt": func(reached func(), cfg *Config, _ *fakeRestoreSource) {
			cfg.afterMarker = func(ctx context.Context, p peerpb.Phase) error {
				if p == peerpb.Phase_PHASE_PREPARED {
					reached()
					<-ctx.Done()
				}
				return errCrash
			}
		},
		"claimed": func(reached func(), cfg *Config, o *fakeRestoreSource) { // the claim fails for the peer, but was stored
			o.fakeArchive.claimed = func(ColdStartAttempt) error { reached(); return errCrash }
		},
		"refused": func(reached func(), cfg *Config, o *fakeRestoreSource) { // the claim fails, and was not stored
			o.fakeArchive.refuse = errCrash
			time.AfterFunc(time.Millisecond, reached)
		},
		"seeding": func(reached func(), cfg *Config, o *fakeRestoreSource) {
			cfg.afterMarker = func(ctx context.Context, p peerpb.Phase) error {
				if p == peerpb.Phase_PHASE_STARTED {
					reached()
					<-ctx.Done()
					return errCrash
				}
				return nil
			}
		},
		"learner": func(reached func(), cfg *Config, o *fakeRestoreSource) {
			o.hold = func(ctx context.Context, id string, promote bool) error { reached(); return errCrash }
		},
		"vote": func(reached func(), cfg *Config, o *fakeRestoreSource) {
			o.hold = func(ctx context.Context, id string, promote bool) error {
				if id == "n3" && promote {
					reached()
					return errCrash
				}
				return nil
			}
		},
	} {
		t.Run(step, func(t *testing.T) {
			t.Parallel()
			c, v := newTestCluster(t, "n1", "n2", "n3"), newFakeArchive("a", "b")
			reached := make(chan struct{})
			var once sync.Once
			c.restores(v, func(id string, cfg *Config, o *fakeRestoreSource) {
				if id == "n1" {
					crash(func() { once.Do(func() { close(reached) }) }, cfg, o)
				}
			})
			c.startAll()
			select {
			case <-reached:
			case <-time.After(20 * time.Second):
				t.Fatal("the step was not reached")
			}
			if step != "none" {
				c.stop("n1")
				v.mu.Lock()
				v.claimed, v.refuse = nil, nil
				v.mu.Unlock()
				c.restores(v, nil)
				c.start("n1")
			}
			c.waitForAllVoters(v)
			if len(v.claims) != 1 {
				t.Errorf("%d claims", len(v.claims))
			}
			// From here on, the setting has no effect.
			reads := v.reads
			for _, p := range c.peers {
				c.stop(p.ID)
			}
			c.startAll()
			c.leader()
			c.propose(c.nodes["n2"], "restarted")
			if c.same(); v.reads != reads {
				t.Error("peers with data read what is kept elsewhere")
			}
		})
	}
}

// A peer removes incomplete data of an earlier attempt, to which no marker refers, and writes it
// again.
func TestSlowColdStartDiscardsPartialSeed(t *testing.T) {
	t.Parallel()
	c, v := newTestCluster(t, "n1", "n2"), newFakeArchive("a")
	c.restores(v, func(_ string, _ *Config, o *fakeRestoreSource) { o.fakeArchive.refuse = errors.New("not now") })
	c.startAll()
	eventually(t, "the attempt is durable", func() bool { return len(c.marker("n1").GetAttempt()) > 0 })
	c.stop("n1")
	data, err := storage.Open(context.Background(), filepath.Join(c.dir, "n1"), storage.Options{Logger: hclog.NewNullLogger()})
	must(t, err)
	_, trans := raft.NewInmemTransport("")
	sink, err := data.Snapshots.Create(raft.SnapshotVersionMax, 1<<30, 90, raft.Configuration{Servers: []raft.Server{{ID: "n1", Address: "n1:1"}}}, 1<<30, trans)
	must(t, err)
	must(t, raftfsm.WriteSnapshot(sink, journalSnapshot{[][]byte{[]byte("half")}, 60}, 60, 9))
	must(t, data.Log.Stable.SetTerm(90))
	must(t, data.Close())
	v.refuse = nil
	c.restores(v, nil)
	c.start("n1")
	c.waitForAllVoters(v)
}

// Two sets of peers try to begin from the same state. One succeeds, and the other permanently
// reports why it does not.
func TestSlowOnlyOneOfTwoPeerSetsColdStarts(t *testing.T) {
	t.Parallel()
	v := newFakeArchive("a")
	one, two := newTestCluster(t, "n1", "n2"), newTestCluster(t, "n1", "n2")
	for _, c := range []*testCluster{one, two} {
		c.restores(v, nil)
	}
	for _, id := range []string{"n1", "n2"} {
		one.start(id)
		two.start(id)
	}
	eventually(t, "one begins, one does not", func() bool {
		a, b := one.nodes["n1"].Status(), two.nodes["n1"].Status()
		return a.Formed && errors.Is(b.Problem, errClaimed) || b.Formed && errors.Is(a.Problem, errClaimed)
	})
	won, lost := one, two
	if two.nodes["n1"].Status().Formed {
		won, lost = two, one
	}
	won.waitForAllVoters(v)
	v.mu.Lock()
	v.next = 9 // the winner's later progress must not make the loser try again
	v.mu.Unlock()
	lost.stop("n1")
	lost.restores(v, nil)
	lost.start("n1")
	problem(t, lost.nodes["n1"], errClaimed, won.peers[0].Address)
	if len(v.claims) != 1 || lost.nodes["n2"].Status().Formed {
		t.Errorf("%d claims", len(v.claims))
	}
}

// A cold start needs all peers to answer, to be empty, and to have the same configuration.
func TestSlowColdStartRejectsUnsafeConditions(t *testing.T) {
	t.Parallel()
	t.Run("one is missing", func(t *testing.T) {
		t.Parallel()
		c, v := newTestCluster(t, "n1", "n2", "n3"), newFakeArchive("a")
		c.restores(v, nil)
		c.start("n1", "n2")
		problem(t, c.nodes["n1"], ErrNotReady, "every peer has confirmed that it is empty")
		c.start("n3")
		c.waitForAllVoters(v)
	})
	t.Run("one has data", func(t *testing.T) {
		t.Parallel()
		c, v := newTestCluster(t, "n1", "n2", "n3"), newFakeArchive("a")
		c.startAll()
		c.propose(c.leader(), "here")
		c.same()
		for _, id := range []string{"n1", "n2"} {
			c.stop(id)
			must(t, os.RemoveAll(filepath.Join(c.dir, id)))
		}
		c.stop("n3")
		c.restores(v, nil)
		c.startAll()
		problem(t, c.nodes["n1"], ErrVoterWiped, "peer n3 has the data of cluster")
		if v.reads != 0 {
			t.Error("what is kept elsewhere was read")
		}
	})
	t.Run("lists differ", func(t *testing.T) {
		t.Parallel()
		c, v := newTestCluster(t, "n1", "n2", "n3"), newFakeArchive("a")
		c.restores(v, func(id string, cfg *Config, _ *fakeRestoreSource) {
			if id == "n3" {
				cfg.Peers = append(append([]Peer(nil), cfg.Peers...), Peer{ID: "n4", Address: "127.0.0.1:1"})
			}
		})
		c.startAll()
		problem(t, c.nodes["n1"], ErrPeerListMismatch, "n4")
		problem(t, c.nodes["n3"], ErrPeerListMismatch, "n4")
	})
	for _, without := range []string{"n1", "n3"} {
		t.Run(without+" without the setting", func(t *testing.T) {
			t.Parallel()
			c, v := newTestCluster(t, "n1", "n2", "n3"), newFakeArchive("a")
			c.restores(v, func(id string, cfg *Config, _ *fakeRestoreSource) { cfg.ColdStart = id != without })
			c.startAll()
			problem(t, c.nodes["n1"], ErrRestoreFlagMismatch, "")
			problem(t, c.nodes["n3"], ErrRestoreFlagMismatch, "")
			for id, n := range c.nodes {
				if n.Status().Formed || c.marker(id) != nil {
					t.Errorf("%s began something", id)
				}
			}
		})
	}
	t.Run("the setting is removed on the way", func(t *testing.T) {
		t.Parallel()
		c, v := newTestCluster(t, "n1", "n2"), newFakeArchive("a")
		c.restores(v, func(_ string, _ *Config, o *fakeRestoreSource) { o.fakeArchive.refuse = errors.New("not now") })
		c.startAll()
		eventually(t, "the attempt is durable", func() bool { return len(c.marker("n1").GetAttempt()) > 0 })
		c.stop("n1")
		c.stop("n2")
		c.tune = nil
		c.startAll()
		problem(t, c.nodes["n1"], ErrColdStart, "incarnation 8")
		c.stop("n1")
		c.stop("n2")
		v.refuse = nil
		c.restores(v, nil)
		c.startAll()
		c.waitForAllVoters(v)
	})
}

// A majority of the previous cluster comes back with its old data, after the cluster began again.
// These peers learn that, and never serve their old data.
func TestColdStartFencesOldPeers(t *testing.T) {
	t.Parallel()
	// The peers come back before, and after, they were added to the new cluster.
	for _, taken := range []bool{false, true} {
		t.Run(fmt.Sprint("taken in: ", taken), func(t *testing.T) {
			t.Parallel()
			c, v := newTestCluster(t, "n1", "n2", "n3"), newFakeArchive("a")
			c.startAll()
			c.propose(c.leader(), "old")
			c.same()
			was, _, _ := c.nodes["n1"].Identity()
			c.stopAll()
			for _, id := range []string{"n1", "n2", "n3"} {
				must(t, os.Rename(filepath.Join(c.dir, id), filepath.Join(c.dir, id+".old")))
			}
			v.id = was
			added := make(chan struct{})
			var once sync.Once
			c.restores(v, func(_ string, _ *Config, o *fakeRestoreSource) {
				o.hold = func(_ context.Context, _ string, promote bool) error {
					if promote == taken {
						once.Do(func() { close(added) })
						return errors.New("not yet")
					}
					return nil
				}
			})
			c.startAll()
			<-added
			for _, id := range []string{"n2", "n3"} {
				c.stop(id)
				must(t, os.RemoveAll(filepath.Join(c.dir, id)))
				must(t, os.Rename(filepath.Join(c.dir, id+".old"), filepath.Join(c.dir, id)))
			}
			c.start("n2", "n3")
			for _, id := range []string{"n2", "n3"} {
				eventually(t, id+" ends", func() bool { return errors.Is(c.nodes[id].Err(), ErrSuperseded) })
				<-c.nodes[id].Done()
				delete(c.nodes, id)
				if err := c.tryStart(id); !errors.Is(err, ErrSuperseded) {
					t.Errorf("%s starts again: %v", id, err)
				}
			}
		})
	}
}

// A peer that was added, and that an operator then removed, stays out.
func TestSlowColdStartAddsEachPeerOnce(t *testing.T) {
	t.Parallel()
	c, v := newTestCluster(t, "n1", "n2", "n3"), newFakeArchive("a")
	var mu sync.Mutex
	hold := errors.New("not yet")
	c.restores(v, func(_ string, _ *Config, o *fakeRestoreSource) {
		o.hold = func(_ context.Context, id string, promote bool) error {
			mu.Lock()
			defer mu.Unlock()
			if promote && id == "n3" {
				return hold
			}
			return nil
		}
	})
	c.startAll()
	eventually(t, "only n3 is awaited", func() bool {
		l := c.marker("n1")
		return len(l.GetAwaited()) == 0 && len(l.GetLearning()) == 1
	})
	must(t, c.nodes["n2"].Remove(short(t), "n3"))
	mu.Lock()
	hold = nil
	mu.Unlock()
	eventually(t, "no peer is awaited", func() bool { return !c.awaits("n1") })
	if _, known := c.member(c.nodes["n1"], "n3"); known {
		t.Error("n3 came back")
	}
}
