package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
	"github.com/spike-ha/spike-ha/tests/jepsen/nemesis"
	"github.com/spike-ha/spike-ha/tests/jepsen/report"
)

const (
	// bringUp limits the start of a cluster. recover limits the time from the end of a fault until
	// every peer answers.
	bringUp = 90 * time.Second
	recover = 45 * time.Second
	// settle is the time from the beginning of a fault until the silenced peers must be silent.
	// Answers in flight have arrived by then.
	settle = 2 * time.Second
	// goOn is the time from the beginning of a fault until the other peers must have answered a
	// request that was made after settle.
	goOn = 10 * time.Second
	// least is how many operations a peer must answer for each second of the attack. Otherwise the
	// run means nothing. Time in which the peer could not answer does not count.
	least = 5
	// attempts is how many faults of a run may fail to begin. Then the run means nothing.
	attempts = 3
	// more is how long the load may go on after the attack, until the run means something. A busy
	// machine needs longer for as many operations.
	more = time.Minute
	// maxLogBytes limits the size of a Raft log file. It is four times the log size that triggers a
	// snapshot.
	maxLogBytes = 64 << 20
)

type run struct {
	cell     Cell
	nemesis  nemesis.Nemesis
	dir      string // directory of all files that the processes write
	target   *nemesis.Target
	recorder *history.Recorder
	faults   []report.Fault
	problems []string              // problems that make the run invalid
	broken   []string              // violations that were found during or after a fault
	silent   map[int]time.Duration // time for which each peer could not answer
	// Some peers have another version, and refuse requests that they do not know.
	mixed bool
	terms [2]uint64 // Raft's term at the beginning and at the end
	// attacked is how long the attack took.
	attacked time.Duration

	mu      sync.Mutex // guards the fields below
	closers []func()
	lags    []report.Lag // lags of the archive
}

// execute runs a cell. An error means that the harness failed. The report has all findings.
func execute(ctx context.Context, cell Cell, binaries, out string) (*report.Run, error) {
	nem, err := nemesis.Find(cell.Nemesis, cell.Drawn)
	if err != nil {
		return nil, err
	}
	if nem.Privileged && os.Geteuid() != 0 {
		return nil, fmt.Errorf("%s needs root", nem.Name)
	}
	// The path is short, because the length of a socket's path is limited.
	dir, err := os.MkdirTemp("", "jep")
	if err != nil {
		return nil, err
	}
	r := &run{cell: cell, nemesis: nem, dir: dir, silent: map[int]time.Duration{}}
	o := harness.Options{Dir: dir, Binaries: binaries, Voters: cell.Voters, Learners: cell.Learners, Keepers: cell.Keepers, Links: true, Namespaces: cell.Namespaces}
	if nem.Prepare != nil {
		nem.Prepare(&o)
	}
	if o.Failpoints {
		o.Binaries = filepath.Join(binaries, "failpoints")
	}
	if o.Store { // the build may take longer than a cluster may take to start
		if err := s3server.Build(); err != nil {
			return nil, errors.Join(err, os.RemoveAll(dir))
		}
	}
	started, cancel := context.WithTimeout(ctx, bringUp)
	defer cancel()
	r.mixed = len(o.Versions) > 0
	c, err := harness.Start(started, o)
	keep := true
	defer func() {
		for _, done := range r.closers {
			done()
		}
		c.Close()
		if keep {
			if err := move(dir, filepath.Join(out, cell.Name()+".data")); err != nil {
				fmt.Fprintf(os.Stderr, "what %s wrote stays in %s: %v\n", cell.Name(), dir, err)
			}
			return
		}
		os.RemoveAll(dir)
	}()
	if err != nil {
		return nil, fmt.Errorf("the cluster does not start: %w", err)
	}
	operator, err := r.clients(c)(harness.Superuser, history.Anybody)
	if err != nil {
		return nil, err
	}
	// Wait until the format level is the newest that all members know.
	err = harness.Poll(started, func() error {
		s, err := operator.Status(started)
		if err != nil {
			return err
		}
		r.terms[0] = s.Term
		for _, p := range s.Peers {
			if p.Level > s.Level {
				return fmt.Errorf("the format level is %d, %s knows %d", s.Level, p.ID, p.Level)
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	r.recorder = history.NewRecorder()
	r.target = &nemesis.Target{Recorder: r.recorder, Cluster: c, Operator: operator, Voters: cell.Voters, Unlogged: map[int]bool{}, Random: rand.New(rand.NewPCG(cell.Seed, 1<<40))}
	loads, err := r.load(ctx)
	if err != nil {
		return nil, err
	}
	r.attack(ctx)
	r.suffice(ctx, loads)
	result := r.judge(ctx, loads)
	keep = result.Verdict != report.Passed && cell.Defect == ""
	return result, nil
}

// move moves a directory, and replaces the target. The target may be on another file system.
func move(from, to string) error {
	if err := os.RemoveAll(to); err != nil {
		return err
	}
	if os.Rename(from, to) == nil {
		return nil
	}
	if err := os.CopyFS(to, os.DirFS(from)); err != nil {
		return err
	}
	return os.RemoveAll(from)
}

func (r *run) pause(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}
