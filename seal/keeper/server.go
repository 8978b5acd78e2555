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

// Trust defines the identities that a Keeper admits, by trust domain and by whole path segments.
type Trust struct {
	Nexus     []spiffeid.TrustDomain // /spike/nexus and /spike/nexus/<id>
	Bootstrap []spiffeid.TrustDomain // /spike/bootstrap and below
}

func (t Trust) nexus(id spiffeid.ID) bool {
	rest, ok := strings.CutPrefix(id.Path(), "/spike/nexus")
	return ok && member(t.Nexus, id) && (rest == "" || rest[0] == '/' && !strings.Contains(rest[1:], "/"))
}

func (t Trust) bootstrap(id spiffeid.ID) bool {
	rest, ok := strings.CutPrefix(id.Path(), "/spike/bootstrap")
	return ok && member(t.Bootstrap, id) && (rest == "" || rest[0] == '/')
}

// peerName returns the id of a Nexus peer in its cluster, or "" if its identity names none.
func peerName(id spiffeid.ID) string {
	return strings.TrimPrefix(strings.TrimPrefix(id.Path(), "/spike/nexus"), "/")
}

func member(domains []spiffeid.TrustDomain, id spiffeid.ID) bool {
	for _, td := range domains {
		if id.MemberOf(td) {
			return true
		}
	}
	return false
}

// admits checks an identity in the TLS handshake.
func (t Trust) admits(id spiffeid.ID) error {
	if t.nexus(id) || t.bootstrap(id) {
		return nil
	}
	return errors.New("a Keeper talks to Nexus and Bootstrap only")
}

// ServerOptions configures a Server.
type ServerOptions struct {
	Trust          Trust
	ClusterID      [16]byte // only cluster to serve; zero for the first one that places a share
	MaxConnections int      // each further one ends the longest idle one; default 256
	Logger         *slog.Logger
}

// Server is a Keeper.
type Server struct {
	o       ServerOptions
	name    string // name in the SVID; set by Serve
	started time.Time
	vault   *vault
	askers  *askers
	port    atomic.Pointer[connlimit.Gate] // nil before Serve
	log     *slog.Logger
}

// NewServer returns a Keeper without shares.
func NewServer(o ServerOptions) *Server {
	if o.MaxConnections <= 0 {
		o.MaxConnections = 256
	}
	if o.Logger == nil {
		o.Logger = slog.Default()
	}
	return &Server{o: o, started: time.Now(), vault: newVault(o.ClusterID), askers: newAskers(time.Now), log: o.Logger}
}

// Holds lists the shares that the Keeper holds now.
func (s *Server) Holds() []HeldSlot { return s.vault.slots() }

