package e2e

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// One identity sends more requests to a peer than it accepts at once. The peer refuses them early,
// with a time for the next attempt. Another identity sends its requests one after the other,
// without retries, and all are answered.
//
// The test is not parallel, and its long heartbeat prevents elections on a busy machine. Otherwise
// it would measure the scheduling of the processor.
func TestSlowFlood(t *testing.T) {
	c := newFaultCluster(t, harness.Options{Voters: 3, Args: []string{"--heartbeat", "5s"}})
	flooded := 0
	honest := honestClient(c)
	read := func(n int) {
		if err := honest(c.APIs(flooded)[0], n); err != nil {
			t.Error(err)
		}
	}
	f := flood(c, flooded)
	for n := 0; n < 200 || f.refused.Load() == 0 && !t.Failed(); n++ {
		read(n)
	}
	f.stop()
	t.Logf("of the flood %d requests were answered, %d refused, and %d too late",
		f.served.Load(), f.refused.Load(), f.late.Load())
	if f.other.Load() > 0 {
		t.Errorf("%d requests of the flood had another end: %v", f.other.Load(), f.example.Load())
	}
}

// BenchmarkFlood measures the latency of a client that sends one request at a time. It reports the
// latency alone, during a flood of another identity at the same peer, and the ratio.
func BenchmarkFlood(b *testing.B) {
	c := newFaultCluster(b, harness.Options{Voters: 3})
	honest := honestClient(c)
	measure := func() (p50, p99 float64) {
		var times []float64
		for n := range max(b.N, 500) {
			begin := time.Now()
			if err := honest(c.APIs(0)[0], n); err != nil {
				b.Fatal(err)
			}
			times = append(times, time.Since(begin).Seconds()*1000)
		}
		slices.Sort(times)
		return times[len(times)/2], times[len(times)*99/100]
	}
	quiet50, quiet99 := measure()
	f := flood(c, 0)
	c.eventually("the flood is refused", func() error {
		if f.refused.Load() == 0 {
			return fmt.Errorf("%d requests were answered", f.served.Load())
		}
		return nil
	})
	flooded50, flooded99 := measure()
	f.stop()
	b.ReportMetric(quiet50, "ms-p50-quiet")
	b.ReportMetric(quiet99, "ms-p99-quiet")
	b.ReportMetric(flooded50, "ms-p50-flooded")
	b.ReportMetric(flooded99, "ms-p99-flooded")
	b.ReportMetric(flooded50/quiet50, "p50-ratio")
}

// BenchmarkPorts measures what others see of a flood at all ports: the requests of a client on a
// connection from before and on new ones, the status for an operator, and the time until a
// restarted peer has its keys. It reports two kinds of ratios:
//
//   - "ratio" compares with the times without a flood.
//   - "control-ratio" compares with the times while the same flood hits another cluster on this
//     machine. The processors are as busy then, but the ports of the measured cluster are free.
//
// The control includes the processor time that a cluster spends on the flood. So the benchmark also
// reports the cores that the flood takes in its generator and in the cluster.
func BenchmarkPorts(b *testing.B) {
	c := newFaultCluster(b, harness.Options{Voters: 3, Keepers: 3})
	honest, operator := honestClient(c), c.client(harness.SuperuserPath)
	source, err := c.Source(ctx, "/spike/pilot/role/operator")
	c.must(err)
	b.Cleanup(func() { source.Close() })
	fresh := newHTTPClient(source)
	fresh.Transport.(*http.Transport).DisableKeepAlives = true
	// fresh has the address of the flood, which is the worst case. apart has its own.
	apart := newHTTPClient(source)
	apart.Transport.(*http.Transport).DisableKeepAlives = true
	apart.Transport.(*http.Transport).DialContext = (&net.Dialer{
		LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 3)},
	}).DialContext
	victim := (c.leader(operator) + 1) % 3
	asked := (victim + 1) % 3
	measure := func(n int, do func(n int) error) (p50, p99 float64) {
		var times []float64
		for i := range n {
			begin := time.Now()
			c.must(do(i))
			times = append(times, time.Since(begin).Seconds()*1000)
		}
		slices.Sort(times)
		return times[len(times)/2], times[len(times)*99/100]
	}
	restart := func(cl *http.Client) error {
		c.must(c.Peer(victim).Kill())
		c.must(c.Peer(victim).Start())
		return harness.Poll(ctx, func() error { return readOnce(cl, c.APIs(victim)[0]) })
	}
	kinds := []struct {
		name string
		n    int
		do   func(n int) error
	}{
		{"kept", 2000, func(n int) error { return honest(c.APIs(asked)[0], n) }},
		{"new", 500, func(int) error { return readOnce(fresh, c.APIs(asked)[0]) }},
		{"new-apart", 500, func(int) error { return readOnce(apart, c.APIs(asked)[0]) }},
		{"status", 50, func(int) error { _, err := status(operator); return err }},
		{"restart", 5, func(int) error { return restart(fresh) }},
		{"restart-apart", 5, func(int) error { return restart(apart) }},
	}
	type times struct{ p50, p99 float64 }
	measureAll := func() map[string]times {
		all := map[string]times{}
		for _, k := range kinds {
			p50, p99 := measure(k.n, k.do)
			all[k.name] = times{p50, p99}
		}
		return all
	}
	other := newFaultCluster(b, harness.Options{Voters: 3, Keepers: 3})
	measureFlooding := func(target *faultCluster) map[string]times {
		f, err := target.Flood(ctx)
		c.must(err)
		defer f.Stop()
		c.eventually("the flood has begun", f.CheckStarted)
		// Both floods get this time to become steady. The figures of the last one are reported.
		generator, cluster := target.busyCores(5 * time.Second)
		b.ReportMetric(generator, "cores-generator")
		b.ReportMetric(cluster, "cores-cluster")
		return measureAll()
	}
	quiet, control, flooded := measureAll(), measureFlooding(other), measureFlooding(c)
	for name, t := range flooded {
		b.ReportMetric(quiet[name].p50, "ms-p50-quiet-"+name)
		b.ReportMetric(t.p50/quiet[name].p50, "p50-ratio-"+name)
		b.ReportMetric(t.p99/quiet[name].p99, "p99-ratio-"+name)
		b.ReportMetric(t.p50/control[name].p50, "p50-control-ratio-"+name)
		b.ReportMetric(t.p99/control[name].p99, "p99-control-ratio-"+name)
	}
}

