package nemesis

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
)

const (
	// minRolledBackEntries is the smallest number of log entries that a restore takes back.
	minRolledBackEntries = 150
	// maxKillDelay is the latest time after the confirmation of a restore at which the leader is
	// killed. A restore takes about as long.
	maxKillDelay = 400 * time.Millisecond
	// restoreTimeout is how long an operator waits for a restore before the next attempt.
	restoreTimeout = 15 * time.Second
)

// restoreNemeses return the whole cluster to a state in the archive, under load. They are not for soaks,
// because the data of the usual workloads would be lost.
func restoreNemeses() []Nemesis {
	archived := func(o *harness.Options) {
		o.Args = append(o.Args, "--archive", "file://"+filepath.Join(o.Dir, "archive"))
	}
	workloads := []string{"restored"}
	return []Nemesis{
		{
			Name:      "restore-live",
			About:     "the running cluster is restored from the archive",
			Workloads: workloads,
			Prepare:   archived,
			Inject: func(ctx context.Context, t *Target) (Fault, error) {
				plan, err := t.planRestore(ctx)
				if err != nil {
					return Fault{}, err
				}
				done, err := t.restore(ctx, t.Operator, plan)
				return Fault{
					Description: fmt.Sprintf("restored to %d at %d", plan.Index, done.RestoredAtIndex),
					Running:     t.peers(),
					Check:       t.checkRestoreIdempotent(done),
				}, err
			},
		},
		{
			Name:      "restore-live-kill",
			About:     "the running cluster is restored from the archive, and its leader killed meanwhile",
			Workloads: workloads,
			Prepare:   archived,
			Inject:    killLeaderDuringRestore,
		},
	}
}

// killLeaderDuringRestore kills the leader at a random moment of a restore. The leader may be the peer that
// restores. The other peers complete the restore.
func killLeaderDuringRestore(ctx context.Context, t *Target) (Fault, error) {
	plan, err := t.planRestore(ctx)
	if err != nil {
		return Fault{}, err
	}
	leader, err := t.Leader(ctx)
	if err != nil {
		return Fault{}, err
	}
	first, closing, err := t.Client(ctx, harness.SuperuserPath, t.voters()[0])
	if err != nil {
		return Fault{}, err
	}
	defer closing()
	var done types.RestorePlan
	over := make(chan error, 1)
	go func() {
		var err error
		done, err = t.restore(ctx, first, plan)
		over <- err
	}()
	after := time.Duration(t.Random.Int64N(int64(maxKillDelay)))
	time.Sleep(after)
	when := "under way"
	if len(over) > 0 {
		when = "over"
	}
	killed := killAll(t.Peer(leader))
	err = errors.Join(<-over, killed)
	return Fault{
		Description: fmt.Sprintf("restored to %d at %d; killed %s after the confirmation, when it was %s: %s",
			plan.Index, done.RestoredAtIndex, after.Round(time.Millisecond), when, harness.PeerName(leader)),
		Silenced: []int{leader},
		Running:  t.peers(leader),
		Check:    t.checkRestoreIdempotent(done),
		Undo:     func(context.Context) error { return startAll(t.Peer(leader)) },
	}, err
}

// planRestore plans a restore to an index that clients had reached some time ago. In one of three cases,
// it chooses an index that an earlier restore has taken back.
func (t *Target) planRestore(ctx context.Context) (plan types.RestorePlan, err error) {
	then, _, err := t.applied(ctx)
	if err != nil {
		return plan, err
	}
	if t.lastRestore.at > 0 && t.Random.IntN(3) == 0 {
		then = t.lastRestore.from + t.Random.Uint64N(t.lastRestore.at-t.lastRestore.from)
	}
	err = harness.Poll(ctx, func() error {
		switch now, shipped, err := t.applied(ctx); {
		case err != nil:
			return err
		case shipped < then:
			return fmt.Errorf("the archive goes to index %d, not to %d", shipped, then)
		case now < then+minRolledBackEntries:
			return fmt.Errorf("clients are at index %d, and a restore is to go back to %d", now, then)
		}
		return nil
	})
	if err != nil {
		return plan, err
	}
	err = harness.Poll(ctx, func() error {
		plan, err = t.Operator.RestoreArchive(ctx, types.RestoreArchiveRequest{Index: then}, nil)
		return err
	})
	return plan, err
}

// applied returns the highest index that a peer has applied, and the highest index in the archive.
func (t *Target) applied(ctx context.Context) (index, shipped uint64, err error) {
	limit, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	s, err := t.Operator.Status(limit)
	if err != nil {
		return 0, 0, err
	}
	for _, p := range s.Peers {
		index = max(index, p.AppliedIndex)
		if p.Archive != nil {
			shipped = max(shipped, p.Archive.ShippedIndex)
		}
	}
	return index, shipped, nil
}

// restore carries out a plan. It is recorded as one operation, even with several attempts. The
// first attempt asks one peer, which may be killed. Later attempts ask any peer.
func (t *Target) restore(
	ctx context.Context, ask *client.Client, plan types.RestorePlan,
) (done types.RestorePlan, err error) {
	limit := 5 * time.Second
	t.Recorder.Do(history.Op{
		Workload: OperatorWorkload,
		F:        "restore",
		Peer:     history.AnyPeer,
		In:       strconv.FormatUint(plan.Index, 10),
	}, func(op *history.Op) {
		err = harness.Poll(ctx, func() (err error) {
			done, err = confirmRestore(ctx, ask, plan, limit)
			ask, limit = t.Operator, restoreTimeout
			return err
		})
		if err != nil {
			op.Outcome, op.Error = history.Unknown, err.Error()
			return
		}
		op.Outcome, op.Index = history.OK, done.RestoredAtIndex
		t.lastRestore.from, t.lastRestore.at = plan.Index, done.RestoredAtIndex
	})
	return done, err
}

func confirmRestore(
	ctx context.Context, ask *client.Client, plan types.RestorePlan, limit time.Duration,
) (types.RestorePlan, error) {
	limited, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	return ask.RestoreArchive(limited, types.RestoreArchiveRequest{Confirm: plan.Code}, nil)
}

// checkRestoreIdempotent returns a check that repeats the confirmation, as after a lost answer. The second
// confirmation must change nothing.
func (t *Target) checkRestoreIdempotent(done types.RestorePlan) func(context.Context) error {
	return func(ctx context.Context) error {
		limit, cancel := context.WithTimeout(ctx, 30*time.Second)
		defer cancel()
		return harness.Poll(limit, func() error {
			again, err := confirmRestore(limit, t.Operator, done, restoreTimeout)
			if err == nil && again.RestoredAtIndex != done.RestoredAtIndex {
				cancel()
				err = fmt.Errorf("restored at index %d, and under the same code again at %d",
					done.RestoredAtIndex, again.RestoredAtIndex)
			}
			return err
		})
	}
}