// connections returns the state of the Keeper's port.
func (s *Server) connections() connlimit.Stats {
	if port := s.port.Load(); port != nil {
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
func (s *Server) Serve(ctx context.Context, l net.Listener, source *identity.Source) error {
	s.name = strings.TrimPrefix(source.ID().Path(), "/spike/keeper/")
	config, n := source.Server(s.o.Trust.admits, "http/1.1"), s.o.MaxConnections
	// Peers have places of their own, so that Bootstrap cannot keep a peer from its share.
	port := connlimit.New(l, connlimit.Config{TLS: config, Caller: s.holder, Reserved: connlimit.Limits{All: n, Each: max(1, n/4)},
		Places: connlimit.Limits{All: max(1, n/8), Each: max(1, n/16)}, Handshake: headerTimeout, Changed: source.Changed, Logger: s.log})
	s.port.Store(port)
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
	defer s.vault.wipe()
	failed := make(chan error, 1)
	go func() { failed <- h.Serve(port) }()
	select {
	case err := <-failed:
		return fmt.Errorf("keeper: serving on %s: %w", l.Addr(), err)
	case <-ctx.Done():
	}
	stop, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopTimeout)
	defer cancel()
	if err := h.Shutdown(stop); err != nil {
		s.log.Warn("closing connections that did not end in time", "error", err)
		h.Close()
	}
	return nil
}

// holder returns the identity that a connection counts for. Peers have reserved places.
func (s *Server) holder(state tls.ConnectionState) (who string, reserved bool, err error) {
	id, err := identity.PeerID(state)
	return id.String(), s.o.Trust.nexus(id), err
}

// ServeHTTP answers one request. The connection must use TLS with Serve's configuration.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	head := w.Header()
	head.Set("Content-Type", "application/json")
	head.Set("Cache-Control", "no-store, no-cache, must-revalidate, private")
	head.Set("Pragma", "no-cache")
	head.Set("Expires", "0")

	if r.TLS == nil {
		answerError(w, http.StatusUnauthorized, codeUnauthorised)
		return
	}
	id, err := identity.PeerID(*r.TLS)
	if err != nil {
		code := codeUnauthorised
		if errors.Is(err, identity.ErrExpired) { // usual for a connection that is kept
			code = codeSVIDEnded
		} else {
			s.log.Warn("refused a request without a valid identity", "error", err)
		}
		head.Set("Connection", "close")
		answerError(w, http.StatusUnauthorized, code)
		return
	}
	route := r.URL.Path
	if operations[route] == "" || r.Method != http.MethodPost || r.URL.Query().Get("action") != "" {
		answerError(w, http.StatusBadRequest, codeBadRequest)
		return
	}
	if route != routeContribute && route != routeShard && !s.o.Trust.nexus(id) {
		s.log.Warn("refused", "peer", id.String(), "route", route)
		answerError(w, http.StatusForbidden, codeUnauthorised)
		return
	}
	if ok, first := s.askers.admit(id.String(), route); !ok {
		s.refused(id, route, first)
		head.Set("Retry-After", "1")
		answerError(w, http.StatusTooManyRequests, codeThrottled)
		return
	}
	body, err := readAll(http.MaxBytesReader(w, r.Body, maxBody), maxBody)
	defer locked.Wipe(body)
	if err != nil {
		answerError(w, http.StatusBadRequest, codeBadRequest)
		return
	}
	switch route {
	case routeContribute:
		s.contribute(w, id, body)
	case routeShard:
		s.shard(w, id, body)
	default:
		s.native(w, route, id, body)
	}
}

// give returns nil if the identity may have a share now, or ErrThrottled.
func (s *Server) give(id spiffeid.ID, route string) error {
	ok, first := s.askers.give(id.String(), route)
	if ok {
		return nil
	}
	s.refused(id, route, first)
	return seal.ErrThrottled
}

func (s *Server) refused(id spiffeid.ID, route string, first bool) {
	if first {
		s.log.Warn("this identity asks too often; its requests are refused until it asks less", "peer", id.String(), "op", operations[route])
	}
}

// readAll reads at most limit bytes, and fails if there are more. It reads into one buffer, so the
// caller wipes every copy by wiping the result.
func readAll(r io.Reader, limit int) ([]byte, error) {
	b := make([]byte, limit+1)
	n, err := io.ReadFull(r, b)
	switch {
	case err == nil:
		return b, fmt.Errorf("keeper: more than %d bytes", limit)
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return b[:n], nil
	}
	return b[:n], err
}

// contribute handles SPIKE's route for a bare share.
func (s *Server) contribute(w http.ResponseWriter, id spiffeid.ID, body []byte) {
	share, err := parseContribution(body)
	if err != nil {
		answerError(w, http.StatusBadRequest, codeBadRequest)
		return
	}
	s.vault.contribute(share)
	locked.Wipe(share)
	s.log.Info("took a bare contribution, which unsealing does not use", "peer", id.String())
	answer(w, http.StatusOK, []byte("{}"))
}

