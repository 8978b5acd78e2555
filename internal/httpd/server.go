// Package httpd is an http.Server that answers plain requests with less work.
//
// A request is plain if it is in HTTP/1.1, has one of the given methods and targets and only the given
// headers, and fits into a small buffer. Its head has to arrive in one piece, and its body right
// afterwards. One goroutine per connection reads, handles and answers plain requests, usually with one
// read and one write for each.
//
// The first request that is not plain takes its connection to net/http, together with all bytes read
// so far, and the connection stays there. So net/http judges everything unusual, and this package
// never repairs or refuses a request.
//
// The package assumes:
//
//   - The http.Server has no BaseContext, keeps connections alive, and allows heads of 8 KiB.
//   - The Handler uses neither a request nor its ResponseWriter after it has returned.
//   - The Handler answers plain requests without Flush, Hijack, trailers, and the statuses 1xx and 304.
//     It reads the body before it writes.
//
// It guarantees for plain requests what net/http guarantees:
//
//   - The handler sees the same request, and the client the same answer.
//   - The timeouts of the http.Server hold. They begin anew when net/http takes over a connection.
//   - The context of a request ends when its client leaves. This is noticed after half a second.
//   - Shutdown waits for the requests in progress. It closes all other connections at once, even new
//     ones. net/http gives these five seconds for their first request.
//   - ConnState is called when a connection becomes active, and when it becomes idle.
//
// Buffers are cleared after each request, because requests and answers may contain secrets.
package httpd

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// Server is an http.Server whose Serve, Shutdown and Close also take care of plain requests. Do not
// use the other methods that serve.
type Server struct {
	*http.Server
	kinds map[string]*http.Request // what plain requests with the same first line share
	names map[string]string        // names of headers as clients send them, and in canonical form

	closing atomic.Bool // Shutdown or Close was called

	mu    sync.Mutex // guards conns; closing is only set while it is locked
	conns map[*conn]struct{}
	wg    sync.WaitGroup // one for each element of conns
}

// New returns a server with the settings of general. Each plain request has one of the given methods and
// targets, such as "POST /v1/secrets/get". It has no other headers than the given ones and those that all
// clients send.
func New(general *http.Server, requests, headers []string) *Server {
	s := &Server{Server: general, kinds: map[string]*http.Request{}, names: map[string]string{}, conns: map[*conn]struct{}{}}
	for _, request := range requests {
		method, target, _ := strings.Cut(request, " ")
		u, err := url.ParseRequestURI(target)
		if err != nil || method != http.MethodGet && method != http.MethodPost {
			panic(fmt.Sprintf("httpd: %q is not GET or POST and a target", request))
		}
		s.kinds[request+" HTTP/1.1"] = &http.Request{Method: method, RequestURI: target, URL: u, Proto: "HTTP/1.1", ProtoMajor: 1, ProtoMinor: 1}
	}
	for _, list := range [][]string{usual, headers} {
		for _, name := range list {
			name = http.CanonicalHeaderKey(name)
			s.names[name] = name
			s.names[strings.ToLower(name)] = name
		}
	}
	return s
}

// Serve is like Serve of http.Server. Connections in TLS should have completed their handshakes;
// net/http takes the others.
func (s *Server) Serve(l net.Listener) error {
	general := &remaining{Listener: l, accepted: make(chan accepted), done: make(chan struct{})}
	general.finish = sync.OnceFunc(func() { close(general.done) })
	go s.runAccept(l, general)
	return s.Server.Serve(general)
}

func (s *Server) runAccept(l net.Listener, general *remaining) {
	for {
		nc, err := l.Accept()
		if err != nil {
			if !general.add(nil, err) {
				return
			}
			continue // net/http decides whether the error is permanent
		}
		go s.handle(nc, general)
	}
}

// handle answers the requests of nc, until one of them is for net/http.
func (s *Server) handle(nc net.Conn, general *remaining) {
	if !speaksHTTP1(nc) {
		general.add(nc, nil)
		return
	}
	c := s.newConn(nc)
	if !s.track(c) {
		c.cancel()
		_ = nc.Close()
		return
	}
	unusual := c.serve()
	s.forget(c)
	if unusual {
		general.add(c.rest(), nil)
	}
}

// track returns false if the server no longer takes connections.
func (s *Server) track(c *conn) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing.Load() {
		return false
	}
	s.conns[c] = struct{}{}
	s.wg.Add(1)
	return true
}

func (s *Server) forget(c *conn) {
	s.mu.Lock()
	delete(s.conns, c)
	s.mu.Unlock()
	s.wg.Done()
}

// end closes the idle connections, or all of them.
func (s *Server) end(all bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closing.Store(true)
	for c := range s.conns {
		if c.retire() || all {
			_ = c.Close() // first, so that a handler that gives up cannot answer with success
			c.cancel()
		}
	}
}

// Shutdown is like Shutdown of http.Server.
func (s *Server) Shutdown(ctx context.Context) error {
	s.end(false)
	err := s.Server.Shutdown(ctx)
	answered := make(chan struct{})
	go func() {
		s.wg.Wait()
		close(answered)
	}()
	select {
	case <-answered:
		return err
	case <-ctx.Done():
		return cmp.Or(err, ctx.Err())
	}
}

// Close is like Close of http.Server. The contexts of the requests in progress end.
func (s *Server) Close() error {
	s.end(true)
	return s.Server.Close()
}

func (s *Server) logf(format string, args ...any) {
	if s.ErrorLog != nil {
		s.ErrorLog.Printf(format, args...)
	} else {
		log.Printf(format, args...)
	}
}

// after returns the time at which a timeout ends, or the zero time without a timeout.
func after(timeout time.Duration) time.Time {
	if timeout <= 0 {
		return time.Time{}
	}
	return time.Now().Add(timeout)
}

// remaining is the listener of net/http. It returns the connections that are not for this package.
type remaining struct {
	net.Listener
	accepted chan accepted
	done     chan struct{}
	finish   func() // closes done
}

type accepted struct {
	conn net.Conn
	err  error
}

// add hands conn or err to net/http. It returns false if net/http takes none any more, and closes conn.
func (r *remaining) add(conn net.Conn, err error) bool {
	select {
	case r.accepted <- accepted{conn, err}:
		return true
	case <-r.done:
		if conn != nil {
			_ = conn.Close()
		}
		return false
	}
}

func (r *remaining) Accept() (net.Conn, error) {
	select {
	case a := <-r.accepted:
		return a.conn, a.err
	case <-r.done:
		return nil, net.ErrClosed
	}
}

func (r *remaining) Close() error {
	r.finish()
	return r.Listener.Close()
}
