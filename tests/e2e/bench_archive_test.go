package e2e

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// BenchmarkArchive fills a cluster of three with secrets of 256 bytes (100,000, or
// SPIKE_BENCH_SECRETS). An S3 server runs on the same machine. It reports:
//
//   - the age of the oldest unarchived change under steady writes
//   - the time of a snapshot, and its effect on writes
//   - the time to restore the running cluster, and a new one from recovery shares
//
// The targets for 100,000 secrets: RPO p99 2 s, snapshot 2 s and no write delayed by more than 50
// ms, restore of the running cluster 2 s, of a new one 5 s. For 1,000,000 secrets the targets are
// 20 s each, with memory for the state and 64 MiB.
func BenchmarkArchive(b *testing.B) {
	secrets := 100_000
	if s := os.Getenv("SPIKE_BENCH_SECRETS"); s != "" {
		secrets, _ = strconv.Atoi(s)
	}
	for range b.N {
		store := s3server.Start(b)
		address := store.Bucket(b, "archive")
		c := newFaultCluster(b, harness.Options{
			Voters:  3,
			Keepers: 3,
			Args:    []string{"--archive", address, "--archive-snapshot-every", "24h"},
		})
		super := c.client(harness.SuperuserPath)
		begin := time.Now()
		c.fill(super, secrets)
		b.ReportMetric(float64(secrets)/time.Since(begin).Seconds(), "loaded/s")
		c.eventually("the archive has caught up", func() error {
			a, err := archiveStatus(super)
			if err == nil && a.LagSeconds > 2 {
				err = fmt.Errorf("%+v", a)
			}
			return err
		})

		steady := c.steadyWrites()
		var behind []time.Duration
		c.during(15*time.Second, func() {
			if a, err := archiveStatus(super); err == nil {
				behind = append(behind, time.Duration(a.LagSeconds*float64(time.Second)))
			}
		})
		slices.Sort(behind)
		b.ReportMetric(behind[len(behind)/2].Seconds(), "s-RPO-p50")
		b.ReportMetric(behind[len(behind)*99/100].Seconds(), "s-RPO-p99")
		b.ReportMetric(float64(steady.slowest().Milliseconds()), "ms-slowest-write")
		begin = time.Now()
		for {
			answer, err := super.SaveSnapshot(ctx)
			c.must(err)
			if answer.Done {
				break
			}
		}
		b.ReportMetric(time.Since(begin).Seconds(), "s-snapshot")
		b.ReportMetric(float64(steady.slowest().Milliseconds()), "ms-slowest-write-meanwhile")
		steady.end()

		begin = time.Now()
		plan, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{}, nil)
		c.must(err)
		b.ReportMetric(time.Since(begin).Seconds(), "s-live-restore-planned")
		begin = time.Now()
		_, err = super.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: plan.Code}, nil)
		c.must(err)
		b.ReportMetric(time.Since(begin).Seconds(), "s-live-restore-done")
		peak := 0.0
		for i := range c.Peers() {
			peak = max(peak, peakMemory(b, c.Peer(i).Info().PID))
		}
		b.ReportMetric(peak, "MiB-peak-of-a-peer")

		shares := c.recoveryFiles(b)
		c.eventually("the archive has caught up", func() error {
			a, err := archiveStatus(super)
			if err == nil && a.LagSeconds > 0 {
				err = fmt.Errorf("%+v", a)
			}
			return err
		})
		for i := range c.Peers() {
			c.Peer(i).Kill()
			c.must(os.RemoveAll(c.DataDir(i)))
		}
		begin = time.Now()
		cmd := exec.Command(filepath.Join(bin, "spikectl"), "snapshot", "restore", "--archive", address,
			"--share", shares.files[0], "--share", shares.files[1],
			"--identity", shares.key, "--data-dir", c.DataDir(0), "--id", harness.PeerName(0),
			"--peer-address", c.PeerAddress(0), "--yes")
		if out, err := cmd.CombinedOutput(); err != nil {
			b.Fatalf("%v\n%s", err, out)
		}
		b.ReportMetric(time.Since(begin).Seconds(), "s-new-cluster-made")
		b.ReportMetric(float64(cmd.ProcessState.SysUsage().(*syscall.Rusage).Maxrss)/1024, "MiB-peak-of-restoring")
		c.must(c.Peer(0).Start())
		first := c.client(harness.SuperuserPath, 0) // the Keepers still run, so they unseal it
		c.eventually("it serves", func() error {
			_, _, err := first.Get(ctx, "tenants/1/db-1", 0)
			return err
		})
		b.ReportMetric(time.Since(begin).Seconds(), "s-new-cluster-serving")
	}
}

// fill writes secrets, many per transaction.
func (c *faultCluster) fill(super *client.Client, secrets int) {
	const together = 64
	var wg sync.WaitGroup
	next := make(chan int)
	for range 16 {
		wg.Go(func() {
			for from := range next {
				var all []types.Operation
				for n := from; n < min(from+together, secrets+1); n++ {
					all = append(all, types.Operation{
						Op:     "put",
						Path:   fmt.Sprintf("tenants/%d/db-%d", n%1000, n),
						Values: secret.Texts(value),
					})
				}
				if _, err := super.Transact(ctx, all...); err != nil {
					c.t.Error(err)
				}
			}
		})
	}
	for from := 1; from <= secrets; from += together {
		next <- from
	}
	close(next)
	wg.Wait()
}

// during calls do ten times a second for the given time.
func (c *faultCluster) during(length time.Duration, do func()) {
	end := time.After(length)
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-end:
			return
		case <-tick.C:
			do()
		}
	}
}

// steadyWriter writes about a hundred times a second.
type steadyWriter struct {
	stop context.CancelFunc
	wg   sync.WaitGroup
	mu   sync.Mutex
	max  time.Duration
}

func (c *faultCluster) steadyWrites() *steadyWriter {
	run, stop := context.WithCancel(ctx)
	w := &steadyWriter{stop: stop}
	for i := range 2 {
		cl := c.client(harness.SuperuserPath, i)
		w.wg.Go(func() {
			for n := 0; run.Err() == nil; n++ {
				begin := time.Now()
				if _, err := cl.Put(ctx, fmt.Sprintf("steady/%d/%d", i, n%100), value, nil); err != nil {
					c.t.Error(err)
				}
				w.mu.Lock()
				w.max = max(w.max, time.Since(begin))
				w.mu.Unlock()
				wait.Sleep(run, 20*time.Millisecond)
			}
		})
	}
	return w
}

// slowest returns the duration of the slowest write since the previous call.
func (w *steadyWriter) slowest() time.Duration {
	w.mu.Lock()
	defer w.mu.Unlock()
	slowest := w.max
	w.max = 0
	return slowest
}

func (w *steadyWriter) end() {
	w.stop()
	w.wg.Wait()
}

// peakMemory returns the highest resident memory of a process, in MiB.
func peakMemory(b *testing.B, pid int) float64 {
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err != nil {
		b.Fatal(err)
	}
	for line := range strings.Lines(string(text)) {
		if rest, ok := strings.CutPrefix(line, "VmHWM:"); ok {
			kib, _ := strconv.ParseFloat(strings.Fields(rest)[0], 64)
			return kib / 1024
		}
	}
	return 0
}
