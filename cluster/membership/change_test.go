package membership_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/membership"
)

func memberStatus(at *cluster.Node, id string) (voter, known bool) {
	for _, m := range at.Status().Members {
		if m.ID == id {
			return m.Voter, true
		}
	}
	return false, false
}

// promote promotes the peer id as soon as it has caught up.
func promote(c *clustertest.Cluster, at *cluster.Node, id string) {
	c.T.Helper()
	eventually(c.T, id+" is promoted", func() bool {
		err := at.Promote(context.Background(), id)
		if err != nil && !errors.Is(err, cluster.ErrNotCaughtUp) {
			c.T.Fatalf("promote %s: %v", id, err)
		}
		return err == nil
	})
}

// This test follows a member through its whole life, with all changes requested at a follower. The
// peer waits, joins with a snapshot, serves as a learner, votes, leads, and leaves.
func TestJoinPromoteRemove(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		clustertest.SteadyTiming(id, cfg)
		cfg.SnapshotAfterLogBytes = 64 << 10
	}
	c.StartAll()
	l, f := c.Leader(), c.Follower()
	pad := string(bytes.Repeat([]byte("x"), 2048))
	for i := range 200 {
		c.Propose(l, fmt.Sprint(i, pad))
	}
	eventually(t, "a snapshot and a short log", func() bool {
		first, err := l.Membership().Data().Log.FirstIndex()
		return err == nil && first > 20
	})

	address := c.NewAddress("n4")
	c.Start("n4")
	n4 := c.Nodes["n4"]
	eventually(t, "the joiner says that it waits", func() bool {
		return errors.Is(n4.Status().Problem, cluster.ErrNotAdmitted)
	})
	if s := n4.Status(); s.State != cluster.StateForming || s.Formed {
		t.Errorf("before it was added: %+v", s)
	}
	if _, err := os.Stat(filepath.Join(c.Dir, "n4", membership.DataDirMarkerFile)); !os.IsNotExist(err) {
		t.Errorf("a marker before it was added: %v", err)
	}
	must(t, f.AddLearner(clustertest.Context(t), "n4", address))
	must(t, f.AddLearner(clustertest.Context(t), "n4", address)) // adding it again is not an error
	if got := c.WaitInSync(); len(got) != 200 {
		t.Errorf("%d commands", len(got))
	}
	eventually(t, "the learner has a snapshot", func() bool { return n4.Status().SnapshotIndex != 0 })
	if s := n4.Status(); s.Problem != nil || s.State != cluster.StateFollower {
		t.Errorf("the learner: %+v", s)
	}
	if voter, known := memberStatus(l, "n4"); voter || !known {
		t.Error("it did not come in as a learner")
	}

	// The learner reads the commands of other peers, and proposes its own.
	for i := range 20 {
		c.Propose(f, fmt.Sprint("w", i))
		if _, err := n4.WaitRead(clustertest.Context(t)); err != nil || !c.Journals["n4"].Has(fmt.Sprint("w", i)) {
			t.Fatalf("a learner's read missed write %d: %v", i, err)
		}
	}
	c.Propose(n4, "by the learner")

	// A learner cannot lead, but a voter can.
	if err := f.RequestLeaderTransfer(clustertest.Context(t), "n4"); !errors.Is(err, cluster.ErrUnknownPeer) {
		t.Errorf("leadership for a learner: %v", err)
	}
	promote(c, f, "n4")
	must(t, f.Promote(clustertest.Context(t), "n4"))
	must(t, f.RequestLeaderTransfer(clustertest.Context(t), "n4"))
	eventually(t, "the new voter leads", func() bool { return isLeader(n4) })
	c.Propose(f, "led by n4")

	// After a restart, the peer is still a voter, although JoinPeers is still configured.
	c.Stop("n4")
	c.Start("n4")
	n4 = c.Nodes["n4"]
	c.Leader()
	c.Propose(n4, "after a restart")

	// The leader removes itself, after another peer has taken over.
	must(t, makeLeader(c, "n4").Remove(clustertest.Context(t), "n4"))
	eventually(t, "the removed peer says so", func() bool {
		s := n4.Status()
		return s.State == cluster.StateRemoved && errors.Is(s.Problem, cluster.ErrRemoved)
	})
	if _, err := n4.WaitRead(clustertest.Context(t)); !errors.Is(err, cluster.ErrRemoved) ||
		!errors.Is(err, cluster.ErrNotReady) {
		t.Errorf("a removed peer reads: %v", err)
	}
	if _, err := n4.Propose(clustertest.Context(t), []byte("x")); !errors.Is(err, cluster.ErrRemoved) {
		t.Errorf("a removed peer writes: %v", err)
	}
	if _, err := n4.Call(clustertest.Context(t), "n1", "test", nil); err == nil ||
		errors.Is(err, cluster.ErrNoHandler) {
		t.Errorf("a removed peer calls: %v", err)
	}
	c.Propose(f, "without it")
	// Its data is still valid. Added again, it continues from there.
	must(t, f.AddLearner(clustertest.Context(t), "n4", address))
	c.WaitInSync()
	eventually(t, "it is a member again", func() bool {
		s := n4.Status()
		return s.State == cluster.StateFollower && s.Problem == nil
	})
}

