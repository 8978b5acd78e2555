package cluster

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

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/membership"
)

// joiner returns an address for the peer id, which no peer knows yet.
func (c *testCluster) joiner(id string) (address string) {
	c.t.Helper()
	if c.lns[id] != nil {
		_ = c.lns[id].Close()
	}
	c.net.mu.Lock()
	defer c.net.mu.Unlock()
	// The system may return a port that a stopped peer had.
	for address == "" || c.net.owner[address] != "" {
		ln := listen(c.t, "127.0.0.1:0")
		defer func() {
			if c.lns[id] != ln {
				_ = ln.Close()
			}
		}()
		c.lns[id], address = ln, ln.Addr().String()
	}
	c.net.owner[address] = id
	c.joins[id] = address
	return address
}

func (c *testCluster) member(at *Node, id string) (voter, known bool) {
	for _, m := range at.Status().Members {
		if m.ID == id {
			return m.Voter, true
		}
	}
	return false, false
}

func short(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 45*time.Second)
	t.Cleanup(cancel)
	return ctx
}

// promoted promotes the peer id as soon as it has caught up.
func (c *testCluster) promoted(at *Node, id string) {
	c.t.Helper()
	eventually(c.t, id+" is promoted", func() bool {
		err := at.Promote(context.Background(), id)
		if err != nil && !errors.Is(err, ErrNotCaughtUp) {
			c.t.Fatalf("promote %s: %v", id, err)
		}
		return err == nil
	})
}

// This test follows a member through its whole life, with all changes requested at a follower. The
// peer waits, joins with a snapshot, serves as a learner, votes, leads, and leaves.
func TestJoinPromoteRemove(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = func(id string, cfg *Config) {
		steady(id, cfg)
		cfg.SnapshotBytes = 64 << 10
	}
	c.startAll()
	l, f := c.leader(), c.follower()
	pad := string(bytes.Repeat([]byte("x"), 2048))
	for i := range 200 {
		c.propose(l, fmt.Sprint(i, pad))
	}
	eventually(t, "a snapshot and a short log", func() bool {
		first, err := l.data.Log.FirstIndex()
		return err == nil && first > 20
	})

	address := c.joiner("n4")
	c.start("n4")
	n4 := c.nodes["n4"]
	eventually(t, "the joiner says that it waits", func() bool { return errors.Is(n4.Status().Problem, ErrNotAdmitted) })
	if s := n4.Status(); s.State != StateForming || s.Formed {
		t.Errorf("before it was added: %+v", s)
	}
	if _, err := os.Stat(filepath.Join(c.dir, "n4", membership.MarkerFile)); !os.IsNotExist(err) {
		t.Errorf("a marker before it was added: %v", err)
	}
	must(t, f.AddLearner(short(t), "n4", address))
	must(t, f.AddLearner(short(t), "n4", address)) // adding it again is not an error
	if got := c.same(); len(got) != 200 {
		t.Errorf("%d commands", len(got))
	}
	eventually(t, "the learner has a snapshot", func() bool { return n4.Status().SnapshotIndex != 0 })
	if s := n4.Status(); s.Problem != nil || s.State != StateFollower {
		t.Errorf("the learner: %+v", s)
	}
	if voter, known := c.member(l, "n4"); voter || !known {
		t.Error("it did not come in as a learner")
	}

	// The learner reads the commands of other peers, and proposes its own.
	for i := range 20 {
		c.propose(f, fmt.Sprint("w", i))
		if _, err := n4.WaitRead(short(t)); err != nil || !c.sms["n4"].has(fmt.Sprint("w", i)) {
			t.Fatalf("a learner's read missed write %d: %v", i, err)
		}
	}
	c.propose(n4, "by the learner")

	// A learner cannot lead, but a voter can.
	if err := f.RequestTransfer(short(t), "n4"); !errors.Is(err, ErrUnknownPeer) {
		t.Errorf("leadership for a learner: %v", err)
	}
	c.promoted(f, "n4")
	must(t, f.Promote(short(t), "n4"))
	must(t, f.RequestTransfer(short(t), "n4"))
	eventually(t, "the new voter leads", func() bool { return n4.isLeader() })
	c.propose(f, "led by n4")

	// After a restart, the peer is still a voter, although Join is still configured.
	c.stop("n4")
	c.start("n4")
	n4 = c.nodes["n4"]
	c.leader()
	c.propose(n4, "after a restart")

	// The leader removes itself, after another peer has taken over.
	must(t, c.leaderIs("n4").Remove(short(t), "n4"))
	eventually(t, "the removed peer says so", func() bool {
		s := n4.Status()
		return s.State == StateRemoved && errors.Is(s.Problem, ErrRemoved)
	})
	if _, err := n4.WaitRead(short(t)); !errors.Is(err, ErrRemoved) || !errors.Is(err, ErrNotReady) {
		t.Errorf("a removed peer reads: %v", err)
	}
	if _, err := n4.Propose(short(t), []byte("x")); !errors.Is(err, ErrRemoved) {
		t.Errorf("a removed peer writes: %v", err)
	}
	if _, err := n4.Call(short(t), "n1", "test", nil); err == nil || errors.Is(err, ErrNoHandler) {
		t.Errorf("a removed peer calls: %v", err)
	}
	c.propose(f, "without it")
	// Its data is still valid. Added again, it continues from there.
	must(t, f.AddLearner(short(t), "n4", address))
	c.same()
	eventually(t, "it is a member again", func() bool { s := n4.Status(); return s.State == StateFollower && s.Problem == nil })
}

