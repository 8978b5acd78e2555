// Package connlimit accepts the connections of a port, and decides which ones it keeps.
//
// It assumes that any client can open connections, and that a TLS configuration proves the
// identity of a client. It guarantees:
//
//   - A client without an identity holds at most an unfinished handshake. There is a budget for
//     these. When it is used up, the oldest silent one of the address with the most is dropped. So a
//     new client always gets its turn.
//   - Addresses take turns at the processor. A handshake does not wait for all those of another
//     address.
//   - A client with an identity cannot use up the open connections. Each identity has a limit, and
//     some places are reserved for the identities that keep the cluster alive.
//   - An open connection ends when its certificate is no longer trusted.
//   - Refused connections are counted, and logged at intervals. They cannot fill the log.
package connlimit

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"runtime"
	"sync"
	"time"
)

const (
	// DefaultHandshake is the longest time for a handshake.
	DefaultHandshake = 10 * time.Second
	// handshakeBytes is more than the longest honest handshake sends: certificates of 8 KiB, and the
	// keys of post-quantum algorithms.
	handshakeBytes = 64 << 10
	// DefaultGrace is the time for which a connection may outlive its certificate.
	DefaultGrace = 10 * time.Second
)

// Config has the settings of a Gate.
type Config struct {
	// TLS authenticates both sides. Its VerifyConnection judges a client in the handshake, and again
	// when trust changes. Without TLS, the gate takes the address of a client for its identity.
	TLS *tls.Config
	// Caller returns the identity that a connection counts for, and whether that identity may use
	// the reserved places. An error refuses the connection. It is not used without TLS.
	Caller func(tls.ConnectionState) (who string, reserved bool, err error)
	// Places limits the open connections, and Reserved those of identities with reserved places.
	Places, Reserved Limits
	// Unfinished is the largest number of unfinished handshakes. 0 means 1024.
	Unfinished int
	// Handshake is the longest time for a handshake. 0 means DefaultHandshake.
	Handshake time.Duration
	// Shared are networks in which one address stands for many clients, such as those of load
	// balancers. The limits of a single address do not apply there.
	Shared []netip.Prefix
	// Changed, if set, returns a channel that is closed when trust changes next.
	Changed func() <-chan struct{}
	// Grace is the time for which a connection may outlive its certificate, so that running requests
	// can end. 0 means DefaultGrace.
	Grace  time.Duration
	Logger *slog.Logger
}

// Limits are the largest numbers of open connections: in all, and of one identity.
type Limits struct{ All, Each int }

// Gate is a net.Listener. With TLS, it returns connections of type *tls.Conn whose handshake is
// complete. It accepts nothing before the first call of Accept. Safe for concurrent use.
type Gate struct {
	cfg      Config
	listener net.Listener
	refusals refusals
	trust    trust

	ready     chan net.Conn
	computing [2]chan struct{} // places for handshakes that use the processor: of others, of known addresses
	done      chan struct{}
	finish    func() // closes done
	accepting sync.Once
	wg        sync.WaitGroup // goroutines of the gate; only added to under mu, while closed is false

	mu               sync.Mutex // guards the fields below
	closed           bool
	unfinished       unfinished
	places, reserved places
}

// New returns a gate for the connections that l accepts. The gate closes l.
func New(l net.Listener, c Config) *Gate {
	if c.Unfinished <= 0 {
		c.Unfinished = 1024
	}
	if c.Handshake <= 0 {
		c.Handshake = DefaultHandshake
	}
	if c.Grace <= 0 {
		c.Grace = DefaultGrace
	}
	g := &Gate{cfg: c, listener: l, refusals: refusals{log: c.Logger, address: l.Addr().String()},
		ready: make(chan net.Conn), done: make(chan struct{}),
		unfinished: unfinished{limit: c.Unfinished, sources: map[source]*queue{}, known: map[source]bool{}},
		places:     places{Limits: c.Places, anonymous: c.TLS == nil, holders: map[string]holder{}}, reserved: places{Limits: c.Reserved, holders: map[string]holder{}},
	}
	g.finish = sync.OnceFunc(func() { close(g.done) })
	// Requests on open connections must not wait behind a flood of handshakes. So handshakes leave
	// them a part of the processors.
	for i := range g.computing {
		g.computing[i] = make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2))
	}
	g.trust = trust{grace: c.Grace, links: map[*link]bool{}}
	if c.TLS != nil {
		g.cfg.TLS = c.TLS.Clone() // http.Server changes the original
		g.trust.verify = g.cfg.TLS.VerifyConnection
	}
	return g
}

// Addr returns the address of the port.
func (g *Gate) Addr() net.Addr { return g.listener.Addr() }

// Accept returns the next connection that may stay.
func (g *Gate) Accept() (net.Conn, error) {
	g.accepting.Do(func() { g.start(g.runAccept) })
	select {
	case c := <-g.ready:
		return c, nil
	case <-g.done:
		return nil, net.ErrClosed
	}
}

// start runs f in a goroutine that Close waits for. It returns false if the gate is closed.
func (g *Gate) start(f func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.wg.Go(f)
	}
	return !g.closed
}

