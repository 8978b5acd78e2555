package cluster

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// recoveryGap is the distance between the last index before a recovery and the first one after it.
const recoveryGap = 1 << 32

// recovery returns the parameters for recovering the stopped peer id.
func (c *testCluster) recovery(id string) RecoverOptions {
	return RecoverOptions{Dir: filepath.Join(c.dir, id), Address: c.address(id), StateMachine: &journal{}, Logger: testLogger(id)}
}

// Two of three peers are permanently lost. The third one is recovered, has all its data, and takes
// the others back as empty learners. A lost peer that comes back with its old data learns that it
// was left behind. This also holds when the two peers are a majority of the old cluster and have
// elected a leader.
func TestRecoverAfterLosingTheMajority(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	c.propose(c.leader(), "a")
	c.propose(c.leader(), "b")
	c.same()
	old, _, _ := c.nodes["n1"].Identity()
	for _, id := range []string{"n1", "n2", "n3"} {
		c.stop(id)
	}
	report, err := InspectData(context.Background(), filepath.Join(c.dir, "n1"))
	must(t, err)
	if report.ID != "n1" || report.ClusterID != old || report.Incarnation != 1 || len(report.Members) != 3 || report.LastIndex == 0 {
		t.Fatalf("%+v", report)
	}
	dry := c.recovery("n1")
	dry.DryRun = true
	_, _, err = Recover(context.Background(), dry)
	must(t, err)
	if again, err := InspectData(context.Background(), dry.Dir); err != nil || again.Incarnation != 1 || again.Recovering || again.LastIndex != report.LastIndex {
		t.Fatalf("a dry run changed something: %+v, %v", again, err)
	}
	before, incarnation, err := Recover(context.Background(), c.recovery("n1"))
	must(t, err)
	if incarnation <= 1 || before.LastIndex != report.LastIndex {
		t.Fatalf("%+v, %d", before, incarnation)
	}
	if _, again, err := Recover(context.Background(), c.recovery("n1")); err != nil || again != incarnation {
		t.Fatalf("once more: %d, %v", again, err)
	}
	c.start("n1")
	l := c.leader()
	c.propose(l, "c")
	if s := l.Status(); s.Incarnation != incarnation || s.ClusterID != old || len(s.Members) != 1 || s.AppliedIndex <= report.LastIndex+recoveryGap {
		t.Errorf("%+v", s)
	}
	if got := c.same(); len(got) != 3 || got[0] != "a" || got[2] != "c" {
		t.Fatalf("%q", got)
	}

	// The lost peers come back. Each one stops, and does not start again.
	c.start("n2", "n3")
	for _, id := range []string{"n2", "n3"} {
		n := c.nodes[id]
		eventually(t, id+" is told", func() bool {
			select {
			case <-n.Done():
				return true
			default:
				return false
			}
		})
		if !errors.Is(n.Err(), ErrSuperseded) {
			t.Errorf("%s ended with %v", id, n.Err())
		}
		delete(c.nodes, id)
		if err := c.tryStart(id); !errors.Is(err, ErrSuperseded) {
			t.Errorf("%s started again: %v", id, err)
		}
		if _, _, err := Recover(context.Background(), c.recovery(id)); !errors.Is(err, ErrSuperseded) {
			t.Errorf("%s recovered: %v", id, err)
		}
	}
	for _, id := range []string{"n2", "n3"} {
		must(t, os.RemoveAll(filepath.Join(c.dir, id)))
		must(t, l.AddLearner(short(t), id, c.address(id)))
		c.start(id)
		c.promoted(l, id)
	}
	c.propose(c.leader(), "d")
	c.same()
}

