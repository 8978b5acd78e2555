package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
	"github.com/spike-ha/spike-ha/tests/jepsen/nemesis"
	"github.com/spike-ha/spike-ha/tests/jepsen/report"
)

// needsFault reports whether an attack that has lasted so long must go on. Each attack needs one fault
// at least, even if attempts that failed have used up its time.
func (r *run) needsFault(lasted time.Duration) bool {
	if r.nemesis.Faults > 0 {
		return len(r.faults) < r.nemesis.Faults
	}
	return len(r.faults) == 0 || lasted < r.spec.Duration
}

// attack causes one fault after the other until the run is long enough. The time in which the
// workloads were set up does not count: on a busy machine, it can be longer than the attack.
func (r *run) attack(ctx context.Context) {
	nem, begin := r.nemesis, r.recorder.Now()
	defer func() { r.attackDuration = r.recorder.Now() - begin }()
	for failed := 0; r.needsFault(r.recorder.Now()-begin) && ctx.Err() == nil; {
		wait.Sleep(ctx, time.Second+time.Duration(r.target.Random.IntN(1000))*time.Millisecond)
		limit, cancel := context.WithTimeout(ctx, startTimeout)
		f := report.Fault{Nemesis: nem.Name, Begin: r.recorder.Now()}
		harm, err := nem.Inject(limit, r.target)
		cancel()
		if err != nil {
			failed++
			if harm.Undo != nil {
				_ = harm.Undo(ctx)
			}
			_ = r.target.Revive()
			problem := fmt.Sprintf("at %s %s could not be done: %v", f.Begin.Round(time.Millisecond), nem.Name, err)
			// On a busy machine, an election can take the time that an operation of the nemesis has.
			// What the cluster itself owes is checked: it must answer again.
			if err := r.awaitRecovery(ctx, r.recorder.Now()); err != nil {
				r.violations = append(r.violations, fmt.Sprintf("%s; afterwards: %v", problem, err))
				return
			}
			if failed == maxFailedFaultStarts {
				r.problems = append(r.problems, problem)
				return
			}
			continue
		}
		f.What, f.Done = harm.Description, r.recorder.Now()
		hold := nem.MinDuration
		if hold == 0 {
			hold = 3*time.Second + time.Duration(r.target.Random.IntN(2000))*time.Millisecond
		}
		wait.Sleep(ctx, hold)
		r.awaitHealthyPeers(ctx, f.Done, harm.Running)
		f.End = r.recorder.Now()
		r.checkFaultEffect(&f, harm)
		r.checkAndUndo(ctx, f, harm)
		healed := r.recorder.Now()
		if err := r.awaitRecovery(ctx, healed); err != nil {
			r.violations = append(r.violations,
				fmt.Sprintf("after the fault at %s (%s) was over: %v", f.Begin.Round(time.Millisecond), f.What, err))
			f.Recovered = r.recorder.Now()
			r.faults = append(r.faults, f)
			return
		}
		f.Recovered = r.recorder.Now()
		if harm.CheckAfter != nil {
			limit, cancel := context.WithTimeout(ctx, startTimeout)
			if err := harm.CheckAfter(limit); err != nil {
				r.violations = append(r.violations,
					fmt.Sprintf("after the fault at %s (%s) was over: %v",
						f.Begin.Round(time.Millisecond), f.What, err))
			}
			cancel()
		}
		r.faults = append(r.faults, f)
		for _, i := range slices.Concat(harm.Silenced, harm.Excused) {
			r.silencedTime[i] += f.Recovered - f.Begin
		}
	}
}

// checkAndUndo makes the checks during a fault, ends the fault, and verifies that it had an effect.
func (r *run) checkAndUndo(ctx context.Context, f report.Fault, harm nemesis.Fault) {
	if harm.Check != nil {
		if err := harm.Check(ctx); err != nil {
			r.violations = append(r.violations,
				fmt.Sprintf("during the fault at %s (%s): %v", f.Begin.Round(time.Millisecond), f.What, err))
		}
	}
	if harm.Undo != nil {
		limit, cancel := context.WithTimeout(ctx, startTimeout)
		if err := harm.Undo(limit); err != nil {
			r.problems = append(r.problems, fmt.Sprintf("%s could not be undone: %v", harm.Description, err))
		}
		cancel()
	}
	if harm.VerifyEffect != nil {
		limit, cancel := context.WithTimeout(ctx, recoveryTimeout)
		if err := harm.VerifyEffect(limit); err != nil {
			r.problems = append(r.problems,
				fmt.Sprintf("the fault at %s did not bite: %v", f.Begin.Round(time.Millisecond), err))
		}
		cancel()
	}
}

// awaitHealthyPeers extends a fault until the peers that must continue have answered, or until progressTimeout has
// passed. On a busy machine, an election may take longer than the usual duration of a fault.
func (r *run) awaitHealthyPeers(ctx context.Context, done time.Duration, running []int) {
	limit, cancel := context.WithTimeout(ctx, done+progressTimeout-r.recorder.Now())
	defer cancel()
	_ = harness.Poll(limit, func() error {
		n := r.recorder.SuccessesByPeer(done + inFlightGrace)
		for _, i := range running {
			if n[i] == 0 {
				return errors.New(harness.PeerName(i))
			}
		}
		return nil
	})
}

// checkFaultEffect checks the effect of a fault. The silenced peers must not have answered any request that was
// made after inFlightGrace. The peers that must continue must have answered.
func (r *run) checkFaultEffect(f *report.Fault, harm nemesis.Fault) {
	from := f.Done + inFlightGrace
	if f.End <= from {
		return
	}
	n := r.recorder.SuccessesByPeer(from)
	unexpected := n
	if harm.MayDeny {
		unexpected = r.recorder.ServedByPeer(from)
	}
	for _, i := range harm.Silenced {
		if unexpected[i] > 0 {
			r.problems = append(r.problems,
				fmt.Sprintf("%s, but %s answered %d operations meanwhile: it did not bite",
					f.What, harness.PeerName(i), unexpected[i]))
		}
	}
	for _, i := range harm.Running {
		if n[i] == 0 {
			r.violations = append(r.violations,
				fmt.Sprintf("%s, and %s answered nothing from %s to %s",
					f.What, harness.PeerName(i), from.Round(time.Millisecond), f.End.Round(time.Millisecond)))
		}
	}
}

// awaitRecovery waits until every peer has answered requests, including changes, that were made after
// since.
func (r *run) awaitRecovery(ctx context.Context, since time.Duration) error {
	limit, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	return harness.Poll(limit, func() error {
		n, changes := r.recorder.SuccessesByPeer(since), r.recorder.ChangesByPeer(since)
		for i := history.AnyPeer; i < r.target.Peers(); i++ {
			if n[i] < 5 || changes[i] < 1 {
				return fmt.Errorf("peer %d answered %d operations, of which %d were changes", i, n[i], changes[i])
			}
		}
		return nil
	})
}
