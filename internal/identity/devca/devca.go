// Package devca is a SPIFFE authority for development and tests: a Workload API without
// attestation.
//
// Any process that can open a socket gets the identity of that socket. The sockets have mode
// 0600 in a directory of mode 0700, so every process of the same user can take every identity.
// Never use this package for a system that holds real secrets. Warning says so at every start.
//
// The authority keeps its key in memory unless Options.CAFile is set. It issues short-lived
// SVIDs, and replaces each on the open streams at half its life. Clients see the same rotation
// as with SPIRE. It also issues JWT-SVIDs. The rest of the Workload API answers Unimplemented.
package devca

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
)

// DevelopmentWarning is the text that programs print when they start this authority.
const DevelopmentWarning = "WARNING: development SPIFFE authority: it attests nothing. " +
	"Every program that can open its " +
	"sockets gets the identity that it asks for. For development only; use SPIRE for anything that holds real secrets."

// DefaultSVIDTTL is the life of an SVID if Options.SVIDTTL is zero.
const DefaultSVIDTTL = time.Hour

// Options configures an authority.
type Options struct {
	// SocketDir is the directory of the sockets. It is created with mode 0700 and must be private to this
	// user. Keep it short: the whole path of a socket may have at most 103 bytes.
	SocketDir string
	// TrustDomain is the trust domain of every identity, for example "spike.ist".
	TrustDomain string
	// SVIDTTL is the life of an SVID (default DefaultSVIDTTL). An SVID is replaced at half its life.
	SVIDTTL time.Duration
	// CAFile, if set, is the file that keeps the authority's key across restarts. It has mode 0600.
	// By default the key is lost when this process ends, and with it every identity.
	CAFile string
	// Logger receives the warning and the identities served. Nil means slog.Default, so that the
	// warning is never lost.
	Logger *slog.Logger
}

// Authority is a running development authority. All methods are safe for concurrent use.
type Authority struct {
	socketDir   string
	trustDomain spiffeid.TrustDomain
	svidTTL     time.Duration
	log         *slog.Logger
	caFile      string

	mu                  sync.Mutex // guards the fields below
	closed              bool
	socketsPaused       bool                     // the sockets are gone, until Resume
	serversBySPIFFEPath map[string]*socketServer // by SPIFFE path
	ca                  *ca                      // signs new SVIDs
	previousRoots       []*x509.Certificate      // certificates of earlier authorities that are still trusted
}

// Serve starts an authority. It runs until ctx ends or Close is called. It serves no identity
// before the first AddIdentity.
func Serve(ctx context.Context, o Options) (*Authority, error) {
	td, err := spiffeid.TrustDomainFromString(o.TrustDomain)
	if err != nil {
		return nil, fmt.Errorf("devca: invalid trust domain %q: %w", o.TrustDomain, err)
	}
	if o.SVIDTTL < 0 || (o.SVIDTTL > 0 && o.SVIDTTL < time.Second) {
		return nil, fmt.Errorf("devca: an SVID lifetime of %s is too short: X.509 counts in seconds", o.SVIDTTL)
	}
	if o.SVIDTTL == 0 {
		o.SVIDTTL = DefaultSVIDTTL
	}
	if o.Logger == nil {
		o.Logger = slog.Default()
	}
	dir, err := ensurePrivateDir(o.SocketDir)
	if err != nil {
		return nil, err
	}
	authority, err := openCA(o.CAFile, td)
	if err != nil {
		return nil, err
	}
	a := &Authority{
		socketDir:           dir,
		trustDomain:         td,
		svidTTL:             o.SVIDTTL,
		log:                 o.Logger,
		caFile:              o.CAFile,
		ca:                  authority,
		serversBySPIFFEPath: make(map[string]*socketServer),
	}
	context.AfterFunc(ctx, a.Close)
	a.log.Warn(DevelopmentWarning, "trust_domain", td.Name(), "dir", dir)
	return a, nil
}

// ensurePrivateDir creates dir, and fails if other users may enter it.
func ensurePrivateDir(dir string) (string, error) {
	if dir == "" {
		return "", errors.New("devca: no directory given for the sockets")
	}
	dir, err := filepath.Abs(dir)
	if err != nil {
		return "", fmt.Errorf("devca: %w", err)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", fmt.Errorf("devca: cannot make the socket directory: %w", err)
	}
	info, err := os.Stat(dir)
	if err != nil {
		return "", fmt.Errorf("devca: %w", err)
	}
	if info.Mode().Perm()&0o077 != 0 {
		return "", fmt.Errorf("devca: %s is open to other users (mode %04o): make it 0700 or choose another directory",
			dir, info.Mode().Perm())
	}
	return dir, nil
}