// shard handles SPIKE's route that returns the bare share.
func (s *Server) shard(w http.ResponseWriter, id spiffeid.ID, body []byte) {
	refuse := func(status int, code string) { answer(w, status, []byte(`{"shard":null,"Err":"`+code+`"}`)) }
	if parseEmpty(body, false) != nil {
		refuse(http.StatusBadRequest, codeBadRequest)
		return
	}
	if !s.o.Trust.nexus(id) {
		s.log.Warn("refused", "peer", id.String(), "route", routeShard)
		refuse(http.StatusUnauthorized, codeUnauthorised)
		return
	}
	out := make([]byte, 0, 256)
	var err error
	if !s.vault.contribution(peerName(id), func(share []byte) {
		if err = s.give(id, routeShard); err == nil {
			out = shardAnswer(out, share)
		}
	}) {
		refuse(http.StatusBadRequest, codeBadRequest)
		return
	}
	if err != nil {
		status, text := code(err)
		refuse(status, text)
		return
	}
	defer locked.Wipe(out)
	answer(w, http.StatusOK, out)
}

// native handles the routes that SPIKE does not have.
func (s *Server) native(w http.ResponseWriter, route string, id spiffeid.ID, body []byte) {
	out, peer := []byte("{}"), peerName(id)
	var err error
	switch route {
	case routePlace:
		var slot seal.Slot
		var share []byte
		var roster Roster
		if slot, share, roster, err = parsePlace(body); err == nil {
			failpoint.Hit(failpoint.KeeperPlaceBefore)
			err = s.vault.place(peer, slot, share, roster)
			failpoint.Hit(failpoint.KeeperPlaceAfter)
			locked.Wipe(share)
			s.note("place", id, slot, err)
		}
	case routeFetch:
		var slot seal.Slot
		if slot, _, err = parseSlot(body, fetchFields); err == nil {
			out = make([]byte, 0, 128)
			failpoint.Hit(failpoint.KeeperFetchBefore)
			err = s.vault.fetch(peer, slot, func(share []byte) error {
				err := s.give(id, routeFetch)
				if err == nil {
					out = fetchAnswer(out, share)
				}
				return err
			})
			if !errors.Is(err, seal.ErrThrottled) { // refused logs these, and not each one
				s.note("fetch", id, slot, err)
			}
		}
	case routeSettle:
		var slot seal.Slot
		var asOf uint64
		var roster Roster
		if slot, asOf, roster, err = parseSettle(body); err == nil {
			failpoint.Hit(failpoint.KeeperSettleBefore)
			err = s.vault.settle(peer, slot.Cluster, slot.Set, asOf, roster)
			failpoint.Hit(failpoint.KeeperSettleAfter)
			s.note("settle", id, slot, err)
		}
	case routeProve:
		var slot seal.Slot
		var nonce []byte
		if slot, nonce, err = parseSlot(body, proveFields); err == nil {
			var proof [32]byte
			if proof, err = s.vault.prove(peer, slot, s.name, [32]byte(nonce)); err == nil {
				out = proofAnswer(proof)
			}
		}
	case routeHolds:
		if err = parseEmpty(body, true); err == nil {
			out = holdsAnswer(s.vault.slots())
		}
	case routeStatus:
		if err = parseEmpty(body, true); err == nil {
			out = statusAnswer(Status{version.Release, s.started, s.vault.slots(), s.askers.list()})
		}
	}
	if err != nil {
		status, text := code(err)
		answerError(w, status, text)
		return
	}
	answer(w, http.StatusOK, out)
	locked.Wipe(out)
}

// note logs an operation, its client and the slot of the share, never the share.
func (s *Server) note(what string, id spiffeid.ID, slot seal.Slot, err error) {
	args := []any{"op", what, "peer", id.String(), "cluster", slot.Cluster.String(), "set", fmt.Sprintf("%x", slot.Set), "index", slot.Index}
	if errors.Is(err, seal.ErrNotMember) {
		var members []string
		for _, h := range s.vault.slots() {
			members = append(members, h.Members...)
		}
		slices.Sort(members)
		args = append(args, "members", strings.Join(slices.Compact(members), ","))
	}
	if err != nil {
		s.log.Warn("refused a share operation", append(args, "reason", err.Error())...)
		return
	}
	s.log.Info("share operation", args...)
}

func answer(w http.ResponseWriter, status int, body []byte) {
	w.WriteHeader(status)
	_, _ = w.Write(body) // a failure means that the peer has disconnected
}

func answerError(w http.ResponseWriter, status int, code string) {
	answer(w, status, []byte(`{"err":"`+code+`"}`))
}
