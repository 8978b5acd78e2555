package keeper

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// TrustPolicy defines the identities that a Keeper admits, by trust domain and by whole path segments.
type TrustPolicy struct {
	NexusDomains     []spiffeid.TrustDomain // /spike/nexus and /spike/nexus/<id>
	BootstrapDomains []spiffeid.TrustDomain // /spike/bootstrap and below
}

func (t TrustPolicy) isNexus(id spiffeid.ID) bool {
	rest, ok := strings.CutPrefix(id.Path(), "/spike/nexus")
	return ok && isInTrustDomains(t.NexusDomains, id) &&
		(rest == "" || rest[0] == '/' && !strings.Contains(rest[1:], "/"))
}

func (t TrustPolicy) isBootstrap(id spiffeid.ID) bool {
	rest, ok := strings.CutPrefix(id.Path(), "/spike/bootstrap")
	return ok && isInTrustDomains(t.BootstrapDomains, id) && (rest == "" || rest[0] == '/')
}

// peerName returns the id of a Nexus peer in its cluster, or "" if its identity names none.
func peerName(id spiffeid.ID) string {
	return strings.TrimPrefix(strings.TrimPrefix(id.Path(), "/spike/nexus"), "/")
}

func isInTrustDomains(domains []spiffeid.TrustDomain, id spiffeid.ID) bool {
	for _, td := range domains {
		if id.MemberOf(td) {
			return true
		}
	}
	return false
}

// authorize checks an identity in the TLS handshake.
func (t TrustPolicy) authorize(id spiffeid.ID) error {
	if t.isNexus(id) || t.isBootstrap(id) {
		return nil
	}
	return errors.New("a Keeper accepts only Nexus and Bootstrap identities")
}

// ServerOptions configures a Server.
type ServerOptions struct {
	Trust            TrustPolicy
	AllowedClusterID [16]byte // only cluster to serve; zero for the first one that places a share
	MaxConnections   int      // each further one ends the longest idle one; default 256
	Logger           *slog.Logger
}

// Server is a Keeper.
type Server struct {
	opts           ServerOptions
	name           string // name in the SVID; set by Serve
	startedAt      time.Time
	shareStore     *shareStore
	callerLimiters *callerLimiters
	listener       atomic.Pointer[connlimit.Listener] // nil before Serve
	log            *slog.Logger
}

// NewServer returns a Keeper without shares.
func NewServer(o ServerOptions) *Server {
	if o.MaxConnections <= 0 {
		o.MaxConnections = defaultMaxConnections
	}
	if o.Logger == nil {
		o.Logger = slog.Default()
	}
	return &Server{
		opts:           o,
		startedAt:      time.Now(),
		shareStore:     newShareStore(o.AllowedClusterID),
		callerLimiters: newCallerLimiters(time.Now),
		log:            o.Logger,
	}
}

// HeldShares lists the shares that the Keeper holds now.
func (s *Server) HeldShares() []HeldShare { return s.shareStore.list() }

// connStats returns the state of the Keeper's port.
func (s *Server) connStats() connlimit.Stats {
	if port := s.listener.Load(); port != nil {
		return port.Stats()
	}
	return connlimit.Stats{}
}

const (
	headerTimeout = 5 * time.Second // also bounds the TLS handshake
	ioTimeout     = 10 * time.Second
	idleTimeout   = 60 * time.Second
	stopTimeout   = 5 * time.Second
)

// Serve answers requests on l until ctx ends. Then it waits for requests in flight, for at most
// five seconds, wipes the shares and returns nil. It closes l. The Keeper's name is the one in
// source's SVID.
func (s *Server) Serve(ctx context.Context, l net.Listener, source *identity.SVIDSource) error {
	s.name = strings.TrimPrefix(source.ID().Path(), "/spike/keeper/")
	config, n := source.ServerTLSConfig(s.opts.Trust.authorize, "http/1.1"), s.opts.MaxConnections
	// Peers have places of their own, so that BootstrapDomains cannot keep a peer from its share.
	port := connlimit.New(l, connlimit.Config{
		TLS:                config,
		IdentifyClient:     s.identifyCaller,
		ReservedConnLimits: connlimit.Limits{MaxConns: n, MaxConnsPerIdentity: max(1, n/4)},
		ConnLimits:         connlimit.Limits{MaxConns: max(1, n/8), MaxConnsPerIdentity: max(1, n/16)},
		HandshakeTimeout:   headerTimeout,
		TrustBundleChanged: source.Changed,
		Logger:             s.log,
	})
	s.listener.Store(port)
	h := &http.Server{
		Handler:           s,
		TLSConfig:         config,
		ConnState:         port.ConnState,
		ReadHeaderTimeout: headerTimeout,
		ReadTimeout:       ioTimeout,
		WriteTimeout:      ioTimeout,
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    8 << 10,
		ErrorLog:          slog.NewLogLogger(s.log.Handler(), slog.LevelDebug),
		// HTTP/2 would only add attack surface.
		Protocols: new(http.Protocols),
	}
	h.Protocols.SetHTTP1(true)
	defer s.shareStore.wipe()
	failed := make(chan error, 1)
	go func() { failed <- h.Serve(port) }()
	select {
	case err := <-failed:
		return fmt.Errorf("keeper: failed to serve HTTPS on %s: %w", l.Addr(), err)
	case <-ctx.Done():
	}
	stop, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
	defer cancel()
	if err := h.Shutdown(stop); err != nil {
		s.log.Warn("graceful shutdown timed out; closing the remaining connections", "error", err)
		h.Close()
	}
	return nil
}

