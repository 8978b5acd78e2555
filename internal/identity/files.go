package identity

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
)

// ClientOptions say where a client gets its certificate and its authorities. The Workload API provides what no file
// does. A file is read again at the first handshake after it has changed.
type ClientOptions struct {
	Options
	// CertFile holds an X.509-SVID with its chain, as PEM. KeyFile holds its key, and is CertFile by default.
	CertFile, KeyFile string
	// CAFile holds the authorities of the servers, as PEM. They count for every trust domain.
	CAFile string
	// IsAnonymous makes a client without CertFile present no certificate, instead of the agent's SVID.
	IsAnonymous bool
}

// OpenClient is Open for a client that may have files, or no certificate. The result is only for ClientTLSConfig, ID,
// Expiry and Close.
func OpenClient(ctx context.Context, o ClientOptions) (source *SVIDSource, err error) {
	var svids x509svid.Source
	switch {
	case o.CertFile != "":
		if svids, err = loadSVIDFiles(o); err != nil {
			return nil, err
		}
		o.IsOwnID = nil // the agent provides only the bundle
	case o.KeyFile != "":
		return nil, errors.New("identity: a key file is configured, but no certificate file")
	case o.IsAnonymous:
		svids = noSVID{}
	}
	authorities := &caFile{name: o.CAFile}
	if o.CAFile != "" {
		if err := authorities.reloadIfChanged(); err != nil {
			return nil, fmt.Errorf("identity: cannot use the CA file %s: %w", o.CAFile, err)
		}
		if svids != nil {
			return NewSVIDSource(svids, authorities), nil
		}
	}
	if source, err = Open(ctx, o.Options); err != nil {
		return nil, err
	}
	if svids != nil {
		source.svids = svids
	}
	if o.CAFile != "" {
		source.bundles = authorities
	}
	return source, nil
}

// noSVID is the source of a client that presents no certificate.
type noSVID struct{}

func (noSVID) GetX509SVID() (*x509svid.SVID, error) { return nil, ErrAnonymous }

type svidFiles struct{ pair *KeyPairFiles }

func loadSVIDFiles(o ClientOptions) (x509svid.Source, error) {
	pair, err := LoadKeyPairFiles(o.CertFile, cmp.Or(o.KeyFile, o.CertFile))
	if err != nil {
		return nil, err
	}
	svid, err := svidFiles{pair}.GetX509SVID()
	switch {
	case err != nil:
		return nil, err
	case o.IsOwnID != nil && !o.IsOwnID(svid.ID):
		return nil, fmt.Errorf("identity: the certificate %s is for %s, which is not the requested id",
			o.CertFile, svid.ID)
	case time.Now().After(svid.Certificates[0].NotAfter):
		return nil, fmt.Errorf("identity: the certificate %s expired at %s; renew it",
			o.CertFile, svid.Certificates[0].NotAfter.UTC().Format(time.RFC3339))
	}
	return svidFiles{pair}, nil
}

// GetX509SVID implements x509svid.Source.
func (f svidFiles) GetX509SVID() (*x509svid.SVID, error) {
	pair := f.pair.Certificate()
	chain, err := x509.ParseCertificates(bytes.Join(pair.Certificate, nil))
	if err != nil {
		return nil, fmt.Errorf("identity: cannot use the certificate %s: %w", f.pair.certFile, err)
	}
	id, err := x509svid.IDFromCert(chain[0])
	if err != nil {
		return nil, fmt.Errorf("identity: the certificate %s needs a SPIFFE id as its only URI: %w",
			f.pair.certFile, err)
	}
	key, _ := pair.PrivateKey.(crypto.Signer) // true of every key that package tls loads
	return &x509svid.SVID{ID: id, Certificates: chain, PrivateKey: key}, nil
}

// caFile is a PEM file with authorities, which another program may replace.
type caFile struct {
	name string

	mu          sync.Mutex // guards the fields below
	authorities []*x509.Certificate
	loadedFile  os.FileInfo
}

// GetX509BundleForTrustDomain implements x509bundle.Source. It returns the newest content that was valid.
func (f *caFile) GetX509BundleForTrustDomain(domain spiffeid.TrustDomain) (*x509bundle.Bundle, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	_ = f.reloadIfChanged() // the next call tries again
	return x509bundle.FromX509Authorities(domain, f.authorities), nil
}

func (f *caFile) reloadIfChanged() error {
	info, err := os.Stat(f.name)
	if err != nil || isUnchangedFile(f.loadedFile, info) {
		return err
	}
	bundle, err := x509bundle.Load(spiffeid.TrustDomain{}, f.name)
	if err != nil {
		return err
	}
	if bundle.Empty() {
		return errors.New("it holds no certificate")
	}
	f.authorities, f.loadedFile = bundle.X509Authorities(), info
	return nil
}
