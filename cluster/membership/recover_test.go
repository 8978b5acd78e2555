package membership_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
	"github.com/spike-ha/spike-ha/cluster/membership"
)

// recoverOptions returns the parameters for recovering the stopped peer id.
func recoverOptions(c *clustertest.Cluster, id string) cluster.RecoverOptions {
	return cluster.RecoverOptions{
		Dir:          filepath.Join(c.Dir, id),
		Address:      c.Address(id),
		StateMachine: &journal.FSM{},
		Logger:       testkit.Logger(id),
	}
}

// Two of three peers are permanently lost. The third one is recovered, has all its data, and takes
// the others back as empty learners. A lost peer that comes back with its old data learns that it
// was left behind. This also holds when the two peers are a majority of the old cluster and have
// elected a leader.
func TestRecoverAfterLosingTheMajority(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.Propose(c.Leader(), "b")
	c.WaitInSync()
	old, _, _ := c.Nodes["n1"].Identity()
	for _, id := range []string{"n1", "n2", "n3"} {
		c.Stop(id)
	}
	report, err := cluster.InspectDataDir(context.Background(), filepath.Join(c.Dir, "n1"))
	must(t, err)
	if report.ID != "n1" || report.ClusterID != old || report.Incarnation != 1 || len(report.Members) != 3 ||
		report.LastIndex == 0 {
		t.Fatalf("%+v", report)
	}
	dry := recoverOptions(c, "n1")
	dry.DryRun = true
	_, _, err = cluster.Recover(context.Background(), dry)
	must(t, err)
	if again, err := cluster.InspectDataDir(context.Background(), dry.Dir); err != nil || again.Incarnation != 1 ||
		again.Recovering || again.LastIndex != report.LastIndex {
		t.Fatalf("a dry run changed something: %+v, %v", again, err)
	}
	before, incarnation, err := cluster.Recover(context.Background(), recoverOptions(c, "n1"))
	must(t, err)
	if incarnation <= 1 || before.LastIndex != report.LastIndex {
		t.Fatalf("%+v, %d", before, incarnation)
	}
	if _, again, err := cluster.Recover(context.Background(), recoverOptions(c, "n1")); err != nil ||
		again != incarnation {
		t.Fatalf("once more: %d, %v", again, err)
	}
	c.Start("n1")
	l := c.Leader()
	c.Propose(l, "c")
	if s := l.Status(); s.Incarnation != incarnation || s.ClusterID != old || len(s.Members) != 1 ||
		s.AppliedIndex <= report.LastIndex+membership.RecoveryIndexGap {
		t.Errorf("%+v", s)
	}
	if got := c.WaitInSync(); len(got) != 3 || got[0] != "a" || got[2] != "c" {
		t.Fatalf("%q", got)
	}

	// The lost peers come back. Each one stops, and does not start again.
	c.Start("n2", "n3")
	for _, id := range []string{"n2", "n3"} {
		n := c.Nodes[id]
		eventually(t, id+" is told", func() bool {
			select {
			case <-n.Done():
				return true
			default:
				return false
			}
		})
		if !errors.Is(n.Err(), cluster.ErrIncarnationSuperseded) {
			t.Errorf("%s ended with %v", id, n.Err())
		}
		delete(c.Nodes, id)
		if err := c.TryStart(id); !errors.Is(err, cluster.ErrIncarnationSuperseded) {
			t.Errorf("%s started again: %v", id, err)
		}
		if _, _, err := cluster.Recover(context.Background(), recoverOptions(c, id)); !errors.Is(err,
			cluster.ErrIncarnationSuperseded) {
			t.Errorf("%s recovered: %v", id, err)
		}
	}
	for _, id := range []string{"n2", "n3"} {
		must(t, os.RemoveAll(filepath.Join(c.Dir, id)))
		must(t, l.AddLearner(clustertest.Context(t), id, c.Address(id)))
		c.Start(id)
		promote(c, l, id)
	}
	c.Propose(c.Leader(), "d")
	c.WaitInSync()
}

