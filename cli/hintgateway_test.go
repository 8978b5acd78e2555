package cli_test

import (
	"crypto/tls"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// superuserFlags returns the flags with which the superuser reaches the first peer.
func superuserFlags(c *nodetest.Cluster) []string {
	return []string{
		"--socket", c.WorkloadSocket(nodetest.RolePath("superuser")), "--address", c.Address(0),
		"--trust-root", nodetest.TrustDomain, "--timeout", nodetest.Timeout.String(),
	}
}

// argsFromHint returns the arguments of the first command that text advises.
func argsFromHint(t *testing.T, text string) []string {
	t.Helper()
	m := regexp.MustCompile(`'spikectl ([^']+)'`).FindStringSubmatch(text)
	if m == nil {
		t.Fatalf("no command is advised in: %s", text)
	}
	return strings.Fields(m[1])
}

// The gateway begins a drain, and its answer is lost. The advised command shows the drain.
func TestLongHintAfterLostGatewayResponse(t *testing.T) {
	t.Parallel()
	c := nodetest.New(t, nodetest.Options{Peers: 1, Keepers: 1})
	control := &fakeAdminAPI{stores: []objects.Backend{{Name: "ch-1", State: "active", Blobs: 9}}}
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == objects.RouteBackendDrain {
			control.ServeHTTP(httptest.NewRecorder(), r)
			panic(http.ErrAbortHandler)
		}
		control.ServeHTTP(w, r)
	})}
	defer server.Close()
	listener := nodetest.Listen(t, "127.0.0.1:0")
	go server.Serve(tls.NewListener(listener,
		c.IdentitySource(identity.GatewaySPIFFEPath).ServerTLSConfig(nodetest.AllowAnyID)))
	run := func(want int, pattern string, args ...string) string {
		t.Helper()
		var out strings.Builder
		args = slices.Concat(superuserFlags(c), args, []string{"--gateway", "https://" + listener.Addr().String()})
		status := cli.Main(t.Context(), args, strings.NewReader(""), &out, &out)
		if status != want || !regexp.MustCompile(pattern).MatchString(out.String()) {
			t.Fatalf("spikectl %v ends with %d, want %d and %q: %s", args, status, want, pattern, &out)
		}
		return out.String()
	}
	hint := run(cli.ExitRemoteError, "the change may have been made", "object", "store", "drain", "ch-1")
	run(cli.ExitOK, "ch-1 +draining", argsFromHint(t, hint)...)
}
