package e2e

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// value has 256 bytes as JSON.
var value = map[string]string{"v": strings.Repeat("x", 248)}

// BenchmarkHundredThousandSecrets writes 100,000 secrets of 256 bytes to one peer. It reports the
// peer's memory, and the time from a kill -9 until it serves again. The targets are 200 MiB and 2
// s.
func BenchmarkHundredThousandSecrets(b *testing.B) {
	const secrets, writers = 100_000, 128
	for range b.N {
		c := startDevCluster(b, "--peers", "1", "--keepers", "1")
		cl := c.client(superuser)
		var next atomic.Int64
		var wg sync.WaitGroup
		begin := time.Now()
		for range writers {
			wg.Go(func() {
				for n := next.Add(1); n <= secrets; n = next.Add(1) {
					if _, err := cl.Put(ctx, fmt.Sprintf("tenants/%d/db-%d", n%1000, n), value, nil); err != nil {
						b.Error(err)
						return
					}
				}
			})
		}
		wg.Wait()
		b.ReportMetric(secrets/time.Since(begin).Seconds(), "puts/s")
		b.ReportMetric(memory(b, c, peerName(0), "VmRSS"), "MiB-after-load")
		b.ReportMetric(memory(b, c, peerName(0), "RssFile"), "MiB-mapped-files")
		c.kill(peerName(0))
		begin = time.Now()
		c.start(peerName(0))
		c.eventually("it serves again", func() error {
			_, _, err := cl.Get(ctx, "tenants/1/db-1", 0)
			return err
		})
		b.ReportMetric(time.Since(begin).Seconds(), "s-to-serving")
		b.ReportMetric(memory(b, c, peerName(0), "VmRSS"), "MiB-after-restart")
		if s, err := status(cl); err != nil || s.Secrets != secrets {
			b.Fatal(s.Secrets, err)
		}
	}
}

// memory returns a memory figure of a process of the cluster, in MiB.
func memory(b *testing.B, c *cluster, name, figure string) float64 {
	b.Helper()
	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", c.pid(name)))
	for line := range strings.Lines(string(text)) {
		if rest, ok := strings.CutPrefix(line, figure+":"); ok {
			kib, _ := strconv.ParseFloat(strings.Fields(rest)[0], 64)
			return kib / 1024
		}
	}
	b.Fatalf("the system does not tell %s", figure)
	return 0
}

// pid returns the process id of a peer.
func (c *cluster) pid(name string) int {
	c.t.Helper()
	all, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, cmdline := range all {
		raw, _ := os.ReadFile(cmdline)
		args := strings.Split(string(raw), "\x00")
		if len(args) < 3 || filepath.Base(args[0]) != "nexus" || args[2] != name ||
			!strings.Contains(string(raw), c.dir) {
			continue
		}
		pid, err := strconv.Atoi(filepath.Base(filepath.Dir(cmdline)))
		if err == nil {
			return pid
		}
	}
	c.t.Fatalf("no process of %s", name)
	return 0
}

// BenchmarkFailover stops the leader 30 times. It reports the time from each fault to the next
// write that the other peers acknowledge. Connections to a killed leader break. A frozen or
// isolated one only falls silent.
func BenchmarkFailover(b *testing.B) {
	for _, fault := range []struct {
		name       string
		harm, mend func(c *faultCluster, leader int) error
	}{
		{
			"kill", func(c *faultCluster, leader int) error { return c.Peer(leader).Kill() },
			func(c *faultCluster, leader int) error { return c.Peer(leader).Start() },
		},
		{
			"freeze", func(c *faultCluster, leader int) error { return c.Peer(leader).Freeze() },
			func(c *faultCluster, leader int) error { return c.Peer(leader).Thaw() },
		},
		{
			"cut", func(c *faultCluster, leader int) error {
				c.Links.Partition([]int{(leader + 1) % 3, (leader + 2) % 3})
				return nil
			},
			func(c *faultCluster, leader int) error { c.Links.Heal(); return nil },
		},
	} {
		b.Run(fault.name, func(b *testing.B) {
			c := newFaultCluster(b, harness.Options{Voters: 3, LinkProxies: true})
			cl := c.client(harness.SuperuserPath)
			var rest [3]*client.Client
			for i := range rest {
				rest[i] = c.client(harness.SuperuserPath, (i+1)%3, (i+2)%3)
			}
			var times []float64
			for range max(b.N, 30) {
				leader := c.leader(cl)
				// Connect before the measurement starts.
				if _, err := rest[leader].Put(ctx, "failover", value, nil); err != nil {
					b.Fatal(err)
				}
				begin := time.Now()
				c.must(fault.harm(c, leader))
				if _, err := rest[leader].Put(ctx, "failover", value, nil); err != nil {
					b.Fatal(err)
				}
				times = append(times, time.Since(begin).Seconds())
				c.must(fault.mend(c, leader))
				c.eventually("all serve", func() error { return c.CheckConverged(ctx, cl) })
			}
			slices.Sort(times)
			b.ReportMetric(times[len(times)/2], "s-p50")
			b.ReportMetric(times[len(times)-1], "s-max")
		})
	}
}

