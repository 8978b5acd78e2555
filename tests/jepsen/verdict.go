package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/check"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
	"github.com/spike-ha/spike-ha/tests/jepsen/nemesis"
	"github.com/spike-ha/spike-ha/tests/jepsen/report"
	"github.com/spike-ha/spike-ha/tests/jepsen/workload"
)

// extendLoadUntilEnough lets the load go on until the run means something, for more at most.
func (r *run) extendLoadUntilEnough(ctx context.Context, l *runningLoad) {
	end := r.recorder.Now() + maxExtraLoad
	for len(r.violations) == 0 && ctx.Err() == nil && r.recorder.Now() < end && !r.hasEnoughOps(l) {
		wait.Sleep(ctx, time.Second)
	}
}

func (r *run) hasEnoughOps(l *runningLoad) bool {
	ops := r.recorder.Ops()
	return len(r.peersWithTooFewOps(ops)) == 0 && !slices.ContainsFunc(l.workloads, func(w workload.Workload) bool {
		return check.EnoughOps(history.FilterByWorkload(ops, w.Name), w.Kinds, "", r.target.Peers()).Undecided != ""
	})
}

// peersWithTooFewOps names the peers that answered too few operations.
func (r *run) peersWithTooFewOps(ops []history.Op) (peers []string) {
	answered := map[int]int{}
	for _, op := range ops {
		if op.Outcome == history.OK {
			answered[op.Peer]++
		}
	}
	for i := range r.target.Peers() {
		if want := int((r.attackDuration - r.silencedTime[i]).Seconds() * minOpsPerSecond); answered[i] < want {
			peers = append(peers, fmt.Sprintf("%s answered %d operations; fewer than %d mean nothing",
				harness.PeerName(i), answered[i], want))
		}
	}
	return peers
}

// checkAuditLogs checks that the audit log of each peer is intact, and that it reaches the last anchor in
// the cluster's state.
func (r *run) checkAuditLogs(ctx context.Context) {
	var status types.Status
	if err := harness.Poll(ctx, func() (err error) {
		limit, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		status, err = r.target.Operator.Status(limit)
		return err
	}); err != nil {
		r.problems = append(r.problems, fmt.Sprintf("failed to get the audit anchors from the cluster: %v", err))
		return
	}
	anchors := map[string]string{}
	for _, p := range status.Peers {
		anchors[p.ID] = p.AuditAnchor
	}
	for i := range r.target.Peers() {
		anchor, err := audit.ParseAnchor(anchors[harness.PeerName(i)])
		if r.target.LostAuditLogs[i] {
			continue
		}
		if err != nil {
			r.problems = append(r.problems,
				fmt.Sprintf("failed to get the audit anchor of %s: %v", harness.PeerName(i), err))
			continue
		}
		limit, cancel := context.WithTimeout(ctx, 3*time.Second)
		// The log is being written, so a file may have only just begun.
		err = harness.Poll(limit, func() error {
			report, err := audit.Verify(filepath.Join(r.target.DataDir(i), "audit"), &anchor)
			if err == nil && len(report.Findings) > 0 {
				err = fmt.Errorf("%v", report.Findings)
			}
			return err
		})
		cancel()
		if err != nil {
			r.violations = append(r.violations, fmt.Sprintf("the audit log of %s: %v", harness.PeerName(i), err))
		}
	}
}

// finish ends the load and makes the last reads. It returns the index that all peers have applied, or 0
// if that is unknown, and an error if the peers do not come to the same state.
func (r *run) finish(ctx context.Context, l *runningLoad) (applied uint64, err error) {
	l.stop()
	l.wg.Wait()
	var wait sync.WaitGroup
	last, end := context.WithTimeout(ctx, recoveryTimeout)
	defer end()
	for _, final := range l.finalReads {
		wait.Go(func() { final(last) })
	}
	wait.Wait()
	limit, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	err = harness.Poll(limit, func() error {
		err := r.target.CheckConverged(limit, r.target.Operator)
		if errors.Is(err, harness.ErrDiverged) {
			cancel()
		}
		return err
	})
	look, over := context.WithTimeout(ctx, recoveryTimeout) // the time of limit may be used up
	defer over()
	if status, failed := r.target.Operator.Status(look); failed != nil {
		r.problems = append(r.problems, fmt.Sprintf("the status at the end is unknown: %v", failed))
	} else if err == nil {
		r.terms[1] = status.Term
		applied = slices.MinFunc(status.Peers, func(a, b types.PeerStatus) int {
			return cmp.Compare(a.AppliedIndex, b.AppliedIndex)
		}).AppliedIndex
	}
	if most := r.nemesis.MaxTerms(len(r.faults)); r.terms[1] > r.terms[0]+most {
		r.violations = append(r.violations,
			fmt.Sprintf("the term went from %d to %d in %d faults, by more than %d",
				r.terms[0], r.terms[1], len(r.faults), most))
	}
	r.checkAuditLogs(look)
	return applied, err
}

