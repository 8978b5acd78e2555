package httpd

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
	"net/http"
	"runtime"
	"sync/atomic"
	"time"
)

// Uses of a connection.
const (
	idle    int32 = iota // it waits for a request
	active               // it has a request
	retired              // it takes no more requests
)

const (
	// bufferBytes bounds a plain request, head and body together.
	bufferBytes = 8 << 10
	// restTimeout is the longest wait for the rest of a plain request. It is short, because the
	// handler does not know of the request yet, and cannot count it.
	restTimeout = 100 * time.Millisecond
	// longAfter is the time after which a request is long. The server then watches whether its client
	// is still there.
	longAfter = 500 * time.Millisecond
)

// conn is a connection whose requests have all been plain so far.
type conn struct {
	net.Conn
	server *Server
	tls    *tls.ConnectionState // nil without TLS
	remote string
	use    atomic.Int32

	ctx    context.Context // ends with the connection
	cancel context.CancelFunc

	buffer []byte // has one more byte than requests may fill, for watch
	length int    // number of bytes in the buffer

	long    *time.Timer        // calls watch when a request takes long
	left    context.CancelFunc // ends the context of the request
	watched chan struct{}      // receives a value when watch returns
}

func (s *Server) newConn(nc net.Conn) *conn {
	ctx := context.WithValue(context.Background(), http.ServerContextKey, s.Server)
	ctx = context.WithValue(ctx, http.LocalAddrContextKey, nc.LocalAddr())
	if s.ConnContext != nil {
		ctx = s.ConnContext(ctx, nc)
	}
	c := &conn{Conn: nc, server: s, remote: nc.RemoteAddr().String(), buffer: make([]byte, bufferBytes+1), watched: make(chan struct{}, 1)}
	c.ctx, c.cancel = context.WithCancel(ctx)
	if t, ok := nc.(*tls.Conn); ok {
		state := t.ConnectionState()
		c.tls = &state
	}
	return c
}

// speaksHTTP1 reports whether the client of nc may send requests in HTTP/1.1 now.
func speaksHTTP1(nc net.Conn) bool {
	t, ok := nc.(*tls.Conn)
	if !ok {
		return true
	}
	state := t.ConnectionState()
	return state.HandshakeComplete && (state.NegotiatedProtocol == "" || state.NegotiatedProtocol == "http/1.1")
}

// retire keeps an idle connection from taking another request. It returns false if the connection
// is not idle.
func (c *conn) retire() bool { return c.use.CompareAndSwap(idle, retired) }

// serve answers plain requests. It returns true when net/http must take over, and false when the
// connection has ended.
func (c *conn) serve() (unusual bool) {
	s := c.server
	defer func() {
		if err := recover(); err != nil && err != http.ErrAbortHandler {
			stack := make([]byte, 64<<10)
			s.logf("http: panic serving %s: %v\n%s", c.remote, err, stack[:runtime.Stack(stack, false)])
		}
		c.cancel()
		if !unusual {
			clear(c.buffer)
			_ = c.Close()
		}
	}()
	if !c.receive(1, cmp.Or(s.ReadHeaderTimeout, s.ReadTimeout)) {
		return false
	}
	for {
		r := c.parse()
		if r == nil || !c.receive(r.size, restTimeout) {
			_ = c.SetDeadline(time.Time{})
			return c.retire()
		}
		// A request that arrives while the server closes idle connections is not handled.
		if !c.use.CompareAndSwap(idle, active) || !c.answer(r) {
			return false
		}
		c.use.Store(idle)
		// net/http, too, waits for four bytes. It skips line ends among them after a POST, because old
		// clients send some after a body.
		if s.closing.Load() || !c.receive(4, cmp.Or(s.IdleTimeout, s.ReadTimeout)) {
			return false
		}
		blank := 0
		for r.Method == http.MethodPost && blank < 4 && (c.buffer[blank] == '\r' || c.buffer[blank] == '\n') {
			blank++
		}
		c.discard(blank)
	}
}

// receive waits until the buffer has n bytes. It returns false if they do not arrive in time.
func (c *conn) receive(n int, timeout time.Duration) bool {
	if c.length >= n {
		return true
	}
	_ = c.SetReadDeadline(after(timeout))
	for {
		got, err := c.Read(c.buffer[c.length:bufferBytes])
		c.length += got
		if c.length >= n { // an error comes again with the next Read
			return true
		}
		if err != nil {
			return false
		}
	}
}

// discard clears the first n received bytes, and keeps the others.
func (c *conn) discard(n int) {
	rest := copy(c.buffer, c.buffer[n:c.length])
	clear(c.buffer[rest:c.length])
	c.length = rest
}

// answer handles r. It returns false if the connection must end.
func (c *conn) answer(r *request) bool {
	s := c.server
	c.report(http.StateActive)
	_ = c.SetReadDeadline(after(s.ReadTimeout)) // for watch
	_ = c.SetWriteDeadline(after(s.WriteTimeout))
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	w := newWriter(c)
	defer w.free()
	c.beginWatch(cancel)
	defer c.endWatch()
	s.Handler.ServeHTTP(w, r.WithContext(ctx))
	if !w.finish() {
		return false
	}
	c.endWatch()
	_ = c.SetWriteDeadline(time.Time{}) // TLS may write while the connection is idle
	c.discard(r.size)
	c.report(http.StateIdle)
	return true
}

// beginWatch calls left when the client leaves during a long request. To notice that, another
// goroutine has to read from the connection. Short requests are spared its cost.
func (c *conn) beginWatch(left context.CancelFunc) {
	c.left = left
	if c.long == nil {
		c.long = time.AfterFunc(longAfter, c.watch)
	} else {
		c.long.Reset(longAfter)
	}
}

// watch reads one byte. If there is one, the client sends its next request already, and is no longer
// watched. Like net/http, watch takes the end of ReadTimeout for an error.
func (c *conn) watch() {
	n, err := c.Read(c.buffer[c.length : c.length+1])
	c.length += n
	if err != nil {
		c.left()
	}
	c.watched <- struct{}{}
}

// endWatch waits until watch no longer uses the connection. Further calls do nothing.
func (c *conn) endWatch() {
	if c.left != nil && !c.long.Stop() {
		_ = c.SetReadDeadline(time.Unix(1, 0))
		<-c.watched
	}
	c.left = nil
}

func (c *conn) report(state http.ConnState) {
	if c.server.ConnState != nil {
		c.server.ConnState(c.Conn, state)
	}
}

// resumed is a connection for net/http, some of whose bytes have already been read.
type resumed struct {
	net.Conn
	read []byte
}

func (r *resumed) Read(p []byte) (int, error) {
	if len(r.read) == 0 {
		return r.Conn.Read(p)
	}
	n := copy(p, r.read)
	clear(r.read[:n])
	if r.read = r.read[n:]; len(r.read) == 0 {
		r.read = nil // frees the buffer
	}
	return n, nil
}

// NetConn is for package connlimit.
func (r *resumed) NetConn() net.Conn { return r.Conn }

// resumedTLS has the other methods of a *tls.Conn, too. net/http and package connlimit need some.
type resumedTLS struct {
	*tls.Conn
	bytes *resumed
}

func (r *resumedTLS) Read(p []byte) (int, error) { return r.bytes.Read(p) }

// rest returns c with the bytes that were read and not handled.
func (c *conn) rest() net.Conn {
	r := &resumed{c.Conn, c.buffer[:c.length]}
	if t, ok := c.Conn.(*tls.Conn); ok {
		return &resumedTLS{t, r}
	}
	return r
}