// The survivor of a lost majority takes the lost peers back one by one, in any order. An empty peer
// does not wait for the others.
func TestLostPeersComeBackOneByOne(t *testing.T) {
	t.Parallel()
	for _, id := range []string{"n1", "n2"} {
		t.Run(id, func(t *testing.T) {
			t.Parallel()
			c := clustertest.New(t, "n1", "n2", "n3")
			c.StartAll()
			c.Propose(c.Leader(), "a")
			c.WaitInSync()
			for _, id := range []string{"n1", "n2", "n3"} {
				c.Stop(id)
			}
			must(t, os.RemoveAll(filepath.Join(c.Dir, id)))
			_, _, err := cluster.Recover(context.Background(), recoverOptions(c, "n3"))
			must(t, err)
			c.Start("n3")
			l := c.Leader()
			c.Start(id)
			must(t, l.AddLearner(clustertest.Context(t), id, c.Address(id)))
			promote(c, l, id)
			c.Propose(l, "b")
			c.WaitInSync()
		})
	}
}

// After a crash at any step of a recovery, the peer does not start. A repeated call completes the
// recovery with the same incarnation.
func TestRecoverySurvivesACrashAtEachStep(t *testing.T) {
	t.Parallel()
	steps := []string{
		"mark the start of the recovery", "write the recovery snapshot",
		"delete the old log", "record the new incarnation",
	}
	for _, at := range steps {
		t.Run(at, func(t *testing.T) {
			t.Parallel()
			c := clustertest.New(t, "n1", "n2", "n3")
			// The limit is small, so that there is a snapshot at the beginning.
			c.Configure = func(_ string, cfg *cluster.Config) { cfg.SnapshotAfterLogBytes = 200 }
			c.StartAll()
			for _, s := range []string{"a", "b", "c", "d"} {
				c.Propose(c.Leader(), s)
			}
			c.WaitInSync()
			for _, id := range []string{"n1", "n2", "n3"} {
				c.Stop(id)
			}
			crash := errors.New("crash")
			r := recoverOptions(c, "n1")
			r.AfterStepHook = func(step string) error {
				if step == at {
					return crash
				}
				return nil
			}
			_, planned, err := cluster.Recover(context.Background(), r)
			if !errors.Is(err, crash) {
				t.Fatal(err)
			}
			if at != steps[3] {
				if err := c.TryStart("n1"); !errors.Is(err, cluster.ErrRecoveryInterrupted) {
					t.Fatalf("started: %v", err)
				}
				if s, err := cluster.InspectDataDir(context.Background(), r.Dir); err != nil || !s.Recovering ||
					s.LastIndex > membership.RecoveryIndexGap {
					t.Fatalf("%+v, %v", s, err)
				}
			}
			_, incarnation, err := cluster.Recover(context.Background(), recoverOptions(c, "n1"))
			must(t, err)
			if incarnation != planned {
				t.Errorf("incarnation %d, planned was %d", incarnation, planned)
			}
			c.Start("n1")
			c.Propose(c.Leader(), "e")
			if got := c.WaitInSync(); len(got) != 5 {
				t.Fatalf("%q", got)
			}
			if s := c.Nodes["n1"].Status(); s.AppliedIndex > 2*membership.RecoveryIndexGap {
				t.Errorf("two gaps: %d", s.AppliedIndex)
			}
		})
	}
}