func (g *Gate) runAccept() {
	defer g.finish()
	for delay := time.Duration(0); ; {
		raw, err := g.listener.Accept()
		if err == nil {
			delay = 0
			g.admit(raw)
			continue
		}
		if errors.Is(err, net.ErrClosed) {
			return
		}
		g.refusals.add(notAccepted, "", err)
		delay = min(max(2*delay, 5*time.Millisecond), time.Second)
		select {
		case <-time.After(delay):
		case <-g.done:
			return
		}
	}
}

// admit begins the handshake of a new connection, and drops another one if there are too many.
func (g *Gate) admit(raw net.Conn) {
	c := &conn{Conn: raw, gate: g, from: g.source(raw)}
	g.mu.Lock()
	if g.closed {
		g.mu.Unlock()
		_ = raw.Close()
		return
	}
	dropped := g.unfinished.add(c)
	g.wg.Go(func() { g.receive(c) })
	g.mu.Unlock()
	if dropped != nil {
		g.refusals.add(crowded, dropped.from.String(), nil)
		_ = dropped.Close()
	}
}

// receive completes the handshake of c, gives it a place and hands it out.
func (g *Gate) receive(c *conn) {
	changed := g.changed() // before the certificate is verified, so that no change is missed
	out, state, err := g.shake(c)
	if err != nil {
		if !c.closed.Load() { // otherwise the gate has dropped it, and counted that
			g.refusals.add(c.failure(err), c.from.String(), err)
		}
		_ = c.Close()
		return
	}
	reserved := false
	if c.who = c.from.String(); g.cfg.TLS != nil {
		if c.who, reserved, err = g.cfg.Caller(state); err != nil {
			g.refusals.add(stranger, c.from.String(), err)
			_ = c.Close()
			return
		}
	}
	if !g.settle(c, reserved) {
		return
	}
	if g.cfg.TLS != nil {
		c.follow(g.watch(state, changed, func() { _ = c.Close() }))
	}
	select {
	case g.ready <- out:
	case <-g.done:
		_ = c.Close()
	}
}

// settle gives c a place among the open connections. It returns false if c is closed.
func (g *Gate) settle(c *conn, reserved bool) bool {
	c.touch()
	g.mu.Lock()
	if c.gone {
		g.mu.Unlock()
		return false
	}
	g.unfinished.remove(c)
	c.places = &g.places
	if reserved {
		c.places = &g.reserved
		g.unfinished.know(c.from)
	}
	out, ok := c.places.take(c)
	g.mu.Unlock()
	if out != nil {
		why := longIdle
		if out.busy.Load() {
			why = full
		}
		g.refusals.add(why, out.who, nil)
		_ = out.Close()
	}
	if !ok {
		g.refusals.add(full, c.who, nil)
		_ = c.Close()
	}
	return ok
}

// shake makes the handshake. Without TLS, there is none.
func (g *Gate) shake(c *conn) (net.Conn, tls.ConnectionState, error) {
	if g.cfg.TLS == nil {
		return c, tls.ConnectionState{}, nil
	}
	_ = c.Conn.SetDeadline(time.Now().Add(g.cfg.Handshake))
	t := tls.Server(c, g.cfg.TLS)
	c.shaking = true
	err := t.Handshake()
	c.shaking = false
	c.rest()
	if err != nil {
		return nil, tls.ConnectionState{}, err
	}
	_ = c.Conn.SetDeadline(time.Time{})
	return t, t.ConnectionState(), nil
}

// changed returns the channel that is closed when trust changes next.
func (g *Gate) changed() <-chan struct{} {
	if g.cfg.Changed == nil {
		return nil
	}
	return g.cfg.Changed()
}

// ConnState tells the gate which connections carry a request. Use it as the ConnState of an
// http.Server. Without it, a connection is idle when it receives nothing.
func (g *Gate) ConnState(nc net.Conn, s http.ConnState) {
	if c := below(nc); c != nil {
		c.touch()
		c.busy.Store(s == http.StateActive)
	}
}

// Accepted returns the connection as the listener below the gate has accepted it. nc is one that
// Accept has returned.
func Accepted(nc net.Conn) net.Conn {
	if c := below(nc); c != nil {
		return c.Conn
	}
	return nc
}

// below returns the connection of a gate that nc is, or that nc uses for TLS. It returns nil if there
// is none.
func below(nc net.Conn) *conn {
	if t, ok := nc.(interface{ NetConn() net.Conn }); ok { // a *tls.Conn, or one that is embedded
		nc = t.NetConn()
	}
	c, _ := nc.(*conn)
	return c
}

// Refused counts a connection that the caller of Accept refuses, and logs it like all others.
func (g *Gate) Refused(who string, err error) { g.refusals.add(stranger, who, err) }

// Close ends the port and all unfinished handshakes. Connections that Accept has returned stay
// open, but are no longer judged.
func (g *Gate) Close() error {
	g.mu.Lock()
	g.closed = true
	unfinished := g.unfinished.all()
	g.mu.Unlock()
	g.finish()
	err := g.listener.Close()
	for _, c := range unfinished {
		_ = c.Close()
	}
	g.wg.Wait()
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// Stats are the current figures of a gate.
type Stats struct {
	Unfinished, Open int
	Refused          map[string]uint64 // since the start, by reason
}

// Stats returns the current figures.
func (g *Gate) Stats() Stats {
	g.mu.Lock()
	defer g.mu.Unlock()
	return Stats{g.unfinished.total, g.places.open + g.reserved.open, g.refusals.counts()}
}