// AddIdentity serves the identity spiffe://<trust domain><path> on its own socket. It returns the
// address of the socket, in the form for SPIFFE_ENDPOINT_SOCKET. A second AddIdentity of the same path
// returns the same address.
func (a *Authority) AddIdentity(path string) (socketURL string, err error) {
	id, err := spiffeid.FromPath(a.trustDomain, path)
	if err != nil {
		return "", fmt.Errorf("devca: invalid SPIFFE identity path %q: %w", path, err)
	}
	if path == "" {
		return "", errors.New("devca: an identity needs a path, for example /workload/web")
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.closed {
		return "", errors.New("devca: the development certificate authority is closed")
	}
	if w, ok := a.serversBySPIFFEPath[path]; ok {
		return w.url, nil
	}
	if a.socketsPaused {
		return "", errors.New("devca: the development certificate authority is paused and issues no SVIDs")
	}
	w, err := startSocketServer(a, id, a.ca, a.rootCerts())
	if err != nil {
		return "", err
	}
	a.serversBySPIFFEPath[path] = w
	a.log.Info(
		"the development CA serves an identity without attesting it: any process that opens its socket gets the SVID",
		"spiffe_id", id.String(), "socket", w.url)
	return w.url, nil
}

// SetRegistrationEntries changes what the process at the socket of path gets, as registration entries do at a
// SPIRE agent: an SVID for each of these paths, in this order. Without any, it is refused.
func (a *Authority) SetRegistrationEntries(path string, svidPaths ...string) error {
	var ids []spiffeid.ID
	for _, p := range svidPaths {
		id, err := spiffeid.FromPath(a.trustDomain, p)
		if err != nil {
			return fmt.Errorf("devca: invalid SPIFFE identity path %q: %w", p, err)
		}
		ids = append(ids, id)
	}
	a.mu.Lock()
	w, ok := a.serversBySPIFFEPath[path]
	a.mu.Unlock()
	if !ok {
		return fmt.Errorf("devca: no identity %q is served by this development CA", path)
	}
	w.mu.Lock()
	w.servedIDs = ids
	w.mu.Unlock()
	return w.renewSVIDs()
}

// RotateSVID replaces the SVID of an identity now, on all its streams.
func (a *Authority) RotateSVID(path string) error {
	a.mu.Lock()
	w, ok := a.serversBySPIFFEPath[path]
	a.mu.Unlock()
	if !ok {
		return fmt.Errorf("devca: no identity %q is served by this development CA", path)
	}
	return w.renewSVIDs()
}

// RotateCA makes a new authority, and replaces every SVID by one that it signed. The
// previous authority stays in the trust bundle until RetirePreviousCAs. Options.CAFile keeps
// only the new one.
func (a *Authority) RotateCA() error {
	next, err := newCA(a.trustDomain)
	if err != nil {
		return err
	}
	if a.caFile != "" {
		if err := next.save(a.caFile); err != nil {
			return err
		}
	}
	a.mu.Lock()
	a.previousRoots = append(a.previousRoots, a.ca.cert)
	a.ca = next
	a.mu.Unlock()
	return a.renewAllSVIDs()
}

// RetirePreviousCAs removes all previous authorities from the trust bundle. A peer refuses the
// SVIDs that they signed as soon as it has the new bundle.
func (a *Authority) RetirePreviousCAs() error {
	a.mu.Lock()
	a.previousRoots = nil
	a.mu.Unlock()
	return a.renewAllSVIDs()
}

func (a *Authority) renewAllSVIDs() error {
	a.mu.Lock()
	workers := slices.Collect(maps.Values(a.serversBySPIFFEPath))
	a.mu.Unlock()
	var errs []error
	for _, w := range workers {
		errs = append(errs, w.renewSVIDs())
	}
	return errors.Join(errs...)
}

// rootCerts returns the certificates of the trusted authorities. The caller holds the lock.
func (a *Authority) rootCerts() []*x509.Certificate {
	return append([]*x509.Certificate{a.ca.cert}, a.previousRoots...)
}

func (a *Authority) signer() (*ca, []*x509.Certificate) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.ca, a.rootCerts()
}

// IssueSVID returns an SVID that is valid from now for ttl, without a socket. A negative ttl makes
// an SVID that has already expired. Issue is for tests and for programs that embed the
// authority.
func (a *Authority) IssueSVID(path string, ttl time.Duration) (*x509svid.SVID, error) {
	id, err := spiffeid.FromPath(a.trustDomain, path)
	if err != nil {
		return nil, fmt.Errorf("devca: invalid SPIFFE identity path %q: %w", path, err)
	}
	ca, _ := a.signer()
	return ca.issueSVID(id, time.Now(), ttl)
}

// Bundle returns the authority's trust bundle.
func (a *Authority) Bundle() *x509bundle.Bundle {
	_, roots := a.signer()
	return x509bundle.FromX509Authorities(a.trustDomain, roots)
}

// TrustDomain returns the trust domain of every identity served here.
func (a *Authority) TrustDomain() spiffeid.TrustDomain { return a.trustDomain }

// Pause stops serving, as if an agent had crashed. Streams end, the sockets disappear, and
// issued SVIDs expire. Add refuses new identities until Resume; IssueSVID still works.
func (a *Authority) Pause() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.socketsPaused = true
	for _, w := range a.serversBySPIFFEPath {
		w.stop()
	}
}

// Resume serves every identity again, with a new SVID at its previous address. After an error
// it may be called again. It does nothing if the authority is not paused.
func (a *Authority) Resume() error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.socketsPaused || a.closed {
		return nil
	}
	for path, w := range a.serversBySPIFFEPath {
		if !w.isStopped() {
			continue // an earlier call has already resumed it
		}
		next, err := startSocketServer(a, w.id, a.ca, a.rootCerts())
		if err != nil {
			return err
		}
		a.serversBySPIFFEPath[path] = next
	}
	a.socketsPaused = false
	return nil
}

// Close ends every stream and removes the sockets. It is idempotent.
func (a *Authority) Close() {
	a.mu.Lock()
	workers := a.serversBySPIFFEPath
	a.serversBySPIFFEPath, a.closed = make(map[string]*socketServer), true
	a.mu.Unlock()
	for _, w := range workers {
		w.stop()
	}
}
