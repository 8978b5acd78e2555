package identity_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"github.com/spike-ha/spike-ha/internal/identity"
)

// A closed source trusts no peer, even in a handshake that has already begun.
func TestClosedSourceVerifiesNothing(t *testing.T) {
	t.Parallel()
	s := openSource(t, newAuthority(t, "spike.ist", time.Hour), "/web")
	server := s.ServerTLSConfig(allowAnyID)
	state, _, _, _ := handshake(t, server, s.ClientTLSConfig(allowAnyID))
	if err := server.VerifyConnection(state); err != nil || !s.IsDevelopment() {
		t.Fatal(err, s.IsDevelopment())
	}
	if end := s.Expiry(); s.CheckSVIDValid(end.Add(-1)) != nil || s.CheckSVIDValid(end) == nil {
		t.Error("the identity does not end with its SVID")
	}
	if err := errors.Join(s.Close(), s.Close()); err != nil {
		t.Error(err)
	}
	if server.VerifyConnection(state) == nil || s.IsDevelopment() {
		t.Error("the closed source still answers")
	}
}

func TestSourceWithoutAnAgent(t *testing.T) {
	t.Parallel()
	for _, chain := range [][]*x509.Certificate{nil, {{}}} {
		s := identity.NewSVIDSource(&x509svid.SVID{Certificates: chain}, nil)
		if s.IsDevelopment() || !s.Expiry().IsZero() || s.Changed() != nil || s.CheckSVIDValid(time.Now()) != nil ||
			s.Close() != nil {
			t.Errorf("wrong answers with %d certificates", len(chain))
		}
	}
}

func TestAnonymousConnections(t *testing.T) {
	t.Parallel()
	id := &url.URL{Scheme: "spiffe", Host: "spike.ist", Path: "/web"}
	for name, state := range map[string]tls.ConnectionState{
		"unfinished":     {PeerCertificates: []*x509.Certificate{{URIs: []*url.URL{id}}}},
		"no certificate": {HandshakeComplete: true},
		"no id":          {HandshakeComplete: true, PeerCertificates: []*x509.Certificate{{}}},
		"two ids":        {HandshakeComplete: true, PeerCertificates: []*x509.Certificate{{URIs: []*url.URL{id, id}}}},
	} {
		if _, err := identity.PeerIDAt(state, time.Time{}); !errors.Is(err, identity.ErrAnonymous) {
			t.Error(name, err)
		}
	}
}

// This test sets the environment, so it cannot be parallel.
func TestChoiceOfTheSocket(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for _, c := range []struct{ option, env, want string }{
		{"/option", "/env", "unix:///option"}, {"", "/env", "unix:///env"}, {"", "", identity.DefaultSocket},
	} {
		t.Setenv(identity.SocketEnv, c.env)
		if _, err := identity.Open(ctx,
			identity.Options{WorkloadAPISocket: c.option}); !errors.Is(err, context.Canceled) ||
			!strings.Contains(err.Error(), c.want) {
			t.Error(c, err)
		}
	}
	_, err := identity.Open(t.Context(), identity.Options{WorkloadAPISocket: os.DevNull, FirstSVIDTimeout: 1})
	if !errors.Is(err, identity.ErrUnavailable) || !strings.Contains(err.Error(), "that path is not a socket") {
		t.Error(err)
	}
}
