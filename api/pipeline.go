package api

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"net/http"
	"strconv"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

var (
	errPeerRemoved = &secret.Error{
		Code:    secret.CodeUnavailable,
		Reason:  types.ReasonRemoved,
		Message: "this peer was removed from the cluster; stop it, or use another peer",
	}
	errDraining = &secret.Error{
		Code:    secret.CodeUnavailable,
		Reason:  types.ReasonDraining,
		Message: "this peer is draining; use another peer",
	}
	errOverloaded = secret.Errorf(secret.CodeOverloaded,
		"too many requests are in flight; retry later or use another peer")
)

// ServeHTTP runs the pipeline for one request.
func (s *Server) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	start := time.Now()
	if s.matchesDecodedPaths {
		r.URL.RawPath = ""
	}
	route, methodErr := s.router.match(r)
	if route == nil {
		http.NotFound(w, r)
		return
	}
	x := &Exchange{HTTP: r, server: s, route: route, w: w}
	defer func() {
		x.release()
		s.metrics.observe(route.MetricLabel, x.sentStatus, time.Since(start))
	}()
	err := s.handle(x, methodErr)
	switch {
	case err == nil:
	case x.sentStatus == 0:
		x.writeError(err)
	default:
		// The connection ends, or the HTTP/2 stream is reset, so that no client takes the response for complete.
		s.cfg.Logger.Info("HTTP response aborted after its first bytes were sent; the client gets an incomplete body",
			"request", x.Request.ID, "reason", err)
		x.sentStatus = 0
		panic(http.ErrAbortHandler)
	}
}

func (s *Server) handle(x *Exchange, methodErr error) error {
	if err := s.checkServableInPeerState(x); err != nil {
		return err
	}
	principal, err := x.route.protocol.Authenticate(x.HTTP)
	if err != nil {
		s.assignRequestID(x)
		return err
	}
	x.principal = principal
	if err := s.readBody(x); err != nil {
		return err
	}
	if err := s.admit(x); err != nil {
		return err
	}
	ctx, cancel, err := contextWithClientTimeout(x.HTTP)
	if err != nil {
		return err
	}
	defer cancel()
	x.HTTP = x.HTTP.WithContext(ctx)
	if err := s.fillStoreRequest(x); err != nil {
		return err
	}
	if x.route.AllowWhile&Sealed == 0 && s.cfg.Store.Sealed() {
		return s.cfg.Store.AuditSealedRefusal(x.Request)
	}
	if methodErr != nil {
		return methodErr
	}
	return x.route.Handler(x)
}

// checkServableInPeerState returns an error if the route is not served in the state of this peer. A sealed peer rejects
// later, because the audit log records that with the caller.
func (s *Server) checkServableInPeerState(x *Exchange) error {
	isDraining, isClosed := s.cfg.DrainState()
	if isDraining || certExpiresSoon(x.HTTP, time.Now()) {
		x.closeConnection()
	}
	rejected := AnyPeerCondition &^ x.route.AllowWhile
	switch {
	case rejected&Removed != 0 && s.cfg.IsPeerRemoved():
		return errPeerRemoved
	case rejected&FrozenSinceConnect != 0 && s.predatesProcessFreeze(x.HTTP):
		x.closeConnection()
		return store.ErrProcessWasFrozen
	case rejected&Draining != 0 && isClosed:
		return errDraining
	}
	return nil
}

func (s *Server) assignRequestID(x *Exchange) {
	var id [12]byte
	rand.Read(id[:])
	x.Request.ID = hex.EncodeToString(id[:])
	x.Header().Set(types.HeaderRequestID, x.Request.ID)
	x.Header().Set(types.HeaderIndex, strconv.FormatUint(s.cfg.Store.ReadStateIndex(), 10))
}

// fillStoreRequest fills x.Request.
func (s *Server) fillStoreRequest(x *Exchange) error {
	s.assignRequestID(x)
	if err := x.checkCredential(); err != nil {
		return err
	}
	r := x.HTTP
	x.Request.Caller = x.principal.Caller
	x.Request.ResponseRaftIndexOut = new(uint64)
	x.Request.PredatesProcessFreeze = func() bool { return s.predatesProcessFreeze(r) }
	return parseHeaders(r.Header, &x.Request)
}

// contextWithClientTimeout returns the context of r, limited by the timeout that the client sent. Work that takes
// longer is canceled, and the client gets an error while it still waits.
func contextWithClientTimeout(r *http.Request) (context.Context, context.CancelFunc, error) {
	header := r.Header.Get(types.HeaderTimeout)
	if header == "" {
		return r.Context(), func() {}, nil
	}
	ms, err := strconv.ParseUint(header, 10, 31)
	if err != nil || ms == 0 {
		return nil, nil, secret.Invalid(types.HeaderTimeout, "must be a positive number of milliseconds")
	}
	ctx, cancel := context.WithTimeout(r.Context(), time.Duration(ms)*time.Millisecond)
	return ctx, cancel, nil
}