// The survivor of a lost majority takes the lost peers back one by one, in any order. An empty peer
// does not wait for the others.
func TestLostPeersComeBackOneByOne(t *testing.T) {
	t.Parallel()
	for _, id := range []string{"n1", "n2"} {
		t.Run(id, func(t *testing.T) {
			t.Parallel()
			c := newTestCluster(t, "n1", "n2", "n3")
			c.startAll()
			c.propose(c.leader(), "a")
			c.same()
			for _, id := range []string{"n1", "n2", "n3"} {
				c.stop(id)
			}
			must(t, os.RemoveAll(filepath.Join(c.dir, id)))
			_, _, err := Recover(context.Background(), c.recovery("n3"))
			must(t, err)
			c.start("n3")
			l := c.leader()
			c.start(id)
			must(t, l.AddLearner(short(t), id, c.address(id)))
			c.promoted(l, id)
			c.propose(l, "b")
			c.same()
		})
	}
}

// After a crash at any step of a recovery, the peer does not start. A repeated call completes the
// recovery with the same incarnation.
func TestRecoverySurvivesACrashAtEachStep(t *testing.T) {
	t.Parallel()
	steps := []string{"note that recovery begins", "fold the log into a snapshot", "drop the log", "note the new incarnation"}
	for _, at := range steps {
		t.Run(at, func(t *testing.T) {
			t.Parallel()
			c := newTestCluster(t, "n1", "n2", "n3")
			// The limit is small, so that there is a snapshot at the beginning.
			c.tune = func(_ string, cfg *Config) { cfg.SnapshotBytes = 200 }
			c.startAll()
			for _, s := range []string{"a", "b", "c", "d"} {
				c.propose(c.leader(), s)
			}
			c.same()
			for _, id := range []string{"n1", "n2", "n3"} {
				c.stop(id)
			}
			crash := errors.New("crash")
			r := c.recovery("n1")
			r.AfterStep = func(step string) error {
				if step == at {
					return crash
				}
				return nil
			}
			_, planned, err := Recover(context.Background(), r)
			if !errors.Is(err, crash) {
				t.Fatal(err)
			}
			if at != steps[3] {
				if err := c.tryStart("n1"); !errors.Is(err, ErrRecoveryInterrupted) {
					t.Fatalf("started: %v", err)
				}
				if s, err := InspectData(context.Background(), r.Dir); err != nil || !s.Recovering || s.LastIndex > recoveryGap {
					t.Fatalf("%+v, %v", s, err)
				}
			}
			_, incarnation, err := Recover(context.Background(), c.recovery("n1"))
			must(t, err)
			if incarnation != planned {
				t.Errorf("incarnation %d, planned was %d", incarnation, planned)
			}
			c.start("n1")
			c.propose(c.leader(), "e")
			if got := c.same(); len(got) != 5 {
				t.Fatalf("%q", got)
			}
			if s := c.nodes["n1"].Status(); s.AppliedIndex > 2*recoveryGap {
				t.Errorf("two gaps: %d", s.AppliedIndex)
			}
		})
	}
}

