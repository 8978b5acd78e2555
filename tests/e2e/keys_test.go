package e2e

import (
	"encoding/json"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
)

// awaitRotation waits until no record is under a retired data key and those keys are archived.
func (c *cluster) awaitRotation(archived int) {
	c.t.Helper()
	c.eventually("all records are under the new key", func() error {
		var keys types.KeysResponse
		out, err := c.try("key", "status", "--format", "json")
		if err != nil {
			return err
		}
		if err := json.Unmarshal([]byte(out), &keys); err != nil {
			return err
		}
		data := map[string]int{}
		for _, e := range keys.Epochs {
			if e.Purpose == "data" {
				data[e.Status]++
			}
		}
		if keys.RecordsToReencrypt > 0 || data["retired"] > 0 || data["archived"] < archived {
			return fmt.Errorf("%d of %d stale, keys %v", keys.RecordsToReencrypt, keys.Records, data)
		}
		return nil
	})
}

// Keys are rotated under load, and the leader is killed while it encrypts records again. No request
// fails. All acknowledged writes are readable through every peer, also after the peers have
// restarted.
func TestLongRotationOfKeys(t *testing.T) {
	t.Parallel()
	c := startDevCluster(t)
	cl := c.client(superuser)
	stop := c.load(cl)
	c.eventually("a rotation", func() error { // the cluster first has to raise its format level
		_, err := c.try("key", "rotate")
		return err
	})
	c.awaitRotation(1)
	c.ctl("key", "rotate", "--purpose", "data")
	leader := peerName(c.leader(cl))
	c.kill(leader)
	c.ctl("key", "rotate", "--purpose", "data", "--purpose", "cipher")
	c.start(leader)
	c.awaitRotation(3)
	written := stop()
	c.awaitConvergence(cl)
	c.check(written)

	var all []string
	for i := range c.urls {
		all = append(all, peerName(i))
	}
	c.kill(all...)
	c.start(all...)
	c.awaitConvergence(cl)
	c.check(written)
}

// BenchmarkRotation encrypts 100,000 secrets of 256 bytes again on three peers, while 4 clients
// read and write. It reports the duration, and the 99th percentile of the requests before and
// during the rotation. The targets are 10 s and at most twice the latency.
func BenchmarkRotation(b *testing.B) {
	const secrets, writers, clients = 100_000, 64, 4
	for range b.N {
		c := startDevCluster(b)
		cl := c.client(superuser)
		fill := func(from, to int64) {
			var next atomic.Int64
			next.Store(from)
			var wg sync.WaitGroup
			for range writers {
				wg.Go(func() {
					for n := next.Add(1); n <= to; n = next.Add(1) {
						if _, err := cl.Put(ctx, fmt.Sprintf("tenants/%d/db-%d", n%1000, n), value, nil); err != nil {
							b.Error(err)
							return
						}
					}
				})
			}
			wg.Wait()
		}
		fill(0, secrets)
		c.eventually("a rotation of another key", func() error {
			_, err := c.try("key", "rotate", "--purpose", "archive")
			return err
		})
		// requests sends requests until done returns true. It returns the percentile.
		requests := func(done func() bool) time.Duration {
			var mu sync.Mutex
			var took []time.Duration
			var wg sync.WaitGroup
			var end atomic.Bool
			for w := range clients {
				own := c.client(superuser, w%3)
				wg.Go(func() {
					for n := 0; !end.Load(); n++ {
						begin := time.Now()
						var err error
						if n%4 == 0 {
							_, err = own.Put(ctx, fmt.Sprintf("bench/%d", w), value, nil)
						} else {
							_, _, err = own.Get(ctx, fmt.Sprintf("tenants/%d/db-%d", n%1000, n%1000+1000), 0)
						}
						if err != nil {
							b.Error(err)
							return
						}
						mu.Lock()
						took = append(took, time.Since(begin))
						mu.Unlock()
					}
				})
			}
			for !done() {
				// Between two checks, each of which reads all records.
				time.Sleep(200 * time.Millisecond)
			}
			end.Store(true)
			wg.Wait()
			slices.Sort(took)
			return took[len(took)*99/100]
		}
		quiet := time.Now()
		before := requests(func() bool { return time.Since(quiet) > 10*time.Second })
		if err := cl.RotateKeys(ctx, "data"); err != nil {
			b.Fatal(err)
		}
		begin := time.Now()
		meanwhile := requests(func() bool {
			keys, err := cl.Keys(ctx)
			return err == nil && keys.RecordsToReencrypt == 0
		})
		b.ReportMetric(time.Since(begin).Seconds(), "s-re-encrypting")
		b.ReportMetric(before.Seconds()*1000, "ms-p99-before")
		b.ReportMetric(meanwhile.Seconds()*1000, "ms-p99-meanwhile")
		b.ReportMetric(float64(meanwhile)/float64(before), "ratio")
	}
}