// As in an election, the recovery is refused when another survivor has newer entries.
func TestRecoveryRejectsPeerWithOlderData(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	l := makeLeader(c, "n1")
	c.Propose(l, "a")
	c.WaitInSync()
	c.Stop("n3")
	c.Propose(c.Leader(), "b")
	c.WaitInSync()
	c.Stop("n1")
	c.Stop("n2")
	newest, err := cluster.InspectDataDir(context.Background(), filepath.Join(c.Dir, "n1"))
	must(t, err)
	foreign, superseded := newest, newest
	foreign.ClusterID[0]++
	superseded.Incarnation++
	r := recoverOptions(c, "n3")
	for _, refused := range []struct {
		report cluster.DataDirReport
		want   error
	}{
		{newest, cluster.ErrOtherPeerHasNewerData},
		{foreign, cluster.ErrForeignData},
		{superseded, cluster.ErrIncarnationSuperseded},
		{cluster.DataDirReport{ID: "n3"}, cluster.ErrInvalidChange},
	} {
		r.OtherSurvivors = []cluster.DataDirReport{refused.report}
		if _, _, err := cluster.Recover(context.Background(), r); !errors.Is(err, refused.want) {
			t.Errorf("%+v: %v, want %v", refused.report, err, refused.want)
		}
	}
	empty := recoverOptions(c, "n3")
	empty.Dir = t.TempDir()
	if _, _, err := cluster.Recover(context.Background(), empty); !errors.Is(err, cluster.ErrNothingToRecover) {
		t.Error(err)
	}
	if s, err := cluster.InspectDataDir(context.Background(), r.Dir); err != nil || s.Recovering || s.Incarnation != 1 {
		t.Errorf("refused, and changed: %+v, %v", s, err)
	}
	r.OtherSurvivors, r.Force = []cluster.DataDirReport{newest}, true
	if _, _, err := cluster.Recover(context.Background(), r); err != nil {
		t.Error(err)
	}
	for _, x := range []struct {
		a, b cluster.DataDirReport
		want bool
	}{
		{cluster.DataDirReport{LastTerm: 2, LastIndex: 1}, cluster.DataDirReport{LastTerm: 1, LastIndex: 9}, true},
		{cluster.DataDirReport{LastTerm: 1, LastIndex: 9}, cluster.DataDirReport{LastTerm: 2, LastIndex: 1}, false},
		{cluster.DataDirReport{LastTerm: 1, LastIndex: 2}, cluster.DataDirReport{LastTerm: 1, LastIndex: 1}, true},
		{cluster.DataDirReport{LastTerm: 1, LastIndex: 1}, cluster.DataDirReport{LastTerm: 1, LastIndex: 1}, false},
	} {
		if x.a.IsNewerThan(x.b) != x.want {
			t.Errorf("%+v newer than %+v: %v", x.a, x.b, !x.want)
		}
	}
}

// A removed peer is recovered by mistake. The other peers continue without it. Their incarnation is
// lower now, and the recovered peer tells them so.
func TestSlowRecoveryOfRemovedPeerFencesNoMember(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Propose(makeLeader(c, "n1"), "a")
	c.WaitInSync()
	c.Stop("n3")
	must(t, c.Nodes["n1"].Remove(clustertest.Context(t), "n3"))
	c.Propose(c.Nodes["n1"], "b")
	c.WaitInSync()
	_, _, err := cluster.Recover(context.Background(), recoverOptions(c, "n3"))
	must(t, err)
	c.Stop("n2") // a peer without a leader is the one that a recovery can stop
	c.Start("n3")
	n1 := c.Nodes["n1"]
	n3 := c.Nodes["n3"]
	eventually(t, "n3 has told n1", func() bool {
		conn, err := n3.Membership().Mux().BulkConn(clustertest.Context(t), "n1")
		if err == nil {
			_, err = peerpb.NewPeerClient(conn).Admit(clustertest.Context(t),
				&peerpb.AdmitRequest{Id: "n3", Scope: n3.Membership().ClusterScope()})
		}
		return err == nil || n1.Err() != nil
	})
	if n1.Err() != nil {
		t.Fatalf("n1 ended: %v", n1.Err())
	}
	c.Start("n2")
	c.Propose(n1, "c")
	eventually(t, "the problem is over", func() bool {
		return n1.Status().Problem == nil && c.Nodes["n2"].Status().Problem == nil
	})
}

// A second recovery, for example after a wrong address, still finds the peers that the first one
// left behind.
func TestRepeatedRecoveriesFenceAllOldMembers(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.WaitInSync()
	for _, id := range []string{"n1", "n2", "n3"} {
		c.Stop(id)
	}
	wrong := recoverOptions(c, "n1")
	wrong.Address = "192.0.2.1:1"
	_, first, err := cluster.Recover(context.Background(), wrong)
	must(t, err)
	if _, second, err := cluster.Recover(context.Background(), recoverOptions(c, "n1")); err != nil || second <= first {
		t.Fatalf("%d after %d, %v", second, first, err)
	}
	c.Start("n1")
	c.Propose(c.Leader(), "b")
	c.Start("n2", "n3") // a majority of the old cluster
	for _, id := range []string{"n2", "n3"} {
		eventually(t, id+" is told", func() bool {
			return errors.Is(c.Nodes[id].Err(), cluster.ErrIncarnationSuperseded)
		})
		c.Stop(id)
	}
}

