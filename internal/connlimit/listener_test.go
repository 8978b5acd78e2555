package connlimit_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/identity/devca"
)

const timeout = time.Minute

// port is a listener that echoes what its clients send.
type port struct {
	*connlimit.Listener
	t         *testing.T
	authority *devca.Authority
	bundle    *x509bundle.Set // what the listener trusts
	log       *lines
	changed   atomic.Pointer[chan struct{}]
	busy      atomic.Bool // connections carry a request from their beginning, which never ends
}

// lines counts the lines of a log.
type lines struct {
	mu sync.Mutex // guards the buffer
	bytes.Buffer
}

func (l *lines) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.Buffer.Write(b)
}

func (l *lines) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.Buffer.String()
}

func anyone(spiffeid.ID) error { return nil }

func open(t *testing.T, c connlimit.Config) *port {
	t.Helper()
	a, err := devca.Serve(t.Context(), devca.Options{
		SocketDir:   filepath.Join(t.TempDir(), "id"),
		TrustDomain: "spike.ist",
		Logger:      slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(a.Close)
	svid, err := a.IssueSVID("/server", time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	p := &port{t: t, authority: a, bundle: x509bundle.NewSet(a.Bundle()), log: &lines{}}
	changed := make(chan struct{})
	p.changed.Store(&changed)
	c.TLS = identity.NewSVIDSource(svid, p.bundle).ServerTLSConfig(anyone)
	c.IdentifyClient = func(state tls.ConnectionState) (string, bool, error) {
		id, err := identity.PeerID(state)
		return id.Path(), id.Path() == "/operator", err
	}
	c.TrustBundleChanged = func() <-chan struct{} { return *p.changed.Load() }
	c.Logger = slog.New(slog.NewTextHandler(p.log, nil))
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	p.Listener = connlimit.New(l, c)
	go func() {
		for {
			conn, err := p.Accept()
			if err != nil {
				return
			}
			go func() {
				defer conn.Close()
				if p.busy.Load() {
					p.ConnState(conn, http.StateActive)
				}
				io.Copy(conn, conn)
			}()
		}
	}()
	t.Cleanup(func() { p.Close() })
	return p
}

// as connects with an identity that lives for the given time.
func (p *port) as(path string, life time.Duration) *tls.Conn {
	p.t.Helper()
	return p.shake(p.raw(""), path, life)
}

// shake makes the handshake on a connection.
func (p *port) shake(c net.Conn, path string, life time.Duration) *tls.Conn {
	p.t.Helper()
	svid, err := p.authority.IssueSVID(path, life)
	if err != nil {
		p.t.Fatal(err)
	}
	conn := tls.Client(c, identity.NewSVIDSource(svid, x509bundle.NewSet(p.authority.Bundle())).ClientTLSConfig(anyone))
	ctx, cancel := context.WithTimeout(p.t.Context(), timeout)
	defer cancel()
	if err := conn.HandshakeContext(ctx); err != nil {
		p.t.Fatal(err)
	}
	return conn
}

// raw connects without a handshake.
func (p *port) raw(sent string) net.Conn {
	p.t.Helper()
	conn := p.from("127.0.0.1")
	io.WriteString(conn, sent)
	return conn
}

// from connects from one of the addresses of this machine.
func (p *port) from(address string) net.Conn {
	p.t.Helper()
	conn, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}).Dial("tcp", p.Addr().String())
	if err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(func() { conn.Close() })
	return conn
}

// echoes reports whether the connection is served.
func echoes(c net.Conn) bool {
	c.SetDeadline(time.Now().Add(timeout))
	if _, err := io.WriteString(c, "x"); err != nil {
		return false
	}
	n, _ := c.Read(make([]byte, 1))
	return n == 1
}

// ended waits until the other side has closed the connection.
func ended(t *testing.T, what string, c net.Conn) {
	t.Helper()
	c.SetReadDeadline(time.Now().Add(timeout))
	if _, err := io.Copy(io.Discard, c); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("%s: the connection is still open", what)
	}
}

// Clients that never complete their handshake share a budget. The oldest of them is dropped, and
// others are served.
func TestPendingHandshakesAreLimited(t *testing.T) {
	t.Parallel()
	p := open(t, connlimit.Config{
		MaxPendingHandshakes: 8,
		ConnLimits:           connlimit.Limits{MaxConns: 8, MaxConnsPerIdentity: 8},
		MultiClientNetworks:  []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")},
	})
	var silent []net.Conn
	for range 40 {
		silent = append(silent, p.raw(""), p.raw("\x16\x03\x01\x02\x00\x01"))
	}
	for range 3 {
		if !echoes(p.as("/app", time.Hour)) {
			t.Fatal("an honest client was not served")
		}
	}
	ended(t, "the oldest silent connection", silent[0])
	if n := p.Stats().PendingHandshakes; n > 8 {
		t.Errorf("%d handshakes are unfinished", n)
	}
}

// The address with the most pending handshakes loses its oldest one, although another address has
// an older one.
func TestOneAddressCannotStarveOthers(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("this system has only one loopback address")
	}
	p := open(t, connlimit.Config{
		MaxPendingHandshakes: 8,
		ConnLimits:           connlimit.Limits{MaxConns: 8, MaxConnsPerIdentity: 8},
	})
	other := p.from("127.0.0.2")
	var silent []net.Conn
	for range 20 {
		silent = append(silent, p.raw(""))
	}
	ended(t, "the oldest connection of the address with the most", silent[0])
	if !echoes(p.shake(other, "/app", time.Hour)) {
		t.Error("a client at another address was dropped")
	}
}

