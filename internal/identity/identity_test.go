package identity_test

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/identity/devca"
)

var discardLogger = slog.New(slog.NewTextHandler(io.Discard, nil))

func allowAnyID(spiffeid.ID) error { return nil }

// newAuthority starts a development authority in a private directory. Its path is short enough for
// a socket.
func newAuthority(t *testing.T, domain string, ttl time.Duration) *devca.Authority {
	t.Helper()
	dir, err := os.MkdirTemp("", "ca")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	a, err := devca.Serve(t.Context(), devca.Options{
		SocketDir:   dir,
		TrustDomain: domain,
		SVIDTTL:     ttl,
		Logger:      discardLogger,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(a.Close)
	return a
}

func openSource(t *testing.T, a *devca.Authority, path string) *identity.SVIDSource {
	t.Helper()
	socket, err := a.AddIdentity(path)
	if err != nil {
		t.Fatal(err)
	}
	s, err := identity.Open(t.Context(), identity.Options{
		WorkloadAPISocket: socket,
		FirstSVIDTimeout:  10 * time.Second,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	return s
}

// handshake runs one TLS handshake over loopback, sends a byte each way, and returns the
// results of both ends. The client must read, because under TLS 1.3 it learns of a refusal only
// then.
func handshake(t *testing.T, server, client *tls.Config) (srv, cli tls.ConnectionState, srvErr, cliErr error) {
	t.Helper()
	l, err := tls.Listen("tcp", "127.0.0.1:0", server)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	type outcome struct {
		cs  tls.ConnectionState
		err error
	}
	served := make(chan outcome, 1)
	go func() {
		c, err := l.Accept()
		if err != nil {
			served <- outcome{err: err}
			return
		}
		defer c.Close()
		conn := c.(*tls.Conn)
		conn.SetDeadline(time.Now().Add(10 * time.Second))
		err = conn.Handshake()
		if err == nil {
			_, err = conn.Write([]byte("x"))
		}
		served <- outcome{conn.ConnectionState(), err}
	}()
	raw, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer raw.Close()
	raw.SetDeadline(time.Now().Add(10 * time.Second))
	c := tls.Client(raw, client)
	if cliErr = c.Handshake(); cliErr == nil {
		_, cliErr = io.ReadFull(c, make([]byte, 1))
	}
	cli = c.ConnectionState()
	raw.Close()
	o := <-served
	return o.cs, cli, o.err, cliErr
}

func TestMutualIdentity(t *testing.T) {
	t.Parallel()
	a := newAuthority(t, "spike.ist", time.Hour)
	nexus, app := openSource(t, a, "/spike/nexus/nexus-1"), openSource(t, a, "/workload/web")
	if got := nexus.ID().String(); got != "spiffe://spike.ist/spike/nexus/nexus-1" {
		t.Fatalf("ID = %s", got)
	}
	if left := time.Until(nexus.Expiry()); left < 50*time.Minute || left > time.Hour {
		t.Fatalf("expiry in %s", left)
	}
	srv, cli, srvErr, cliErr := handshake(t, nexus.ServerTLSConfig(allowAnyID, "h2", "http/1.1"),
		app.ClientTLSConfig(allowAnyID, "http/1.1"))
	if srvErr != nil || cliErr != nil {
		t.Fatal(srvErr, cliErr)
	}
	if id, err := identity.PeerID(srv); err != nil || id.Path() != "/workload/web" {
		t.Fatalf("server sees %v, %v", id, err)
	}
	if id, err := identity.PeerID(cli); err != nil || id.Path() != "/spike/nexus/nexus-1" {
		t.Fatalf("client sees %v, %v", id, err)
	}
	if srv.NegotiatedProtocol != "http/1.1" {
		t.Fatalf("ALPN %q", srv.NegotiatedProtocol)
	}
	if _, err := identity.PeerIDAt(srv, time.Now().Add(2*time.Hour)); !errors.Is(err, identity.ErrExpired) {
		t.Fatalf("after the SVID ended: %v", err)
	}
	if _, err := identity.PeerIDAt(srv, time.Now().Add(-2*time.Hour)); !errors.Is(err, identity.ErrExpired) {
		t.Fatalf("before the SVID began: %v", err)
	}
	if _, err := identity.PeerID(tls.ConnectionState{}); !errors.Is(err, identity.ErrAnonymous) {
		t.Fatalf("no connection: %v", err)
	}
}

func TestHandshakeRejectsUntrustedPeers(t *testing.T) {
	t.Parallel()
	a, b := newAuthority(t, "spike.ist", time.Hour), newAuthority(t, "other.ist", time.Hour)
	twin := newAuthority(t, "spike.ist", time.Hour) // same trust domain, different key
	server := openSource(t, a, "/spike/nexus/nexus-1")
	deny := func(id spiffeid.ID) error { return errors.New("not you") }

	offline := func(a *devca.Authority, path string, ttl time.Duration) *identity.SVIDSource {
		svid, err := a.IssueSVID(path, ttl)
		if err != nil {
			t.Fatal(err)
		}
		return identity.NewSVIDSource(svid, x509bundle.NewSet(a.Bundle()))
	}
	long := func(bytes int) *tls.Config {
		return offline(a, "/"+strings.Repeat("x", bytes-len("spiffe://spike.ist/")), time.Hour).
			ClientTLSConfig(allowAnyID)
	}
	noCert := server.ClientTLSConfig(allowAnyID)
	noCert.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
		return &tls.Certificate{}, nil
	}
	old := offline(a, "/workload/web", time.Hour).ClientTLSConfig(allowAnyID)
	old.MaxVersion = tls.VersionTLS11
	tls12 := offline(a, "/workload/web", time.Hour).ClientTLSConfig(allowAnyID)
	tls12.MaxVersion = tls.VersionTLS12

	cases := []struct {
		name           string
		server, client *tls.Config
	}{
		{"no certificate", server.ServerTLSConfig(allowAnyID), noCert},
		{
			"other trust domain", server.ServerTLSConfig(allowAnyID),
			openSource(t, b, "/workload/web").ClientTLSConfig(allowAnyID),
		},
		{
			"same domain name, other authority",
			server.ServerTLSConfig(allowAnyID), offline(twin, "/workload/web", time.Hour).ClientTLSConfig(allowAnyID),
		},
		{
			"expired client", server.ServerTLSConfig(allowAnyID),
			offline(a, "/workload/web", -time.Minute).ClientTLSConfig(allowAnyID),
		},
		{
			"expired server", offline(a, "/spike/nexus/nexus-1", -time.Minute).ServerTLSConfig(allowAnyID),
			offline(a, "/workload/web", time.Hour).ClientTLSConfig(allowAnyID),
		},
		{"id of 2,049 bytes", server.ServerTLSConfig(allowAnyID), long(2049)},
		{
			"server says no", server.ServerTLSConfig(deny),
			offline(a, "/workload/web", time.Hour).ClientTLSConfig(allowAnyID),
		},
		{
			"server names nobody", server.ServerTLSConfig(nil),
			offline(a, "/workload/web", time.Hour).ClientTLSConfig(allowAnyID),
		},
		{
			"client says no", server.ServerTLSConfig(allowAnyID),
			offline(a, "/workload/web", time.Hour).ClientTLSConfig(deny),
		},
		{
			"client names nobody", server.ServerTLSConfig(allowAnyID),
			offline(a, "/workload/web", time.Hour).ClientTLSConfig(nil),
		},
		{"TLS 1.1", server.ServerTLSConfig(allowAnyID), old},
		{"TLS 1.2 on a peer link", identity.RequireTLS13(server.ServerTLSConfig(allowAnyID)), tls12},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			_, _, srvErr, cliErr := handshake(t, c.server, c.client)
			if srvErr == nil || cliErr == nil {
				t.Fatalf("server: %v, client: %v; both must fail", srvErr, cliErr)
			}
		})
	}
	t.Run("id of 2,048 bytes", func(t *testing.T) {
		if _, _, srvErr, cliErr := handshake(t, server.ServerTLSConfig(allowAnyID), long(2048)); srvErr != nil ||
			cliErr != nil {
			t.Fatal(srvErr, cliErr)
		}
	})
	t.Run("TLS 1.2 elsewhere", func(t *testing.T) {
		if _, _, srvErr, cliErr := handshake(t, server.ServerTLSConfig(allowAnyID), tls12); srvErr != nil ||
			cliErr != nil {
			t.Fatal(srvErr, cliErr)
		}
	})
}

func TestRotationReachesRunningConfigurations(t *testing.T) {
	t.Parallel()
	a := newAuthority(t, "spike.ist", time.Hour)
	nexus, app := openSource(t, a, "/spike/nexus/nexus-1"), openSource(t, a, "/workload/web")
	server, client := nexus.ServerTLSConfig(allowAnyID), app.ClientTLSConfig(allowAnyID)
	_, before, _, err := handshake(t, server, client)
	if err != nil {
		t.Fatal(err)
	}
	changed := nexus.Changed()
	if err := a.RotateSVID("/spike/nexus/nexus-1"); err != nil {
		t.Fatal(err)
	}
	select {
	case <-changed:
	case <-time.After(10 * time.Second):
		t.Fatal("no update after a rotation")
	}
	_, after, srvErr, cliErr := handshake(t, server, client)
	if srvErr != nil || cliErr != nil {
		t.Fatal(srvErr, cliErr)
	}
	if before.PeerCertificates[0].Equal(after.PeerCertificates[0]) {
		t.Fatal("the configuration still presents the old SVID")
	}
	if after.DidResume {
		t.Fatal("a session was resumed")
	}
}

func TestRotationByAge(t *testing.T) {
	t.Parallel()
	a := newAuthority(t, "spike.ist", 2*time.Second)
	s := openSource(t, a, "/workload/web")
	first := s.Expiry()
	deadline := time.After(20 * time.Second)
	for {
		changed := s.Changed()
		if s.Expiry().After(first) {
			return
		}
		select {
		case <-changed:
		case <-deadline:
			t.Fatal("an SVID of two seconds was not replaced")
		}
	}
}

func TestSessionsAreNeverResumed(t *testing.T) {
	t.Parallel()
	a := newAuthority(t, "spike.ist", time.Hour)
	server, client := openSource(t, a, "/spike/nexus/n").ServerTLSConfig(allowAnyID),
		openSource(t, a, "/workload/web").ClientTLSConfig(allowAnyID)
	client.ClientSessionCache = tls.NewLRUClientSessionCache(8) // a careless client setting must not matter
	client.SessionTicketsDisabled = false
	for range 2 {
		srv, _, srvErr, cliErr := handshake(t, server, client)
		if srvErr != nil || cliErr != nil {
			t.Fatal(srvErr, cliErr)
		}
		if srv.DidResume {
			t.Fatal("resumed")
		}
	}
}

func TestOpenErrorsIncludeHint(t *testing.T) {
	t.Parallel()
	missing := filepath.Join(t.TempDir(), "none.sock")
	begin := time.Now()
	_, err := identity.Open(t.Context(), identity.Options{
		WorkloadAPISocket: missing,
		FirstSVIDTimeout:  300 * time.Millisecond,
	})
	if !errors.Is(err, identity.ErrUnavailable) {
		t.Fatalf("err = %v", err)
	}
	for _, want := range []string{missing, "no such socket", identity.SocketEnv} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%q does not mention %q", err, want)
		}
	}
	if took := time.Since(begin); took > 5*time.Second {
		t.Errorf("the bounded wait took %s", took)
	}
	if _, err := identity.Open(t.Context(), identity.Options{WorkloadAPISocket: "http://x"}); err == nil ||
		!strings.Contains(err.Error(), "unix:///") {
		t.Errorf("bad scheme: %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := identity.Open(ctx, identity.Options{WorkloadAPISocket: missing}); !errors.Is(err, context.Canceled) {
		t.Errorf("canceled: %v", err)
	}
}

