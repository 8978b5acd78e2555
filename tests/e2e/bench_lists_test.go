package e2e

import (
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// BenchmarkLists measures the reads of one identity while another one lists 100,000 names in loops, or
// watches from an index that lies 65,000 changes back.
// It reports the ratios to the same without lists, each from the best of b.N rounds. For
// comparison, the other identity also reads in loops.
func BenchmarkLists(b *testing.B) {
	const secrets, length = 100_000, 2 * time.Second
	c := startDevCluster(b, "--peers", "1", "--keepers", "1")
	su := c.client(superuser)
	var wg sync.WaitGroup
	indexes := make([]uint64, secrets/50) // of the transactions, with 50 changes each
	for w := range 16 {
		wg.Go(func() {
			for n := w; n < secrets/50; n += 16 {
				var all []types.Operation
				for i := range 50 {
					all = append(all, types.Operation{
						Op:     "put",
						Path:   fmt.Sprintf("tenants/%d/db-%d", n, i),
						Values: secret.Texts(value),
					})
				}
				done, err := su.Transact(ctx, all...)
				if err != nil {
					b.Error(err)
					return
				}
				indexes[n] = done.Index
			}
		})
	}
	wg.Wait()
	slices.Sort(indexes)
	behind := fmt.Sprintf(`{"after":%d}`, indexes[len(indexes)-65_000/50])
	for name, path := range map[string]string{"reader": "tenants/7/**", "lister": "**/none"} {
		if _, err := su.PutPolicy(ctx, types.Policy{
			Name:        name,
			SPIFFEID:    secret.Pattern{Kind: secret.Glob, Text: "spiffe://*/workload/" + name},
			Path:        secret.Pattern{Kind: secret.Glob, Text: path},
			Permissions: []string{"read", "list"},
		}); err != nil {
			b.Fatal(err)
		}
	}
	reader := c.client("workload/reader")
	measure := func() (p50, p99 float64) {
		var times []float64
		for end := time.Now().Add(length); time.Now().Before(end); {
			begin := time.Now()
			if _, _, err := reader.Get(ctx, "tenants/7/db-7", 0); err != nil {
				b.Fatal(err)
			}
			times = append(times, time.Since(begin).Seconds()*1000)
		}
		slices.Sort(times)
		return times[len(times)/2], times[len(times)*99/100]
	}
	// ask discards the answers, so that the client takes little of the machine.
	web := map[string]*http.Client{}
	for _, id := range []string{superuser, "workload/lister"} {
		web[id] = &http.Client{Transport: &http.Transport{
			MaxIdleConnsPerHost: 64,
			TLSClientConfig:     c.source(id).ClientTLSConfig(func(spiffeid.ID) error { return nil }),
		}}
	}
	ask := func(id, route, body string) (int64, error) {
		response, err := web[id].Post(c.urls[0]+route, "application/json", strings.NewReader(body))
		if err != nil {
			return 0, err
		}
		defer response.Body.Close()
		n, err := io.Copy(io.Discard, response.Body)
		if err == nil && response.StatusCode != http.StatusOK {
			err = errors.New(response.Status)
		}
		return n, err
	}
	for _, load := range []struct {
		name string
		do   func() (int64, error)
		size int64 // least size of an answer
	}{
		{"reads", func() (int64, error) {
			return ask(superuser, types.RouteSecretGet, `{"path":"tenants/1/db-1"}`)
		}, 1},
		{"pages", func() (int64, error) {
			last := int64(0)
			for n := range secrets / 10_000 {
				after := ""
				if n > 0 {
					after = fmt.Sprintf(`,"after":"tenants/%d"`, n)
				}
				var err error
				if last, err = ask(superuser, types.RouteSecretList, `{"limit":10000`+after+`}`); err != nil {
					return 0, err
				}
			}
			return last, nil
		}, 1000},
		{"spike", func() (int64, error) {
			return ask(superuser, types.SpikeRouteSecrets+"?action=list", `{}`)
		}, 16 * secrets},
		{"wildcard", func() (int64, error) { return ask("workload/lister", types.RouteSecretList, `{}`) }, 1},
		{"watch", func() (int64, error) { return ask(superuser, types.RouteSecretWatch, behind) }, 1000 * 50},
		{"watch-wildcard", func() (int64, error) { return ask("workload/lister", types.RouteSecretWatch, behind) }, 1},
	} {
		for _, loops := range []int{1, 16} {
			b.Run(fmt.Sprintf("%s/loops=%d", load.name, loops), func(b *testing.B) {
				alone50, alone99, with50, with99 := math.Inf(1), math.Inf(1), math.Inf(1), math.Inf(1)
				var done atomic.Int64
				for range b.N {
					p50, p99 := measure()
					alone50, alone99 = min(alone50, p50), min(alone99, p99)
					var stop atomic.Bool
					var wg sync.WaitGroup
					for range loops {
						wg.Go(func() {
							for !stop.Load() {
								if n, err := load.do(); err != nil || n < load.size {
									b.Error(n, err)
									return
								}
								done.Add(1)
							}
						})
					}
					p50, p99 = measure()
					with50, with99 = min(with50, p50), min(with99, p99)
					stop.Store(true)
					wg.Wait()
				}
				b.ReportMetric(alone50, "ms-p50-alone")
				b.ReportMetric(alone99, "ms-p99-alone")
				b.ReportMetric(with50/alone50, "p50-ratio")
				b.ReportMetric(with99/alone99, "p99-ratio")
				b.ReportMetric(float64(done.Load())/length.Seconds()/float64(b.N), "done/s")
			})
		}
	}
}
