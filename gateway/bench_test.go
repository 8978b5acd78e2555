package gateway_test

import (
	"bytes"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/service/s3"

	"github.com/spike-ha/spike-ha/gateway/internal/testkit"
	"github.com/spike-ha/spike-ha/gateway/internal/testkit/gatewaytest"
)

// medians runs calls in turn, n times, and returns the median seconds of each.
func medians(n int, calls ...func()) (seconds []float64) {
	times := make([][]float64, len(calls))
	for range n {
		for i, call := range calls {
			begin := time.Now()
			call()
			times[i] = append(times[i], time.Since(begin).Seconds())
		}
	}
	for _, list := range times {
		seconds = append(seconds, slices.Sorted(slices.Values(list))[n/2])
	}
	return seconds
}

func newEnvWithoutProxies(b *testing.B) *gatewaytest.Env {
	w := gatewaytest.NewEnv(b, "de-2", "ch-1")
	for name, s := range w.Backends {
		direct := w.AddRequest(name)
		direct.Endpoint = "https://" + s.Direct.Address
		w.PutBackendSecret(direct)
	}
	return w
}

// BenchmarkGateway compares requests through the gateway, with three copies, to the same ones at one of
// its stores. "rate" is the ratio of the rates. All processes share the machine.
func BenchmarkGateway(b *testing.B) {
	w := newEnvWithoutProxies(b)
	g := w.NewGateway().Start(b)
	g.CreateBucket(b, "blobs")
	alone, through := w.Backends["de-1"].Direct.Client(b), g.Client("owner")
	bodies := map[string][]byte{"4KiB": testkit.RandomBytes(4 << 10), "64MiB": testkit.RandomBytes(64 << 20)}
	put := func(c *s3.Client, key string) { check(b, gatewaytest.Upload(c, "blobs", key, bodies[key])) }
	get := func(c *s3.Client, key string) {
		out, err := c.GetObject(b.Context(), &s3.GetObjectInput{Bucket: new("blobs"), Key: &key})
		check(b, err)
		defer out.Body.Close()
		check(b, testkit.ErrOf(io.Copy(io.Discard, out.Body)))
	}
	measure := func(method, key string, n int, do func(*s3.Client, string)) {
		b.Run(method+"-"+key, func(b *testing.B) {
			seconds := medians(n, func() { do(alone, key) }, func() { do(through, key) })
			b.ReportMetric(seconds[0]/seconds[1], "rate")
			b.ReportMetric(seconds[1]*1e9, "ns/op")
		})
	}
	measure("PUT", "4KiB", 500, put)
	measure("PUT", "64MiB", 5, put)
	measure("GET", "4KiB", 1000, get)
	measure("GET", "64MiB", 21, get)
	w.Backends["ch-1"].Direct.Close()
	measure("one-store-dead-GET", "4KiB", 1000, get)
	measure("one-store-dead-GET", "64MiB", 21, get)
}

// BenchmarkMemory sends eight uploads of 5 GiB at once to slow stores, and reports the gateway's peak.
func BenchmarkMemory(b *testing.B) {
	w := gatewaytest.NewEnv(b)
	for _, name := range []string{"de-1", "de-2", "ch-1"} {
		server := httptest.NewTLSServer(&forgetfulStore{})
		b.Cleanup(server.Close)
		r := w.AddRequest("de-1")
		r.Name, r.Provider, r.Region, r.Endpoint = name, name, name, server.URL
		r.CACertificates = string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
		w.PutBackendSecret(r)
	}
	g := w.NewGateway().Start(b)
	g.CreateBucket(b, "huge")
	var all sync.WaitGroup
	for i := range 8 {
		all.Go(func() {
			if err := gatewaytest.Upload(g.Client("owner", gatewaytest.UnsignedBody), "huge", fmt.Sprint(i),
				nil, func(in *s3.PutObjectInput) {
					in.Body, in.ContentLength = io.LimitReader(testkit.Zeros{}, 5<<30), new(int64(5<<30))
				}); err != nil {
				b.Error(err)
			}
		})
	}
	all.Wait()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", g.Process.Info().PID))
	check(b, err)
	_, peak, _ := strings.Cut(string(status), "VmHWM:")
	kib, _ := strconv.Atoi(strings.Fields(peak)[0])
	b.ReportMetric(float64(kib)/1024, "MiB")
}

// forgetfulStore answers late, and keeps only the first bytes of each object. That passes a probe.
type forgetfulStore struct{ kept sync.Map }

func (s *forgetfulStore) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Method == http.MethodPut {
		first, _ := io.ReadAll(io.LimitReader(r.Body, 64))
		s.kept.Store(r.URL.Path, first)
		time.Sleep(100 * time.Millisecond)
		io.Copy(io.Discard, r.Body)
	} else if first, ok := s.kept.Load(r.URL.Path); ok && r.Method == http.MethodGet {
		http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(first.([]byte)))
	}
}