// leaderIs makes the peer id the leader.
func (c *testCluster) leaderIs(id string) *Node {
	c.t.Helper()
	eventually(c.t, id+" leads", func() bool {
		if c.leader() == c.nodes[id] {
			return true
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = c.leader().RequestTransfer(ctx, id)
		return false
	})
	return c.nodes[id]
}

// A joining peer may die after any durable step.
func TestJoiningSurvivesACrashAtEachStep(t *testing.T) {
	t.Parallel()
	for _, phase := range []peerpb.Phase{peerpb.Phase_PHASE_READY, peerpb.Phase_PHASE_STARTED} {
		t.Run(phase.String(), func(t *testing.T) {
			t.Parallel()
			c := newTestCluster(t, "n1")
			c.startAll()
			c.propose(c.leader(), "first")
			must(t, c.nodes["n1"].AddLearner(short(t), "n2", c.joiner("n2")))
			reached := make(chan struct{})
			var once sync.Once
			c.tune = func(_ string, cfg *Config) {
				cfg.afterMarker = func(ctx context.Context, p peerpb.Phase) error {
					if p != phase {
						return nil
					}
					once.Do(func() { close(reached) })
					<-ctx.Done()
					return errors.New("crashed")
				}
			}
			c.start("n2")
			select {
			case <-reached:
			case <-time.After(20 * time.Second):
				t.Fatal("the step was not reached")
			}
			c.stop("n2")
			c.tune = nil
			c.start("n2")
			c.same()
			c.promoted(c.nodes["n2"], "n2")
			c.propose(c.nodes["n2"], "second")
			c.same()
		})
	}
}

func TestSlowRemovalBelowAQuorumIsRefused(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = steady
	c.startAll()
	c.leaderIs("n1")
	c.propose(c.nodes["n1"], "a")
	c.stop("n3")
	for name, refused := range map[string]func(context.Context, string) error{
		"remove": c.nodes["n2"].Remove, "demote": c.nodes["n1"].Demote,
	} {
		var risk *QuorumError
		err := refused(short(t), "n2")
		if !errors.As(err, &risk) || !errors.Is(err, ErrQuorumAtRisk) || risk.Need != 2 || len(risk.Unreachable) != 1 || risk.Unreachable[0] != "n3" {
			t.Errorf("%s: %v", name, err)
		}
	}
	must(t, c.nodes["n2"].Remove(short(t), "n3")) // a dead member may be removed
	must(t, c.nodes["n2"].Demote(short(t), "n1")) // n1 leads, and hands leadership over first
	eventually(t, "n2 leads alone", func() bool { return c.nodes["n2"].isLeader() })
	if voter, known := c.member(c.nodes["n2"], "n1"); voter || !known {
		t.Error("n1 is no learner")
	}
	if err := c.nodes["n2"].Remove(short(t), "n2"); !errors.Is(err, ErrQuorumAtRisk) {
		t.Errorf("the last voter: %v", err)
	}
	if err := c.nodes["n1"].Remove(short(t), "n9"); !errors.Is(err, ErrUnknownPeer) {
		t.Errorf("a stranger: %v", err)
	}
	c.propose(c.nodes["n1"], "b")
	// The learner does not count, so the only voter continues without it.
	c.stop("n1")
	c.propose(c.nodes["n2"], "c")
	// A peer that was down when it was removed finds out later.
	c.start("n3")
	eventually(t, "n3 learns that it was removed", func() bool { return errors.Is(c.nodes["n3"].Status().Problem, ErrRemoved) })
}

func TestLearnerThatLagsIsNotPromoted(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	l := c.leader()
	for i := range 10 {
		c.propose(l, fmt.Sprint(i))
	}
	must(t, l.AddLearner(short(t), "n4", c.joiner("n4")))
	// The learner has not started yet.
	var behind *NotCaughtUpError
	if err := l.Promote(short(t), "n4"); !errors.As(err, &behind) || behind.Commit < 10 || behind.MaxLag == 0 {
		t.Errorf("promote a learner that is not there: %v", err)
	}
	c.tune = func(id string, cfg *Config) {
		if id == "n4" { // n4 lacks a few entries forever
			hold := make(chan struct{})
			c.sms["n4"].hold = hold
			t.Cleanup(func() { close(hold) })
		}
	}
	c.start("n4")
	eventually(t, "the learner hears the leader", func() bool { return c.nodes["n4"].leaderID() != "" })
	if err := c.follower().Promote(short(t), "n4"); !errors.As(err, &behind) || behind.Applied != 0 {
		t.Errorf("promote an empty learner: %v", err)
	}
	if voter, _ := c.member(l, "n4"); voter {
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
			c := newTestCluster(t, "n1", "n2", "n3")
			c.startAll()
			c.leaderIs("n2")
			c.propose(c.nodes["n2"], "a")
			c.stop(id)
			must(t, os.RemoveAll(filepath.Join(c.dir, id)))
			c.start(id) // with the configuration for forming
			n := c.nodes[id]
			eventually(t, "the wiped voter says so", func() bool { return errors.Is(n.Status().Problem, ErrVoterWiped) })
			err := c.nodes["n2"].AddLearner(short(t), id, c.address(id))
			if !errors.Is(err, ErrMemberExists) {
				t.Errorf("added while it is a voter: %v", err)
			}
			must(t, c.nodes["n2"].Remove(short(t), id))
			eventually(t, "it waits to be added", func() bool { return errors.Is(n.Status().Problem, ErrNotAdmitted) })
			if n.Status().Formed {
				t.Error("it took part before it was added")
			}
			must(t, c.nodes["n2"].AddLearner(short(t), id, c.address(id)))
			c.same()
			if voter, known := c.member(c.nodes["n2"], id); voter || !known {
				t.Error("it is not a learner")
			}
			c.promoted(n, id)
			c.propose(n, "b")
			c.same()
			if p := n.Status().Problem; p != nil {
				t.Error(p)
			}
		})
	}
}

