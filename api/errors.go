package api

import (
	"errors"
	"net/http"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// outcome is the form of one error code in each protocol. The SPIKE protocol uses mostly the
// five statuses that SPIKE's SDK knows. A denial is 401 there. Every error that may disappear
// with time or at another peer is 503.
type outcome struct {
	native int
	wire   int
	word   string // error word of the SPIKE protocol
}

var outcomes = map[secret.Code]outcome{
	secret.CodeInvalid:        {http.StatusBadRequest, http.StatusBadRequest, "api_bad_request"},
	secret.CodeTooLarge:       {http.StatusRequestEntityTooLarge, http.StatusBadRequest, "api_bad_request"},
	secret.CodeDecryptFailed:  {http.StatusBadRequest, http.StatusBadRequest, "api_bad_request"},
	secret.CodeDenied:         {http.StatusForbidden, http.StatusUnauthorized, "access_unauthorized"},
	secret.CodeNotFound:       {http.StatusNotFound, http.StatusNotFound, "api_not_found"},
	secret.CodeConflict:       {http.StatusConflict, http.StatusBadRequest, "api_bad_request"},
	secret.CodeSealed:         {http.StatusServiceUnavailable, http.StatusServiceUnavailable, "state_not_ready"},
	secret.CodeUnavailable:    {http.StatusServiceUnavailable, http.StatusServiceUnavailable, "state_not_ready"},
	secret.CodeOverloaded:     {http.StatusTooManyRequests, http.StatusServiceUnavailable, "state_not_ready"},
	secret.CodeOutcomeUnknown: {http.StatusGatewayTimeout, http.StatusServiceUnavailable, "state_not_ready"},
	secret.CodeExpired:        {http.StatusGatewayTimeout, http.StatusServiceUnavailable, "state_not_ready"},
	secret.CodeFull:           {http.StatusInsufficientStorage, http.StatusServiceUnavailable, "state_not_ready"},
	// Only clients that send SPIKE HA's own headers get these codes, so both protocols use the same
	// statuses.
	secret.CodeCompacted:     {http.StatusGone, http.StatusGone, "api_bad_request"},
	secret.CodeForeignToken:  {http.StatusPreconditionFailed, http.StatusPreconditionFailed, "api_bad_request"},
	secret.CodeIndexRequired: {http.StatusPreconditionRequired, http.StatusPreconditionRequired, "api_bad_request"},
	secret.CodeInternal:      {http.StatusInternalServerError, http.StatusInternalServerError, "api_internal_error"},
}

// lookup returns err as a *secret.Error, and its form in each protocol.
func lookup(err error) (*secret.Error, outcome) {
	var e *secret.Error
	if !errors.As(err, &e) {
		e = &secret.Error{Code: secret.CodeInternal, Message: "the request could not be completed; the peer's log says more", Cause: err}
	}
	o, ok := outcomes[e.Code]
	if !ok {
		o = outcomes[secret.CodeInternal]
	}
	return e, o
}

func (s *Server) sendFailure(w http.ResponseWriter, r store.Request, err error) {
	e, o := lookup(err)
	s.logInternal(r.ID, e)
	s.stamp(w, r)
	retryAfter(w, o.native)
	send(w, o.native, types.ErrorResponse{Code: e.Code, Message: e.Error(), Reason: e.Reason, CurrentVersion: e.Current, ReadableVersions: e.Readable, Operation: e.Operation, Settled: e.Settled && r.WriteID.IsRetry, RequestID: r.ID})
}

// retryAfter tells clients when to retry. An election takes about a second.
func retryAfter(w http.ResponseWriter, status int) {
	if status == http.StatusServiceUnavailable || status == http.StatusTooManyRequests {
		w.Header().Set("Retry-After", "1")
	}
}

func (s *Server) logInternal(requestID string, e *secret.Error) {
	if e.Code == secret.CodeInternal {
		s.cfg.Logger.Error("a request failed", "request", requestID, "error", e.Error(), "reason", e.Reason, "cause", e.Cause)
	}
}
