// Package identity gives a process its SPIFFE identity, and the TLS configurations for it.
//
// It assumes a SPIFFE Workload API on a local socket: a SPIRE agent, or the development
// authority in internal/identity/devca. A client may have files instead. It guarantees for every handshake, in both
// directions:
//
//   - This process presents its current SVID.
//   - It verifies the peer's whole chain against the current trust bundle.
//   - The peer's leaf certificate names exactly one URI.
//   - No session is resumed, because Go itself does not check certificates again then
//     (golang/go#77217).
//
// The caller decides which peers may connect: every configuration takes an authorize function.
// Without such a function, no peer may connect.
package identity

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
)

// SocketEnv is the environment variable with the Workload API's address. It is used when
// Options.Socket is empty.
const SocketEnv = workloadapi.SocketEnv

// DefaultSocket is the usual address of a SPIRE agent. It is used when no other is configured.
const DefaultSocket = "unix:///tmp/spire-agent/public/api.sock"

// DefaultFirstSVIDTimeout is the longest wait for the first SVID, unless Options.Timeout is set.
const DefaultFirstSVIDTimeout = 30 * time.Second

// ErrUnavailable is wrapped by the error of Open if no SVID arrived in time.
var ErrUnavailable = errors.New("no SVID from the SPIFFE Workload API")

// Options configures the connection to the Workload API.
type Options struct {
	// WorkloadAPISocket is the Workload API's address: unix:///path, tcp://ip:port, or an absolute path. If it
	// is empty, SPIFFE_ENDPOINT_SOCKET is used, and DefaultSocket if that is unset too.
	WorkloadAPISocket string
	// FirstSVIDTimeout is the longest wait for the first SVID. Zero means DefaultFirstSVIDTimeout.
	FirstSVIDTimeout time.Duration
	// IsOwnID reports whether an id is this process's. The first SVID that IsOwnID accepts gives the process
	// its id, which then never changes. If IsOwnID is nil, every id is accepted.
	IsOwnID func(spiffeid.ID) bool
	// FailIfUnregistered makes Open fail as soon as the agent says that this process is not registered.
	// Services wait instead, because their registration may reach the agent after their start.
	FailIfUnregistered bool
	// Logger receives the problems of the Workload API. If it is nil, they are not logged.
	Logger *slog.Logger
}

// SVIDSource is the identity of this process: its SVID and the trust bundles. Both are kept current
// in the background. All methods are safe for concurrent use.
type SVIDSource struct {
	svids        x509svid.Source
	bundles      x509bundle.Source
	agentWatcher *agentWatcher // nil for a SVIDSource made by NewSVIDSource
}

// NewSVIDSource returns a SVIDSource that reads from the given go-spiffe sources, which must renew
// themselves. Most programs use Open instead.
func NewSVIDSource(svids x509svid.Source, bundles x509bundle.Source) *SVIDSource {
	return &SVIDSource{svids: svids, bundles: bundles}
}

// Open connects to the Workload API and waits for an SVID, for at most Options.Timeout. Its
// error names the socket, the last problem there, and the next step. The error wraps
// ErrUnavailable, or the error of ctx if ctx ended first.
func Open(ctx context.Context, o Options) (*SVIDSource, error) {
	addr, origin := resolveSocketAddress(o.WorkloadAPISocket)
	if err := workloadapi.ValidateAddress(addr); err != nil {
		return nil, fmt.Errorf("identity: %s is %q: %w; write it as unix:///absolute/path", origin, addr, err)
	}
	timeout := o.FirstSVIDTimeout
	if timeout <= 0 {
		timeout = DefaultFirstSVIDTimeout
	}
	wait, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	follower, err := watchAgent(ctx, addr, o.IsOwnID, o.Logger)
	if err != nil {
		return nil, fmt.Errorf("identity: %w: %w", ErrUnavailable, err)
	}
	if err = follower.waitForFirstSVID(wait, o.FailIfUnregistered); err == nil {
		return &SVIDSource{svids: follower, bundles: follower, agentWatcher: follower}, nil
	}
	defer follower.close()
	if ctx.Err() != nil {
		return nil, fmt.Errorf("identity: gave up waiting for an SVID from %s: %w", addr, ctx.Err())
	}
	reason, refusal := follower.lastErrors()
	if refusal != nil {
		return nil, fmt.Errorf("identity: %w: %s (%s): %w", ErrUnavailable, addr, origin, refusal)
	}
	if reason == "" {
		reason = "no answer"
	}
	return nil, fmt.Errorf("identity: %w: no usable SVID from %s (%s) within %s: %s; %s",
		ErrUnavailable, addr, origin, timeout, reason, socketHint(addr))
}

// resolveSocketAddress returns the complete address, and its origin for error messages.
func resolveSocketAddress(configured string) (addr, origin string) {
	addr, origin = configured, "the configured socket"
	if addr == "" {
		if env, ok := workloadapi.GetDefaultAddress(); ok && env != "" {
			addr, origin = env, SocketEnv
		} else {
			addr, origin = DefaultSocket, "the default socket, "+SocketEnv+" being unset"
		}
	}
	if strings.HasPrefix(addr, "/") {
		addr = "unix://" + addr
	}
	return addr, origin
}

