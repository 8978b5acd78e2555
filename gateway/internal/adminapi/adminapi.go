// Package adminapi serves the gateway's port for SPIFFE identities: see package client/objects.
//
// It assumes that any client can reach the port. It guarantees:
//
//   - The caller is the verified identity of the connection.
//   - Each decision is on record before it takes effect.
//   - Credentials end no later than the SVID for which they were given.
package adminapi

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/auditlog"
	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/strictjson"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	maxSessionDuration = time.Hour
	maxBodySize        = 512 << 10
)

// BackendManager does what operators ask for. Each method can be repeated.
type BackendManager interface {
	Add(context.Context, objects.AddRequest) error
	Drain(context.Context, objects.DrainRequest) error
	Remove(context.Context, objects.RemoveRequest) error
}

// Server is the control port.
type Server struct {
	Identity         *identity.SVIDSource
	TrustDomains     []string // those of workloads and operators
	Backends         BackendManager
	Status           func(context.Context) (objects.Status, error)
	VerifyBackends   func(context.Context, objects.VerifyRequest) (objects.VerifyStepResult, error)
	Catalog          *catalog.Catalog
	IsRehearsal      bool // whether every change is refused, and bucket policies allow nothing
	LookupCaller     func(spiffeID string) (authz.Caller, error)
	IssueCredentials func(spiffeID string, end time.Time) (objects.Credentials, error)
	Auditor          *authz.Auditor
	AuditLog         *auditlog.Log
	Log              *slog.Logger
}

// handlerFunc answers one request that was allowed.
type handlerFunc func(r *http.Request, caller secret.Caller) (any, error)

// callerCheck returns an error unless a caller may use a route.
type callerCheck func(secret.Caller) error

func allowAnyCaller(secret.Caller) error { return nil }

func requireOperator(c secret.Caller) error {
	if isOperator(c) {
		return nil
	}
	return secret.Errorf(secret.CodeDenied, "managing S3 backend stores needs the role superuser or operator")
}

func requireAuditor(c secret.Caller) error {
	if c.Role == secret.RoleSuperuser || c.Role == secret.RoleAuditor {
		return nil
	}
	return secret.Errorf(secret.CodeDenied, "searching audit logs needs the role superuser or auditor")
}

// isOperator reports whether a caller has a role that may write the gateway's secrets anyway.
func isOperator(c secret.Caller) bool {
	return c.Role == secret.RoleSuperuser || c.Role == secret.RoleOperator
}

// Serve serves until ctx ends.
func (s *Server) Serve(ctx context.Context, l net.Listener) error {
	port := connlimit.New(l, connlimit.Config{
		TLS:                identity.RequireTLS13(s.Identity.ServerTLSConfig(s.checkTrustDomain)),
		TrustBundleChanged: s.Identity.Changed,
		Logger:             s.Log,
		ConnLimits:         connlimit.Limits{MaxConns: 1024, MaxConnsPerIdentity: 64},
		ReservedConnLimits: connlimit.Limits{MaxConns: 64, MaxConnsPerIdentity: 32},
		IdentifyClient: func(state tls.ConnectionState) (string, bool, error) {
			c, err := s.authenticate(state)
			return c.ID, isOperator(c), err
		},
	})
	server := &http.Server{
		Handler:        s.routes(),
		ConnState:      port.ConnState,
		MaxHeaderBytes: 8 << 10,
		ReadTimeout:    time.Minute,
		WriteTimeout:   2 * time.Minute,
		ErrorLog:       slog.NewLogLogger(s.Log.Handler(), slog.LevelDebug),
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	if err := server.Serve(port); ctx.Err() == nil {
		return err
	}
	return nil
}

func (s *Server) routes() *http.ServeMux {
	mux := http.NewServeMux()
	mount := func(route, op string, check callerCheck, handle handlerFunc) {
		mux.Handle("POST "+route, s.withAuthorization(op, check, handle))
	}
	mount(objects.RouteCredentials, "object.credentials", allowAnyCaller, s.handleCredentials)
	mount(objects.RouteStatus, "store.status", requireOperator, s.handleStatus)
	mount(objects.RouteBackendAdd, "store.add", requireOperator,
		s.rejectIfReadOnly(backendChangeHandler(s, s.Backends.Add)))
	mount(objects.RouteBackendDrain, "store.drain", requireOperator,
		s.rejectIfReadOnly(backendChangeHandler(s, s.Backends.Drain)))
	mount(objects.RouteBackendRemove, "store.remove", requireOperator,
		s.rejectIfReadOnly(backendChangeHandler(s, s.Backends.Remove)))
	mount(objects.RouteBackendVerify, "store.verify", requireOperator, jsonHandler(
		func(ctx context.Context, _ secret.Caller, r objects.VerifyRequest) (objects.VerifyStepResult, error) {
			return s.VerifyBackends(ctx, r)
		}))
	mount(objects.RouteAuditLogs, "audit.logs", requireAuditor, jsonHandler(s.listAuditLogs))
	mount(objects.RouteAuditSearch, "audit.search", requireAuditor, jsonHandler(s.searchAuditLog))
	// These decide again, once they know the bucket.
	mount(objects.RouteBucketCreate, "bucket.create", allowAnyCaller, s.rejectIfReadOnly(jsonHandler(s.createBucket)))
	mount(objects.RouteBucketShow, "bucket.show", allowAnyCaller, jsonHandler(s.showBucket))
	mount(objects.RouteBucketList, "bucket.list", allowAnyCaller, jsonHandler(s.listBuckets))
	mount(objects.RouteLocate, "object.locate", allowAnyCaller, jsonHandler(s.locateObject))
	return mux
}

func (s *Server) rejectIfReadOnly(handle handlerFunc) handlerFunc {
	return func(r *http.Request, caller secret.Caller) (any, error) {
		if s.IsRehearsal {
			return nil, secret.Errorf(secret.CodeDenied, "this gateway rehearses a restore, and accepts no changes")
		}
		return handle(r, caller)
	}
}

func (s *Server) checkTrustDomain(id spiffeid.ID) error {
	if !slices.Contains(s.TrustDomains, id.TrustDomain().Name()) {
		return errors.New("the caller's trust domain is not in --trust-root")
	}
	return nil
}

func (s *Server) authenticate(state tls.ConnectionState) (secret.Caller, error) {
	id, err := identity.PeerID(state)
	if err != nil {
		return secret.Caller{}, secret.Errorf(secret.CodeDenied, "%v", err)
	}
	return secret.TrustDomains{Pilot: s.TrustDomains}.ParseCaller(id.TrustDomain().Name(), id.Path()), nil
}

// withAuthorization authorizes a request, records the decision, and acts.
func (s *Server) withAuthorization(op string, check callerCheck, handle handlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		caller, err := s.authenticate(*r.TLS)
		if err == nil {
			err = check(caller)
		}
		holder, _ := s.LookupCaller(caller.ID) // without the cluster it has no tenant
		if failed := s.Auditor.Record(audit.Record{
			Caller:    caller.ID,
			Op:        op,
			Tenant:    holder.Tenant,
			GrantedBy: string(caller.Role),
		}, err == nil, false); failed != nil {
			s.Log.Error("failed to write the audit log; requests are refused", "error", failed)
			err = secret.Errorf(secret.CodeUnavailable, "the gateway cannot write its audit log; see its log")
		}
		if err == nil && r.URL.RawQuery != "" {
			err = secret.Invalid("query", "this route accepts no query parameters")
		}
		var response any
		if err == nil {
			r.Body = http.MaxBytesReader(w, r.Body, maxBodySize)
			response, err = handle(r, caller)
		}
		writeResponse(w, response, err)
	}
}

