package e2e

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/testutil/interop"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// A client that knows only the address of a balancer goes on when a peer dies. HAProxy runs with the
// configuration that users get.
func TestInteropBalancer(t *testing.T) {
	t.Parallel()
	haproxy := "/usr/sbin/haproxy" // on Debian, only root has this directory in PATH
	if _, err := os.Stat(haproxy); err != nil {
		haproxy = "haproxy"
	}
	interop.Require(t, haproxy)
	c := newFaultCluster(t, harness.Options{Voters: 3})
	config, err := os.ReadFile("../../deploy/haproxy/haproxy.cfg")
	c.must(err)
	address := freeAddress(t)
	text := strings.Replace(string(config), "bind :8553", "bind "+address, 1)
	i := 0
	text = regexp.MustCompile(`(server \w+) \S+ check port \d+`).ReplaceAllStringFunc(text, func(line string) string {
		_, metrics, _ := net.SplitHostPort(c.MetricsAddress(i))
		api := strings.TrimPrefix(c.APIs(i)[0], "https://")
		i++
		return fmt.Sprintf("server %d %s check port %s", i, api, metrics)
	})
	if i != 3 {
		t.Fatalf("the configuration has %d peers", i)
	}
	file := filepath.Join(t.TempDir(), "haproxy.cfg")
	c.must(os.WriteFile(file, []byte(text), 0o600))
	balancer := exec.Command(haproxy, "-db", "-f", file)
	balancer.Stdout, balancer.Stderr = t.Output(), t.Output()
	c.must(balancer.Start())
	t.Cleanup(func() { balancer.Process.Kill(); balancer.Wait() })

	source, err := c.Source(ctx, harness.SuperuserPath)
	c.must(err)
	t.Cleanup(func() { source.Close() })
	cl, err := client.New(client.Config{
		Addresses: []string{"https://" + address},
		TLS:       source.ClientTLSConfig(identity.AuthorizeNexus(harness.TrustDomain)),
	})
	c.must(err)
	t.Cleanup(cl.Close)
	for i := range c.Peers() {
		_, err := cl.Put(ctx, "shop/db", map[string]string{"n": fmt.Sprint(i)}, nil)
		c.must(err)
		c.Peer(i).Kill()
		values, _, err := cl.Get(ctx, "shop/db", 0)
		c.must(err)
		if values["n"] != fmt.Sprint(i) {
			t.Errorf("after %d deaths: %v", i+1, values)
		}
		c.must(c.Peer(i).Start())
		c.must(harness.Poll(ctx, func() error { return c.CheckConverged(ctx, cl) }))
	}
}
