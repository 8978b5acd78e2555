package membership_test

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

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/membership"
)

// fakeArchive is the state that is kept elsewhere, for any number of sets of peers.
type fakeArchive struct {
	mu      sync.Mutex
	claims  map[uint64]cluster.ColdStartAttempt
	next    uint64
	id      [16]byte
	entries []string
	// Called after a claim has succeeded. Its error replaces the success.
	claimed func(cluster.ColdStartAttempt) error
	refuse  error // error returned for each claim, before anything happens
	reads   int
}

func newFakeArchive(entries ...string) *fakeArchive {
	return &fakeArchive{claims: map[uint64]cluster.ColdStartAttempt{}, next: 8, id: archivedClusterID, entries: entries}
}

var archivedClusterID = [16]byte{1, 2, 3}

var errClaimed = errors.New("another peer claimed it")

// fakeStateProvider is the RestoreSource of one peer. It reads from the vault.
type fakeStateProvider struct {
	*fakeArchive
	node func() *cluster.Node // nil until the peer was started
	// Called before a peer is added or promoted.
	hold func(ctx context.Context, id string, promote bool) error
}

func (o fakeStateProvider) LoadInitialState(
	_ context.Context, resumedAttempt *cluster.ColdStartAttempt,
) (cluster.InitialState, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.reads++
	s := cluster.InitialState{
		ClusterID:     o.id,
		Incarnation:   o.next,
		LogStartIndex: 1 << 20,
		LogStartTerm:  6,
		StateIndex:    50,
		StateTerm:     5,
	}
	if resumedAttempt != nil {
		s.Incarnation = resumedAttempt.Incarnation
	}
	var list [][]byte
	for _, e := range o.entries {
		list = append(list, []byte(e))
	}
	s.State = journal.Snapshot{Entries: list, Index: 50}
	return s, nil
}

