package native

import (
	"cmp"
	"errors"
	"net/http"
	"strings"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// statusByCode has the HTTP status of each error code. Other codes are internal errors.
var statusByCode = map[secret.Code]int{
	secret.CodeInvalid:                  http.StatusBadRequest,
	secret.CodeDecryptFailed:            http.StatusBadRequest,
	secret.CodeDenied:                   http.StatusForbidden,
	secret.CodeNotFound:                 http.StatusNotFound,
	secret.CodeConflict:                 http.StatusConflict,
	secret.CodeWatchIndexCompacted:      http.StatusGone,
	secret.CodeForeignIndexToken:        http.StatusPreconditionFailed,
	secret.CodeTooLarge:                 http.StatusRequestEntityTooLarge,
	secret.CodeIdempotencyIndexRequired: http.StatusPreconditionRequired,
	secret.CodeOverloaded:               http.StatusTooManyRequests,
	secret.CodeSealed:                   http.StatusServiceUnavailable,
	secret.CodeUnavailable:              http.StatusServiceUnavailable,
	secret.CodeOutcomeUnknown:           http.StatusGatewayTimeout,
	secret.CodeWriteIDExpired:           http.StatusGatewayTimeout,
	secret.CodeStateFull:                http.StatusInsufficientStorage,
}

func writeError(x *api.Exchange, err error) {
	response := errorResponse(x, err)
	status := cmp.Or(statusByCode[response.Code], http.StatusInternalServerError)
	if e, ok := errors.AsType[*api.MethodNotAllowedError](err); ok {
		status = http.StatusMethodNotAllowed
		x.Header().Set("Allow", strings.Join(e.Allowed, ", "))
	}
	x.WriteJSON(status, response)
}

func errorResponse(x *api.Exchange, err error) *types.ErrorResponse {
	e := x.PublicError(err)
	return &types.ErrorResponse{
		Code:             e.Code,
		Message:          e.Error(),
		Reason:           e.Reason,
		CurrentVersion:   e.Current,
		ReadableVersions: e.ReadableVersions,
		FailedOperation:  e.FailedOperationNumber,
		NeverTakesEffect: e.IsFinalRefusal && x.Request.WriteID.IsRetry,
		RequestID:        x.Request.ID,
	}
}
