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

// stallTimeout is the longest time without any progress of a stream while the peer is expected to
// act.
const stallTimeout = 2 * time.Minute

// EncryptStream encrypts data of any length under the cluster's cipher key, piece by piece. It
// reads plain while the caller reads the response, which the caller must close.
//
// If a peer fails before any of plain was read, the Client tries another one. The response is
// complete if it ends with io.EOF. Otherwise its error is a *secret.Error, and the data
// received so far is useless. Canceling ctx ends the stream.
func (c *Client) EncryptStream(ctx context.Context, plain io.Reader) (io.ReadCloser, error) {
	return c.openStream(ctx, types.RouteCipherEncrypt, plain)
}

// DecryptStream decrypts the output of EncryptStream, at any peer. All data in the response is
// authentic. It is complete if it ends with io.EOF. After any other error, it is only the first
// part.
func (c *Client) DecryptStream(ctx context.Context, sealed io.Reader) (io.ReadCloser, error) {
	return c.openStream(ctx, types.RouteCipherDecrypt, sealed)
}

func (c *Client) openStream(ctx context.Context, route string, body io.Reader) (io.ReadCloser, error) {
	response, _, err := c.openStreamWithSize(ctx, route, body)
	return response, err
}

// openStreamWithSize is stream, and also returns the size of the response, or -1 if the peer does not say
// it.
func (c *Client) openStreamWithSize(ctx context.Context, route string, body io.Reader) (io.ReadCloser, int64, error) {
	retryCtx, cancel := context.WithTimeout(ctx, c.cfg.Timeout) // only for finding a peer that accepts it
	defer cancel()
	var last error // last error of an attempt that ctx did not end; it says more than a timeout
	for try, retries := 0, c.newRetrier(); ; try++ {
		at := (int(c.preferredPeer.Load()) + try) % len(c.peers)
		s := &stream{body: body, peer: c.peers[at]}
		response, err := s.open(ctx, c, route)
		if err == nil {
			c.preferredPeer.Store(uint32(at))
			return response, s.size, nil
		}
		switch secret.CodeOf(err) {
		case secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded:
		default:
			return nil, 0, err
		}
		if last == nil || ctx.Err() == nil {
			last = err
		}
		if s.requestBodyStarted.Load() || ctx.Err() != nil || !retries.wait(retryCtx) {
			return nil, 0, unavailableError(last)
		}
	}
}

// stream is one attempt at one peer.
type stream struct {
	body               io.Reader
	peer               string
	cancel             context.CancelCauseFunc
	stopWatchdog       func() // ends the goroutine of watch
	response           io.ReadCloser
	size               int64        // size of the response; -1: unknown
	requestBodyStarted atomic.Bool  // reading of body has begun, so no other attempt is possible
	readingRequestBody atomic.Int32 // 1 while waiting for body, which is not the peer's fault
	waitingForPeer     atomic.Int32 // 1 while waiting for the peer
	progress           atomic.Int64 // counts the pieces sent to the peer and the bytes received
}

var errStalled = errors.New("the transfer timed out without progress")

func (s *stream) open(ctx context.Context, c *Client, route string) (io.ReadCloser, error) {
	ctx, s.cancel = context.WithCancelCause(ctx)
	// Ask the peer first (100-continue), so that a refused body is not sent.
	timeout, body := c.cfg.AttemptTimeout, io.ReadCloser(io.NopCloser((*requestBody)(s)))
	if s.body == http.NoBody { // no 100-continue: the peer may need long to answer
		timeout, body = stallTimeout, http.NoBody
	}
	unanswered := time.AfterFunc(timeout, func() { s.cancel(errStalled) })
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
	s.stopWatchdog = s.startWatchdog()
	s.waitingForPeer.Add(1)
	response, err := c.http.Do(request)
	s.waitingForPeer.Add(-1)
	if err != nil {
		s.release()
		if cause := context.Cause(ctx); errors.Is(cause, errStalled) {
			err = cause
		}
		return nil, transportError(s.peer, err)
	}
	if response.StatusCode != http.StatusOK {
		defer s.release()
		defer response.Body.Close()
		message, err := io.ReadAll(io.LimitReader(response.Body, 1<<20))
		if err != nil {
			return nil, transportError(s.peer, err)
		}
		return nil, c.responseError(response.StatusCode, message)
	}
	s.response, s.size = response.Body, response.ContentLength
	return s, nil
}

// startWatchdog cancels the stream if the peer makes no progress, until stop is called.
func (s *stream) startWatchdog() (stop func()) {
	done := make(chan struct{})
	go func() {
		tick := time.NewTicker(stallTimeout)
		defer tick.Stop()
		for before := s.progress.Load(); ; {
			select {
			case <-done:
				return
			case <-tick.C:
			}
			now := s.progress.Load()
			if now == before && s.readingRequestBody.Load() == 0 && s.waitingForPeer.Load() > 0 {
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
	s.waitingForPeer.Add(1)
	n, err := s.response.Read(p)
	s.waitingForPeer.Add(-1)
	s.progress.Add(int64(n))
	if err != nil && err != io.EOF {
		err = &secret.Error{
			Code:  secret.CodeUnavailable,
			Cause: err,
			Message: "the stream was interrupted, and the output is incomplete. Possible causes: " +
				"the input is corrupt or from another cluster, this identity lost its permission, its SVID expired, " +
				"or the peer was sealed or stopped",
		}
	}
	return n, err
}

// Close closes the stream, and cancels it if it is not complete.
func (s *stream) Close() error {
	err := s.response.Close()
	s.release()
	return err
}

func (s *stream) release() {
	s.stopWatchdog()
	s.cancel(nil)
}

// requestBody is the request's body.
type requestBody stream

func (s *requestBody) Read(p []byte) (int, error) {
	s.requestBodyStarted.Store(true)
	s.readingRequestBody.Add(1)
	n, err := s.body.Read(p)
	s.readingRequestBody.Add(-1)
	s.progress.Add(1)
	return n, err
}
