package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

const (
	// restoreTargetSecrets is the number of secrets for which a restore has aims.
	restoreTargetSecrets = 100_000
	// peerMemoryLimitMiB is the memory in MiB with which a peer must carry a million secrets.
	peerMemoryLimitMiB = 4096
)

// measureLarge measures a cluster with many secrets.
func (o *options) measureLarge(ctx context.Context, r *results) error {
	archive, err := os.MkdirTemp("", "bench-archive")
	if err != nil {
		return err
	}
	defer os.RemoveAll(archive)
	b, err := o.start(ctx, "--archive", "file://"+archive, "--state-limit", strconv.Itoa(4<<30))
	if err != nil {
		return err
	}
	defer b.close()
	first := max(secretCount, min(restoreTargetSecrets, o.secrets/2))
	if err := b.fill(ctx, "first", first); err != nil {
		return err
	}
	if err := b.measureRestores(ctx, r, first); err != nil {
		return fmt.Errorf("restoring: %w", err)
	}
	of := func(text string) string { return fmt.Sprintf("%d secrets: %s", o.secrets, text) }
	for _, step := range []struct {
		name string
		run  func() error
	}{
		{"the load", func() error { return b.measureBulkLoad(ctx, r, o.secrets-first, of) }},
		{"the snapshots", func() error { return b.measureReadsDuringSnapshot(ctx, r, o, of) }},
		{"the restart", func() error { return b.measureRestart(ctx, r, of) }},
		{"the restore", func() error {
			took, _, err := b.restore(ctx, 1)
			if err == nil {
				r.add(of("restore of the running cluster, 1 changed"), took.Seconds(), "s")
			}
			return err
		}},
	} {
		fmt.Fprintln(os.Stderr, of(step.name))
		stop := b.watchMemory()
		err := step.run()
		used := stop()
		if err != nil {
			return fmt.Errorf("%s: %w", of(step.name), err)
		}
		what := of("greatest memory of a peer during " + step.name)
		r.addWithMax(what, slices.Max(used), "MiB", peerMemoryLimitMiB)
		r.Series = append(r.Series, series{Name: what, Unit: "MiB", Values: used})
	}
	return nil
}

// measureBulkLoad adds secrets at full speed.
func (b *benchCluster) measureBulkLoad(ctx context.Context, r *results, secrets int, of func(string) string) error {
	began := time.Now()
	if err := b.fill(ctx, "more", secrets); err != nil {
		return err
	}
	r.add(of("loaded, in transactions of 64"), float64(secrets)/time.Since(began).Seconds(), "secrets/s")
	status, err := b.operator.Status(ctx)
	if err != nil {
		return err
	}
	r.add(of("size of the state, as the limit counts it"), float64(status.StateBytes)/(1<<20), "MiB")
	return nil
}

// measureRestart kills a follower and starts it again.
func (b *benchCluster) measureRestart(ctx context.Context, r *results, of func(string) string) error {
	leader, err := b.awaitLeader(ctx)
	if err != nil {
		return err
	}
	follower := (leader + 1) % b.Peers()
	if err := b.Peer(follower).Kill(); err != nil {
		return err
	}
	began := time.Now()
	if err := b.Peer(follower).Start(); err != nil {
		return err
	}
	cl, done, err := b.Client(ctx, harness.SuperuserPath, follower)
	if err != nil {
		return err
	}
	defer done()
	if err := harness.Poll(ctx, func() error { _, _, err := cl.Get(ctx, "first/1/1", 0); return err }); err != nil {
		return err
	}
	r.add(of("a killed follower, from its start to its first answer"), time.Since(began).Seconds(), "s")
	r.add(of("its greatest memory until then"), processMemoryMiB(b.pid(follower), "VmHWM"), "MiB")
	return nil
}

// fill writes secrets of 256 bytes.
func (b *benchCluster) fill(ctx context.Context, prefix string, secrets int) error {
	const batch, writers = 64, 32
	value := secret.Values{"v": secret.Text(valuePadding)}
	var next atomic.Int64
	errs := make([]error, writers)
	var wait sync.WaitGroup
	for w := range writers {
		wait.Go(func() {
			for n := next.Add(batch) - batch; n < int64(secrets) && errs[w] == nil; n = next.Add(batch) - batch {
				var list []types.Operation
				for i := n; i < min(n+batch, int64(secrets)); i++ {
					list = append(list, types.Operation{
						Op:     "put",
						Path:   fmt.Sprintf("%s/%d/%d", prefix, i%1000, i),
						Values: value,
					})
				}
				_, errs[w] = b.operator.Transact(ctx, list...)
			}
		})
	}
	wait.Wait()
	return errors.Join(errs...)
}