var httpStatusByCode = map[secret.Code]int{
	secret.CodeInvalid:  http.StatusBadRequest,
	secret.CodeDenied:   http.StatusForbidden,
	secret.CodeNotFound: http.StatusNotFound,
	secret.CodeConflict: http.StatusConflict,
}

func writeResponse(w http.ResponseWriter, response any, err error) {
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("Cache-Control", "no-store")
	if err != nil {
		code, message := secret.CodeOf(err), err.Error()
		status, ok := httpStatusByCode[code]
		if !ok {
			code, status, message = secret.CodeUnavailable, http.StatusServiceUnavailable, message+
				"; it is safe to repeat the command"
		}
		w.WriteHeader(status)
		response = objects.Error{Code: string(code), Message: message}
	}
	_ = json.NewEncoder(w).Encode(response) // fails only if the caller has left
}

func (s *Server) handleCredentials(r *http.Request, caller secret.Caller) (any, error) {
	end := time.Now().Add(maxSessionDuration)
	for _, certificate := range r.TLS.PeerCertificates {
		if certificate.NotAfter.Before(end) {
			end = certificate.NotAfter
		}
	}
	return s.IssueCredentials(caller.ID, end)
}

func (s *Server) handleStatus(r *http.Request, _ secret.Caller) (any, error) {
	return s.Status(r.Context())
}

// jsonHandler returns the handler that decodes a request for do.
func jsonHandler[Request, Response any](
	do func(context.Context, secret.Caller, Request) (Response, error),
) handlerFunc {
	return func(r *http.Request, caller secret.Caller) (any, error) {
		var request Request
		body, err := io.ReadAll(r.Body)
		defer clear(body)
		if err != nil {
			return nil, secret.Invalid("request body", "too long or truncated")
		}
		if err := strictjson.Decode(body, &request); err != nil {
			return nil, err
		}
		return do(r.Context(), caller, request)
	}
}

// backendChangeHandler returns the action for a change of the stores. It records what the operator asks for.
func backendChangeHandler[T interface{ String() string }](s *Server, do func(context.Context, T) error) handlerFunc {
	return jsonHandler(func(ctx context.Context, caller secret.Caller, request T) (objects.Status, error) {
		err := s.Auditor.Record(audit.Record{
			Caller: caller.ID,
			Op:     "store.change",
			Detail: request.String(),
		}, true, true)
		if err == nil {
			err = do(ctx, request)
		}
		if err != nil {
			return objects.Status{}, err
		}
		return s.Status(ctx)
	})
}