// BenchmarkSteadyLoad keeps 64 clients busy with reads and writes through all peers for a minute,
// or for SPIKE_BENCH_LOAD. It reports the number of leader changes, which should be 0.
func BenchmarkSteadyLoad(b *testing.B) {
	length := time.Minute
	if text := os.Getenv("SPIKE_BENCH_LOAD"); text != "" {
		var err error
		if length, err = time.ParseDuration(text); err != nil {
			b.Fatal(err)
		}
	}
	for range b.N {
		c := startDevCluster(b)
		cl := c.client(superuser)
		c.leader(cl)
		before, err := status(cl)
		if err != nil {
			b.Fatal(err)
		}
		each := []*client.Client{c.client(superuser, 0), c.client(superuser, 1), c.client(superuser, 2)}
		end := time.Now().Add(length)
		var done atomic.Int64
		var wg sync.WaitGroup
		for w := range 64 {
			wg.Go(func() {
				for n := 0; time.Now().Before(end); n++ {
					path := fmt.Sprintf("steady/%d/%d", w, n%100)
					var err error
					if n < 100 || n%2 == 0 {
						_, err = each[(w+n)%3].Put(ctx, path, value, nil)
					} else {
						_, _, err = each[(w+n)%3].Get(ctx, path, 0)
					}
					if err != nil {
						b.Error(err)
						return
					}
					done.Add(1)
				}
			})
		}
		wg.Wait()
		after, err := status(cl)
		if err != nil {
			b.Fatal(err)
		}
		b.ReportMetric(float64(after.Term-before.Term), "elections")
		b.ReportMetric(float64(done.Load())/length.Seconds(), "req/s")
	}
}

// BenchmarkReadAfterWriteElsewhere writes through one peer of an idle cluster and at once reads
// through another. It reports the latency of that read.
func BenchmarkReadAfterWriteElsewhere(b *testing.B) {
	c := startDevCluster(b)
	leader := c.leader(c.client(superuser))
	writer, reader := c.client(superuser, (leader+1)%3), c.client(superuser, (leader+2)%3)
	var times []float64
	for n := range max(b.N, 200) {
		answer, err := writer.Put(ctx, "read-after-write", map[string]string{"v": strconv.Itoa(n)}, nil)
		if err != nil {
			b.Fatal(err)
		}
		begin := time.Now()
		_, got, err := reader.Get(ctx, "read-after-write", 0)
		if err != nil || got.Version != answer.Version {
			b.Fatalf("wrote version %d, read %d: %v", answer.Version, got.Version, err)
		}
		times = append(times, time.Since(begin).Seconds()*1000)
	}
	slices.Sort(times)
	b.ReportMetric(times[len(times)/2], "ms-p50")
	b.ReportMetric(times[len(times)*99/100], "ms-p99")
}

// BenchmarkStream encrypts and decrypts 1 GiB through a peer. It reports the throughput, that of an
// echo over mutual TLS for comparison, and the greatest growth of the peer's memory.
func BenchmarkStream(b *testing.B) {
	const size = 1 << 30
	c := startDevCluster(b)
	cl := c.client(superuser, 0)
	rate := func(b *testing.B, do func() (io.ReadCloser, error), want func(int64) bool) float64 {
		b.Helper()
		begin := time.Now()
		answer, err := do()
		if err != nil {
			b.Fatal(err)
		}
		defer answer.Close()
		n, err := io.Copy(io.Discard, answer)
		if err != nil || !want(n) {
			b.Fatal(n, err)
		}
		return float64(size) / (1 << 20) / time.Since(begin).Seconds()
	}
	anyone := func(spiffeid.ID) error { return nil }
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	server := &http.Server{
		TLSConfig: c.source("bench/server").ServerTLSConfig(anyone, "http/1.1"),
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			http.NewResponseController(w).EnableFullDuplex()
			io.CopyBuffer(struct{ io.Writer }{w}, r.Body, make([]byte, 64<<10))
		}),
	}
	go server.ServeTLS(listener, "", "")
	defer server.Close()
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: c.source("bench/client").ClientTLSConfig(anyone)}}
	var floor float64
	b.Run("floor=bareTLS", func(b *testing.B) {
		for range b.N {
			floor = rate(b, func() (io.ReadCloser, error) {
				response, err := web.Post("https://"+listener.Addr().String(),
					"application/octet-stream", io.LimitReader(zeros{}, size))
				if err != nil {
					return nil, err
				}
				return response.Body, nil
			}, func(n int64) bool { return n == size })
			b.ReportMetric(floor, "MiB/s")
		}
	})
	for _, via := range []struct {
		name string
		do   func() (io.ReadCloser, error)
		want func(int64) bool
	}{
		{"encrypt", func() (io.ReadCloser, error) {
			return cl.EncryptStream(ctx, io.LimitReader(zeros{}, size))
		}, func(n int64) bool { return n > size }},
		{"both", func() (io.ReadCloser, error) {
			sealed, err := cl.EncryptStream(ctx, io.LimitReader(zeros{}, size))
			if err != nil {
				return nil, err
			}
			return cl.DecryptStream(ctx, sealed)
		}, func(n int64) bool { return n == size }},
	} {
		b.Run(via.name, func(b *testing.B) {
			for range b.N {
				name := peerName(0)
				// Resets the recorded peak.
				os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", c.pid(name)), []byte("5"), 0)
				before := memory(b, c, name, "VmRSS")
				got := rate(b, via.do, via.want)
				b.ReportMetric(got, "MiB/s")
				b.ReportMetric(got/floor, "of-floor")
				grown := memory(b, c, name, "VmHWM") - before
				b.ReportMetric(grown, "MiB-grown")
				if grown > 64 {
					b.Errorf("the peer's memory grew by %.0f MiB", grown)
				}
			}
		})
	}
}

type zeros struct{}

func (zeros) Read(p []byte) (int, error) { clear(p); return len(p), nil }
