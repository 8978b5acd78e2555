package e2e

import (
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// During a rolling restart of all peers under load, no request fails if its client knows all peers.
// A client of only one peer waits for that peer.
func TestSlowRollingRestart(t *testing.T) {
	t.Parallel()
	all, single := rollingRestart(t, "500ms")
	t.Logf("longest time without an answer: %s through all peers, %s through one",
		all.Round(time.Millisecond), single.Round(time.Millisecond))
}

// BenchmarkRollingRestart reports the longest time without an answer, for a client of all peers and
// for a client of one peer.
func BenchmarkRollingRestart(b *testing.B) {
	for range b.N {
		all, single := rollingRestart(b, "500ms")
		b.ReportMetric(all.Seconds(), "s-through-all")
		b.ReportMetric(single.Seconds(), "s-through-one")
	}
}

// rollingRestart stops and starts each peer, including the leader, while clients read and write. It
// returns the longest times without an answer, for clients of all peers and for clients of one
// peer.
func rollingRestart(t testing.TB, grace string) (all, single time.Duration) {
	c := newFaultCluster(t, harness.Options{Voters: 3, Keepers: 3, Args: []string{"--drain-grace", grace}})
	operator := c.client(harness.SuperuserPath)
	var (
		wg   sync.WaitGroup
		mu   sync.Mutex
		done = make(chan struct{})
		made [6]atomic.Int64
	)
	work := func(longest *time.Duration, request func(n int) error) {
		wg.Go(func() {
			last := time.Now()
			for n := 0; ; n++ {
				select {
				case <-done:
					return
				default:
				}
				if err := request(n); err != nil {
					t.Error(err)
					return
				}
				mu.Lock()
				*longest = max(*longest, time.Since(last))
				mu.Unlock()
				last = time.Now()
			}
		})
	}
	for w := range len(made) {
		cl := c.client(harness.SuperuserPath, 0, 1, 2)
		path := fmt.Sprintf("rolling/%d", w/2)
		work(&all, func(int) error {
			if w%2 == 1 {
				_, err := cl.List(ctx, types.ListRequest{Prefix: "rolling/"})
				return err
			}
			n := made[w].Load()
			answer, err := cl.Put(ctx, path, map[string]string{"n": strconv.FormatInt(n+1, 10)}, nil)
			if err == nil && int64(answer.Version) != n+1 {
				return fmt.Errorf("%s: version %d after %d acknowledged writes", path, answer.Version, n)
			}
			made[w].Add(1)
			return err
		})
	}
	for i := range c.Peers() {
		cl := c.client(harness.SuperuserPath, i)
		work(&single, func(int) error {
			_, err := cl.List(ctx, types.ListRequest{Prefix: "rolling/"})
			return err
		})
	}
	first := c.leader(operator)
	for i := range c.Peers() {
		at := (first + i) % c.Peers()
		c.must(c.Peer(at).Stop(nil))
		c.must(c.Peer(at).Start())
		c.eventually("it serves again", func() error { return serves(operator, c.Peers()) })
	}
	close(done)
	wg.Wait()
	c.eventually("all peers serve the same state", func() error { return c.CheckConverged(ctx, operator) })
	var total int64
	for w := range made {
		total += made[w].Load()
	}
	t.Logf("%d writes were acknowledged", total)
	return all, single
}

// serves returns nil if n peers serve.
func serves(operator *client.Client, n int) error {
	s, err := status(operator)
	if err != nil {
		return err
	}
	for _, p := range s.Peers {
		if !p.Reachable || p.Sealed {
			return fmt.Errorf("%s is %s, sealed %v: %s", p.ID, p.State, p.Sealed, p.Reason)
		}
	}
	if len(s.Peers) != n {
		return fmt.Errorf("%d peers", len(s.Peers))
	}
	return nil
}