// finishAndCheck finishes the run and makes all checks. When it returns, the peers no longer run.
func (r *run) finishAndCheck(ctx context.Context, l *runningLoad) *report.Run {
	length := r.recorder.Now()
	applied, err := r.finish(ctx, l)
	ops := r.recorder.Ops()
	out := &report.Run{
		Name:    r.spec.Name(),
		Nemesis: r.spec.Nemesis,
		Seed:    r.spec.Seed,
		Peers:   r.target.Peers(),
		Length:  length,
		Build:   version.Release,
		Config:  r.spec.config(),
		When:    time.Now().UTC(),
		Faults:  r.faults,
		Lags:    r.lags,
		Invalid: r.problems,
		Ops:     ops,
		Rows:    rowsOf(r.spec.Nemesis),
		Terms:   r.terms,
	}
	out.Violations = append(out.Violations, r.violations...)
	if err != nil {
		out.Violations = append(out.Violations, "at the end: "+err.Error())
	}
	note := func(name string, result check.Result) {
		for _, v := range result.Violations {
			out.Violations = append(out.Violations, name+": "+result.Checker+": "+v)
		}
		if result.Undecided != "" {
			out.Invalid = append(out.Invalid, name+": "+result.Checker+": "+result.Undecided)
		}
		if result.Drawing != nil {
			out.Drawings = append(out.Drawings, report.Drawing{Name: name, HTML: string(result.Drawing)})
		}
	}
	for _, w := range l.workloads {
		seen := []string{w.Name}
		if w.Operators {
			seen = append(seen, nemesis.OperatorWorkload)
		}
		for _, judge := range w.Check {
			note(w.Name, judge(history.FilterByWorkload(ops, seen...)))
		}
		note(w.Name, check.EnoughOps(history.FilterByWorkload(ops, w.Name), w.Kinds, w.Final, r.target.Peers()))
	}
	note("all", check.Sealed(ops))
	note("all", check.Indices(ops))
	if !r.mixedVersions {
		note("all", check.Refusals(ops))
	}
	out.Invalid = append(out.Invalid, r.peersWithTooFewOps(ops)...)
	if len(r.faults) == 0 && r.spec.Nemesis != "none" {
		out.Invalid = append(out.Invalid, "no fault was done")
	}
	switch same := r.target.CompareLogs(applied); {
	case errors.Is(same, harness.ErrLogsDiffer):
		out.Violations = append(out.Violations, "at the end: "+same.Error())
	case same != nil:
		out.Invalid = append(out.Invalid, "the logs cannot be compared: "+same.Error())
	}
	var audits []string
	for i := range r.target.Peers() {
		audits = append(audits, filepath.Join(r.target.DataDir(i), "audit"))
	}
	note("all", check.AuditLogs(ops, r.target.LostAuditLogs, audits...))
	note("all", check.Crashes(filepath.Join(r.dir, "logs")))
	note("all", check.Plaintext([]string{workload.NameCanary, workload.ValueCanary}, r.dir))
	for i := range r.target.Peers() {
		size := int64(-1) // -1: there is no file
		if info, err := os.Stat(filepath.Join(r.target.DataDir(i), "raft", "log.db")); err == nil {
			size = info.Size()
		}
		if size > maxLogBytes {
			out.Violations = append(out.Violations,
				fmt.Sprintf("the log of %s has %d bytes, more than %d", harness.PeerName(i), size, maxLogBytes))
		}
		out.LogBytes = append(out.LogBytes, size)
	}
	out.Decide()
	return out
}
