package s3api

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"math"
	"net"
	"os"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/valyala/fasthttp"
)

// A client's connection has three layers. At the bottom, limitedConn limits bytes and time. The limiter
// decides which connections stay. At the top, lingeringTLSConn encrypts.

// limitedConnListener accepts connections with limits.
type limitedConnListener struct{ net.Listener }

func (l limitedConnListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return newLimitedConn(c), nil
}

const (
	// clientIdleTimeout is the longest wait for a client to send more bytes. It has four times as long to take bytes,
	// because the kernel reports free room only in large steps.
	clientIdleTimeout = 30 * time.Second
	// minClientBytesPerSecond is the lowest rate at which a client may send or take a body.
	minClientBytesPerSecond = 1 << 10
)

// minRateEnforcer demands minClientBytesPerSecond in one direction. Only the time in which the gateway waits for the
// client counts.
type minRateEnforcer struct {
	maxClientLag time.Duration
	clientLag    time.Duration // time by which the client is behind that rate; being fast earns no credit
}

// transfer reads or writes with a deadline at which the client is behind by maxClientLag.
func (p *minRateEnforcer) transfer(
	setDeadline func(time.Time) error, move func([]byte) (int, error), data []byte,
) (int, error) {
	begin := time.Now()
	_ = setDeadline(begin.Add(p.maxClientLag - p.clientLag)) // if it fails, so does the transfer
	n, err := move(data)
	p.clientLag = max(p.clientLag+time.Since(begin)-time.Duration(n)*time.Second/minClientBytesPerSecond, 0)
	return n, err
}

// limitedConn fails when the client sends more than its allowance, or is too slow.
type limitedConn struct {
	net.Conn
	writeRateEnforcer minRateEnforcer // guarded by the TLS connection, which writes one record at a time

	// The goroutine that serves the connection owns these fields.
	remainingReadBytes   int64            // bytes that may still be read
	bodyReadRateEnforcer *minRateEnforcer // nil between bodies, where the HTTP server sets the deadlines
	hasBodyTimedOut      bool
}

func newLimitedConn(c net.Conn) *limitedConn {
	return &limitedConn{
		Conn:               c,
		remainingReadBytes: math.MaxInt64,
		writeRateEnforcer:  minRateEnforcer{maxClientLag: 4 * clientIdleTimeout},
	}
}

func limitedConnOf(r *fasthttp.RequestCtx) *limitedConn {
	return connlimit.UnderlyingConn(r.Conn()).(*limitedConn)
}

func (c *limitedConn) beginBody() {
	c.bodyReadRateEnforcer, c.hasBodyTimedOut = &minRateEnforcer{maxClientLag: clientIdleTimeout}, false
}
func (c *limitedConn) endBody() { c.bodyReadRateEnforcer = nil }

func (c *limitedConn) Read(p []byte) (n int, err error) {
	if c.remainingReadBytes <= 0 {
		return 0, errors.New("the request body has too much framing overhead (chunk headers) for its payload")
	}
	if c.bodyReadRateEnforcer == nil {
		n, err = c.Conn.Read(p)
	} else if n, err = c.bodyReadRateEnforcer.transfer(c.SetReadDeadline, c.Conn.Read, p); errors.Is(err,
		os.ErrDeadlineExceeded) {
		c.hasBodyTimedOut = true
	}
	c.remainingReadBytes -= int64(n)
	return n, err
}

func (c *limitedConn) Write(p []byte) (int, error) {
	return c.writeRateEnforcer.transfer(c.SetWriteDeadline, c.Conn.Write, p)
}

// tlsListener adds TLS to the connections of a limiter.
type tlsListener struct {
	*connlimit.Listener
	config *tls.Config
	ctx    context.Context // ends when the gateway begins to stop
}

func (l tlsListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &lingeringTLSConn{Conn: tls.Server(c, l.config), ctx: l.ctx}, nil
}

// lingeringTLSConn is what the HTTP server uses. Its last response reaches a client that still sends.
type lingeringTLSConn struct {
	*tls.Conn
	ctx             context.Context
	responseWritten atomic.Bool // a response was written, and the connection is not idle yet
}

func (c *lingeringTLSConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	c.responseWritten.Store(err == nil)
	return n, err
}

// Close ends the connection. After a response it closes in stages, unless the gateway stops. The
// HTTP server then closes connections one after the other, and none may hold it up.
func (c *lingeringTLSConn) Close() error {
	if c.responseWritten.Swap(false) && c.ctx.Err() == nil {
		c.drainBeforeClose()
	}
	return c.Conn.Close()
}

// drainBeforeClose ends the gateway's direction, and discards what arrives until the client closes its own.
// Unread bytes would make the kernel reset the connection, and the client would see "broken pipe"
// instead of the response (RFC 9112, section 9.6).
//
// It waits for clientIdleTimeout at most. The connection keeps its slot in the limiter meanwhile, and
// the limiter can drop it for a new one.
func (c *lingeringTLSConn) drainBeforeClose() {
	socket := connlimit.UnderlyingConn(c).(*limitedConn).Conn.(*net.TCPConn)
	deadline := time.Now().Add(clientIdleTimeout)
	if c.CloseWrite() == nil && socket.CloseWrite() == nil && socket.SetReadDeadline(deadline) == nil {
		_, _ = io.Copy(io.Discard, socket) // the connection ends either way
	}
}