// As in an election, the recovery is refused when another survivor has newer entries.
func TestRecoveryRejectsPeerWithOlderData(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	l := c.leaderIs("n1")
	c.propose(l, "a")
	c.same()
	c.stop("n3")
	c.propose(c.leader(), "b")
	c.same()
	c.stop("n1")
	c.stop("n2")
	newest, err := InspectData(context.Background(), filepath.Join(c.dir, "n1"))
	must(t, err)
	foreign, superseded := newest, newest
	foreign.ClusterID[0]++
	superseded.Incarnation++
	r := c.recovery("n3")
	for _, refused := range []struct {
		report DataDirReport
		want   error
	}{{newest, ErrOtherPeerHasNewerData}, {foreign, ErrForeignData}, {superseded, ErrSuperseded}, {DataDirReport{ID: "n3"}, ErrInvalidChange}} {
		r.OtherSurvivors = []DataDirReport{refused.report}
		if _, _, err := Recover(context.Background(), r); !errors.Is(err, refused.want) {
			t.Errorf("%+v: %v, want %v", refused.report, err, refused.want)
		}
	}
	empty := c.recovery("n3")
	empty.Dir = t.TempDir()
	if _, _, err := Recover(context.Background(), empty); !errors.Is(err, ErrNothingToRecover) {
		t.Error(err)
	}
	if s, err := InspectData(context.Background(), r.Dir); err != nil || s.Recovering || s.Incarnation != 1 {
		t.Errorf("refused, and changed: %+v, %v", s, err)
	}
	r.OtherSurvivors, r.Force = []DataDirReport{newest}, true
	if _, _, err := Recover(context.Background(), r); err != nil {
		t.Error(err)
	}
	for _, x := range []struct {
		a, b DataDirReport
		want bool
	}{{DataDirReport{LastTerm: 2, LastIndex: 1}, DataDirReport{LastTerm: 1, LastIndex: 9}, true}, {DataDirReport{LastTerm: 1, LastIndex: 9}, DataDirReport{LastTerm: 2, LastIndex: 1}, false},
		{DataDirReport{LastTerm: 1, LastIndex: 2}, DataDirReport{LastTerm: 1, LastIndex: 1}, true}, {DataDirReport{LastTerm: 1, LastIndex: 1}, DataDirReport{LastTerm: 1, LastIndex: 1}, false}} {
		if x.a.IsNewerThan(x.b) != x.want {
			t.Errorf("%+v newer than %+v: %v", x.a, x.b, !x.want)
		}
	}
}

// A removed peer is recovered by mistake. The other peers continue without it. Their incarnation is
// lower now, and the recovered peer tells them so.
func TestSlowRecoveryOfRemovedPeerFencesNoMember(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	c.propose(c.leaderIs("n1"), "a")
	c.same()
	c.stop("n3")
	must(t, c.nodes["n1"].Remove(short(t), "n3"))
	c.propose(c.nodes["n1"], "b")
	c.same()
	_, _, err := Recover(context.Background(), c.recovery("n3"))
	must(t, err)
	c.stop("n2") // a peer without a leader is the one that a recovery can stop
	c.start("n3")
	n1 := c.nodes["n1"]
	n3 := c.nodes["n3"]
	eventually(t, "n3 has told n1", func() bool {
		conn, err := n3.mux.BulkConn(short(t), "n1")
		if err == nil {
			_, err = peerpb.NewPeerClient(conn).Admit(short(t), &peerpb.AdmitRequest{Id: "n3", Scope: n3.members.Scope()})
		}
		return err == nil || n1.Err() != nil
	})
	if n1.Err() != nil {
		t.Fatalf("n1 ended: %v", n1.Err())
	}
	c.start("n2")
	c.propose(n1, "c")
	eventually(t, "the problem is over", func() bool { return n1.Status().Problem == nil && c.nodes["n2"].Status().Problem == nil })
}

// A second recovery, for example after a wrong address, still finds the peers that the first one
// left behind.
func TestRepeatedRecoveriesFenceAllOldMembers(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	c.propose(c.leader(), "a")
	c.same()
	for _, id := range []string{"n1", "n2", "n3"} {
		c.stop(id)
	}
	wrong := c.recovery("n1")
	wrong.Address = "192.0.2.1:1"
	_, first, err := Recover(context.Background(), wrong)
	must(t, err)
	if _, second, err := Recover(context.Background(), c.recovery("n1")); err != nil || second <= first {
		t.Fatalf("%d after %d, %v", second, first, err)
	}
	c.start("n1")
	c.propose(c.leader(), "b")
	c.start("n2", "n3") // a majority of the old cluster
	for _, id := range []string{"n2", "n3"} {
		eventually(t, id+" is told", func() bool { return errors.Is(c.nodes[id].Err(), ErrSuperseded) })
		c.stop(id)
	}
}