// socketHint returns the next step for the usual causes of a missing SVID.
func socketHint(addr string) string {
	if path, ok := strings.CutPrefix(addr, "unix://"); ok {
		switch info, err := os.Stat(path); {
		case errors.Is(err, os.ErrNotExist):
			return "there is no such socket: start the SPIRE agent, or set " + SocketEnv
		case errors.Is(err, os.ErrPermission):
			return "this user may not access the socket: check the permissions of its directory"
		case err == nil && info.Mode()&os.ModeSocket == 0:
			return "that path is not a socket: check " + SocketEnv
		}
	}
	return "check that the SPIRE agent runs and has an entry for this process"
}

// ID returns the SPIFFE id of the current SVID, or the zero ID after Close.
func (s *SVIDSource) ID() spiffeid.ID {
	v, err := s.svids.GetX509SVID()
	if err != nil {
		return spiffeid.ID{}
	}
	return v.ID
}

// Expiry returns the end of the current SVID's validity, or the zero time after Close.
func (s *SVIDSource) Expiry() time.Time {
	v, err := s.svids.GetX509SVID()
	if err != nil || len(v.Certificates) == 0 {
		return time.Time{}
	}
	return v.Certificates[0].NotAfter
}

// DevelopmentCAOrganization is the organization in the certificates of internal/identity/devca.
const DevelopmentCAOrganization = "SPIKE HA development authority"

// IsDevelopment reports whether the current SVID comes from the development authority, which gives
// every program the identity that it asks for.
func (s *SVIDSource) IsDevelopment() bool {
	v, err := s.svids.GetX509SVID()
	return err == nil && len(v.Certificates) > 0 &&
		slices.Contains(v.Certificates[0].Issuer.Organization, DevelopmentCAOrganization)
}

// HasHostNames reports whether the current SVID has a DNS name or an IP address, which ordinary TLS clients check.
func (s *SVIDSource) HasHostNames() bool {
	v, err := s.svids.GetX509SVID()
	return err == nil && len(v.Certificates) > 0 &&
		len(v.Certificates[0].DNSNames)+len(v.Certificates[0].IPAddresses) > 0
}

// Changed returns a channel that is closed when the SVID, a bundle or the result of CheckSVIDValid changes
// next. Call it before reading them, so that no change is missed. The channel is nil for a SVIDSource
// made by NewSVIDSource.
func (s *SVIDSource) Changed() <-chan struct{} {
	if s.agentWatcher == nil {
		return nil
	}
	return s.agentWatcher.changedChan()
}

// CheckSVIDValid returns an error if this process has no right to its identity any more: its SVID has ended,
// or the agent's last answer had no SVID with the id of this process. It returns nil while the
// agent is away and the SVID holds.
func (s *SVIDSource) CheckSVIDValid(now time.Time) error {
	if s.agentWatcher == nil {
		return nil
	}
	problem, refusal := s.agentWatcher.lastErrors()
	if end := s.Expiry(); !now.Before(end) {
		if problem == "" {
			problem = "the SPIFFE agent sent no new one"
		}
		return fmt.Errorf("the SVID expired at %s: %s", end.UTC().Format(time.RFC3339), problem)
	}
	return refusal
}

// FetchJWTKeys asks the Workload API for the keys that sign the JWT-SVIDs of a trust domain, by key id.
func (s *SVIDSource) FetchJWTKeys(ctx context.Context, trustDomain string) (map[string]crypto.PublicKey, error) {
	domain, err := spiffeid.TrustDomainFromString(trustDomain)
	if err != nil {
		return nil, err
	}
	if s.agentWatcher == nil {
		return nil, ErrUnavailable
	}
	bundles, err := s.agentWatcher.client.FetchJWTBundles(ctx)
	if err != nil {
		return nil, err
	}
	bundle, err := bundles.GetJWTBundleForTrustDomain(domain)
	if err != nil {
		return nil, err
	}
	return bundle.JWTAuthorities(), nil
}

// FetchJWTSVID asks the Workload API for a JWT-SVID with the id of this process.
func (s *SVIDSource) FetchJWTSVID(ctx context.Context, audience string) (string, error) {
	if s.agentWatcher == nil {
		return "", ErrUnavailable
	}
	svid, err := s.agentWatcher.client.FetchJWTSVID(ctx, jwtsvid.Params{Audience: audience, Subject: s.ID()})
	if err != nil {
		return "", fmt.Errorf("identity: the SPIFFE agent issued no JWT-SVID: %w", err)
	}
	return svid.Marshal(), nil
}

// Close ends the connection to the Workload API. Later handshakes fail; existing connections
// stay.
func (s *SVIDSource) Close() error {
	if s.agentWatcher == nil {
		return nil
	}
	return s.agentWatcher.close()
}
