// Package e2e tests the real programs: separate processes, real TLS, real files and real signals.
// If the tests are built with the race detector, so are the programs.
package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	// The import makes a cached test result invalid when the programs change.
	_ "github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/identity"
	_ "github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/race"
)

var (
	ctx = context.Background()
	bin string // directory with the programs
)

// timeout bounds every wait. The machine may be busy, and the race detector may slow the programs
// down.
const timeout = 90 * time.Second

func TestMain(m *testing.M) { os.Exit(run(m)) }

func run(m *testing.M) int {
	dir, err := os.MkdirTemp("", "e2e")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	bin = dir
	os.Setenv("SPIKE_CONFIG_DIR", os.DevNull) // spikectl must not read the developer's contexts and sessions
	build := exec.Command("go", "-C", "../..", "build", race.BuildFlag, "-o", bin+"/", "./cmd/...")
	build.Stdout, build.Stderr = os.Stderr, os.Stderr
	if err := build.Run(); err != nil {
		fmt.Fprintln(os.Stderr, "building the programs:", err)
		return 1
	}
	return m.Run()
}

// cluster is a development cluster of separate processes.
type cluster struct {
	t    testing.TB
	dir  string
	urls []string
	env  map[string]string
}

func startDevCluster(t testing.TB, args ...string) *cluster {
	t.Helper()
	dir, err := os.MkdirTemp("", "spike") // short, because socket paths have a limit
	if err != nil {
		t.Fatal(err)
	}
	c := &cluster{t: t, dir: filepath.Join(dir, "dev")}
	t.Cleanup(func() {
		c.try("dev", "down", "--dir", c.dir)
		if t.Failed() {
			c.dumpLogs()
		}
		os.RemoveAll(dir)
	})
	c.ctl(append([]string{"dev", "up", "--detach", "--dir", c.dir, "--base-port", "0"}, args...)...)
	c.env = map[string]string{}
	for line := range strings.Lines(c.ctl("dev", "env", "--dir", c.dir)) {
		name, value, _ := strings.Cut(strings.TrimPrefix(strings.TrimSpace(line), "export "), "=")
		c.env[name] = strings.Trim(value, `'"`)
	}
	c.urls = strings.Split(c.env["SPIKE_NEXUS_API_URLS"], ",")
	return c
}

// ctl runs spikectl, which must succeed, and returns its standard output.
func (c *cluster) ctl(args ...string) string {
	c.t.Helper()
	out, err := c.try(args...)
	if err != nil {
		c.t.Fatalf("spikectl %s: %v", strings.Join(args, " "), err)
	}
	return out
}

func (c *cluster) try(args ...string) (string, error) {
	limit, cancel := context.WithTimeout(ctx, 2*timeout)
	defer cancel()
	cmd := exec.CommandContext(limit, filepath.Join(bin, "spikectl"), args...)
	var out, errOut bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errOut
	cmd.Env = os.Environ()
	for name, value := range c.env {
		cmd.Env = append(cmd.Env, name+"="+value)
	}
	err := cmd.Run()
	if err != nil {
		err = fmt.Errorf("%w\n%s", err, errOut.String())
	}
	return out.String(), err
}

func (c *cluster) dumpLogs() {
	logs, _ := filepath.Glob(filepath.Join(c.dir, "logs", "*.log"))
	for _, name := range logs {
		b, _ := os.ReadFile(name)
		c.t.Logf("--- %s\n%s", filepath.Base(name), b[max(0, len(b)-4000):])
	}
}

func (c *cluster) kill(names ...string) {
	c.t.Helper()
	for _, name := range names {
		c.ctl("dev", "kill", name, "--dir", c.dir)
	}
}

func (c *cluster) start(names ...string) {
	c.t.Helper()
	for _, name := range names {
		c.ctl("dev", "start", name, "--dir", c.dir, "--wait", "0s")
	}
}

func peerName(i int) string   { return fmt.Sprintf("nexus-%d", i+1) }
func keeperName(i int) string { return fmt.Sprintf("keeper-%d", i+1) }

// source returns the identity with a SPIFFE path.
func (c *cluster) source(path string) *identity.SVIDSource {
	c.t.Helper()
	socket := strings.TrimSpace(c.ctl("dev", "identity", "add", path, "--dir", c.dir))
	s, err := identity.Open(ctx, identity.Options{WorkloadAPISocket: socket, FirstSVIDTimeout: timeout})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { s.Close() })
	return s
}

const superuser = "spike/pilot/role/superuser"

