package testkit

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"math/big"
	"net/url"
	"strings"
	"testing"
	"time"
)

// Authority is a CA for tests that gives peers SPIFFE-like identities.
type Authority struct {
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
	pool *x509.CertPool
}

// NewAuthority returns a new CA for a test.
func NewAuthority(t testing.TB) *Authority {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	Must(t, err)
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "test"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, &key.PublicKey, key)
	Must(t, err)
	cert, err := x509.ParseCertificate(der)
	Must(t, err)
	pool := x509.NewCertPool()
	pool.AddCert(cert)
	return &Authority{cert, key, pool}
}

const idPrefix = "spiffe://test/spike/nexus/"

// Identity is the certificate of one peer, with the authority that it trusts.
type Identity struct {
	Certificate tls.Certificate
	ca          *Authority
}

// Identity returns a certificate for the peer id.
func (a *Authority) Identity(t testing.TB, id string) *Identity {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	Must(t, err)
	uri, err := url.Parse(idPrefix + id)
	Must(t, err)
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()), URIs: []*url.URL{uri},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, a.cert, &key.PublicKey, a.key)
	Must(t, err)
	return &Identity{tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, a}
}

// ServerTLS returns a configuration that requires a client certificate of the same authority.
func (s *Identity) ServerTLS() *tls.Config {
	return &tls.Config{
		Certificates: []tls.Certificate{s.Certificate},
		ClientAuth:   tls.RequireAndVerifyClientCert,
		ClientCAs:    s.ca.pool,
	}
}

// ClientTLS returns a configuration that accepts only the peer id.
func (s *Identity) ClientTLS(id string) *tls.Config {
	return &tls.Config{
		Certificates: []tls.Certificate{s.Certificate}, InsecureSkipVerify: true,
		VerifyConnection: func(cs tls.ConnectionState) error {
			if _, err := cs.PeerCertificates[0].Verify(x509.VerifyOptions{
				Roots:     s.ca.pool,
				KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
			}); err != nil {
				return err
			}
			if got, err := s.PeerID(cs); err != nil || got != id {
				return fmt.Errorf("it is %q, not %q", got, id)
			}
			return nil
		},
	}
}

// Changed returns nil: the authority does not change.
func (s *Identity) Changed() <-chan struct{} { return nil }

// PeerID returns the id in the certificate of the other side.
func (s *Identity) PeerID(cs tls.ConnectionState) (string, error) {
	if len(cs.PeerCertificates) == 0 || len(cs.PeerCertificates[0].URIs) != 1 {
		return "", errors.New("no SPIFFE id")
	}
	id, ok := strings.CutPrefix(cs.PeerCertificates[0].URIs[0].String(), idPrefix)
	if !ok {
		return "", errors.New("not a Nexus peer")
	}
	return id, nil
}
