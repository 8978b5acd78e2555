package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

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
	return len(r.faults) == 0 || lasted < r.cell.Length
}

// attack causes one fault after the other until the run is long enough. The time in which the
// workloads were set up does not count: on a busy machine, it can be longer than the attack.
func (r *run) attack(ctx context.Context) {
	nem, begin := r.nemesis, r.recorder.Now()
	defer func() { r.attacked = r.recorder.Now() - begin }()
	for failed := 0; r.needsFault(r.recorder.Now()-begin) && ctx.Err() == nil; {
		r.pause(ctx, time.Second+time.Duration(r.target.Random.IntN(1000))*time.Millisecond)
		limit, cancel := context.WithTimeout(ctx, bringUp)
		f := report.Fault{Nemesis: nem.Name, Begin: r.recorder.Now()}
		harm, err := nem.Do(limit, r.target)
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
			if err := r.recovered(ctx, r.recorder.Now()); err != nil {
				r.broken = append(r.broken, fmt.Sprintf("%s; afterwards: %v", problem, err))
				return
			}
			if failed == attempts {
				r.problems = append(r.problems, problem)
				return
			}
			continue
		}
		f.What, f.Done = harm.What, r.recorder.Now()
		hold := nem.Hold
		if hold == 0 {
			hold = 3*time.Second + time.Duration(r.target.Random.IntN(2000))*time.Millisecond
		}
		r.pause(ctx, hold)
		r.await(ctx, f.Done, harm.Running)
		f.End = r.recorder.Now()
		r.bite(&f, harm)
		if harm.Check != nil {
			if err := harm.Check(ctx); err != nil {
				r.broken = append(r.broken, fmt.Sprintf("during the fault at %s (%s): %v", f.Begin.Round(time.Millisecond), f.What, err))
			}
		}
		if harm.Undo != nil {
			limit, cancel := context.WithTimeout(ctx, bringUp)
			if err := harm.Undo(limit); err != nil {
				r.problems = append(r.problems, fmt.Sprintf("%s could not be undone: %v", harm.What, err))
			}
			cancel()
		}
		if harm.Bit != nil {
			limit, cancel := context.WithTimeout(ctx, recover)
			if err := harm.Bit(limit); err != nil {
				r.problems = append(r.problems, fmt.Sprintf("the fault at %s did not bite: %v", f.Begin.Round(time.Millisecond), err))
			}
			cancel()
		}
		healed := r.recorder.Now()
		if err := r.recovered(ctx, healed); err != nil {
			r.broken = append(r.broken, fmt.Sprintf("after the fault at %s (%s) was over: %v", f.Begin.Round(time.Millisecond), f.What, err))
			f.Recovered = r.recorder.Now()
			r.faults = append(r.faults, f)
			return
		}
		f.Recovered = r.recorder.Now()
		if harm.After != nil {
			limit, cancel := context.WithTimeout(ctx, bringUp)
			if err := harm.After(limit); err != nil {
				r.broken = append(r.broken, fmt.Sprintf("after the fault at %s (%s) was over: %v", f.Begin.Round(time.Millisecond), f.What, err))
			}
			cancel()
		}
		r.faults = append(r.faults, f)
		for _, i := range slices.Concat(harm.Silenced, harm.Excused) {
			r.silent[i] += f.Recovered - f.Begin
		}
	}
}

// await extends a fault until the peers that must continue have answered, or until goOn has passed.
// On a busy machine, an election may take longer than the usual duration of a fault.
func (r *run) await(ctx context.Context, done time.Duration, running []int) {
	limit, cancel := context.WithTimeout(ctx, done+goOn-r.recorder.Now())
	defer cancel()
	_ = harness.Poll(limit, func() error {
		n := r.recorder.OKs(done + settle)
		for _, i := range running {
			if n[i] == 0 {
				return errors.New(harness.PeerName(i))
			}
		}
		return nil
	})
}

// bite checks the effect of a fault. The silenced peers must not have answered any request that was
// made after settle. The peers that must continue must have answered.
func (r *run) bite(f *report.Fault, harm nemesis.Harm) {
	from := f.Done + settle
	if f.End <= from {
		return
	}
	n := r.recorder.OKs(from)
	unexpected := n
	if harm.MayDeny {
		unexpected = r.recorder.Served(from)
	}
	for _, i := range harm.Silenced {
		if unexpected[i] > 0 {
			r.problems = append(r.problems, fmt.Sprintf("%s, but %s answered %d operations meanwhile: it did not bite", f.What, harness.PeerName(i), unexpected[i]))
		}
	}
	for _, i := range harm.Running {
		if n[i] == 0 {
			r.broken = append(r.broken, fmt.Sprintf("%s, and %s answered nothing from %s to %s", f.What, harness.PeerName(i), from.Round(time.Millisecond), f.End.Round(time.Millisecond)))
		}
	}
}

// recovered waits until every peer has answered requests, including changes, that were made after
// since.
func (r *run) recovered(ctx context.Context, since time.Duration) error {
	limit, cancel := context.WithTimeout(ctx, recover)
	defer cancel()
	return harness.Poll(limit, func() error {
		n, changes := r.recorder.OKs(since), r.recorder.Changes(since)
		for i := history.Anybody; i < r.target.Peers(); i++ {
			if n[i] < 5 || changes[i] < 1 {
				return fmt.Errorf("peer %d answered %d operations, of which %d were changes", i, n[i], changes[i])
			}
		}
		return nil
	})
}