// One peer was recovered by mistake while all were stopped. The others do not serve beside it, but keep
// their data: the cluster can go on from one of them.
func TestRecoveryInsteadOfAMistakenOne(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.WaitInSync()
	for _, id := range []string{"n1", "n2", "n3"} {
		c.Stop(id)
	}
	_, mistake, err := cluster.Recover(context.Background(), recoverOptions(c, "n1"))
	must(t, err)
	c.Start("n1", "n2", "n3")
	for _, id := range []string{"n2", "n3"} {
		eventually(t, id+" is told", func() bool {
			return errors.Is(c.Nodes[id].Err(), cluster.ErrIncarnationSuperseded)
		})
		c.Stop(id)
	}
	c.Stop("n1")
	if report, err := cluster.InspectDataDir(context.Background(), filepath.Join(c.Dir, "n2")); err != nil ||
		report.SupersededByIncarnation != mistake {
		t.Errorf("%+v, %v", report, err)
	}
	r := recoverOptions(c, "n2")
	r.AllowSuperseded = true
	if _, incarnation, err := cluster.Recover(context.Background(), r); err != nil || incarnation <= mistake {
		t.Fatalf("incarnation %d after %d, %v", incarnation, mistake, err)
	}
	c.Start("n2")
	l := c.Leader()
	c.Propose(l, "b")
	for _, id := range []string{"n1", "n3"} { // each with an empty directory
		must(t, os.RemoveAll(filepath.Join(c.Dir, id)))
		must(t, l.AddLearner(clustertest.Context(t), id, c.Address(id)))
		c.Start(id)
		promote(c, l, id)
	}
	if got := c.WaitInSync(); len(got) != 2 || got[0] != "a" || got[1] != "b" {
		t.Errorf("%q", got)
	}
}

// A peer that has joined but has received nothing cannot be recovered.
func TestNothingToRecoverFromAnEmptyLearner(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1")
	c.StartAll()
	c.Propose(c.Leader(), "a")
	must(t, c.Nodes["n1"].AddLearner(clustertest.Context(t), "n2", c.NewAddress("n2")))
	started := make(chan struct{})
	c.Configure = func(_ string, cfg *cluster.Config) {
		cfg.AfterDataDirMarkerWrite = func(ctx context.Context, p peerpb.Phase) error {
			if p == peerpb.Phase_PHASE_STARTED {
				close(started)
				<-ctx.Done()
			}
			return ctx.Err()
		}
	}
	c.Start("n2")
	<-started
	c.Stop("n2")
	if _, _, err := cluster.Recover(context.Background(), recoverOptions(c, "n2")); !errors.Is(err,
		cluster.ErrNothingToRecover) {
		t.Error(err)
	}
}

// A peer's newest entry may be only in its snapshot, as after an install. The running peer and its
// data directory must then report the same last term, because recoveries depend on it.
func TestLastTermIsOfTheLastEntry(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2")
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.WaitInSync()
	c.Stop("n1")
	c.Stop("n2")
	// Recover leaves a snapshot and an empty log.
	_, _, err := cluster.Recover(context.Background(), recoverOptions(c, "n1"))
	must(t, err)
	want, err := cluster.InspectDataDir(context.Background(), filepath.Join(c.Dir, "n1"))
	must(t, err)
	c.Configure = func(_ string, cfg *cluster.Config) {
		cfg.Timing.HeartbeatTimeout, cfg.Timing.ElectionTimeout = time.Hour, time.Hour
	}
	c.Start("n1")
	if s := c.Nodes["n1"].Status(); s.LastIndex != want.LastIndex || s.LastTerm != want.LastTerm || want.LastTerm == 0 {
		t.Errorf("it says entry %d of term %d, and holds entry %d of term %d",
			s.LastIndex, s.LastTerm, want.LastIndex, want.LastTerm)
	}
}

