package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/harness/faultfs"
	"github.com/spike-ha/spike-ha/tests/jepsen/forged"
	"github.com/spike-ha/spike-ha/tests/jepsen/nemesis"
)

// triesPerCluster is how many tries one cluster of processes makes before its logs are compared.
const triesPerCluster = 20

// forgeProcesses plays the scenarios with the real programs. A leader is cut off, and another one
// is elected. In S1, the clock of the first leader is slow. In U1, its disk hangs, which needs
// root. When the leaders meet again, clients ask the first one to write.
//
// It makes the given number of tries for each scenario, or for the selected one. Tries of an
// earlier run count too.
func forgeProcesses(
	ctx context.Context, only forged.Scenario, tries int, resume bool, defect, binaries, out string,
) int {
	counts, err := forged.Open(filepath.Join(out, "forged-processes.json"), version.Release, resume)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 3
	}
	handler := forged.ProductHandler
	if defect != "" {
		binaries = filepath.Join(binaries, defect)
	}
	if defect == heartbeatFastPath {
		handler = forged.LibraryHandler
	}
	scenarios := []forged.Scenario{forged.Frozen}
	if os.Geteuid() == 0 {
		scenarios = append(scenarios, forged.Stalled)
	}
	if only != "" {
		if !slices.Contains(scenarios, only) {
			fmt.Fprintf(os.Stderr, "there is no scenario %q, or it takes root\n", only)
			return 3
		}
		scenarios = []forged.Scenario{only}
	}
	caught, failures := 0, 0
	for _, s := range scenarios {
		n := counts.Of(s, handler)
		for n.Tries < tries && ctx.Err() == nil {
			done, void, violations, err := forgeRound(ctx, s, min(triesPerCluster, tries-n.Tries), binaries, out)
			if err != nil {
				fmt.Fprintln(os.Stderr, err)
				if failures++; failures > 3 {
					return 3
				}
			}
			if err := recordRound(counts, n, done, void, violations); err != nil {
				fmt.Fprintln(os.Stderr, err)
				return 3
			}
		}
		caught += n.Caught
	}
	fmt.Print(counts.Table())
	if ctx.Err() != nil {
		fmt.Fprintln(os.Stderr, "interrupted: -resume goes on")
		return 3
	}
	if caught > 0 {
		return 1
	}
	return 0
}

// recordRound counts the tries of one round.
func recordRound(counts *forged.Counts, n *forged.Count, done, void int, violations []string) error {
	for i := range void + done {
		var found []string
		var note error
		if i < void {
			note = forged.ErrInconclusive
		}
		if i == void+done-1 { // only the last try of a round can have found something
			found = violations
		}
		if err := counts.Record(n, found, note); err != nil {
			return err
		}
	}
	return nil
}

// forgeRound makes tries with one cluster until one of them finds a violation.
func forgeRound(
	ctx context.Context, s forged.Scenario, tries int, binaries, out string,
) (done, void int, violations []string, err error) {
	// The path is short, because the length of a socket's path is limited.
	dir, err := os.MkdirTemp("", "jep")
	if err != nil {
		return 0, 0, nil, err
	}
	o := harness.Options{Dir: dir, Binaries: binaries, Voters: 3, LinkProxies: true}
	if s == forged.Frozen {
		nemesis.SlowClock(&o)
	} else {
		o.FaultyDisks = true
	}
	started, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	c, err := harness.Start(started, o)
	defer func() {
		c.Close()
		if len(violations) == 0 {
			os.RemoveAll(dir)
		} else if err := moveDir(dir, filepath.Join(out, filepath.Base(dir)+".data")); err != nil {
			fmt.Fprintf(os.Stderr, "the files with the violation are kept in %s: %v\n", dir, err)
		}
	}()
	if err != nil {
		return 0, 0, nil, err
	}
	f := &forgeCluster{Cluster: c, target: &nemesis.Target{Cluster: c, Voters: 3}}
	var closers []func()
	defer func() {
		for _, end := range closers {
			end()
		}
	}()
	for _, to := range []struct {
		client **client.Client
		peers  []int
	}{{&f.target.Operator, nil}, {&f.oldLeader, []int{0}}, {&f.rest, []int{1, 2}}} {
		cl, end, err := c.Client(ctx, harness.SuperuserPath, to.peers...)
		if err != nil {
			return 0, 0, nil, err
		}
		*to.client = cl
		closers = append(closers, end)
	}
	for i := 0; i < tries && len(violations) == 0 && err == nil; i++ {
		limit, cancel := context.WithTimeout(ctx, startTimeout)
		violations, err = f.try(limit, s, i)
		cancel()
		switch {
		case err == nil:
			done++
		case errors.Is(err, forged.ErrInconclusive):
			void, err = void+1, nil
		}
	}
	applied := uint64(0)
	if status, err := f.target.Operator.Status(ctx); err == nil {
		applied = status.Peers[0].AppliedIndex // all peers have applied it: see try
	}
	if same := c.CompareLogs(applied); errors.Is(same, harness.ErrLogsDiffer) {
		violations = append(violations, same.Error())
	} else if err == nil {
		err = same
	}
	return done, void, violations, err
}

// forgeCluster is a cluster of processes. It has one client for the peer with the slow clock, and one
// for the other peers.
type forgeCluster struct {
	*harness.Cluster
	target          *nemesis.Target
	oldLeader, rest *client.Client

	mu    sync.Mutex // guards acked
	acked map[string]string
}