// identifyCaller returns the identity that a connection counts for. Peers have reserved places.
func (s *Server) identifyCaller(state tls.ConnectionState) (callerID string, useReservedSlot bool, err error) {
	id, err := identity.PeerID(state)
	return id.String(), s.opts.Trust.isNexus(id), err
}

// ServeHTTP answers one request. The connection must use TLS with Serve's configuration.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	head := w.Header()
	head.Set("Content-Type", "application/json")
	head.Set("Cache-Control", "no-store, no-cache, must-revalidate, private")
	head.Set("Pragma", "no-cache")
	head.Set("Expires", "0")

	if r.TLS == nil {
		writeError(w, http.StatusUnauthorized, codeUnauthorized)
		return
	}
	id, err := identity.PeerID(*r.TLS)
	if err != nil {
		code := codeUnauthorized
		if errors.Is(err, identity.ErrExpired) { // usual for a connection that is kept
			code = codeSVIDExpired
		} else {
			s.log.Warn("refused a request without a valid identity", "error", err)
		}
		head.Set("Connection", "close")
		writeError(w, http.StatusUnauthorized, code)
		return
	}
	route := r.URL.Path
	if operationNameByRoute[route] == "" || r.Method != http.MethodPost || r.URL.Query().Get("action") != "" {
		writeError(w, http.StatusBadRequest, codeBadRequest)
		return
	}
	if route != routeSpikeStoreShare && route != routeSpikeFetchShare && !s.opts.Trust.isNexus(id) {
		s.log.Warn("request denied: the caller is not a Nexus peer", "peer", id.String(), "route", route)
		writeError(w, http.StatusForbidden, codeUnauthorized)
		return
	}
	if ok, first := s.callerLimiters.allowRequest(id.String(), route); !ok {
		s.logThrottled(id, route, first)
		head.Set("Retry-After", "1")
		writeError(w, http.StatusTooManyRequests, codeThrottled)
		return
	}
	body, err := readLimited(http.MaxBytesReader(w, r.Body, maxRequestBytes), maxRequestBytes)
	defer locked.Wipe(body)
	if err != nil {
		writeError(w, http.StatusBadRequest, codeBadRequest)
		return
	}
	switch route {
	case routeSpikeStoreShare:
		s.handleSpikeStoreShare(w, id, body)
	case routeSpikeFetchShare:
		s.handleSpikeFetchShare(w, id, body)
	default:
		s.handleNonSpikeRoute(w, route, id, body)
	}
}

// allowShareRequest returns nil if the identity may have a share now, or ErrThrottled.
func (s *Server) allowShareRequest(id spiffeid.ID, route string) error {
	ok, firstRefusal := s.callerLimiters.allowShareRequest(id.String(), route)
	if ok {
		return nil
	}
	s.logThrottled(id, route, firstRefusal)
	return seal.ErrThrottled
}

func (s *Server) logThrottled(id spiffeid.ID, route string, firstRefusal bool) {
	if firstRefusal {
		s.log.Warn("rate limit exceeded; rejecting requests from this identity until it slows down",
			"peer", id.String(), "op", operationNameByRoute[route])
	}
}

// readLimited reads at most limit bytes, and fails if there are more. It reads into one buffer, so the
// caller wipes every copy by wiping the result.
func readLimited(r io.Reader, limit int) ([]byte, error) {
	b := make([]byte, limit+1)
	n, err := io.ReadFull(r, b)
	switch {
	case err == nil:
		return b, fmt.Errorf("keeper: the HTTP body exceeds %d bytes", limit)
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return b[:n], nil
	}
	return b[:n], err
}

// handleSpikeStoreShare handles SPIKE's route for a bare share.
func (s *Server) handleSpikeStoreShare(w http.ResponseWriter, id spiffeid.ID, body []byte) {
	share, err := parseSpikeShare(body)
	if err != nil {
		writeError(w, http.StatusBadRequest, codeBadRequest)
		return
	}
	s.shareStore.storeSpikeShare(share)
	locked.Wipe(share)
	s.log.Info("stored a share from SPIKE's contribute route; unsealing does not use it", "peer", id.String())
	writeResponse(w, http.StatusOK, []byte("{}"))
}

