package api

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/internal/strictjson"
	"github.com/spike-ha/spike-ha/secret"
)

// Media types of requests and responses.
const (
	MediaTypeJSON  = "application/json"
	MediaTypeBytes = "application/octet-stream"
)

// Exchange is one request and its response. It implements http.ResponseWriter. It belongs to the handler's goroutine,
// and is invalid after the handler has returned.
type Exchange struct {
	// HTTP is the request. Read its body with Body or Decode, or with Stream.
	HTTP *http.Request
	// Request identifies the caller and the request to package store. In Protocol.WriteError it may be empty.
	Request store.Request

	server     *Server
	route      *mountedRoute
	principal  Principal
	w          http.ResponseWriter
	sentStatus int // 0 until the header is sent

	body            []byte
	bodyErr         error
	reservation     memoryReservation
	heldSlotLimiter *concurrencyLimiter // in which the request holds a slot, or nil
}

// Context returns the context of the request. It ends when the client leaves, or when its timeout is over.
func (x *Exchange) Context() context.Context { return x.HTTP.Context() }

// ContextUntilDrain returns a context for a long request, which also ends when this peer drains or stops. Its cause
// then sends the client to another peer. The handler must call cancel.
func (x *Exchange) ContextUntilDrain() (ctx context.Context, cancel func()) {
	return x.server.longRequests.begin(x.Context())
}

// CheckNotDraining returns an error that sends the client to another peer, from the first moment of a drain.
func (x *Exchange) CheckNotDraining() error {
	if isDraining, _ := x.server.cfg.DrainState(); isDraining {
		return errDraining
	}
	return nil
}

// Body returns the whole request body, which is overwritten with zeros after the response. Its errors have
// secret.CodeTooLarge or secret.CodeInvalid.
func (x *Exchange) Body() ([]byte, error) {
	if x.bodyErr != nil {
		return nil, x.bodyErr
	}
	return x.body, nil
}

// Decode reads the request body into v, by the rules of strictjson.Decode. The fields in nullable may be null.
func (x *Exchange) Decode(v any, nullable ...string) error {
	body, err := x.Body()
	if err != nil {
		return err
	}
	return strictjson.Decode(body, v, nullable...)
}

// Header implements http.ResponseWriter.
func (x *Exchange) Header() http.Header { return x.w.Header() }

// WriteHeader implements http.ResponseWriter. It adds the index token, if the caller was authenticated. Later calls
// do nothing.
func (x *Exchange) WriteHeader(status int) {
	if x.sentStatus != 0 {
		return
	}
	x.sentStatus = status
	if index := x.Request.ResponseRaftIndexOut; index != nil {
		if token := x.server.cfg.Store.IndexToken(*index); token != "" {
			x.Header().Set(types.HeaderIndexToken, token)
		}
	}
	if status == http.StatusServiceUnavailable || status == http.StatusTooManyRequests {
		x.Header().Set("Retry-After", "1") // an election takes about a second
	}
	x.w.WriteHeader(status)
}

// Write implements http.ResponseWriter. The request keeps its slot, so use WriteJSON or WriteBytes for a whole
// response.
func (x *Exchange) Write(p []byte) (int, error) {
	x.WriteHeader(http.StatusOK)
	return x.w.Write(p)
}

// Unwrap returns the writer of net/http, for http.ResponseController.
func (x *Exchange) Unwrap() http.ResponseWriter { return x.w }

// IsHeaderSent reports whether the response has begun.
func (x *Exchange) IsHeaderSent() bool { return x.sentStatus != 0 }

// WriteJSON sends v as the whole response. It does not escape HTML, because no client displays the JSON as HTML.
func (x *Exchange) WriteJSON(status int, v any) {
	body, err := secret.EncodeJSON(v)
	if err != nil {
		x.writeError(err)
		return
	}
	x.WriteBytes(status, MediaTypeJSON, body)
}

// WriteBytes sends body as the whole response, and then overwrites it with zeros.
func (x *Exchange) WriteBytes(status int, mediaType string, body []byte) {
	x.setContentType(mediaType)
	x.Header().Set("Content-Length", strconv.Itoa(len(body)))
	x.releaseSlotBeforeWrite(len(body))
	x.WriteHeader(status)
	_, _ = x.w.Write(body) // fails only if the client has left
	clear(body)
}

// ExtendWriteDeadline gives the client the usual time to read what is written next. A handler calls it if its work
// may take longer than that time.
func (x *Exchange) ExtendWriteDeadline() {
	_ = http.NewResponseController(x.w).SetWriteDeadline(time.Now().Add(x.server.httpServer.WriteTimeout))
}

// PublicError returns the form of err that a client may see. It logs internal errors, whose causes the client does
// not get.
func (x *Exchange) PublicError(err error) *secret.Error {
	var e *secret.Error
	if !errors.As(err, &e) {
		e = &secret.Error{Code: secret.CodeInternal, Message: "internal error; see the log of this peer", Cause: err}
	}
	if e.Code == secret.CodeInternal {
		x.server.cfg.Logger.Error("request failed with an internal error",
			"request", x.Request.ID, "error", e.Error(), "reason", e.Reason, "cause", e.Cause)
	}
	return e
}

func (x *Exchange) writeError(err error) {
	if errors.Is(err, errSVIDExpired) {
		x.closeConnection() // the client must reconnect with a valid SVID
	}
	x.route.protocol.WriteError(x, err)
}

// setContentType also forbids caching.
func (x *Exchange) setContentType(mediaType string) {
	h := x.Header()
	h.Set("Content-Type", mediaType)
	h.Set("Cache-Control", "no-store, no-cache, must-revalidate, private")
	if mediaType == MediaTypeJSON {
		h.Set("Pragma", "no-cache")
		h.Set("Expires", "0")
	}
}

func (x *Exchange) closeConnection() { x.Header().Set("Connection", "close") }

func (x *Exchange) checkCredential() error {
	if x.principal.CheckCredential == nil {
		return nil
	}
	return x.principal.CheckCredential()
}

// releaseSlotBeforeWrite gives back the request's slot before a response of n bytes is sent, so that a client that
// reads slowly holds none. The response counts against the memory budget until the client has read it.
func (x *Exchange) releaseSlotBeforeWrite(n int) {
	if x.heldSlotLimiter == nil {
		return
	}
	x.releaseSlot()
	control := http.NewResponseController(x.w)
	x.server.memoryBudget.startClientWait(&x.reservation, func() { _ = control.SetWriteDeadline(time.Now()) })
	x.server.memoryBudget.reserve(&x.reservation, n)
}

func (x *Exchange) releaseSlot() {
	if x.heldSlotLimiter != nil {
		x.heldSlotLimiter.release(x.queueKey())
		x.heldSlotLimiter = nil
	}
}

// release gives back all that the request holds.
func (x *Exchange) release() {
	x.releaseSlot()
	clear(x.body)
	if x.reservation.callerUsage != nil {
		x.server.memoryBudget.release(&x.reservation)
	}
}