// Clients at many addresses push out one another, but none at an address where an operator was.
func TestKnownAddressIsPreferred(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("this system has only one loopback address")
	}
	p := open(t, connlimit.Config{
		MaxPendingHandshakes: 8,
		ConnLimits:           connlimit.Limits{MaxConns: 8, MaxConnsPerIdentity: 8},
		ReservedConnLimits:   connlimit.Limits{MaxConns: 8, MaxConnsPerIdentity: 8},
	})
	if !echoes(p.shake(p.from("127.0.0.2"), "/operator", time.Hour)) {
		t.Fatal("an operator was not served")
	}
	known, unknown := p.from("127.0.0.2"), p.from("127.0.0.3")
	for i := range 20 {
		p.from(fmt.Sprintf("127.0.1.%d", i+1))
	}
	ended(t, "the oldest silent connection", unknown)
	if !echoes(p.shake(known, "/app", time.Hour)) {
		t.Error("a client at a known address was dropped")
	}
}

// An identity with too many connections loses its longest idle one, and others lose none.
func TestConnectionSlotsAreLimited(t *testing.T) {
	t.Parallel()
	p := open(t, connlimit.Config{
		ConnLimits:         connlimit.Limits{MaxConns: 4, MaxConnsPerIdentity: 3},
		ReservedConnLimits: connlimit.Limits{MaxConns: 1, MaxConnsPerIdentity: 1},
	})
	served := func(path string) *tls.Conn {
		t.Helper()
		c := p.as(path, time.Hour)
		if !echoes(c) {
			t.Fatalf("%s was not served", path)
		}
		return c
	}
	var greedy []*tls.Conn
	for range 3 {
		greedy = append(greedy, served("/greedy"))
	}
	if !echoes(greedy[0]) { // now the second one is the longest idle
		t.Fatal("a connection within the limit was closed")
	}
	greedy = append(greedy, served("/greedy"))
	ended(t, "its own longest idle connection", greedy[1])
	modest := []*tls.Conn{served("/modest"), served("/modest")}
	ended(t, "the longest idle connection of the identity with the most", greedy[2])
	operator := served("/operator")
	for about, c := range map[string]*tls.Conn{
		"greedy":     greedy[0],
		"its newest": greedy[3],
		"modest":     modest[0],
		"its second": modest[1],
		"operator":   operator,
	} {
		if !echoes(c) {
			t.Errorf("%s: closed without need", about)
		}
	}
}

// Requests that never end do not keep the slots for one identity. But it loses none to another that has
// as many.
func TestBusyConnectionsCannotHoldAllSlots(t *testing.T) {
	t.Parallel()
	p := open(t, connlimit.Config{ConnLimits: connlimit.Limits{MaxConns: 4, MaxConnsPerIdentity: 4}})
	p.busy.Store(true)
	connect := func(path string) (*tls.Conn, bool) {
		c := p.as(path, time.Hour)
		return c, echoes(c)
	}
	first, _ := connect("/greedy")
	for range 3 {
		connect("/greedy")
	}
	for range 2 {
		if _, ok := connect("/modest"); !ok {
			t.Fatal("an identity without connections was not served")
		}
	}
	ended(t, "the longest busy connection of the identity with the most", first)
	if _, ok := connect("/modest"); ok {
		t.Error("it took a place from an identity with as many")
	}
}

// A connection ends when its authority is no longer trusted, and when the certificate of the connection has expired.
func TestConnectionClosesWhenCertIsUntrusted(t *testing.T) {
	t.Parallel()
	p := open(t, connlimit.Config{
		ConnLimits:      connlimit.Limits{MaxConns: 8, MaxConnsPerIdentity: 8},
		CertExpiryGrace: 10 * time.Millisecond,
	})
	short, long := p.as("/app", time.Second), p.as("/app", time.Hour)
	ended(t, "a certificate that has ended", short)
	if !echoes(long) {
		t.Fatal("a valid connection was closed")
	}
	other, err := devca.Serve(t.Context(), devca.Options{
		SocketDir:   filepath.Join(t.TempDir(), "id"),
		TrustDomain: "spike.ist",
		Logger:      slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(other.Close)
	p.bundle.Add(other.Bundle()) // replaces the authority
	next := make(chan struct{})
	close(*p.changed.Swap(&next))
	ended(t, "an authority that is no longer trusted", long)
}

// Garbage fills neither the log nor the port.
func TestGarbageHandshakesAreRejected(t *testing.T) {
	t.Parallel()
	p := open(t, connlimit.Config{ConnLimits: connlimit.Limits{MaxConns: 8, MaxConnsPerIdentity: 8}})
	for range 300 {
		ended(t, "garbage", p.raw("GET / HTTP/1.1\r\n\r\n"))
	}
	if n := strings.Count(p.log.String(), "\n"); n == 0 || n > 3 {
		t.Errorf("the log has %d lines:\n%.1000s", n, p.log)
	}
	if n := p.Stats().RejectedByReason["handshake"]; n != 300 {
		t.Errorf("%d were counted", n)
	}
	if !echoes(p.as("/app", time.Hour)) {
		t.Error("an honest client was not served")
	}
}