// One peer was recovered by mistake while all were stopped. The others do not serve beside it, but keep
// their data: the cluster can go on from one of them.
func TestRecoveryInsteadOfAMistakenOne(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	c.propose(c.leader(), "a")
	c.same()
	for _, id := range []string{"n1", "n2", "n3"} {
		c.stop(id)
	}
	_, mistake, err := Recover(context.Background(), c.recovery("n1"))
	must(t, err)
	c.start("n1", "n2", "n3")
	for _, id := range []string{"n2", "n3"} {
		eventually(t, id+" is told", func() bool { return errors.Is(c.nodes[id].Err(), ErrSuperseded) })
		c.stop(id)
	}
	c.stop("n1")
	if report, err := InspectData(context.Background(), filepath.Join(c.dir, "n2")); err != nil || report.SupersededBy != mistake {
		t.Errorf("%+v, %v", report, err)
	}
	r := c.recovery("n2")
	r.AllowSuperseded = true
	if _, incarnation, err := Recover(context.Background(), r); err != nil || incarnation <= mistake {
		t.Fatalf("incarnation %d after %d, %v", incarnation, mistake, err)
	}
	c.start("n2")
	l := c.leader()
	c.propose(l, "b")
	for _, id := range []string{"n1", "n3"} { // each with an empty directory
		must(t, os.RemoveAll(filepath.Join(c.dir, id)))
		must(t, l.AddLearner(short(t), id, c.address(id)))
		c.start(id)
		c.promoted(l, id)
	}
	if got := c.same(); len(got) != 2 || got[0] != "a" || got[1] != "b" {
		t.Errorf("%q", got)
	}
}

// A peer that has joined but has received nothing cannot be recovered.
func TestNothingToRecoverFromAnEmptyLearner(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1")
	c.startAll()
	c.propose(c.leader(), "a")
	must(t, c.nodes["n1"].AddLearner(short(t), "n2", c.joiner("n2")))
	started := make(chan struct{})
	c.tune = func(_ string, cfg *Config) {
		cfg.afterMarker = func(ctx context.Context, p peerpb.Phase) error {
			if p == peerpb.Phase_PHASE_STARTED {
				close(started)
				<-ctx.Done()
			}
			return ctx.Err()
		}
	}
	c.start("n2")
	<-started
	c.stop("n2")
	if _, _, err := Recover(context.Background(), c.recovery("n2")); !errors.Is(err, ErrNothingToRecover) {
		t.Error(err)
	}
}

// A peer's newest entry may be only in its snapshot, as after an install. The running peer and its
// data directory must then report the same last term, because recoveries depend on it.
func TestLastTermIsOfTheLastEntry(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2")
	c.startAll()
	c.propose(c.leader(), "a")
	c.same()
	c.stop("n1")
	c.stop("n2")
	// Recover leaves a snapshot and an empty log.
	_, _, err := Recover(context.Background(), c.recovery("n1"))
	must(t, err)
	want, err := InspectData(context.Background(), filepath.Join(c.dir, "n1"))
	must(t, err)
	c.tune = func(_ string, cfg *Config) { cfg.Timing.Heartbeat, cfg.Timing.Election = time.Hour, time.Hour }
	c.start("n1")
	if s := c.nodes["n1"].Status(); s.LastIndex != want.LastIndex || s.LastTerm != want.LastTerm || want.LastTerm == 0 {
		t.Errorf("it says entry %d of term %d, and holds entry %d of term %d", s.LastIndex, s.LastTerm, want.LastIndex, want.LastTerm)
	}
}

