package api

import (
	"errors"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// streamChunkTimeout is the longest time for a client to send or to receive one chunk. A client that stalls loses its
// slot.
var streamChunkTimeout = time.Minute

const (
	streamChunkBytes = 64 << 10
	// Limits for reading the rest of a request body after an error.
	maxDiscardedBodyBytes = 8 << 20
	bodyDiscardTimeout    = 5 * time.Second
)

// Stream runs work, which reads the request body from src and writes the response to dst, both as MediaTypeBytes and
// of any length. Its route needs ClassStream, unless the body is empty. The handler must return the result.
func (x *Exchange) Stream(work func(dst io.Writer, src io.Reader) error) error {
	switch {
	case !x.HTTP.ProtoAtLeast(1, 1):
		return secret.Invalid("protocol", "streams need HTTP/1.1 or later, where a truncated response can be detected")
	case x.HTTP.Header.Get("Content-Type") != MediaTypeBytes:
		return secret.Invalid("Content-Type", "must be "+MediaTypeBytes+" on this route")
	}
	s := &duplexStream{
		exchange:     x,
		controller:   http.NewResponseController(x.w),
		chunkTimeout: x.server.streamChunkTimeout,
	}
	_ = s.controller.EnableFullDuplex() // HTTP/2 is always full duplex, and returns an error here
	err := work(s, s)
	switch {
	case err == nil:
		s.writeHeader() // for an empty response
		return nil
	case x.IsHeaderSent():
		return err
	case s.readErr != nil:
		return errBodyIncomplete
	case !s.hasStartedReading:
		return err
	}
	// Closing the connection while the client still sends would reset it, and the error might be lost. So send the
	// error now, and read some of the rest.
	x.writeError(err)
	_ = s.controller.Flush()
	_ = s.controller.SetReadDeadline(time.Now().Add(min(s.chunkTimeout, bodyDiscardTimeout)))
	_, _ = io.CopyN(io.Discard, x.HTTP.Body, maxDiscardedBodyBytes)
	return nil
}

// duplexStream is a request whose response is sent while its body is still being received.
type duplexStream struct {
	exchange     *Exchange
	controller   *http.ResponseController
	chunkTimeout time.Duration

	bytesUntilNewDeadline int   // bytes that may be read before the deadline is renewed
	hasStartedReading     bool  // reading of the body has begun
	readErr               error // error while reading the body
}

// Write sends a part of the response.
func (s *duplexStream) Write(p []byte) (int, error) {
	_ = s.controller.SetWriteDeadline(time.Now().Add(s.chunkTimeout))
	s.writeHeader()
	s.bytesUntilNewDeadline = 0
	return s.exchange.Write(p)
}

func (s *duplexStream) writeHeader() {
	if !s.exchange.IsHeaderSent() {
		s.exchange.setContentType(MediaTypeBytes)
		s.exchange.WriteHeader(http.StatusOK)
	}
}

// Read reads a part of the request body. It checks for each chunk that the caller's credential is still valid.
func (s *duplexStream) Read(p []byte) (int, error) {
	if s.bytesUntilNewDeadline <= 0 {
		if err := s.exchange.checkCredential(); err != nil {
			return 0, err
		}
		_ = s.controller.SetReadDeadline(time.Now().Add(s.chunkTimeout))
		s.bytesUntilNewDeadline = streamChunkBytes
	}
	s.hasStartedReading = true
	n, err := s.exchange.HTTP.Body.Read(p)
	s.bytesUntilNewDeadline -= n
	switch {
	case errors.Is(err, io.EOF):
		_ = s.controller.SetReadDeadline(time.Time{}) // otherwise it would end the response too
	case err != nil:
		s.readErr = err
	}
	return n, err
}

var chunkPool = sync.Pool{New: func() any { return new([streamChunkBytes]byte) }}

// CopyAndWipe is like io.Copy, but overwrites its buffer afterwards.
func CopyAndWipe(dst io.Writer, src io.Reader) error {
	buffer := chunkPool.Get().(*[streamChunkBytes]byte)
	defer func() {
		clear(buffer[:])
		chunkPool.Put(buffer)
	}()
	_, err := io.CopyBuffer(dst, src, buffer[:])
	return err
}