func TestClosedSourceRefuses(t *testing.T) {
	t.Parallel()
	a := newAuthority(t, "spike.ist", time.Hour)
	server, app := openSource(t, a, "/spike/nexus/n"), openSource(t, a, "/workload/web")
	cfg := server.ServerTLSConfig(allowAnyID)
	server.Close()
	if _, _, srvErr, _ := handshake(t, cfg, app.ClientTLSConfig(allowAnyID)); srvErr == nil {
		t.Fatal("a closed source still makes handshakes")
	}
	if !server.ID().IsZero() || !server.Expiry().IsZero() {
		t.Fatal("a closed source still has an identity")
	}
}

// An agent sends an SVID for each entry that matches, in any order. A process keeps its own, and
// says when the agent no longer gives it.
func TestSourceUsesOnlyItsOwnID(t *testing.T) {
	t.Parallel()
	const own, other = "/spike/nexus/nexus-1", "/workload/web"
	for name, pick := range map[string]func(spiffeid.ID) bool{
		"picked": func(id spiffeid.ID) bool { return id.Path() == own },
		"first":  nil,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a := newAuthority(t, "spike.ist", time.Hour)
			socket, err := a.AddIdentity(own)
			if err != nil {
				t.Fatal(err)
			}
			s, err := identity.Open(t.Context(), identity.Options{
				WorkloadAPISocket: socket,
				FirstSVIDTimeout:  10 * time.Second,
				IsOwnID:           pick,
			})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { s.Close() })
			for _, step := range []struct {
				entries []string
				good    bool
				says    string
			}{
				{[]string{other, own}, true, ""},
				{[]string{other}, false, "other identities (spiffe://spike.ist/workload/web)"},
				{[]string{own, other}, true, ""},
				{nil, false, "no identity for this process"},
				{[]string{own}, true, ""},
			} {
				changed := s.Changed()
				if err := a.SetRegistrationEntries(own, step.entries...); err != nil {
					t.Fatal(err)
				}
				deadline := time.After(10 * time.Second)
				for err := s.CheckSVIDValid(time.Now()); (err == nil) != step.good ||
					err != nil && !strings.Contains(err.Error(), step.says); err = s.CheckSVIDValid(time.Now()) {
					select {
					case <-changed:
						changed = s.Changed()
					case <-deadline:
						t.Fatalf("with the entries %v: %v", step.entries, err)
					}
				}
				if got := s.ID().Path(); got != own {
					t.Fatalf("with the entries %v it is %s", step.entries, got)
				}
			}
			if err := s.CheckSVIDValid(s.Expiry()); err == nil || !strings.Contains(err.Error(), "expired") {
				t.Errorf("after the end of the SVID: %v", err)
			}
		})
	}
}

