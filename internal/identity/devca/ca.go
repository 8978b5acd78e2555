package devca

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"net"
	"net/url"
	"os"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"github.com/spike-ha/spike-ha/internal/durable"
	"github.com/spike-ha/spike-ha/internal/identity"
)

const (
	caLifetime = 365 * 24 * time.Hour
	// certBackdate lets a peer whose clock is slightly behind accept a new certificate.
	certBackdate = 30 * time.Second
)

// ca is a self-signed authority for one trust domain. It is immutable.
type ca struct {
	key  *ecdsa.PrivateKey
	cert *x509.Certificate
}

// openCA reads the authority from file if that exists. Otherwise it makes a new authority, and
// saves it if file is not empty.
func openCA(file string, td spiffeid.TrustDomain) (*ca, error) {
	if file == "" {
		return newCA(td)
	}
	data, err := os.ReadFile(file)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		c, err := newCA(td)
		if err != nil {
			return nil, err
		}
		return c, c.save(file)
	case err != nil:
		return nil, fmt.Errorf("devca: cannot read the authority's key: %w", err)
	}
	return parseCA(data, td, file)
}

func newCA(td spiffeid.TrustDomain) (*ca, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("devca: %w", err)
	}
	now := time.Now()
	serial, err := newSerialNumber()
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		SerialNumber: serial,
		Subject: pkix.Name{
			Organization: []string{identity.DevelopmentCAOrganization},
			CommonName:   td.Name(),
		},
		URIs:                  []*url.URL{td.ID().URL()},
		NotBefore:             now.Add(-certBackdate),
		NotAfter:              now.Add(caLifetime),
		IsCA:                  true,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("devca: %w", err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("devca: %w", err)
	}
	return &ca{key: key, cert: cert}, nil
}

// issueSVID makes an SVID for id that is valid from now (slightly backdated) for ttl. The SVID
// never outlives the authority.
func (c *ca) issueSVID(id spiffeid.ID, now time.Time, ttl time.Duration) (*x509svid.SVID, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("devca: %w", err)
	}
	serial, err := newSerialNumber()
	if err != nil {
		return nil, err
	}
	end := now.Add(ttl)
	if end.After(c.cert.NotAfter) {
		end = c.cert.NotAfter
	}
	begin := now
	if end.Before(begin) {
		begin = end // the SVID has already expired
	}
	template := &x509.Certificate{
		SerialNumber:          serial,
		Subject:               pkix.Name{Organization: []string{identity.DevelopmentCAOrganization}},
		URIs:                  []*url.URL{id.URL()},
		NotBefore:             begin.Add(-certBackdate),
		NotAfter:              end,
		BasicConstraintsValid: true,
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	if strings.HasPrefix(id.Path(), "/spike/nexus") { // for clients that check host names, such as curl
		template.DNSNames, template.IPAddresses = []string{"localhost"},
			[]net.IP{net.IPv4(127, 0, 0, 1), net.IPv6loopback}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, c.cert, key.Public(), c.key)
	if err != nil {
		return nil, fmt.Errorf("devca: %w", err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		return nil, fmt.Errorf("devca: %w", err)
	}
	return &x509svid.SVID{ID: id, Certificates: []*x509.Certificate{cert}, PrivateKey: key}, nil
}

// save writes the key and the certificate atomically: a crash never leaves half a file.
func (c *ca) save(file string) error {
	key, err := x509.MarshalPKCS8PrivateKey(c.key)
	if err != nil {
		return fmt.Errorf("devca: %w", err)
	}
	data := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})
	data = append(data, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.cert.Raw})...)
	if err := durable.Replace(file, data); err != nil {
		return fmt.Errorf("devca: cannot save the authority's key: %w", err)
	}
	return nil
}

func parseCA(data []byte, td spiffeid.TrustDomain, file string) (*ca, error) {
	bad := func(what string) (*ca, error) {
		return nil, fmt.Errorf("devca: %s %s; delete it to start a new authority", file, what)
	}
	keyBlock, rest := pem.Decode(data)
	certBlock, _ := pem.Decode(rest)
	if keyBlock == nil || certBlock == nil {
		return bad("does not hold a key and a certificate")
	}
	parsed, err := x509.ParsePKCS8PrivateKey(keyBlock.Bytes)
	key, ok := parsed.(*ecdsa.PrivateKey)
	if err != nil || !ok {
		return bad("holds no usable private key")
	}
	cert, err := x509.ParseCertificate(certBlock.Bytes)
	if err != nil || !cert.IsCA || !key.PublicKey.Equal(cert.PublicKey) {
		return bad("holds no certificate that fits its key")
	}
	if id, err := x509svid.IDFromCert(cert); err != nil || id.TrustDomain() != td {
		return bad("belongs to another trust domain than " + td.Name())
	}
	if time.Now().After(cert.NotAfter) {
		return bad("has expired")
	}
	return &ca{key: key, cert: cert}, nil
}

func newSerialNumber() (*big.Int, error) {
	n, err := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 120))
	if err != nil {
		return nil, fmt.Errorf("devca: %w", err)
	}
	return n.Add(n, big.NewInt(1)), nil
}
