package spike

import (
	"net/http"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/secret"
)

// errorBody is part of every response.
type errorBody struct {
	Err    string `json:"err,omitempty"`
	Reason string `json:"reason,omitempty"` // only in SPIKE HA: the reason, if one err has several causes
}

func (b *errorBody) setError(name, reason string) { b.Err, b.Reason = name, reason }

// errorSetter is a response that embeds errorBody.
type errorSetter interface{ setError(name, reason string) }

type responsePointer[Resp any] interface {
	*Resp
	errorSetter
}

// protocolError is an error as SPIKE's clients get it.
type protocolError struct {
	status    int
	spikeCode string
}

var (
	badRequest    = protocolError{http.StatusBadRequest, "api_bad_request"}
	notReady      = protocolError{http.StatusServiceUnavailable, "state_not_ready"}
	internalError = protocolError{http.StatusInternalServerError, "api_internal_error"}
)

// errorByCode uses mostly the five statuses that SPIKE's SDK knows. Every error that may disappear with time or at
// another peer is 503. Other codes are internal errors.
var errorByCode = map[secret.Code]protocolError{
	secret.CodeInvalid:        badRequest,
	secret.CodeTooLarge:       badRequest,
	secret.CodeDecryptFailed:  badRequest,
	secret.CodeConflict:       badRequest,
	secret.CodeDenied:         {http.StatusUnauthorized, "access_unauthorized"},
	secret.CodeNotFound:       {http.StatusNotFound, "api_not_found"},
	secret.CodeSealed:         notReady,
	secret.CodeUnavailable:    notReady,
	secret.CodeOverloaded:     notReady,
	secret.CodeOutcomeUnknown: notReady,
	secret.CodeWriteIDExpired: notReady,
	secret.CodeStateFull:      notReady,
	// Only clients that send SPIKE HA's own headers get these codes, so they have the native statuses.
	secret.CodeWatchIndexCompacted:      {http.StatusGone, badRequest.spikeCode},
	secret.CodeForeignIndexToken:        {http.StatusPreconditionFailed, badRequest.spikeCode},
	secret.CodeIdempotencyIndexRequired: {http.StatusPreconditionRequired, badRequest.spikeCode},
}

// writeError sends err in an empty response.
func writeError(x *api.Exchange, response errorSetter, err error) {
	e := x.PublicError(err)
	mapped, ok := errorByCode[e.Code]
	if !ok {
		mapped = internalError
	}
	response.setError(mapped.spikeCode, e.Reason)
	x.WriteJSON(mapped.status, response)
}
