package client

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptrace"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// stalled is the longest time without any progress of a stream while the peer is expected to
// act.
const stalled = 2 * time.Minute

// EncryptStream encrypts data of any length under the cluster's cipher key, piece by piece. It
// reads plain while the caller reads the answer, which the caller must close.
//
// If a peer fails before any of plain was read, the Client tries another one. The answer is
// complete if it ends with io.EOF. Otherwise its error is a *secret.Error, and the data
// received so far is useless. Cancelling ctx ends the stream.
func (c *Client) EncryptStream(ctx context.Context, plain io.Reader) (io.ReadCloser, error) {
	return c.stream(ctx, types.RouteCipherEncrypt, plain)
}

// DecryptStream decrypts the output of EncryptStream, at any peer. All data in the answer is
// authentic. It is complete if it ends with io.EOF. After any other error, it is only the first
// part.
func (c *Client) DecryptStream(ctx context.Context, sealed io.Reader) (io.ReadCloser, error) {
	return c.stream(ctx, types.RouteCipherDecrypt, sealed)
}

func (c *Client) stream(ctx context.Context, route string, body io.Reader) (io.ReadCloser, error) {
	answer, _, err := c.streamOf(ctx, route, body)
	return answer, err
}

// streamOf is stream, and also returns the size of the answer, or -1 if the peer does not say
// it.
func (c *Client) streamOf(ctx context.Context, route string, body io.Reader) (io.ReadCloser, int64, error) {
	patient, cancel := context.WithTimeout(ctx, c.cfg.Patience) // only for finding a peer that accepts it
	defer cancel()
	var last error // last error of an attempt that ctx did not end; it says more than a timeout
	for try := 0; ; try++ {
		at := (int(c.prefer.Load()) + try) % len(c.peers)
		s := &stream{body: body, peer: c.peers[at]}
		answer, err := s.begin(ctx, c, route)
		if err == nil {
			c.prefer.Store(uint32(at))
			return answer, s.size, nil
		}
		switch secret.CodeOf(err) {
		case secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded:
		default:
			return nil, 0, err
		}
		if last == nil || ctx.Err() == nil {
			last = err
		}
		if s.touched.Load() || ctx.Err() != nil || !pause(patient, try, len(c.peers)) {
			return nil, 0, unavailable(last)
		}
	}
}

// stream is one attempt at one peer.
type stream struct {
	body     io.Reader
	peer     string
	cancel   context.CancelCauseFunc
	stop     func() // ends the goroutine of watch
	answer   io.ReadCloser
	size     int64        // size of the answer; -1: unknown
	touched  atomic.Bool  // reading of body has begun, so no other attempt is possible
	asking   atomic.Int32 // 1 while waiting for body, which is not the peer's fault
	waiting  atomic.Int32 // 1 while waiting for the peer
	progress atomic.Int64 // counts the pieces sent to the peer and the bytes received
}

var errStalled = errors.New("nothing moved for too long")

func (s *stream) begin(ctx context.Context, c *Client, route string) (io.ReadCloser, error) {
	ctx, s.cancel = context.WithCancelCause(ctx)
	// Ask the peer first (100-continue), so that a refused body is not sent.
	patience, body := c.cfg.Attempt, io.ReadCloser(io.NopCloser((*source)(s)))
	if s.body == http.NoBody { // no 100-continue: the peer may need long to answer
		patience, body = stalled, http.NoBody
	}
	unanswered := time.AfterFunc(patience, func() { s.cancel(errStalled) })
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{Got100Continue: func() { unanswered.Stop() }})
	defer unanswered.Stop()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, s.peer+route, body)
	if err != nil {
		return nil, err
	}
	request.Header.Set("Content-Type", "application/octet-stream")
	if body != http.NoBody {
		request.Header.Set("Expect", "100-continue")
	}
	s.stop = s.watch()
	s.waiting.Add(1)
	response, err := c.http.Do(request)
	s.waiting.Add(-1)
	if err != nil {
		s.end()
		if cause := context.Cause(ctx); errors.Is(cause, errStalled) {
			err = cause
		}
		return nil, describe(s.peer, err)
	}
	if response.StatusCode != http.StatusOK {
		defer s.end()
		defer response.Body.Close()
		message, err := io.ReadAll(io.LimitReader(response.Body, 1<<20))
		if err != nil {
			return nil, describe(s.peer, err)
		}
		return nil, c.refusal(response.StatusCode, message)
	}
	s.answer, s.size = response.Body, response.ContentLength
	return s, nil
}

// watch cancels the stream if the peer makes no progress, until stop is called.
func (s *stream) watch() (stop func()) {
	done := make(chan struct{})
	go func() {
		tick := time.NewTicker(stalled)
		defer tick.Stop()
		for before := s.progress.Load(); ; {
			select {
			case <-done:
				return
			case <-tick.C:
			}
			now := s.progress.Load()
			if now == before && s.asking.Load() == 0 && s.waiting.Load() > 0 {
				s.cancel(errStalled)
				return
			}
			before = now
		}
	}()
	return sync.OnceFunc(func() { close(done) })
}

// Read implements io.Reader.
func (s *stream) Read(p []byte) (int, error) {
	s.waiting.Add(1)
	n, err := s.answer.Read(p)
	s.waiting.Add(-1)
	s.progress.Add(int64(n))
	if err != nil && err != io.EOF {
		err = &secret.Error{Code: secret.CodeUnavailable, Cause: err,
			Message: "the stream was broken off: what came is not all. The input is damaged or not of this cluster, or this identity has lost its right, or the SVID of the connection has ended, or the peer was sealed or stopped"}
	}
	return n, err
}

// Close closes the stream, and cancels it if it is not complete.
func (s *stream) Close() error {
	err := s.answer.Close()
	s.end()
	return err
}

func (s *stream) end() {
	s.stop()
	s.cancel(nil)
}

// source is the request's body.
type source stream

func (s *source) Read(p []byte) (int, error) {
	s.touched.Store(true)
	s.asking.Add(1)
	n, err := s.body.Read(p)
	s.asking.Add(-1)
	s.progress.Add(1)
	return n, err
}
