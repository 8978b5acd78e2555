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

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/jepsen/history"
	"github.com/spike-ha/spike-ha/tests/jepsen/nemesis"
	"github.com/spike-ha/spike-ha/tests/jepsen/report"
)

const (
	// startTimeout limits the start of a cluster. recoveryTimeout limits the time from the end of a fault until
	// every peer answers.
	startTimeout    = 90 * time.Second
	recoveryTimeout = 45 * time.Second
	// inFlightGrace is the time from the beginning of a fault until the silenced peers must be silent.
	// Answers in flight have arrived by then.
	inFlightGrace = 2 * time.Second
	// progressTimeout is the time from the beginning of a fault until the other peers must have answered a
	// request that was made after inFlightGrace.
	progressTimeout = 10 * time.Second
	// minOpsPerSecond is how many operations a peer must answer for each second of the attack. Otherwise the
	// run means nothing. Time in which the peer could not answer does not count.
	minOpsPerSecond = 5
	// maxFailedFaultStarts is how many faults of a run may fail to begin. Then the run means nothing.
	maxFailedFaultStarts = 3
	// maxExtraLoad is how long the load may go on after the attack, until the run means something. A busy
	// machine needs longer for as many operations.
	maxExtraLoad = time.Minute
	// maxLogBytes limits the size of a Raft log file. It is four times the log size that triggers a
	// snapshot.
	maxLogBytes = 64 << 20
)

type run struct {
	spec         RunSpec
	nemesis      nemesis.Nemesis
	dir          string // directory of all files that the processes write
	target       *nemesis.Target
	recorder     *history.Recorder
	faults       []report.Fault
	problems     []string              // problems that make the run invalid
	violations   []string              // violations that were found during or after a fault
	silencedTime map[int]time.Duration // time for which each peer could not answer
	// Some peers have another version, and refuse requests that they do not know.
	mixedVersions bool
	terms         [2]uint64 // Raft's term at the beginning and at the end
	// attackDuration is how long the attack took.
	attackDuration time.Duration

	mu      sync.Mutex // guards the fields below
	closers []func()
	lags    []report.Lag // lags of the archive
}

// execute runs a run. An error means that the harness failed. The report has all findings.
func execute(ctx context.Context, cell RunSpec, binaries, out string) (*report.Run, error) {
	nem, err := nemesis.Find(cell.Nemesis, cell.RandomPair)
	if err != nil {
		return nil, err
	}
	if nem.NeedsRoot && os.Geteuid() != 0 {
		return nil, fmt.Errorf("%s needs root", nem.Name)
	}
	// The path is short, because the length of a socket's path is limited.
	dir, err := os.MkdirTemp("", "jep")
	if err != nil {
		return nil, err
	}
	r := &run{spec: cell, nemesis: nem, dir: dir, silencedTime: map[int]time.Duration{}}
	o := harness.Options{
		Dir:         dir,
		Binaries:    binaries,
		Voters:      cell.Voters,
		Learners:    cell.Learners,
		Keepers:     cell.Keepers,
		LinkProxies: true,
		Namespaces:  cell.Namespaces,
	}
	if nem.Prepare != nil {
		nem.Prepare(&o)
	}
	if o.Failpoints {
		o.Binaries = filepath.Join(binaries, "failpoints")
	}
	if o.S3Archive { // the build may take longer than a cluster may take to start
		if err := s3server.Build(); err != nil {
			return nil, errors.Join(err, os.RemoveAll(dir))
		}
	}
	started, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	r.mixedVersions = len(o.BinariesByProcess) > 0
	c, err := harness.Start(started, o)
	keep := true
	defer func() {
		for _, done := range r.closers {
			done()
		}
		c.Close()
		if keep {
			if err := moveDir(dir, filepath.Join(out, cell.Name()+".data")); err != nil {
				fmt.Fprintf(os.Stderr, "the files of %s are kept in %s: %v\n", cell.Name(), dir, err)
			}
			return
		}
		os.RemoveAll(dir)
	}()
	if err != nil {
		return nil, fmt.Errorf("the cluster does not start: %w", err)
	}
	operator, err := r.clients(c)(harness.SuperuserPath, history.AnyPeer)
	if err != nil {
		return nil, err
	}
	if err := r.awaitFormatLevel(started, operator); err != nil {
		return nil, err
	}
	r.recorder = history.NewRecorder()
	r.target = &nemesis.Target{
		Recorder:      r.recorder,
		Cluster:       c,
		Operator:      operator,
		Voters:        cell.Voters,
		LostAuditLogs: map[int]bool{},
		Random:        rand.New(rand.NewPCG(cell.Seed, 1<<40)),
	}
	loads, err := r.startLoad(ctx)
	if err != nil {
		return nil, err
	}
	r.attack(ctx)
	r.extendLoadUntilEnough(ctx, loads)
	result := r.finishAndCheck(ctx, loads)
	keep = result.Verdict != report.Passed && cell.Defect == ""
	return result, nil
}

// awaitFormatLevel waits until the format level is the newest that all members know. It notes the first term.
func (r *run) awaitFormatLevel(ctx context.Context, operator *client.Client) error {
	return harness.Poll(ctx, func() error {
		s, err := operator.Status(ctx)
		if err != nil {
			return err
		}
		r.terms[0] = s.Term
		for _, p := range s.Peers {
			if p.FormatLevel > s.FormatLevel {
				return fmt.Errorf("the format level is %d, %s knows %d", s.FormatLevel, p.ID, p.FormatLevel)
			}
		}
		return nil
	})
}

// moveDir moves a directory, and replaces the target. The target may be on another file system.
func moveDir(from, to string) error {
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