// A caller without an entry learns it at once, and a service waits for its entry.
func TestRefusedByTheAgent(t *testing.T) {
	t.Parallel()
	a := newAuthority(t, "spike.ist", time.Hour)
	const path = "/workload/web"
	socket, err := a.AddIdentity(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := a.SetRegistrationEntries(path); err != nil {
		t.Fatal(err)
	}
	_, err = identity.Open(t.Context(), identity.Options{
		WorkloadAPISocket:  socket,
		FirstSVIDTimeout:   time.Hour,
		FailIfUnregistered: true,
	})
	if !errors.Is(err, identity.ErrUnavailable) || !strings.Contains(err.Error(), "register a workload entry") {
		t.Errorf("without an entry: %v", err)
	}
	opened := make(chan error, 1)
	go func() {
		s, err := identity.Open(t.Context(), identity.Options{WorkloadAPISocket: socket, FirstSVIDTimeout: time.Minute})
		if err == nil {
			s.Close()
		}
		opened <- err
	}()
	if err := a.SetRegistrationEntries(path, path); err != nil {
		t.Fatal(err)
	}
	if err := <-opened; err != nil {
		t.Errorf("with an entry that came later: %v", err)
	}
}

// Only the peers of the trusted domains are Nexus.
func TestNexus(t *testing.T) {
	t.Parallel()
	accepts := identity.AuthorizeNexus("spike.ist", "other.example")
	for id, want := range map[string]bool{
		"spiffe://spike.ist/spike/nexus":           true,
		"spiffe://spike.ist/spike/nexus/nexus-1":   true,
		"spiffe://other.example/spike/nexus/a":     true,
		"spiffe://spike.ist/spike/nexuses":         false,
		"spiffe://spike.ist/spike/keeper/keeper-1": false,
		"spiffe://spike.ist/workload/spike/nexus":  false,
		"spiffe://evil.example/spike/nexus":        false,
	} {
		if err := accepts(spiffeid.RequireFromString(id)); (err == nil) != want ||
			err != nil && !errors.Is(err, identity.ErrNotNexus) {
			t.Errorf("%s: %v", id, err)
		}
	}
}