// busyCores measures for a while how many cores this process and the cluster keep busy.
func (c *faultCluster) busyCores(while time.Duration) (own, cluster float64) {
	var pids []int
	for i := range c.Peers() {
		pid, _, _ := c.Peer(i).PID()
		pids = append(pids, pid)
	}
	for i := range c.Keepers() {
		pid, _, _ := c.Keeper(i).PID()
		pids = append(pids, pid)
	}
	begin, oursBefore, theirsBefore := time.Now(), harness.CPUTime(os.Getpid()), harness.CPUTime(pids...)
	time.Sleep(while)
	took := time.Since(begin).Seconds()
	return (harness.CPUTime(os.Getpid()) - oursBefore).Seconds() / took,
		(harness.CPUTime(pids...) - theirsBefore).Seconds() / took
}

// honestClient returns a function that makes one request at a time, sometimes a write, without
// retries.
func honestClient(c *faultCluster) func(api string, n int) error {
	source, err := c.Source(ctx, harness.SuperuserPath)
	c.must(err)
	c.t.Cleanup(func() { source.Close() })
	cl := newHTTPClient(source)
	// It has an address of its own. Unfinished handshakes are dropped by address, so a flood from the same
	// one could end its first connection.
	cl.Transport.(*http.Transport).DialContext = (&net.Dialer{
		LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)},
	}).DialContext
	return func(api string, n int) error {
		if n%10 > 0 {
			return readOnce(cl, api)
		}
		status, body, err := post(cl, api+types.RouteSecretPut, `{"path":"honest","values":{"n":"1"}}`)
		if err == nil && status != http.StatusOK {
			err = fmt.Errorf("%d: %s", status, body)
		}
		return err
	}
}

func post(cl *http.Client, url, request string) (status int, body []byte, err error) {
	response, err := cl.Post(url, "application/json", strings.NewReader(request))
	if err != nil {
		return 0, nil, err
	}
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	return response.StatusCode, body, err
}

type floodLoad struct {
	served, refused, other atomic.Int64
	// Requests that waited too long, which may happen on a busy machine.
	late    atomic.Int64
	example atomic.Value // example of another error
	stop    func()
}

// flood sends more concurrent requests than one identity may have running and waiting, until it is
// stopped.
func flood(c *faultCluster, peer int) *floodLoad {
	source, err := c.Source(ctx, "/spike/pilot/role/operator")
	c.must(err)
	c.t.Cleanup(func() { source.Close() })
	const atOnce = 700
	f := &floodLoad{}
	done := make(chan struct{})
	var wg sync.WaitGroup
	cl := newHTTP2Client(source)
	for n := range atOnce {
		wg.Go(func() {
			for {
				select {
				case <-done:
					return
				default:
				}
				status, body, err := post(cl, c.APIs(peer)[0]+types.RouteSecretPut,
					fmt.Sprintf(`{"path":"flood/%d","values":{"n":"1"}}`, n))
				switch {
				case err == nil && status == http.StatusOK:
					f.served.Add(1)
				case err == nil && (status == http.StatusServiceUnavailable || status == http.StatusGatewayTimeout):
					f.late.Add(1)
				case err == nil && status == http.StatusTooManyRequests:
					f.refused.Add(1)
					select {
					case <-done:
					case <-time.After(50 * time.Millisecond): // earlier than the peer asked for
					}
				default:
					f.other.Add(1)
					f.example.Store(fmt.Sprint(status, string(body), err))
				}
			}
		})
	}
	f.stop = func() { close(done); wg.Wait(); cl.CloseIdleConnections() }
	return f
}

// newHTTP2Client is like web, with many requests on each connection. It makes few connections, because hundreds of
// handshakes at once can take longer than a peer waits.
func newHTTP2Client(as *identity.SVIDSource) *http.Client {
	config := as.ClientTLSConfig(func(spiffeid.ID) error { return nil }, "h2")
	return &http.Client{
		Timeout:   timeout,
		Transport: &http.Transport{TLSClientConfig: config, ForceAttemptHTTP2: true, MaxConnsPerHost: 8},
	}
}
