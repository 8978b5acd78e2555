package api

import (
	"context"
	"errors"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Streams last as long as their data, so they have separate places and never wait for one. Each
// holds some chunks of 64 KiB.
var streamLimits = limits{all: 64, each: 16}

// streamTimeout is the longest time for a client to send or to receive one chunk. A client
// that stops moving loses its place.
var streamTimeout = time.Minute

const (
	chunkBytes = 64 << 10
	// Limits for reading the rest of a request body after an error.
	drainBytes   = 8 << 20
	drainTimeout = 5 * time.Second
)

func isStream(r *http.Request) bool {
	path := r.URL.EscapedPath()
	return path == types.RouteCipherEncrypt || path == types.RouteCipherDecrypt
}

// transfer returns the handler of a stream. work reads the request's body from src, and writes
// the answer to dst piece by piece.
//
// An error before the first byte of the answer is sent like that of other routes. A later error
// aborts the answer, so that no client takes it for complete: the connection ends, or in HTTP/2
// the stream is reset.
func (s *Server) transfer(work func(ctx context.Context, r store.Request, dst io.Writer, src io.Reader) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		request, ok := s.begin(w, r, http.MethodPost)
		switch {
		case !ok:
			return
		case !r.ProtoAtLeast(1, 1):
			s.sendFailure(w, request, secret.Invalid("protocol", "streams need HTTP/1.1 or later: before, an answer that was cut looks whole"))
			return
		case r.Header.Get("Content-Type") != streamMediaType:
			s.sendFailure(w, request, secret.Invalid("Content-Type", "this route takes "+streamMediaType))
			return
		}
		t := &transfer{s: s, w: w, r: r, request: request, control: http.NewResponseController(w), timeout: s.streamTimeout}
		_ = t.control.EnableFullDuplex() // HTTP/2 is always full duplex, and returns an error here
		if err := work(r.Context(), request, t, (*incoming)(t)); err != nil {
			t.fail(err)
			return
		}
		t.begin() // sends the headers if the answer is empty
	}
}

// transfer is a request whose answer is sent while its body is still being received.
type transfer struct {
	s       *Server
	w       http.ResponseWriter
	r       *http.Request
	request store.Request
	control *http.ResponseController
	timeout time.Duration

	begun   bool  // the headers of the answer were sent
	allowed int   // bytes that may be read before the deadline is renewed
	touched bool  // reading of the body has begun
	broken  error // error while reading the body
}

// Write sends a part of the answer.
func (t *transfer) Write(p []byte) (int, error) {
	_ = t.control.SetWriteDeadline(time.Now().Add(t.timeout))
	t.begin()
	t.allowed = 0 // renew the read deadline
	return t.w.Write(p)
}

func (t *transfer) begin() {
	if t.begun {
		return
	}
	t.begun = true
	t.s.stamp(t.w, t.request)
	t.w.Header().Set("Content-Type", streamMediaType)
	t.w.Header().Set("Cache-Control", "no-store, no-cache, must-revalidate, private")
	t.w.WriteHeader(http.StatusOK)
}

// incoming is the request body of a transfer.
type incoming transfer

// Read implements io.Reader. It checks for each chunk that the caller's identity is still
// valid.
func (t *incoming) Read(p []byte) (int, error) {
	if t.allowed <= 0 {
		if _, err := identity.PeerID(*t.r.TLS); err != nil {
			return 0, errSVIDEnded
		}
		_ = t.control.SetReadDeadline(time.Now().Add(t.timeout))
		t.allowed = chunkBytes
	}
	t.touched = true
	n, err := t.r.Body.Read(p)
	t.allowed -= n
	switch {
	case errors.Is(err, io.EOF):
		_ = t.control.SetReadDeadline(time.Time{}) // otherwise it would end the answer too
	case err != nil:
		t.broken = err
	}
	return n, err
}

// fail reports err to the client. If the answer has begun, fail aborts it instead.
func (t *transfer) fail(err error) {
	if !t.begun {
		if t.broken != nil {
			err = secret.Invalid("request body", "it could not be read to its end")
		}
		t.s.sendFailure(t.w, t.request, err)
		if t.touched && t.broken == nil {
			// Closing the connection while the client still sends would reset it, and the answer
			// might be lost. So read some of the rest first.
			_ = t.control.Flush()
			_ = t.control.SetReadDeadline(time.Now().Add(min(t.timeout, drainTimeout)))
			_, _ = io.CopyN(io.Discard, t.r.Body, drainBytes)
		}
		return
	}
	t.s.abort(t.w, t.request, err)
}

// abort ends an answer of which a part was sent, so that no client takes it for complete.
func (s *Server) abort(w http.ResponseWriter, r store.Request, err error) {
	s.cfg.Logger.Info("an answer was broken off", "request", r.ID, "reason", err)
	if a, ok := w.(*observed); ok {
		a.status = 0 // an aborted answer has no status
	}
	panic(http.ErrAbortHandler)
}

var chunks = sync.Pool{New: func() any { return new([chunkBytes]byte) }}

// pump copies src to dst.
func pump(dst io.Writer, src io.Reader) error {
	buffer := chunks.Get().(*[chunkBytes]byte)
	defer func() {
		clear(buffer[:])
		chunks.Put(buffer)
	}()
	_, err := io.CopyBuffer(dst, src, buffer[:])
	return err
}