// makeLeader makes the peer id the leader.
func makeLeader(c *clustertest.Cluster, id string) *cluster.Node {
	c.T.Helper()
	eventually(c.T, id+" leads", func() bool {
		if c.Leader() == c.Nodes[id] {
			return true
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = c.Leader().RequestLeaderTransfer(ctx, id)
		return false
	})
	return c.Nodes[id]
}

// A joining peer may die after any durable step.
func TestJoiningSurvivesACrashAtEachStep(t *testing.T) {
	t.Parallel()
	for _, phase := range []peerpb.Phase{peerpb.Phase_PHASE_READY, peerpb.Phase_PHASE_STARTED} {
		t.Run(phase.String(), func(t *testing.T) {
			t.Parallel()
			c := clustertest.New(t, "n1")
			c.StartAll()
			c.Propose(c.Leader(), "first")
			must(t, c.Nodes["n1"].AddLearner(clustertest.Context(t), "n2", c.NewAddress("n2")))
			reached := make(chan struct{})
			var once sync.Once
			c.Configure = func(_ string, cfg *cluster.Config) {
				cfg.AfterDataDirMarkerWrite = func(ctx context.Context, p peerpb.Phase) error {
					if p != phase {
						return nil
					}
					once.Do(func() { close(reached) })
					<-ctx.Done()
					return errors.New("crashed")
				}
			}
			c.Start("n2")
			select {
			case <-reached:
			case <-time.After(20 * time.Second):
				t.Fatal("the step was not reached")
			}
			c.Stop("n2")
			c.Configure = nil
			c.Start("n2")
			c.WaitInSync()
			promote(c, c.Nodes["n2"], "n2")
			c.Propose(c.Nodes["n2"], "second")
			c.WaitInSync()
		})
	}
}

func TestSlowRemovalBelowAQuorumIsRefused(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.SteadyTiming
	c.StartAll()
	makeLeader(c, "n1")
	c.Propose(c.Nodes["n1"], "a")
	c.Stop("n3")
	for name, refused := range map[string]func(context.Context, string) error{
		"remove": c.Nodes["n2"].Remove, "demote": c.Nodes["n1"].Demote,
	} {
		var risk *cluster.QuorumError
		err := refused(clustertest.Context(t), "n2")
		if !errors.As(err, &risk) || !errors.Is(err, cluster.ErrQuorumAtRisk) || risk.VotersNeeded != 2 ||
			len(risk.UnreachableVoters) != 1 || risk.UnreachableVoters[0] != "n3" {
			t.Errorf("%s: %v", name, err)
		}
	}
	must(t, c.Nodes["n2"].Remove(clustertest.Context(t), "n3")) // a dead member may be removed
	must(t, c.Nodes["n2"].Demote(clustertest.Context(t), "n1")) // n1 leads, and hands leadership over first
	eventually(t, "n2 leads alone", func() bool { return isLeader(c.Nodes["n2"]) })
	if voter, known := memberStatus(c.Nodes["n2"], "n1"); voter || !known {
		t.Error("n1 is no learner")
	}
	if err := c.Nodes["n2"].Remove(clustertest.Context(t), "n2"); !errors.Is(err, cluster.ErrQuorumAtRisk) {
		t.Errorf("the last voter: %v", err)
	}
	if err := c.Nodes["n1"].Remove(clustertest.Context(t), "n9"); !errors.Is(err, cluster.ErrUnknownPeer) {
		t.Errorf("a stranger: %v", err)
	}
	c.Propose(c.Nodes["n1"], "b")
	// The learner does not count, so the only voter continues without it.
	c.Stop("n1")
	c.Propose(c.Nodes["n2"], "c")
	// A peer that was down when it was removed finds out later.
	c.Start("n3")
	eventually(t, "n3 learns that it was removed", func() bool {
		return errors.Is(c.Nodes["n3"].Status().Problem, cluster.ErrRemoved)
	})
}

func TestLearnerThatLagsIsNotPromoted(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	l := c.Leader()
	for i := range 10 {
		c.Propose(l, fmt.Sprint(i))
	}
	must(t, l.AddLearner(clustertest.Context(t), "n4", c.NewAddress("n4")))
	// The learner has not started yet.
	var behind *cluster.NotCaughtUpError
	if err := l.Promote(clustertest.Context(t), "n4"); !errors.As(err, &behind) || behind.CommitIndex < 10 ||
		behind.MaxLag == 0 {
		t.Errorf("promote a learner that is not there: %v", err)
	}
	c.Configure = func(id string, cfg *cluster.Config) {
		if id == "n4" { // n4 lacks a few entries forever
			hold := make(chan struct{})
			c.Journals["n4"].HoldApply(hold)
			t.Cleanup(func() { close(hold) })
		}
	}
	c.Start("n4")
	eventually(t, "the learner hears the leader", func() bool { return c.Nodes["n4"].Status().Leader != "" })
	if err := c.Follower().Promote(clustertest.Context(t), "n4"); !errors.As(err, &behind) || behind.AppliedIndex != 0 {
		t.Errorf("promote an empty learner: %v", err)
	}
	if voter, _ := memberStatus(l, "n4"); voter {
		t.Error("it votes")
	}
}

// A voter without data must not vote again. An operator removes and adds it, and it becomes a
// learner.
func TestWipedVoterRejoinsAsLearner(t *testing.T) {
	t.Parallel()
	for _, id := range []string{"n1", "n3"} {
		t.Run(id, func(t *testing.T) {
			t.Parallel()
			c := clustertest.New(t, "n1", "n2", "n3")
			c.StartAll()
			makeLeader(c, "n2")
			c.Propose(c.Nodes["n2"], "a")
			c.Stop(id)
			must(t, os.RemoveAll(filepath.Join(c.Dir, id)))
			c.Start(id) // with the configuration for forming
			n := c.Nodes[id]
			eventually(t, "the wiped voter says so", func() bool {
				return errors.Is(n.Status().Problem, cluster.ErrVoterWiped)
			})
			err := c.Nodes["n2"].AddLearner(clustertest.Context(t), id, c.Address(id))
			if !errors.Is(err, cluster.ErrMemberExists) {
				t.Errorf("added while it is a voter: %v", err)
			}
			must(t, c.Nodes["n2"].Remove(clustertest.Context(t), id))
			eventually(t, "it waits to be added", func() bool {
				return errors.Is(n.Status().Problem, cluster.ErrNotAdmitted)
			})
			if n.Status().Formed {
				t.Error("it took part before it was added")
			}
			must(t, c.Nodes["n2"].AddLearner(clustertest.Context(t), id, c.Address(id)))
			c.WaitInSync()
			if voter, known := memberStatus(c.Nodes["n2"], id); voter || !known {
				t.Error("it is not a learner")
			}
			promote(c, n, id)
			c.Propose(n, "b")
			c.WaitInSync()
			if p := n.Status().Problem; p != nil {
				t.Error(p)
			}
		})
	}
}

// New peers whose ids AutoJoinIDPattern names join and vote without an operator, and so does a voter that lost
// its data, once it was removed. A peer that an operator demotes stays a learner.
func TestSlowPeersJoinByThemselves(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		cfg.AutoJoinIDPattern, cfg.AdvertiseAddress = "n[1-5]", c.Joiners[id]
		cfg.AutoAddPeer = func(ctx context.Context, _, id, address string) error {
			return takeIn(c.StartedNode(cfg.ID), ctx, id, address)
		}
	}
	c.StartAll()
	c.Propose(c.Leader(), "a")
	votes := func(id string) {
		t.Helper()
		eventually(t, id+" has a vote", func() bool { voter, _ := memberStatus(c.Leader(), id); return voter })
	}
	change := func(what string, do func() error) {
		t.Helper()
		eventually(t, what, func() bool { // a vote is seen a little before the change that gives it is over
			err := do()
			if err != nil && !errors.Is(err, cluster.ErrChangeInProgress) {
				t.Fatalf("%s: %v", what, err)
			}
			return err == nil
		})
	}
	for _, id := range []string{"n4", "n5"} {
		c.NewAddress(id)
		c.Start(id)
	}
	votes("n4")
	votes("n5")
	c.NewAddress("x1")
	c.Start("x1")
	eventually(t, "another peer waits", func() bool {
		return errors.Is(c.Nodes["x1"].Status().Problem, cluster.ErrNotAdmitted)
	})
	c.Stop("x1")

	for _, id := range []string{"n1", "n5"} { // one has the settings of a founder
		makeLeader(c, "n2")
		c.Stop(id)
		must(t, os.RemoveAll(filepath.Join(c.Dir, id)))
		c.Start(id)
		eventually(t, "the wiped voter says so", func() bool {
			return errors.Is(c.Nodes[id].Status().Problem, cluster.ErrVoterWiped)
		})
		change("remove "+id, func() error { return c.Nodes["n2"].Remove(clustertest.Context(t), id) })
		votes(id)
	}

	change("demote n4", func() error { return c.Nodes["n2"].Demote(clustertest.Context(t), "n4") })
	c.Stop("n4")
	c.Start("n4")
	c.Propose(c.Nodes["n4"], "b")
	c.WaitInSync()
	if voter, known := memberStatus(c.Leader(), "n4"); voter || !known {
		t.Error("the demoted peer is not a learner")
	}
	for id, n := range c.Nodes {
		if p := n.Status().Problem; p != nil {
			t.Errorf("%s: %v", id, p)
		}
	}
}

