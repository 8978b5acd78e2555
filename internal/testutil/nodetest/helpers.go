package nodetest

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/secret"
)

// Put writes a secret with the one key "value".
func Put(t *testing.T, c *client.Client, path, value string) types.ChangeResponse {
	t.Helper()
	answer, err := c.Put(context.Background(), path, map[string]string{"value": value}, nil)
	if err != nil {
		t.Fatalf("put %s: %v", path, err)
	}
	return answer
}

// Get returns what Put wrote.
func Get(t *testing.T, c *client.Client, path string) string {
	t.Helper()
	values, _, err := c.Get(context.Background(), path, 0)
	if err != nil {
		t.Fatalf("get %s: %v", path, err)
	}
	return values["value"]
}

// ExactPattern returns a pattern that matches only s.
func ExactPattern(s string) secret.Pattern { return secret.Pattern{Kind: secret.Exact, Text: s} }

// PrefixPattern returns a pattern that matches s and the names below it.
func PrefixPattern(s string) secret.Pattern { return secret.Pattern{Kind: secret.Prefix, Text: s} }

// ErrorReason returns the reason of a *secret.Error, or "".
func ErrorReason(err error) string {
	var e *secret.Error
	if errors.As(err, &e) {
		return e.Reason
	}
	return ""
}

// HasAlarm reports whether this kind of alarm of the cluster is active.
func HasAlarm(t *testing.T, cl *client.Client, kind string) bool {
	t.Helper()
	status, err := cl.Status(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	for _, a := range status.Alarms {
		if a.Kind == kind {
			return true
		}
	}
	return false
}

// StartAll starts the three peers of a stopped cluster.
func StartAll(c *Cluster) {
	for i := range 3 {
		c.Start(i)
	}
}

// WaitEqualHashes waits until the peers have the same state at the same index.
func WaitEqualHashes(t *testing.T, c *Cluster, peers ...int) (data [32]byte) {
	t.Helper()
	Eventually(t, "equal hashes", func() error {
		all, first, err := c.Node(peers[0]).Hashes(context.Background())
		if err != nil {
			return err
		}
		for _, i := range peers[1:] {
			if other, _, err := c.Node(i).Hashes(context.Background()); other != all {
				return fmt.Errorf("peer %d differs: %v", i+1, err)
			}
		}
		data = first
		return nil
	})
	return data
}

// WithMetrics is an Options.Configure that gives each peer a metrics port.
func WithMetrics(_ int, c *node.Config) { c.MetricsListenAddress = "127.0.0.1:0" }

// FetchFromMetricsPort sends a request to peer i's metrics port.
func FetchFromMetricsPort(t *testing.T, c *Cluster, i int, path string) (status int, body string) {
	t.Helper()
	_, metricsCollector := c.Node(i).Addresses()
	response, err := http.Get("http://" + metricsCollector + path)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	b, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return response.StatusCode, string(b)
}

// Scrape returns peer i's metrics by name and labels.
func Scrape(t *testing.T, c *Cluster, i int) map[string]float64 {
	t.Helper()
	status, text := FetchFromMetricsPort(t, c, i, "/metrics")
	if status != http.StatusOK {
		t.Fatalf("status %d: %s", status, text)
	}
	samples := map[string]float64{}
	for lines := bufio.NewScanner(strings.NewReader(text)); lines.Scan(); {
		if at := strings.LastIndexByte(lines.Text(), ' '); at > 0 && lines.Text()[0] != '#' {
			v, err := strconv.ParseFloat(lines.Text()[at+1:], 64)
			if err != nil {
				t.Fatalf("%q: %v", lines.Text(), err)
			}
			samples[lines.Text()[:at]] = v
		}
	}
	return samples
}

// Clock is the clock of a cluster, which a test can advance.
type Clock struct{ ahead atomic.Int64 }

// Now returns the current time of the clock.
func (c *Clock) Now() time.Time { return time.Now().Add(time.Duration(c.ahead.Load())) }

// Advance moves the clock forward.
func (c *Clock) Advance(d time.Duration) { c.ahead.Add(int64(d)) }

// SafeBuffer is a buffer that is safe for concurrent use.
type SafeBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (s *SafeBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.Write(p)
}

func (s *SafeBuffer) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.String()
}