// Two survivors were recovered, one of them by mistake. Neither accepts the other as a member. A
// peer that was added before it came back with its old data stops no other peer.
func TestTwoRecoveredSurvivors(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	c.propose(c.leader(), "a")
	c.same()
	incarnations := map[string]uint64{}
	for _, id := range []string{"n1", "n2", "n3"} {
		c.stop(id)
	}
	for _, id := range []string{"n1", "n2"} {
		_, incarnation, err := Recover(context.Background(), c.recovery(id))
		must(t, err)
		incarnations[id] = incarnation
	}
	good, other := "n1", "n2" // the worse case: the other peer has the higher incarnation
	if incarnations[good] > incarnations[other] {
		good, other = other, good
	}
	c.start(good, other)
	l, o := c.nodes[good], c.nodes[other]
	eventually(t, "both to lead", func() bool { return l.isLeader() && o.isLeader() })
	c.propose(l, "acknowledged")
	for _, pair := range [][2]*Node{{l, o}, {o, l}} {
		if err := pair[0].AddLearner(short(t), pair[1].cfg.ID, c.address(pair[1].cfg.ID)); !errors.Is(err, ErrForeignData) {
			t.Errorf("%s was added to the cluster of %s: %v", pair[1].cfg.ID, pair[0].cfg.ID, err)
		}
	}
	c.stop(other)
	must(t, l.AddLearner(short(t), other, c.address(other)))
	c.start(other)
	o = c.nodes[other]
	eventually(t, "the other one to lead itself", o.isLeader)
	for range 3 { // the message that the other peer sends at each look
		conn, err := o.mux.BulkConn(short(t), good)
		must(t, err)
		resp, err := peerpb.NewPeerClient(conn).Admit(short(t), &peerpb.AdmitRequest{Id: other, Scope: o.members.Scope()})
		if err != nil || resp.GetVerdict() != peerpb.AdmitResponse_VERDICT_FOREIGN {
			t.Fatalf("%v, %v", resp, err)
		}
	}
	c.propose(l, "more")
	if l.Err() != nil || o.Err() != nil {
		t.Errorf("ended: %v, %v", l.Err(), o.Err())
	}
}

// A majority is lost. One survivor still runs without a leader while another one is recovered. The
// first one stops when it learns of the recovery, however long it had a leader before.
func TestRecoveryFencesRunningOldPeer(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = func(_ string, cfg *Config) { cfg.Timing.StableAfter = time.Millisecond }
	c.startAll()
	c.propose(c.leader(), "a")
	c.same()
	n := c.nodes["n3"]
	eventually(t, "a settled cluster", func() bool { return n.members.IsStable() })
	c.stop("n1")
	c.stop("n2")
	eventually(t, "a peer that has long had no leader", func() bool { return !n.members.IsStable() })
	_, _, err := Recover(context.Background(), c.recovery("n1"))
	must(t, err)
	c.start("n1")
	eventually(t, "the end of the peer that ran on", func() bool { return errors.Is(n.Err(), ErrSuperseded) })
}

// A voter that was down is recovered by mistake, while the other two serve. They continue, even
// after a restart, and raise an alarm.
func TestSlowMistakenRecoveryDoesNotFenceMajority(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = func(_ string, cfg *Config) { cfg.Timing.StableAfter = time.Millisecond }
	c.startAll()
	c.propose(c.leader(), "a")
	c.same()
	c.stop("n3")
	c.propose(c.leader(), "b")
	eventually(t, "a settled cluster", func() bool { return c.nodes["n1"].members.IsStable() && c.nodes["n2"].members.IsStable() })
	_, _, err := Recover(context.Background(), c.recovery("n3"))
	must(t, err)
	c.start("n3")
	apart := func(id string) func() bool {
		return func() bool {
			return slices.ContainsFunc(c.nodes[id].Status().Alarms, func(a Alarm) bool { return a.Kind == alarm.PeerSplitBrain && strings.Contains(a.Detail, "n3") })
		}
	}
	eventually(t, "the alarm of n1", apart("n1"))
	eventually(t, "the alarm of n2", apart("n2"))
	c.tune = nil // n1 has recorded the other incarnation on its disk
	c.stop("n1")
	c.start("n1")
	eventually(t, "the alarm after a restart", apart("n1"))
	c.stop("n3")
	c.propose(c.leader(), "c")
	c.same()
	eventually(t, "the end of the alarm", func() bool { return !apart("n1")() && !apart("n2")() })
}