// A voter comes back at another address. The configuration of the other peers still has the old
// address, but the log has the new one.
func TestMemberAddressChangeIsRecorded(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	l := makeLeader(c, "n1")
	c.Propose(l, "a")
	c.Stop("n3")
	must(t, os.RemoveAll(filepath.Join(c.Dir, "n3")))
	must(t, l.Remove(clustertest.Context(t), "n3"))
	before := c.Peers
	address := c.NewAddress("n3")
	c.Peers = c.Peers[:2]
	must(t, l.AddLearner(clustertest.Context(t), "n3", address))
	c.Start("n3")
	c.WaitInSync()
	promote(c, l, "n3")
	c.Stop("n2")
	c.Propose(l, "by n1 and n3") // n1 and n3 are a quorum only if they find each other
	c.Stop("n1")
	c.Peers = before
	c.Start("n1")
	c.Propose(c.Leader(), "after a restart")
	c.WaitInSync()
}

// All other members were replaced while a peer was down. The peer does not know the members that
// call it. It accepts them once its settings name one of them.
func TestSlowPeerRejoinsAfterAllOthersWereReplaced(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.SteadyTiming
	c.StartAll()
	l := c.Leader()
	c.Propose(l, "a")
	c.WaitInSync()
	c.Stop("n3")
	for _, id := range []string{"m1", "m2"} {
		eventually(t, id+" is added", func() bool {
			return c.Leader().AddLearner(clustertest.Context(t), id, c.NewAddress(id)) == nil
		})
		c.Start(id)
		c.WaitInSync()
		promote(c, c.Nodes["n1"], id)
	}
	for _, id := range []string{"n1", "n2"} {
		must(t, c.Nodes["m1"].Remove(clustertest.Context(t), id))
		c.Stop(id)
	}
	c.Propose(c.Nodes["m2"], "without those it knew")
	c.Configure = func(id string, cfg *cluster.Config) {
		clustertest.SteadyTiming(id, cfg)
		cfg.JoinPeers = []cluster.Peer{{ID: "m1", Address: c.Address("m1")}}
	}
	c.Start("n3")
	c.WaitInSync()
	if _, err := c.Nodes["n3"].WaitRead(clustertest.Context(t)); err != nil {
		t.Error(err)
	}
	c.Stop("m2") // now the vote and the disk of n3 count
	c.Propose(c.Nodes["n3"], "b")
}

