package cli_test

import (
	"context"
	"encoding/pem"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// tunnelProxy leads tunnels to nexus.invalid to a peer, and refuses all others.
type tunnelProxy struct {
	peer  string
	asked sync.Map // the host:port of each request
	onS3  func()
}

func (p *tunnelProxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	p.asked.Store(r.Host, true)
	if r.Host == "s3.invalid:1" {
		p.onS3()
	}
	if r.Host != "nexus.invalid:8553" || r.Header.Get("Proxy-Authorization") == "" {
		w.WriteHeader(http.StatusForbidden)
		return
	}
	out, err := net.Dial("tcp", p.peer)
	if err != nil {
		w.WriteHeader(http.StatusBadGateway)
		return
	}
	defer out.Close()
	in, _, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return
	}
	defer in.Close()
	io.WriteString(in, "HTTP/1.1 200 OK\r\n\r\n")
	go io.Copy(in, out)
	io.Copy(out, in)
}

// Only Linux takes its authorities from SSL_CERT_FILE.
func TestClientsFollowProxyVariables(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	for _, start := range []func(http.Handler) *httptest.Server{httptest.NewServer, httptest.NewTLSServer} {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		proxy := &tunnelProxy{onS3: cancel, peer: strings.TrimPrefix(c.Addresses()[0], "https://")}
		server := start(proxy)
		defer server.Close()
		env := []string{
			"HTTPS_PROXY=" + strings.Replace(server.URL, "://", "://user:hunter2@", 1), "NO_PROXY=direct.invalid",
			"SPIKE_TRUST_ROOT=" + nodetest.TrustDomain,
			"SPIFFE_ENDPOINT_SOCKET=" + c.WorkloadSocket(nodetest.RolePath("superuser")),
			"AWS_ACCESS_KEY_ID=a", "AWS_SECRET_ACCESS_KEY=b",
		}
		if server.TLS != nil {
			name := filepath.Join(t.TempDir(), "proxy.pem")
			authority := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
			if err := os.WriteFile(name, authority, 0o600); err != nil {
				t.Fatal(err)
			}
			env = append(env, "SSL_CERT_FILE="+name)
		}
		spikectl := func(args string) (string, error) {
			cmd := exec.CommandContext(ctx, filepath.Join(programs, "spikectl"), strings.Fields(args)...)
			cmd.Env = env
			out, err := cmd.CombinedOutput()
			return string(out), err
		}

		if out, err := spikectl("secret put a k=v --address nexus.invalid:8553"); err != nil {
			t.Errorf("%s: %v\n%s", server.URL, err, out)
		}
		out, _ := spikectl("object store status --gateway gateway.invalid:1")
		if !strings.Contains(out, "refused the tunnel with status 403") || strings.Contains(out, "hunter2") {
			t.Errorf("%s: %s", server.URL, out)
		}
		spikectl("object store status --gateway direct.invalid:1")
		// The first request ends this command, which would retry for a long time.
		spikectl("snapshot list --archive s3://bucket?endpoint=https://s3.invalid:1&path-style=true")
		for host, want := range map[string]bool{"s3.invalid:1": true, "direct.invalid:1": false} {
			if _, got := proxy.asked.Load(host); got != want {
				t.Errorf("%s was asked for %s: %t", server.URL, host, got)
			}
		}
	}
}
