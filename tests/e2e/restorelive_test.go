package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// The peer that restores into the running cluster is killed at each step. It may or may not be the
// leader. Before the commit nothing has changed, and after it everything has. The same command with
// the same code completes the restore exactly once, at any peer.
func TestLongCrashesInRestoreLive(t *testing.T) {
	t.Parallel()
	programs, err := mortal()
	if err != nil {
		t.Fatal(err)
	}
	c := &crashCluster{
		faultCluster: newFaultCluster(t, harness.Options{
			Voters:     3,
			Keepers:    3,
			Binaries:   programs,
			Failpoints: true,
			Args:       []string{"--archive", "file://" + t.TempDir()},
		}),
		stop: make(chan struct{}),
	}
	c.all = c.client(harness.SuperuserPath)
	for i := range c.Peers() {
		c.each = append(c.each, c.client(harness.SuperuserPath, i))
	}
	c.eventually("the level has risen", func() error { return c.all.RotateKeys(ctx, "audit-path") })
	put := func(path, value string) (index uint64) {
		t.Helper()
		answer, err := c.all.Put(ctx, path, map[string]string{"v": value}, nil)
		c.must(err)
		return answer.Index
	}
	shipped := func(index uint64) {
		t.Helper()
		c.eventually("it is in the archive", func() error {
			s, err := status(c.all)
			if err != nil {
				return err
			}
			for _, p := range s.Peers {
				if p.Archive != nil && p.Archive.ShippedIndex >= index {
					return nil
				}
			}
			return errors.New("not yet")
		})
	}
	for i := range 6 {
		put(fmt.Sprintf("large/%d", i), strings.Repeat("x", 200<<10))
	}
	shipped(put("state", "first")) // so that the archive begins before the next entry
	then := put("state", "archived")
	value := func(cl *client.Client) (string, error) {
		got, _, err := cl.Get(ctx, "state", 0)
		return got["v"], err
	}
	for n, step := range []failpoint.Name{
		failpoint.AfterLiveRestoreBegin, failpoint.AfterRestoreChunkStaged, failpoint.BeforeLiveRestoreCommit,
		failpoint.AfterLiveRestoreCommit,
	} {
		at := (c.leader(c.all) + n%2) % 3
		put(fmt.Sprintf("new/%d", n), "x")
		shipped(put("state", "later"))
		plan, err := c.all.RestoreArchive(ctx, types.RestoreArchiveRequest{Index: then}, nil)
		c.must(err)
		q := types.RestoreArchiveRequest{Confirm: plan.Code}
		between := ""
		var done, repeated types.RestorePlan
		c.kill(step, c.Peer(at), func(ctx context.Context) error {
			_, err := c.each[at].RestoreArchive(ctx, q, nil)
			return err
		}, func(ctx context.Context) (err error) {
			if between == "" {
				if between, err = value(c.all); err != nil {
					return err
				}
			}
			done, err = c.all.RestoreArchive(ctx, q, nil)
			return err
		})
		want := "later"
		if step == failpoint.AfterLiveRestoreCommit {
			want = "archived"
		}
		if between != want {
			t.Errorf("%s: the state was %q, want %q", step, between, want)
		}
		repeated, err = c.all.RestoreArchive(ctx, q, nil)
		if c.must(err); repeated.RestoredAtIndex != done.RestoredAtIndex || done.RestoredAtIndex == 0 {
			t.Errorf("%s: restored at %d, and again at %d", step, done.RestoredAtIndex, repeated.RestoredAtIndex)
		}
		c.eventually("all peers serve the same state", func() error { return c.CheckConverged(ctx, c.all) })
		for i, cl := range c.each {
			if v, err := value(cl); err != nil || v != "archived" {
				t.Errorf("%s: through %s it is %q, %v", step, harness.PeerName(i), v, err)
			}
			if list, err := cl.List(ctx, types.ListRequest{Prefix: "new/"}); err != nil || len(list.Keys) != 0 {
				t.Errorf("%s: through %s there is %v, %v", step, harness.PeerName(i), list.Keys, err)
			}
		}
	}
	// The same with the commands of an operator.
	shipped(put("state", "later"))
	socket, err := c.Authority.AddIdentity(harness.SuperuserPath)
	c.must(err)
	run := func(args ...string) (string, error) {
		cmd := exec.Command(filepath.Join(bin, "spikectl"),
			append([]string{
				"--socket", socket, "--trust-root", harness.TrustDomain,
				"--address", strings.Join(c.APIs(), ","), "--format", "json", "snapshot", "restore", "--live",
			},
				args...)...)
		out, err := cmd.Output()
		return string(out), err
	}
	if _, err := run("--share", "x"); exitStatus(err) != 1 {
		t.Errorf("--live with shares: %v", err)
	}
	if _, err := run("--confirm", "1-2-00"); exitStatus(err) != 2 {
		t.Errorf("a code of no plan: %v", err)
	}
	var plan types.RestorePlan
	out, err := run("--at", fmt.Sprint(then))
	c.must(err)
	c.must(json.Unmarshal([]byte(out), &plan))
	if v, err := value(c.all); err != nil || v != "later" || plan.RestoredAtIndex != 0 {
		t.Errorf("after a plan: %s, %v; %+v", v, err, plan)
	}
	out, err = run("--confirm", plan.Code)
	c.must(err)
	c.must(json.Unmarshal([]byte(out), &plan))
	if v, err := value(c.all); err != nil || v != "archived" || plan.RestoredAtIndex == 0 {
		t.Errorf("restored by spikectl: %s, %v; %+v", v, err, plan)
	}
	c.finish()
}