// New peers whose ids AutoJoin names join and vote without an operator, and so does a voter that lost
// its data, once it was removed. A peer that an operator demotes stays a learner.
func TestSlowPeersJoinByThemselves(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = func(id string, cfg *Config) {
		cfg.AutoJoin, cfg.Advertise = "n[1-5]", c.joins[id]
		cfg.AutoAddPeer = func(ctx context.Context, _, id, address string) error {
			return takeIn(c.started(cfg.ID), ctx, id, address)
		}
	}
	c.startAll()
	c.propose(c.leader(), "a")
	votes := func(id string) {
		t.Helper()
		eventually(t, id+" has a vote", func() bool { voter, _ := c.member(c.leader(), id); return voter })
	}
	change := func(what string, do func() error) {
		t.Helper()
		eventually(t, what, func() bool { // a vote is seen a little before the change that gives it is over
			err := do()
			if err != nil && !errors.Is(err, ErrChangeInProgress) {
				t.Fatalf("%s: %v", what, err)
			}
			return err == nil
		})
	}
	for _, id := range []string{"n4", "n5"} {
		c.joiner(id)
		c.start(id)
	}
	votes("n4")
	votes("n5")
	c.joiner("x1")
	c.start("x1")
	eventually(t, "another peer waits", func() bool { return errors.Is(c.nodes["x1"].Status().Problem, ErrNotAdmitted) })
	c.stop("x1")

	for _, id := range []string{"n1", "n5"} { // one has the settings of a founder
		c.leaderIs("n2")
		c.stop(id)
		must(t, os.RemoveAll(filepath.Join(c.dir, id)))
		c.start(id)
		eventually(t, "the wiped voter says so", func() bool { return errors.Is(c.nodes[id].Status().Problem, ErrVoterWiped) })
		change("remove "+id, func() error { return c.nodes["n2"].Remove(short(t), id) })
		votes(id)
	}

	change("demote n4", func() error { return c.nodes["n2"].Demote(short(t), "n4") })
	c.stop("n4")
	c.start("n4")
	c.propose(c.nodes["n4"], "b")
	c.same()
	if voter, known := c.member(c.leader(), "n4"); voter || !known {
		t.Error("the demoted peer is not a learner")
	}
	for id, n := range c.nodes {
		if p := n.Status().Problem; p != nil {
			t.Errorf("%s: %v", id, p)
		}
	}
}

