package s3api

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"math"
	"net"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/internal/connlimit"
)

// A client's connection has three layers. At the bottom, limitedConn limits bytes and time. The limiter
// decides which connections stay. At the top, lingeringTLSConn encrypts.

// limitedListener accepts connections with limits.
type limitedListener struct{ net.Listener }

func (l limitedListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &limitedConn{c, math.MaxInt64}, nil
}

// limitedConn fails when the client sends more than its allowance, or takes no bytes for a while.
type limitedConn struct {
	net.Conn
	readBudget int64 // bytes that may still be read; owned by the goroutine that serves the connection
}

func (c *limitedConn) Read(p []byte) (int, error) {
	if c.readBudget <= 0 {
		return 0, errors.New("the request body has too much framing overhead (chunk headers) for its payload")
	}
	n, err := c.Conn.Read(p)
	c.readBudget -= int64(n)
	return n, err
}

func (c *limitedConn) Write(p []byte) (int, error) {
	_ = c.SetWriteDeadline(time.Now().Add(4 * clientIdleTimeout)) // if it fails, so does the write
	return c.Conn.Write(p)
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