func exitStatus(err error) int {
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		return exit.ExitCode()
	}
	return 0
}

// BenchmarkRestoreLive restores 100,000 secrets of 256 bytes from a directory into a running
// cluster, which by then has as many others. It reports the time from the request until every peer
// returns the restored data. It also reports the highest memory of a peer, before and at the end.
func BenchmarkRestoreLive(b *testing.B) {
	const secrets, batch, writers = 100_000, 50, 16
	for range b.N {
		c := newFaultCluster(b, harness.Options{
			Voters:  3,
			Keepers: 3,
			Args:    []string{"--archive", "file://" + b.TempDir()},
		})
		cl := c.client(harness.SuperuserPath)
		c.eventually("the level has risen", func() error { return cl.RotateKeys(ctx, "audit-path") })
		fill := func(prefix string) {
			var next atomic.Int64
			var wg sync.WaitGroup
			for range writers {
				wg.Go(func() {
					for n := next.Add(batch) - batch; n < secrets; n = next.Add(batch) - batch {
						var list []types.Operation
						for i := range batch {
							list = append(list, types.Operation{
								Op:     "put",
								Path:   fmt.Sprintf("%s/%d/db-%d", prefix, n%1000, n+int64(i)),
								Values: secret.Values{"v": secret.Text(strings.Repeat("x", 248))},
							})
						}
						if _, err := cl.Transact(ctx, list...); err != nil {
							b.Error(err)
							return
						}
					}
				})
			}
			wg.Wait()
		}
		most := func() (mib float64) {
			for i := range c.Peers() {
				pid, _, _ := c.Peer(i).PID()
				text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
				c.must(err)
				kib, err := strconv.ParseFloat(regexp.MustCompile(`VmHWM:\s*(\d+)`).FindStringSubmatch(string(text))[1],
					64)
				c.must(err)
				mib = max(mib, kib/1024)
			}
			return mib
		}
		fill("archived")
		mark, err := cl.Put(ctx, "mark", map[string]string{"v": "archived"}, nil)
		c.must(err)
		fill("later")
		last, err := cl.Put(ctx, "mark", map[string]string{"v": "later"}, nil)
		c.must(err)
		c.eventually("all is in the archive", func() error {
			s, err := status(cl)
			if err != nil {
				return err
			}
			for _, p := range s.Peers {
				if p.Archive != nil && p.Archive.ShippedIndex >= last.Index {
					return nil
				}
			}
			return errors.New("not yet")
		})
		before := most()
		began := time.Now()
		plan, err := cl.RestoreArchive(ctx, types.RestoreArchiveRequest{Index: mark.Index}, nil)
		c.must(err)
		planned := time.Since(began)
		began = time.Now()
		var staging time.Duration
		_, err = cl.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: plan.Code}, func(l types.RestoreProgress) {
			if l.Step == "staging" && staging == 0 {
				staging = time.Since(began)
			}
		})
		c.must(err)
		for i := range c.Peers() {
			got, _, err := c.client(harness.SuperuserPath, i).Get(ctx, "mark", 0)
			if c.must(err); got["v"] != "archived" {
				b.Errorf("peer %d: %v", i+1, got)
			}
		}
		b.ReportMetric(time.Since(began).Seconds(), "s/restore")
		b.ReportMetric(staging.Seconds(), "s/reading")
		b.ReportMetric(planned.Seconds(), "s/plan")
		b.ReportMetric(before, "MiB-before")
		b.ReportMetric(most(), "MiB-peak")
	}
}