// A voter comes back at another address. The configuration of the other peers still has the old
// address, but the log has the new one.
func TestMemberAddressChangeIsRecorded(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	l := c.leaderIs("n1")
	c.propose(l, "a")
	c.stop("n3")
	must(t, os.RemoveAll(filepath.Join(c.dir, "n3")))
	must(t, l.Remove(short(t), "n3"))
	before := c.peers
	address := c.joiner("n3")
	c.peers = c.peers[:2]
	must(t, l.AddLearner(short(t), "n3", address))
	c.start("n3")
	c.same()
	c.promoted(l, "n3")
	c.stop("n2")
	c.propose(l, "by n1 and n3") // n1 and n3 are a quorum only if they find each other
	c.stop("n1")
	c.peers = before
	c.start("n1")
	c.propose(c.leader(), "after a restart")
	c.same()
}

// All other members were replaced while a peer was down. The peer does not know the members that
// call it. It accepts them once its settings name one of them.
func TestSlowPeerRejoinsAfterAllOthersWereReplaced(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = steady
	c.startAll()
	l := c.leader()
	c.propose(l, "a")
	c.same()
	c.stop("n3")
	for _, id := range []string{"m1", "m2"} {
		eventually(t, id+" is added", func() bool {
			return c.leader().AddLearner(short(t), id, c.joiner(id)) == nil
		})
		c.start(id)
		c.same()
		c.promoted(c.nodes["n1"], id)
	}
	for _, id := range []string{"n1", "n2"} {
		must(t, c.nodes["m1"].Remove(short(t), id))
		c.stop(id)
	}
	c.propose(c.nodes["m2"], "without those it knew")
	c.tune = func(id string, cfg *Config) {
		steady(id, cfg)
		cfg.Join = []Peer{{ID: "m1", Address: c.address("m1")}}
	}
	c.start("n3")
	c.same()
	if _, err := c.nodes["n3"].WaitRead(short(t)); err != nil {
		t.Error(err)
	}
	c.stop("m2") // now the vote and the disk of n3 count
	c.propose(c.nodes["n3"], "b")
}