// client returns a client with an identity, for the given peers or for all.
func (c *cluster) client(path string, peers ...int) *client.Client {
	c.t.Helper()
	urls := c.urls
	if len(peers) > 0 {
		urls = nil
		for _, i := range peers {
			urls = append(urls, c.urls[i])
		}
	}
	cl, err := client.New(client.Config{
		Addresses: urls,
		Timeout:   timeout,
		TLS:       c.source(path).ClientTLSConfig(func(spiffeid.ID) error { return nil }),
	})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(cl.Close)
	return cl
}

func (c *cluster) eventually(what string, check func() error) {
	c.t.Helper()
	deadline := time.Now().Add(timeout)
	for {
		err := check()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			c.t.Fatalf("%s: not within %s: %v", what, timeout, err)
		}
		time.Sleep(20 * time.Millisecond) // between two checks; the deadline decides
	}
}

func status(cl *client.Client) (types.Status, error) {
	limit, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	return cl.Status(limit)
}

// leader waits for a leader that all reachable peers agree on.
func (c *cluster) leader(cl *client.Client) (leader int) {
	c.t.Helper()
	c.eventually("a leader", func() error {
		s, err := status(cl)
		if err != nil {
			return err
		}
		for i := range c.urls {
			for _, p := range s.Peers {
				if p.ID == s.Leader && p.ID == peerName(i) && p.Reachable && p.State == "leader" {
					leader = i
					return nil
				}
			}
		}
		return fmt.Errorf("leader %q", s.Leader)
	})
	return leader
}

// awaitConvergence waits until all peers serve the same state at one index.
func (c *cluster) awaitConvergence(cl *client.Client) {
	c.t.Helper()
	c.eventually("all peers serve the same state", func() error {
		s, err := status(cl)
		if err != nil {
			return err
		}
		for _, p := range s.Peers {
			if !p.Reachable || p.Sealed || p.DamagedRecords > 0 {
				return fmt.Errorf("%+v", p)
			}
			if p.AppliedIndex != s.Peers[0].AppliedIndex {
				return errors.New("not at one index")
			}
		}
		for _, p := range s.Peers {
			if p.StateHash != s.Peers[0].StateHash {
				c.t.Fatalf("the states differ at one index: %+v", s.Peers)
			}
		}
		return nil
	})
}

// ackedWrites has the writes that were acknowledged during a load.
type ackedWrites struct {
	mu     sync.Mutex
	values map[string]string
	gap    time.Duration // longest time between two acknowledgements
}

// load writes until stop is called, and returns the acknowledged writes.
func (c *cluster) load(cl *client.Client) (stop func() *ackedWrites) {
	a := &ackedWrites{values: map[string]string{}}
	done := make(chan struct{})
	var wg sync.WaitGroup
	for w := range 4 {
		wg.Go(func() {
			last := time.Now()
			for n := 0; ; n++ {
				select {
				case <-done:
					return
				default:
				}
				path, value := fmt.Sprintf("load/%d/%d", w, n), fmt.Sprint(n)
				if _, err := cl.Put(ctx, path, map[string]string{"value": value}, nil); err != nil {
					c.t.Errorf("put %s: %v", path, err)
					return
				}
				a.mu.Lock()
				a.values[path] = value
				a.gap = max(a.gap, time.Since(last))
				a.mu.Unlock()
				last = time.Now()
			}
		})
	}
	return func() *ackedWrites {
		close(done)
		wg.Wait()
		return a
	}
}

// awaitMoreWrites waits for n more acknowledgements.
func (c *cluster) awaitMoreWrites(a func() int, n int) {
	c.t.Helper()
	want := a() + n
	c.eventually("writes go on", func() error {
		if c.t.Failed() || a() >= want {
			return nil
		}
		return fmt.Errorf("%d of %d", a(), want)
	})
}

// check reads all acknowledged writes through every peer.
func (c *cluster) check(a *ackedWrites) {
	c.t.Helper()
	for i := range c.urls {
		cl := c.client(superuser, i)
		for path, value := range a.values {
			values, answer, err := cl.Get(ctx, path, 0)
			if err != nil || values["value"] != value || answer.Version != 1 {
				c.t.Fatalf("%s through %s: %v, version %d, %v; acknowledged was %q, once",
					path, peerName(i), values, answer.Version, err, value)
			}
		}
	}
	c.t.Logf("%d acknowledged writes are on every peer; longest time without one: %s",
		len(a.values), a.gap.Round(time.Millisecond))
}
