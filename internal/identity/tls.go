package identity

import (
	"crypto/tls"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/spiffetls/tlsconfig"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
)

var (
	// ErrAnonymous means that a connection carries no verified SPIFFE identity.
	ErrAnonymous = errors.New("identity: the connection carries no SPIFFE identity")
	// ErrExpired means that the peer's SVID is outside its validity period. It usually ended after
	// the connection was made.
	ErrExpired = errors.New("identity: the peer's SVID is outside its validity period; it must reconnect")
)

// ServerTLSConfig returns the configuration of a listener that demands a client SVID. It admits the
// clients for which authorize returns nil.
//
// authorize runs in every handshake, after the chain was verified. It must be safe for
// concurrent use. alpn lists the offered protocols in order of preference. Without any, ALPN is
// off.
//
// The listener also accepts TLS 1.2, which existing SPIKE applications may use; see RequireTLS13.
func (s *SVIDSource) ServerTLSConfig(authorize func(spiffeid.ID) error, alpn ...string) *tls.Config {
	return &tls.Config{
		MinVersion:             tls.VersionTLS12,
		NextProtos:             alpn,
		ClientAuth:             tls.RequireAnyClientCert, // VerifyConnection checks the chain
		GetCertificate:         tlsconfig.GetCertificate(s.svids),
		VerifyConnection:       s.newConnectionVerifier(authorize),
		SessionTicketsDisabled: true,
	}
}

// ClientTLSConfig returns the configuration of a client that presents this process's SVID. It connects
// only to servers for which authorize returns nil. Host names are not checked: the SPIFFE id is
// the server's whole identity.
func (s *SVIDSource) ClientTLSConfig(authorize func(spiffeid.ID) error, alpn ...string) *tls.Config {
	config := &tls.Config{
		MinVersion:             tls.VersionTLS12,
		NextProtos:             alpn,
		GetClientCertificate:   tlsconfig.GetClientCertificate(s.svids),
		InsecureSkipVerify:     true, // turns off Go's own checks; verifier has ours
		VerifyConnection:       s.newConnectionVerifier(authorize),
		SessionTicketsDisabled: true,
	}
	if _, isAnonymous := s.svids.(noSVID); isAnonymous {
		config.GetClientCertificate = nil
	}
	return config
}

// ErrNotNexus means that an identity is not a Nexus peer of a trusted domain.
var ErrNotNexus = errors.New("the identity is not a Nexus peer of a trusted domain")

// AuthorizeNexus returns a function that accepts the AuthorizeNexus peers of these trust domains, and no other
// identity.
func AuthorizeNexus(domains ...string) func(spiffeid.ID) error {
	return func(id spiffeid.ID) error {
		if slices.Contains(domains, id.TrustDomain().Name()) &&
			(id.Path() == "/spike/nexus" || strings.HasPrefix(id.Path(), "/spike/nexus/")) {
			return nil
		}
		return ErrNotNexus
	}
}

// RequireTLS13 makes c refuse versions before TLS 1.3, and returns c. It is for connections between
// two programs of SPIKE HA.
func RequireTLS13(c *tls.Config) *tls.Config {
	c.MinVersion = tls.VersionTLS13
	return c
}

// maxSPIFFEIDBytes is the longest SPIFFE id that the standard asks a reader to accept. Audit records and
// logs hold the ids of callers.
const maxSPIFFEIDBytes = 2048

// newConnectionVerifier returns a function that checks the peer's chain. It is for VerifyConnection, which
// would also run on a resumed session, unlike VerifyPeerCertificate.
func (s *SVIDSource) newConnectionVerifier(authorize func(spiffeid.ID) error) func(tls.ConnectionState) error {
	return func(cs tls.ConnectionState) error {
		id, _, err := x509svid.Verify(cs.PeerCertificates, s.bundles)
		if err != nil {
			return fmt.Errorf("identity: peer refused: %w", err)
		}
		if len(id.String()) > maxSPIFFEIDBytes {
			return fmt.Errorf("identity: peer refused: its SPIFFE id is longer than %d bytes", maxSPIFFEIDBytes)
		}
		if authorize == nil {
			return fmt.Errorf("identity: peer %s refused: no identity is authorized here, because the TLS "+
				"configuration has no authorizer", id)
		}
		if err := authorize(id); err != nil {
			return fmt.Errorf("identity: peer %s refused: %w", id, err)
		}
		return nil
	}
}

// PeerID returns the peer's identity on a connection made with ServerTLSConfig or ClientTLSConfig. The handshake
// has verified its chain. It returns ErrExpired once the peer's SVID has ended. A server that
// calls PeerID for each request therefore stops serving expired identities.
func PeerID(cs tls.ConnectionState) (spiffeid.ID, error) { return PeerIDAt(cs, time.Now()) }

// PeerIDAt is PeerID at a given time.
func PeerIDAt(cs tls.ConnectionState, now time.Time) (spiffeid.ID, error) {
	if !cs.HandshakeComplete || len(cs.PeerCertificates) == 0 {
		return spiffeid.ID{}, ErrAnonymous
	}
	leaf := cs.PeerCertificates[0]
	id, err := x509svid.IDFromCert(leaf)
	if err != nil {
		return spiffeid.ID{}, fmt.Errorf("%w: %w", ErrAnonymous, err)
	}
	if now.After(leaf.NotAfter) || now.Before(leaf.NotBefore) {
		return spiffeid.ID{}, fmt.Errorf("%w: %s", ErrExpired, id)
	}
	return id, nil
}

// AcceptAnonymousClients makes a configuration of ServerTLSConfig also accept clients without a certificate, while
// isAllowed reports true. A client that sends a certificate is checked as before. It returns c.
func AcceptAnonymousClients(c *tls.Config, isAllowed func() bool) *tls.Config {
	lenient, verify := c.Clone(), c.VerifyConnection
	lenient.ClientAuth = tls.RequestClientCert
	lenient.VerifyConnection = func(cs tls.ConnectionState) error {
		if len(cs.PeerCertificates) == 0 {
			return nil
		}
		return verify(cs)
	}
	c.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		if isAllowed() {
			return lenient, nil
		}
		return nil, nil
	}
	return c
}