// Two survivors were recovered, one of them by mistake. Neither accepts the other as a member. A
// peer that was added before it came back with its old data stops no other peer.
func TestTwoRecoveredSurvivors(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.WaitInSync()
	incarnations := map[string]uint64{}
	for _, id := range []string{"n1", "n2", "n3"} {
		c.Stop(id)
	}
	for _, id := range []string{"n1", "n2"} {
		_, incarnation, err := cluster.Recover(context.Background(), recoverOptions(c, id))
		must(t, err)
		incarnations[id] = incarnation
	}
	good, other := "n1", "n2" // the worse case: the other peer has the higher incarnation
	if incarnations[good] > incarnations[other] {
		good, other = other, good
	}
	c.Start(good, other)
	l, o := c.Nodes[good], c.Nodes[other]
	eventually(t, "both to lead", func() bool { return isLeader(l) && isLeader(o) })
	c.Propose(l, "acknowledged")
	for _, pair := range [][2]*cluster.Node{{l, o}, {o, l}} {
		if err := pair[0].AddLearner(clustertest.Context(t), pair[1].ID(), c.Address(pair[1].ID())); !errors.Is(err,
			cluster.ErrForeignData) {
			t.Errorf("%s was added to the cluster of %s: %v", pair[1].ID(), pair[0].ID(), err)
		}
	}
	c.Stop(other)
	must(t, l.AddLearner(clustertest.Context(t), other, c.Address(other)))
	c.Start(other)
	o = c.Nodes[other]
	eventually(t, "the other one to lead itself", func() bool { return isLeader(o) })
	for range 3 { // the message that the other peer sends at each look
		conn, err := o.Membership().Mux().BulkConn(clustertest.Context(t), good)
		must(t, err)
		resp, err := peerpb.NewPeerClient(conn).Admit(clustertest.Context(t),
			&peerpb.AdmitRequest{Id: other, Scope: o.Membership().ClusterScope()})
		if err != nil || resp.GetVerdict() != peerpb.AdmitResponse_VERDICT_FOREIGN {
			t.Fatalf("%v, %v", resp, err)
		}
	}
	c.Propose(l, "more")
	if l.Err() != nil || o.Err() != nil {
		t.Errorf("ended: %v, %v", l.Err(), o.Err())
	}
}

// A majority is lost. One survivor still runs without a leader while another one is recovered. The
// first one stops when it learns of the recovery, however long it had a leader before.
func TestRecoveryFencesRunningOldPeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(_ string, cfg *cluster.Config) { cfg.Timing.StableLeaderAfter = time.Millisecond }
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.WaitInSync()
	n := c.Nodes["n3"]
	eventually(t, "a settled cluster", func() bool { return n.Membership().HasHadStableLeader() })
	c.Stop("n1")
	c.Stop("n2")
	eventually(t, "a peer that has long had no leader", func() bool { return !n.Membership().HasHadStableLeader() })
	_, _, err := cluster.Recover(context.Background(), recoverOptions(c, "n1"))
	must(t, err)
	c.Start("n1")
	eventually(t, "the end of the peer that ran on", func() bool {
		return errors.Is(n.Err(), cluster.ErrIncarnationSuperseded)
	})
}

// A voter that was down is recovered by mistake, while the other two serve. They continue, even
// after a restart, and raise an alarm.
func TestSlowMistakenRecoveryDoesNotFenceMajority(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(_ string, cfg *cluster.Config) { cfg.Timing.StableLeaderAfter = time.Millisecond }
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.WaitInSync()
	c.Stop("n3")
	c.Propose(c.Leader(), "b")
	eventually(t, "a settled cluster", func() bool {
		return c.Nodes["n1"].Membership().HasHadStableLeader() && c.Nodes["n2"].Membership().HasHadStableLeader()
	})
	_, _, err := cluster.Recover(context.Background(), recoverOptions(c, "n3"))
	must(t, err)
	c.Start("n3")
	apart := func(id string) func() bool {
		return func() bool {
			return slices.ContainsFunc(c.Nodes[id].Status().Alarms, func(a cluster.Alarm) bool {
				return a.Kind == alarm.PeerSplitBrain && strings.Contains(a.Detail, "n3")
			})
		}
	}
	eventually(t, "the alarm of n1", apart("n1"))
	eventually(t, "the alarm of n2", apart("n2"))
	c.Configure = nil // n1 has recorded the other incarnation on its disk
	c.Stop("n1")
	c.Start("n1")
	eventually(t, "the alarm after a restart", apart("n1"))
	c.Stop("n3")
	c.Propose(c.Leader(), "c")
	c.WaitInSync()
	eventually(t, "the end of the alarm", func() bool { return !apart("n1")() && !apart("n2")() })
}
