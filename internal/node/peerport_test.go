package node_test

import (
	"context"
	"crypto/tls"
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/identity/devca"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// The peer port answers only Nexus peers. It refuses applications, operators and Keepers of the
// same authority. It also refuses peers of another authority or trust domain.
func TestPeerPortIsForPeers(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	address := c.Node(0).Status(t.Context()).Peers[0].Address
	elsewhere := func(domain string) *identity.SVIDSource {
		a, err := devca.Serve(t.Context(), devca.Options{
			SocketDir:   filepath.Join(t.TempDir(), "id"),
			TrustDomain: domain,
			Logger:      slog.New(slog.DiscardHandler),
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(a.Close)
		socket, err := a.AddIdentity("/spike/nexus/nexus-1")
		if err != nil {
			t.Fatal(err)
		}
		s, err := identity.Open(t.Context(), identity.Options{
			WorkloadAPISocket: socket,
			FirstSVIDTimeout:  nodetest.Timeout,
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { s.Close() })
		return s
	}
	// talks reports whether the port sends any data to source, apart from its alert.
	talks := func(source *identity.SVIDSource, protocol string) bool {
		config := source.ClientTLSConfig(nodetest.AllowAnyID)
		config.VerifyPeerCertificate, config.InsecureSkipVerify = nil, true // the certificate does not matter
		config.MinVersion, config.NextProtos = tls.VersionTLS13, []string{protocol}
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", address)
		if err != nil {
			return false
		}
		defer conn.Close()
		conn.SetDeadline(time.Now().Add(10 * time.Second))
		conn.Write([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"))
		n, err := conn.Read(make([]byte, 1))
		return n > 0 && err == nil
	}
	before := c.Node(0).Status(t.Context()).Peers[0]
	for what, source := range map[string]*identity.SVIDSource{
		"an application":              c.IdentitySource("/workload/web"),
		"a superuser":                 c.IdentitySource(nodetest.RolePath("superuser")),
		"the bootstrap":               c.IdentitySource("/spike/bootstrap"),
		"a Keeper":                    c.IdentitySource("/spike/keeper/keeper-1"),
		"a Nexus without an id":       c.IdentitySource("/spike/nexus"),
		"a peer of another domain":    elsewhere("other.example"),
		"a peer of another authority": elsewhere(nodetest.TrustDomain),
	} {
		for _, protocol := range []string{"h2", "spike-raft/1", "spike-ask/1"} {
			if talks(source, protocol) {
				t.Errorf("%s was let in, %s", what, protocol)
			}
		}
	}
	if !talks(c.IdentitySource("/spike/nexus/nexus-2"), "h2") {
		t.Error("a peer was not let in")
	}
	if after := c.Node(0).Status(t.Context()).Peers[0]; after.DataHash != before.DataHash ||
		after.AuditRecordCount != before.AuditRecordCount {
		t.Errorf("something changed: %+v, before %+v", after, before)
	}
}