// Of two concurrent changes, either one succeeds, or both do one after the other. No change is
// based on an outdated configuration.
func TestConcurrentChanges(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	l := c.Leader()
	addresses := map[string]string{}
	for i := range 8 {
		id := fmt.Sprint("m", i)
		addresses[id] = c.NewAddress(id)
	}
	var wg sync.WaitGroup
	var mu sync.Mutex
	made := map[string]bool{}
	nodes := []*cluster.Node{c.Nodes["n1"], c.Nodes["n2"], c.Nodes["n3"]}
	i := 0
	for id, address := range addresses {
		at := nodes[i%3]
		i++
		wg.Go(func() {
			err := at.AddLearner(clustertest.Context(t), id, address)
			if err != nil && !errors.Is(err, cluster.ErrChangeInProgress) {
				t.Errorf("%s: %v", id, err)
			}
			mu.Lock()
			defer mu.Unlock()
			made[id] = err == nil
		})
	}
	wg.Wait()
	some := false
	for id, ok := range made {
		_, known := memberStatus(l, id)
		if known != ok {
			t.Errorf("%s: answered %v, member %v", id, ok, known)
		}
		some = some || ok
	}
	if !some {
		t.Error("none was made")
	}
}

func TestAdditionsAreChecked(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1")
	c.StartAll()
	l := c.Leader()
	for name, tc := range map[string]struct {
		id, address string
		want        error
	}{
		"a voter":         {"n1", "127.0.0.1:1", cluster.ErrMemberExists},
		"another's place": {"n2", c.Peers[0].Address, cluster.ErrMemberExists},
		"no id":           {"", "127.0.0.1:1", cluster.ErrInvalidChange},
		"a path":          {"a/b", "127.0.0.1:1", cluster.ErrInvalidChange},
		"no address":      {"n2", "", cluster.ErrInvalidChange},
		"no port":         {"n2", "host", cluster.ErrInvalidChange},
	} {
		if err := l.AddLearner(clustertest.Context(t), tc.id, tc.address); !errors.Is(err, tc.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A peer with a wrong id, another cluster's data, or an old version cannot join.
func TestSlowIneligiblePeersCannotJoin(t *testing.T) {
	t.Parallel()
	c, other := clustertest.New(t, "n1"), clustertest.New(t, "n1")
	c.Configure = func(id string, cfg *cluster.Config) {
		cfg.FormatLevels = func() (uint32, uint32) { return 3, 3 }
		switch id {
		case "old":
			cfg.FormatLevels = func() (uint32, uint32) { return 2, 2 }
		case "liar":
			cfg.TLSProvider = c.CA.Identity(t, "n7")
		}
	}
	c.StartAll()
	other.StartAll()
	l := c.Leader()
	c.Propose(l, "a")
	o := other.Leader()
	other.Propose(o, "of another cluster")
	for _, id := range []string{"old", "liar", "foreign"} {
		must(t, l.AddLearner(clustertest.Context(t), id, c.NewAddress(id)))
	}
	must(t, o.AddLearner(clustertest.Context(t), "foreign", other.NewAddress("foreign")))
	other.Start("foreign")
	other.WaitInSync()
	other.Stop("foreign")
	must(t, os.Rename(filepath.Join(other.Dir, "foreign"), filepath.Join(c.Dir, "foreign")))

	c.Start("old", "liar", "foreign")
	for id, want := range map[string]error{
		"old":     cluster.ErrFormatLevelTooNew,
		"liar":    cluster.ErrWrongPeer,
		"foreign": cluster.ErrForeignData,
	} {
		n := c.Nodes[id]
		eventually(t, id+" says why", func() bool { return errors.Is(n.Status().Problem, want) })
		if c.Journals[id].Has("a") {
			t.Errorf("%s got our entries", id)
		}
	}
	// Now the peer has data of another incarnation of the same cluster.
	c.Stop("foreign")
	dir := filepath.Join(c.Dir, "foreign")
	m, err := membership.ReadDataDirMarker(dir)
	must(t, err)
	id, inc, _ := l.Identity()
	m.ClusterId = id[:]
	must(t, membership.WriteDataDirMarker(dir, m))
	c.Stop("n1")
	m, err = membership.ReadDataDirMarker(filepath.Join(c.Dir, "n1"))
	must(t, err)
	m.Incarnation = inc + 1
	must(t, membership.WriteDataDirMarker(filepath.Join(c.Dir, "n1"), m))
	c.Start("n1", "foreign")
	<-c.Nodes["foreign"].Done()
	if err := c.Nodes["foreign"].Err(); !errors.Is(err, cluster.ErrIncarnationSuperseded) {
		t.Errorf("another incarnation: %v", err)
	}
	if c.Journals["foreign"].Has("a") {
		t.Error("another incarnation got our entries")
	}
}