func (o fakeStateProvider) ClaimIncarnation(_ context.Context, a cluster.ColdStartAttempt) error {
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

func (o fakeStateProvider) takeIn(ctx context.Context, _, id, address string) error {
	if o.hold != nil {
		if err := o.hold(ctx, id, address == ""); err != nil {
			return err
		}
	}
	return takeIn(o.node(), ctx, id, address)
}

// takeIn is Config.AutoAddPeer of the peer n, which is nil until it was started.
func takeIn(n *cluster.Node, ctx context.Context, id, address string) error {
	switch {
	case n == nil:
		return cluster.ErrNotReady
	case address == "":
		return n.Promote(ctx, id)
	}
	return n.AddLearner(ctx, id, address)
}

// configureColdStart configures the peers to begin with the state in v.
func configureColdStart(
	c *clustertest.Cluster, v *fakeArchive, more func(id string, cfg *cluster.Config, o *fakeStateProvider),
) {
	c.Configure = func(id string, cfg *cluster.Config) {
		o := fakeStateProvider{fakeArchive: v, node: func() *cluster.Node { return c.StartedNode(id) }}
		cfg.ColdStart = true
		if more != nil {
			more(id, cfg, &o)
		}
		cfg.ColdStartProvider, cfg.AutoAddPeer = o, o.takeIn
	}
}

// waitForAllVoters waits until all peers are voters and have the state of v.
func waitForAllVoters(c *clustertest.Cluster, v *fakeArchive) {
	c.T.Helper()
	eventually(c.T, "all are voters", func() bool {
		for _, n := range c.Nodes {
			voters := 0
			for _, m := range n.Status().Members {
				if m.Voter && n.Status().State != cluster.StateForming {
					voters++
				}
			}
			if voters != len(c.Peers) {
				return false
			}
		}
		return true
	})
	c.Leader()
	c.Propose(c.Nodes[c.Peers[1].ID], "after")
	if got, want := strings.Join(c.WaitInSync(),
		" "), strings.Join(append(append([]string(nil), v.entries...), "after"), " "); got != want {
		c.T.Errorf("%s, not %s", got, want)
	}
	for id, n := range c.Nodes {
		if got, inc, ok := n.Identity(); !ok || got != archivedClusterID || inc != 8 {
			c.T.Errorf("%s is of %x, incarnation %d", id, got, inc)
		}
		if s := n.Status(); s.LastTerm <= 6 || s.LastIndex <= 1<<20 {
			c.T.Errorf("%s goes on at entry %d of term %d, which the cluster before may have had",
				id, s.LastIndex, s.LastTerm)
		}
	}
	eventually(c.T, "no peer is awaited any more", func() bool { return !autoAddsPeers(c, c.Peers[0].ID) })
}

// readMarker returns the marker on the disk of the peer id.
func readMarker(c *clustertest.Cluster, id string) *peerpb.Marker {
	c.T.Helper()
	m, err := membership.ReadDataDirMarker(filepath.Join(c.Dir, id))
	must(c.T, err)
	return m
}

// autoAddsPeers reports whether the peer id still has to add or promote others.
func autoAddsPeers(c *clustertest.Cluster, id string) bool {
	m := readMarker(c, id)
	return len(m.GetAwaited()) > 0 || len(m.GetLearning()) > 0
}

func problem(t *testing.T, n *cluster.Node, is error, words string) {
	t.Helper()
	eventually(t, fmt.Sprintf("%s says %v, %q", n.ID(), is, words), func() bool {
		err := n.Status().Problem
		return errors.Is(err, is) && strings.Contains(err.Error(), words)
	})
}

// The coordinator dies at each step of a cold start. After a restart, it continues.
func TestSlowColdStartSurvivesACrashAtEachStep(t *testing.T) {
	t.Parallel()
	errCrash := errors.New("crashed")
	for step, crash := range map[string]func(reached func(), cfg *cluster.Config, o *fakeStateProvider){
		"none": func(reached func(), _ *cluster.Config, _ *fakeStateProvider) { reached() },
		"attempt": func(reached func(), cfg *cluster.Config, _ *fakeStateProvider) {
			cfg.AfterDataDirMarkerWrite = func(ctx context.Context, p peerpb.Phase) error {
				if p == peerpb.Phase_PHASE_PREPARED {
					reached()
					<-ctx.Done()
				}
				return errCrash
			}
		},
		// the claim fails for the peer, but was stored
		"claimed": func(reached func(), cfg *cluster.Config, o *fakeStateProvider) {
			o.fakeArchive.claimed = func(cluster.ColdStartAttempt) error { reached(); return errCrash }
		},
		// the claim fails, and was not stored
		"refused": func(reached func(), cfg *cluster.Config, o *fakeStateProvider) {
			o.fakeArchive.refuse = errCrash
			time.AfterFunc(time.Millisecond, reached)
		},
		"seeding": func(reached func(), cfg *cluster.Config, o *fakeStateProvider) {
			cfg.AfterDataDirMarkerWrite = func(ctx context.Context, p peerpb.Phase) error {
				if p == peerpb.Phase_PHASE_STARTED {
					reached()
					<-ctx.Done()
					return errCrash
				}
				return nil
			}
		},
		"learner": func(reached func(), cfg *cluster.Config, o *fakeStateProvider) {
			o.hold = func(ctx context.Context, id string, promote bool) error { reached(); return errCrash }
		},
		"vote": func(reached func(), cfg *cluster.Config, o *fakeStateProvider) {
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
			c, v := clustertest.New(t, "n1", "n2", "n3"), newFakeArchive("a", "b")
			reached := make(chan struct{})
			var once sync.Once
			configureColdStart(c, v, func(id string, cfg *cluster.Config, o *fakeStateProvider) {
				if id == "n1" {
					crash(func() { once.Do(func() { close(reached) }) }, cfg, o)
				}
			})
			c.StartAll()
			select {
			case <-reached:
			case <-time.After(20 * time.Second):
				t.Fatal("the step was not reached")
			}
			if step != "none" {
				c.Stop("n1")
				v.mu.Lock()
				v.claimed, v.refuse = nil, nil
				v.mu.Unlock()
				configureColdStart(c, v, nil)
				c.Start("n1")
			}
			waitForAllVoters(c, v)
			if len(v.claims) != 1 {
				t.Errorf("%d claims", len(v.claims))
			}
			// From here on, the setting has no effect.
			reads := v.reads
			for _, p := range c.Peers {
				c.Stop(p.ID)
			}
			c.StartAll()
			c.Leader()
			c.Propose(c.Nodes["n2"], "restarted")
			if c.WaitInSync(); v.reads != reads {
				t.Error("peers with data read what is kept elsewhere")
			}
		})
	}
}