// Of two concurrent changes, either one succeeds, or both do one after the other. No change is
// based on an outdated configuration.
func TestConcurrentChanges(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	l := c.leader()
	addresses := map[string]string{}
	for i := range 8 {
		id := fmt.Sprint("m", i)
		addresses[id] = c.joiner(id)
	}
	var wg sync.WaitGroup
	var mu sync.Mutex
	made := map[string]bool{}
	nodes := []*Node{c.nodes["n1"], c.nodes["n2"], c.nodes["n3"]}
	i := 0
	for id, address := range addresses {
		at := nodes[i%3]
		i++
		wg.Go(func() {
			err := at.AddLearner(short(t), id, address)
			if err != nil && !errors.Is(err, ErrChangeInProgress) {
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
		_, known := c.member(l, id)
		if known != ok {
			t.Errorf("%s: answered %v, member %v", id, ok, known)
		}
		some = some || ok
	}
	if !some {
		t.Error("none was made")
	}
	// The precondition itself: the configuration is no longer the newest.
	log := membershipAdapter{l}
	index, _, err := log.ConfigurationIndex()
	must(t, err)
	if err := log.Change(short(t), raft.AddNonvoter, raft.Server{ID: "late", Address: "127.0.0.1:1"}, index-1); !errors.Is(err, ErrChangeInProgress) {
		t.Errorf("on an old configuration: %v", err)
	}
	must(t, l.takeSnapshot(l.raft.Load())) // a snapshot also has the index
	if again, _, err := log.ConfigurationIndex(); err != nil || again != index {
		t.Errorf("index %d, then %d (%v)", index, again, err)
	}
}

func TestAdditionsAreChecked(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1")
	c.startAll()
	l := c.leader()
	for name, tc := range map[string]struct {
		id, address string
		want        error
	}{
		"a voter":         {"n1", "127.0.0.1:1", ErrMemberExists},
		"another's place": {"n2", c.peers[0].Address, ErrMemberExists},
		"no id":           {"", "127.0.0.1:1", ErrInvalidChange},
		"a path":          {"a/b", "127.0.0.1:1", ErrInvalidChange},
		"no address":      {"n2", "", ErrInvalidChange},
		"no port":         {"n2", "host", ErrInvalidChange},
	} {
		if err := l.AddLearner(short(t), tc.id, tc.address); !errors.Is(err, tc.want) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// A peer with a wrong id, another cluster's data, or an old version cannot join.
func TestSlowIneligiblePeersCannotJoin(t *testing.T) {
	t.Parallel()
	c, other := newTestCluster(t, "n1"), newTestCluster(t, "n1")
	c.tune = func(id string, cfg *Config) {
		cfg.FormatLevels = func() (uint32, uint32) { return 3, 3 }
		switch id {
		case "old":
			cfg.FormatLevels = func() (uint32, uint32) { return 2, 2 }
		case "liar":
			cfg.Security = c.ca.Identity(t, "n7")
		}
	}
	c.startAll()
	other.startAll()
	l := c.leader()
	c.propose(l, "a")
	o := other.leader()
	other.propose(o, "of another cluster")
	for _, id := range []string{"old", "liar", "foreign"} {
		must(t, l.AddLearner(short(t), id, c.joiner(id)))
	}
	must(t, o.AddLearner(short(t), "foreign", other.joiner("foreign")))
	other.start("foreign")
	other.same()
	other.stop("foreign")
	must(t, os.Rename(filepath.Join(other.dir, "foreign"), filepath.Join(c.dir, "foreign")))

	c.start("old", "liar", "foreign")
	for id, want := range map[string]error{"old": ErrFormatLevelTooNew, "liar": ErrWrongPeer, "foreign": ErrForeignData} {
		n := c.nodes[id]
		eventually(t, id+" says why", func() bool { return errors.Is(n.Status().Problem, want) })
		if c.sms[id].has("a") {
			t.Errorf("%s got our entries", id)
		}
	}
	// Now the peer has data of another incarnation of the same cluster.
	c.stop("foreign")
	dir := filepath.Join(c.dir, "foreign")
	m, err := membership.ReadMarker(dir)
	must(t, err)
	id, inc, _ := l.Identity()
	m.ClusterId = id[:]
	must(t, membership.WriteMarker(dir, m))
	c.stop("n1")
	m, err = membership.ReadMarker(filepath.Join(c.dir, "n1"))
	must(t, err)
	m.Incarnation = inc + 1
	must(t, membership.WriteMarker(filepath.Join(c.dir, "n1"), m))
	c.start("n1", "foreign")
	<-c.nodes["foreign"].Done()
	if err := c.nodes["foreign"].Err(); !errors.Is(err, ErrSuperseded) {
		t.Errorf("another incarnation: %v", err)
	}
	if c.sms["foreign"].has("a") {
		t.Error("another incarnation got our entries")
	}
}