// measureRestores measures the best and the worst case of a restore: one secret has changed, or all have.
func (b *benchCluster) measureRestores(ctx context.Context, r *results, secrets int) error {
	for _, changed := range []int{1, secrets} {
		took, added, err := b.restore(ctx, changed)
		if err != nil {
			return err
		}
		r.addWithMax(fmt.Sprintf("restore of the running cluster, %d secrets, %d changed", secrets, changed),
			took.Seconds(), "s", 3)
		r.addWithMax("… what it adds to the greatest memory of a peer", added, "MiB", 100)
	}
	return nil
}

// restore changes some secrets, and then restores the previous state from the archive. took is the
// time after the confirmation. added is the growth of the memory in MiB, with that for the plan.
func (b *benchCluster) restore(ctx context.Context, changed int) (took time.Duration, added float64, err error) {
	mark, err := b.operator.Put(ctx, "mark", map[string]string{"v": "then"}, nil)
	if err != nil {
		return 0, 0, err
	}
	if err := errors.Join(b.fill(ctx, "first", changed), b.awaitArchive(ctx, mark.Index+1)); err != nil {
		return 0, 0, err
	}
	stop := b.watchMemory()
	plan, err := b.operator.RestoreArchive(ctx, types.RestoreArchiveRequest{Index: mark.Index}, nil)
	began := time.Now()
	if err == nil {
		_, err = b.operator.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: plan.Code}, nil)
	}
	took = time.Since(began)
	used := stop()
	return took, slices.Max(used) - used[0], err
}

// awaitArchive waits until the archive has the log up to index.
func (b *benchCluster) awaitArchive(ctx context.Context, index uint64) error {
	return harness.Poll(ctx, func() error {
		s, err := b.operator.Status(ctx)
		for _, p := range s.Peers {
			if p.Archive != nil && p.Archive.ShippedIndex >= index {
				return nil
			}
		}
		return errors.Join(err, errors.New("the archive lags"))
	})
}

// watchMemory notes the resident memory of the largest peer ten times a second. stop returns the
// figures in MiB, at least one.
func (b *benchCluster) watchMemory() (stop func() []float64) {
	most := func() (mib float64) {
		for _, pid := range b.pids() {
			mib = max(mib, processMemoryMiB(pid, "VmRSS"))
		}
		return math.Round(mib)
	}
	used, result := []float64{most()}, make(chan []float64)
	go func() {
		for {
			select {
			case result <- used:
				return
			case <-time.After(100 * time.Millisecond):
				used = append(used, most())
			}
		}
	}()
	return func() []float64 { return <-result }
}

// processMemoryMiB returns a figure of a process in MiB.
func processMemoryMiB(pid int, figure string) float64 {
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	_, rest, _ := strings.Cut(string(text), figure+":")
	kib, _, _ := strings.Cut(strings.TrimSpace(rest), " ")
	n, _ := strconv.ParseFloat(kib, 64)
	return n / 1024
}

// measureReadsDuringSnapshot compares reads at the leader during a whole snapshot into the archive with those
// before it.
func (b *benchCluster) measureReadsDuringSnapshot(
	ctx context.Context, r *results, o *options, of func(string) string,
) error {
	peers, err := b.peersFor(ctx, harness.SuperuserPath)
	if err != nil {
		return err
	}
	read := precomputeRequests(func(n int) []byte {
		return peers[0].request("POST", types.RouteSecretGet, fmt.Sprintf(`{"path":"first/%d/%d"}`, n, n))
	})
	var ratios []float64
	var took time.Duration
	for range 3 {
		// The state must change, or the archive has its snapshot already.
		if _, err := b.operator.Put(ctx, "mark", map[string]string{"v": "again"}, nil); err != nil {
			return err
		}
		before, err := peers[0].rateDuring(ctx, o.clients, read, func() error { return pause(ctx, 3*o.roundDuration) })
		if err != nil {
			return err
		}
		during, err := peers[0].rateDuring(ctx, o.clients, read, func() error {
			began := time.Now()
			_, err := b.operator.SaveSnapshot(ctx)
			took = time.Since(began)
			return err
		})
		if err != nil {
			return err
		}
		ratios = append(ratios, during/before)
	}
	r.Series = append(r.Series, series{Name: of("reads during a snapshot, of those without one"), Values: ratios})
	r.addWithMin(of("reads while a snapshot is written, of those without one"), median(ratios), "", 0.8)
	r.add(of("that snapshot"), took.Seconds(), "s")
	return nil
}