func (f *forgeCluster) put(ctx context.Context, cl *client.Client, path, value string) {
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()
	if _, err := cl.Put(ctx, path, map[string]string{"v": value}, nil); err == nil {
		f.mu.Lock()
		f.acked[path] = value
		f.mu.Unlock()
	}
}

func (f *forgeCluster) try(ctx context.Context, s forged.Scenario, number int) (violations []string, err error) {
	f.acked = map[string]string{}
	if err := f.target.MakeFirstPeerLeader(ctx); err != nil {
		return nil, err
	}
	switch err := f.provokeLeaderOverlap(ctx, s, number); {
	case errors.Is(err, harness.ErrLogsDiffer):
		return []string{forged.ConflictingEntries + ": " + err.Error()}, nil
	case err != nil:
		return nil, err
	}
	err = harness.Poll(ctx, func() error {
		err := f.CheckConverged(ctx, f.target.Operator)
		if errors.Is(err, harness.ErrDiverged) {
			violations = append(violations, err.Error())
			return nil
		}
		return err
	})
	if err != nil || len(violations) > 0 {
		return violations, err
	}
	for path, value := range f.acked {
		values, _, err := f.target.Operator.Get(ctx, path, 0)
		if secret.CodeOf(err) == secret.CodeNotFound || err == nil && values["v"] != value {
			return []string{forged.LostWrite + ": " + path}, nil
		}
	}
	return nil, nil
}

// provokeLeaderOverlap lets the old leader learn of the next one while clients ask it to write. ErrLogsDiffer means
// that an entry was forged.
func (f *forgeCluster) provokeLeaderOverlap(ctx context.Context, s forged.Scenario, number int) error {
	var writes sync.WaitGroup
	defer writes.Wait()
	write := func(i int) {
		writes.Go(func() { f.put(ctx, f.oldLeader, fmt.Sprintf("forged/%d/old/%d", number, i), "old") })
	}
	f.isolate(0)
	defer f.Links.Heal()
	if s == forged.Stalled {
		f.Disk(0).SetFault(faultfs.Fault{Stall: true, Dir: "raft"})
		defer f.Disk(0).SetFault(faultfs.Fault{})
		write(-1)
	}
	// This waits for the next leader.
	f.put(ctx, f.rest, fmt.Sprintf("forged/%d/next", number), "next")
	// In U1, entries that the old leader lacks would prevent its next election.
	if s == forged.Frozen {
		// Continue until the next leader retries entries only every second, but still sends
		// heartbeats four times as often.
		for i := range 30 {
			f.put(ctx, f.rest, fmt.Sprintf("forged/%d/next/%d", number, i), "next")
			time.Sleep(80 * time.Millisecond)
		}
	}
	next := 1
	if h, err := f.rest.Health(ctx, 1); err == nil && h.Leader {
		next = 2
	}
	if h, err := f.oldLeader.Health(ctx, 0); err != nil || !h.Leader {
		return fmt.Errorf("%w: %s does not lead at the heal: %v", forged.ErrInconclusive, harness.PeerName(0), err)
	}
	type step struct {
		at time.Duration
		do func()
	}
	after := func(least, most int) time.Duration {
		return time.Duration(least+rand.IntN(most-least+1)) * time.Millisecond
	}
	steps := []step{{0, f.Links.Heal}}
	if s == forged.Stalled {
		steps = append(steps, step{after(0, 30), func() {
			f.Disk(0).SetFault(faultfs.Fault{})
		}}, step{after(31, 60), func() { f.isolate(next) }})
	}
	// The next leader retries entries less and less often, but sends a heartbeat within half a
	// heartbeat timeout. A proposal is harmless while the old leader writes the next term to its
	// disk, and it ends the old leader's leadership. So the writes have longer pauses than that
	// takes.
	for i := range 12 {
		steps = append(steps, step{time.Duration(i) * 25 * time.Millisecond, func() { write(i) }})
	}
	slices.SortStableFunc(steps, func(a, b step) int { return cmp.Compare(a.at, b.at) })
	healed := time.Now()
	for _, step := range steps {
		if !wait.Sleep(ctx, time.Until(healed.Add(step.at))) {
			return ctx.Err()
		}
		step.do()
	}
	if s == forged.Frozen { // the next leader overwrites forged entries with its own
		return f.compareFrozenLogs()
	}
	// The other two peers continue without the next leader.
	f.put(ctx, f.oldLeader, fmt.Sprintf("forged/%d/last", number), "last")
	return nil
}

// compareFrozenLogs compares the current logs of the peers. It freezes the peers meanwhile.
func (f *forgeCluster) compareFrozenLogs() (failed error) {
	var dirs []string
	for i := range f.Peers() {
		failed = errors.Join(failed, f.Peer(i).Freeze())
		dirs = append(dirs, f.DataDir(i))
	}
	if failed == nil {
		failed = harness.CompareLogs(0, dirs...)
	}
	for i := range f.Peers() {
		failed = errors.Join(failed, f.Peer(i).Thaw())
	}
	return failed
}

// isolate makes one peer and the others refuse each other's connections.
func (f *forgeCluster) isolate(alone int) {
	for i := range f.Peers() {
		if i != alone {
			f.Links.Refuse(alone, i)
			f.Links.Refuse(i, alone)
		}
	}
}