// A peer removes incomplete data of an earlier attempt, to which no marker refers, and writes it
// again.
func TestSlowColdStartDiscardsPartialSeed(t *testing.T) {
	t.Parallel()
	c, v := clustertest.New(t, "n1", "n2"), newFakeArchive("a")
	configureColdStart(c, v, func(_ string, _ *cluster.Config, o *fakeStateProvider) {
		o.fakeArchive.refuse = errors.New("not now")
	})
	c.StartAll()
	eventually(t, "the attempt is durable", func() bool { return len(readMarker(c, "n1").GetAttempt()) > 0 })
	c.Stop("n1")
	data, err := storage.Open(context.Background(), filepath.Join(c.Dir, "n1"),
		storage.Options{Logger: hclog.NewNullLogger()})
	must(t, err)
	_, trans := raft.NewInmemTransport("")
	sink, err := data.Snapshots.Create(raft.SnapshotVersionMax, 1<<30, 90,
		raft.Configuration{Servers: []raft.Server{{ID: "n1", Address: "n1:1"}}}, 1<<30, trans)
	must(t, err)
	must(t, raftfsm.WriteSnapshot(sink, journal.Snapshot{Entries: [][]byte{[]byte("half")}, Index: 60}, 60, 9))
	must(t, data.Log.Stable.SetTerm(90))
	must(t, data.Close())
	v.refuse = nil
	configureColdStart(c, v, nil)
	c.Start("n1")
	waitForAllVoters(c, v)
}

// Two sets of peers try to begin from the same state. One succeeds, and the other permanently
// reports why it does not.
func TestSlowOnlyOneOfTwoPeerSetsColdStarts(t *testing.T) {
	t.Parallel()
	v := newFakeArchive("a")
	one, two := clustertest.New(t, "n1", "n2"), clustertest.New(t, "n1", "n2")
	for _, c := range []*clustertest.Cluster{one, two} {
		configureColdStart(c, v, nil)
	}
	for _, id := range []string{"n1", "n2"} {
		one.Start(id)
		two.Start(id)
	}
	eventually(t, "one begins, one does not", func() bool {
		a, b := one.Nodes["n1"].Status(), two.Nodes["n1"].Status()
		return a.Formed && errors.Is(b.Problem, errClaimed) || b.Formed && errors.Is(a.Problem, errClaimed)
	})
	won, lost := one, two
	if two.Nodes["n1"].Status().Formed {
		won, lost = two, one
	}
	waitForAllVoters(won, v)
	v.mu.Lock()
	v.next = 9 // the winner's later progress must not make the loser try again
	v.mu.Unlock()
	lost.Stop("n1")
	configureColdStart(lost, v, nil)
	lost.Start("n1")
	problem(t, lost.Nodes["n1"], errClaimed, won.Peers[0].Address)
	if len(v.claims) != 1 || lost.Nodes["n2"].Status().Formed {
		t.Errorf("%d claims", len(v.claims))
	}
}