// handleSpikeFetchShare handles SPIKE's route that returns the bare share.
func (s *Server) handleSpikeFetchShare(w http.ResponseWriter, id spiffeid.ID, body []byte) {
	refuse := func(status int, code string) { writeResponse(w, status, []byte(`{"shard":null,"Err":"`+code+`"}`)) }
	if parseEmptyRequest(body, false) != nil {
		refuse(http.StatusBadRequest, codeBadRequest)
		return
	}
	if !s.opts.Trust.isNexus(id) {
		s.log.Warn("request denied: the caller is not a Nexus peer", "peer", id.String(), "route", routeSpikeFetchShare)
		refuse(http.StatusUnauthorized, codeUnauthorized)
		return
	}
	out := make([]byte, 0, 256)
	var err error
	if !s.shareStore.withSpikeShare(peerName(id), func(share []byte) {
		if err = s.allowShareRequest(id, routeSpikeFetchShare); err == nil {
			out = appendSpikeShareResponse(out, share)
		}
	}) {
		refuse(http.StatusBadRequest, codeBadRequest)
		return
	}
	if err != nil {
		status, text := errorToCode(err)
		refuse(status, text)
		return
	}
	defer locked.Wipe(out)
	writeResponse(w, http.StatusOK, out)
}

// handleNonSpikeRoute handles the routes that SPIKE does not have.
func (s *Server) handleNonSpikeRoute(w http.ResponseWriter, route string, id spiffeid.ID, body []byte) {
	out, peer := []byte("{}"), peerName(id)
	var err error
	switch route {
	case routePlaceShare:
		var slot seal.ShareRef
		var share []byte
		var roster PeerAllowlist
		if slot, share, roster, err = parsePlaceShareRequest(body); err == nil {
			failpoint.Hit(failpoint.BeforeKeeperStoresShare)
			err = s.shareStore.placeShare(peer, slot, share, roster)
			failpoint.Hit(failpoint.AfterKeeperStoresShare)
			locked.Wipe(share)
			s.logOperation("place", id, slot, err)
		}
	case routeFetchShare:
		var slot seal.ShareRef
		if slot, _, err = parseShareRequest(body, fetchRequestFields); err == nil {
			out = make([]byte, 0, 128)
			failpoint.Hit(failpoint.BeforeKeeperSendsShare)
			err = s.shareStore.fetchShare(peer, slot, func(share []byte) error {
				err := s.allowShareRequest(id, routeFetchShare)
				if err == nil {
					out = appendFetchResponse(out, share)
				}
				return err
			})
			if !errors.Is(err, seal.ErrThrottled) { // refused logs these, and not each one
				s.logOperation("fetch", id, slot, err)
			}
		}
	case routeActivateShare:
		var slot seal.ShareRef
		var asOf uint64
		var roster PeerAllowlist
		if slot, asOf, roster, err = parseActivateRequest(body); err == nil {
			failpoint.Hit(failpoint.BeforeKeeperDropsOldShare)
			err = s.shareStore.activateShare(peer, slot.Cluster, slot.Set, asOf, roster)
			failpoint.Hit(failpoint.AfterKeeperDropsOldShare)
			s.logOperation("settle", id, slot, err)
		}
	case routeProveShare:
		var slot seal.ShareRef
		var nonce []byte
		if slot, nonce, err = parseShareRequest(body, proveRequestFields); err == nil {
			var proof [32]byte
			if proof, err = s.shareStore.proveShare(peer, slot, s.name, [32]byte(nonce)); err == nil {
				out = encodeProofResponse(proof)
			}
		}
	case routeListShares:
		if err = parseEmptyRequest(body, true); err == nil {
			out = encodeListSharesResponse(s.shareStore.list())
		}
	case routeStatus:
		if err = parseEmptyRequest(body, true); err == nil {
			out = encodeStatusResponse(Status{
				version.Release, s.startedAt, s.shareStore.list(), s.callerLimiters.list(),
			})
		}
	}
	if err != nil {
		status, text := errorToCode(err)
		writeError(w, status, text)
		return
	}
	writeResponse(w, http.StatusOK, out)
	locked.Wipe(out)
}

// logOperation logs an operation, its client and the slot of the share, never the share.
func (s *Server) logOperation(operation string, id spiffeid.ID, ref seal.ShareRef, err error) {
	args := []any{
		"op", operation, "peer", id.String(), "cluster", ref.Cluster.String(), "set", fmt.Sprintf("%x", ref.Set),
		"index", ref.ShareIndex,
	}
	if errors.Is(err, seal.ErrPeerNotAllowed) {
		var members []string
		for _, h := range s.shareStore.list() {
			members = append(members, h.AllowedPeerIDs...)
		}
		slices.Sort(members)
		args = append(args, "members", strings.Join(slices.Compact(members), ","))
	}
	if err != nil {
		s.log.Warn("the Keeper refused a share operation that a peer requested", append(args, "reason", err.Error())...)
		return
	}
	s.log.Info("share operation", args...)
}

func writeResponse(w http.ResponseWriter, status int, body []byte) {
	w.WriteHeader(status)
	_, _ = w.Write(body) // a failure means that the peer has disconnected
}

func writeError(w http.ResponseWriter, status int, code string) {
	writeResponse(w, status, []byte(`{"err":"`+code+`"}`))
}