// A cold start needs all peers to answer, to be empty, and to have the same configuration.
func TestSlowColdStartRejectsUnsafeConditions(t *testing.T) {
	t.Parallel()
	t.Run("one is missing", func(t *testing.T) {
		t.Parallel()
		c, v := clustertest.New(t, "n1", "n2", "n3"), newFakeArchive("a")
		configureColdStart(c, v, nil)
		c.Start("n1", "n2")
		problem(t, c.Nodes["n1"], cluster.ErrNotReady, "every peer has confirmed that it is empty")
		c.Start("n3")
		waitForAllVoters(c, v)
	})
	t.Run("one has data", func(t *testing.T) {
		t.Parallel()
		c, v := clustertest.New(t, "n1", "n2", "n3"), newFakeArchive("a")
		c.StartAll()
		c.Propose(c.Leader(), "here")
		c.WaitInSync()
		for _, id := range []string{"n1", "n2"} {
			c.Stop(id)
			must(t, os.RemoveAll(filepath.Join(c.Dir, id)))
		}
		c.Stop("n3")
		configureColdStart(c, v, nil)
		c.StartAll()
		problem(t, c.Nodes["n1"], cluster.ErrVoterWiped, "peer n3 has the data of cluster")
		if v.reads != 0 {
			t.Error("what is kept elsewhere was read")
		}
	})
	t.Run("lists differ", func(t *testing.T) {
		t.Parallel()
		c, v := clustertest.New(t, "n1", "n2", "n3"), newFakeArchive("a")
		configureColdStart(c, v, func(id string, cfg *cluster.Config, _ *fakeStateProvider) {
			if id == "n3" {
				cfg.InitialVoters = append(append([]cluster.Peer(nil), cfg.InitialVoters...),
					cluster.Peer{ID: "n4", Address: "127.0.0.1:1"})
			}
		})
		c.StartAll()
		problem(t, c.Nodes["n1"], cluster.ErrPeerListMismatch, "n4")
		problem(t, c.Nodes["n3"], cluster.ErrPeerListMismatch, "n4")
	})
	for _, without := range []string{"n1", "n3"} {
		t.Run(without+" without the setting", func(t *testing.T) {
			t.Parallel()
			c, v := clustertest.New(t, "n1", "n2", "n3"), newFakeArchive("a")
			configureColdStart(c, v, func(id string, cfg *cluster.Config, _ *fakeStateProvider) {
				cfg.ColdStart = id != without
			})
			c.StartAll()
			problem(t, c.Nodes["n1"], cluster.ErrRestoreFlagMismatch, "")
			problem(t, c.Nodes["n3"], cluster.ErrRestoreFlagMismatch, "")
			for id, n := range c.Nodes {
				if n.Status().Formed || readMarker(c, id) != nil {
					t.Errorf("%s began something", id)
				}
			}
		})
	}
	t.Run("the setting is removed on the way", func(t *testing.T) {
		t.Parallel()
		c, v := clustertest.New(t, "n1", "n2"), newFakeArchive("a")
		configureColdStart(c, v, func(_ string, _ *cluster.Config, o *fakeStateProvider) {
			o.fakeArchive.refuse = errors.New("not now")
		})
		c.StartAll()
		eventually(t, "the attempt is durable", func() bool { return len(readMarker(c, "n1").GetAttempt()) > 0 })
		c.Stop("n1")
		c.Stop("n2")
		c.Configure = nil
		c.StartAll()
		problem(t, c.Nodes["n1"], cluster.ErrColdStartPending, "incarnation 8")
		c.Stop("n1")
		c.Stop("n2")
		v.refuse = nil
		configureColdStart(c, v, nil)
		c.StartAll()
		waitForAllVoters(c, v)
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
			c, v := clustertest.New(t, "n1", "n2", "n3"), newFakeArchive("a")
			c.StartAll()
			c.Propose(c.Leader(), "old")
			c.WaitInSync()
			was, _, _ := c.Nodes["n1"].Identity()
			c.StopAll()
			for _, id := range []string{"n1", "n2", "n3"} {
				must(t, os.Rename(filepath.Join(c.Dir, id), filepath.Join(c.Dir, id+".old")))
			}
			v.id = was
			added := make(chan struct{})
			var once sync.Once
			configureColdStart(c, v, func(_ string, _ *cluster.Config, o *fakeStateProvider) {
				o.hold = func(_ context.Context, _ string, promote bool) error {
					if promote == taken {
						once.Do(func() { close(added) })
						return errors.New("not yet")
					}
					return nil
				}
			})
			c.StartAll()
			<-added
			for _, id := range []string{"n2", "n3"} {
				c.Stop(id)
				must(t, os.RemoveAll(filepath.Join(c.Dir, id)))
				must(t, os.Rename(filepath.Join(c.Dir, id+".old"), filepath.Join(c.Dir, id)))
			}
			c.Start("n2", "n3")
			for _, id := range []string{"n2", "n3"} {
				eventually(t, id+" ends", func() bool {
					return errors.Is(c.Nodes[id].Err(), cluster.ErrIncarnationSuperseded)
				})
				<-c.Nodes[id].Done()
				delete(c.Nodes, id)
				if err := c.TryStart(id); !errors.Is(err, cluster.ErrIncarnationSuperseded) {
					t.Errorf("%s starts again: %v", id, err)
				}
			}
		})
	}
}

// A peer that was added, and that an operator then removed, stays out.
func TestSlowColdStartAddsEachPeerOnce(t *testing.T) {
	t.Parallel()
	c, v := clustertest.New(t, "n1", "n2", "n3"), newFakeArchive("a")
	var mu sync.Mutex
	hold := errors.New("not yet")
	configureColdStart(c, v, func(_ string, _ *cluster.Config, o *fakeStateProvider) {
		o.hold = func(_ context.Context, id string, promote bool) error {
			mu.Lock()
			defer mu.Unlock()
			if promote && id == "n3" {
				return hold
			}
			return nil
		}
	})
	c.StartAll()
	eventually(t, "only n3 is awaited", func() bool {
		l := readMarker(c, "n1")
		return len(l.GetAwaited()) == 0 && len(l.GetLearning()) == 1
	})
	must(t, c.Nodes["n2"].Remove(clustertest.Context(t), "n3"))
	mu.Lock()
	hold = nil
	mu.Unlock()
	eventually(t, "no peer is awaited", func() bool { return !autoAddsPeers(c, "n1") })
	if _, known := memberStatus(c.Nodes["n1"], "n3"); known {
		t.Error("n3 came back")
	}
}
