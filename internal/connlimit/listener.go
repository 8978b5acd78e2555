// Package connlimit accepts the connections of a port, and decides which ones it keeps.
//
// It assumes that any client can open connections, and that a TLS configuration proves the
// identity of a client. It guarantees:
//
//   - A client without an identity holds at most a pending handshake, or an anonymous slot.
//     There is a budget for
//     these. When it is used up, the oldest silent one of the address with the most is dropped. So a
//     new client always gets a handshake.
//   - Addresses share the processor fairly. A handshake does not wait for all those of another
//     address.
//   - A client with an identity cannot use up the open connections. Each identity has a limit, and
//     some slots are reserved for the identities that keep the cluster alive.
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

	"github.com/cenkalti/backoff/v5"
)

const (
	// DefaultHandshakeTimeout is the longest time for a handshake.
	DefaultHandshakeTimeout = 10 * time.Second
	// maxHandshakeBytes is more than the longest honest handshake sends: certificates of 8 KiB, and the
	// keys of post-quantum algorithms.
	maxHandshakeBytes = 64 << 10
	// DefaultCertExpiryGrace is the time for which a connection may outlive its certificate.
	DefaultCertExpiryGrace = 10 * time.Second
)

// Config has the settings of a Listener.
type Config struct {
	// TLS authenticates both sides. Its VerifyConnection checks a client in the handshake, and again
	// when trust changes. Without TLS, the listener takes the address of a client for its identity.
	TLS *tls.Config
	// IdentifyClient returns the identity that a connection counts for, and whether that identity may use
	// the reserved slots. An error refuses the connection. It is not used without TLS.
	IdentifyClient func(tls.ConnectionState) (who string, reserved bool, err error)
	// ConnLimits limits the open connections, and ReservedConnLimits those of identities with reserved slots.
	ConnLimits, ReservedConnLimits Limits
	// AnonymousConnLimits limits the connections without a certificate, if TLS accepts any. They count for their
	// address, and take no slot of an identity.
	AnonymousConnLimits Limits
	// MaxPendingHandshakes is the largest number of pending handshakes. 0 means 1024.
	MaxPendingHandshakes int
	// HandshakeTimeout is the longest time for a handshake. 0 means DefaultHandshakeTimeout.
	HandshakeTimeout time.Duration
	// MultiClientNetworks are networks in which one address stands for many clients, such as those of load
	// balancers. The limits of a single address do not apply there.
	MultiClientNetworks []netip.Prefix
	// TrustBundleChanged, if set, returns a channel that is closed when trust changes next.
	TrustBundleChanged func() <-chan struct{}
	// CertExpiryGrace is the time for which a connection may outlive its certificate, so that running requests
	// can end. 0 means DefaultCertExpiryGrace.
	CertExpiryGrace time.Duration
	Logger          *slog.Logger
}

// Limits are the largest numbers of open connections: in all, and of one identity.
type Limits struct{ MaxConns, MaxConnsPerIdentity int }

// Listener is a net.Listener. With TLS, it returns connections of type *tls.Conn whose handshake is
// complete. It accepts nothing before the first call of Accept. Safe for concurrent use.
type Listener struct {
	cfg          Config
	inner        net.Listener
	rejectionLog rejectionLog
	certWatcher  certWatcher

	readyConns chan net.Conn
	// slots for handshakes that use the processor: of others, of known addresses
	handshakeCPUSemaphores [2]chan struct{}
	done                   chan struct{}
	closeDoneChan          func() // closes done
	acceptOnce             sync.Once
	wg                     sync.WaitGroup // goroutines of the listener; only added to under mu, while closed is false

	mu                   sync.Mutex // guards the fields below
	closed               bool
	pendingHandshakes    pendingHandshakes
	slots, reservedSlots connSlots
	anonymousSlots       connSlots
}

// New returns a listener for the connections that l accepts. The listener closes l.
func New(l net.Listener, c Config) *Listener {
	if c.MaxPendingHandshakes <= 0 {
		c.MaxPendingHandshakes = 1024
	}
	if c.HandshakeTimeout <= 0 {
		c.HandshakeTimeout = DefaultHandshakeTimeout
	}
	if c.CertExpiryGrace <= 0 {
		c.CertExpiryGrace = DefaultCertExpiryGrace
	}
	g := &Listener{
		cfg:          c,
		inner:        l,
		rejectionLog: rejectionLog{log: c.Logger, listenAddress: l.Addr().String()},
		readyConns:   make(chan net.Conn),
		done:         make(chan struct{}),
		pendingHandshakes: pendingHandshakes{
			maxPending:    c.MaxPendingHandshakes,
			queueByOrigin: map[clientOrigin]*handshakeQueue{},
			knownOrigins:  map[clientOrigin]bool{},
		},
		slots: connSlots{
			Limits:          c.ConnLimits,
			keyedByAddress:  c.TLS == nil,
			connsByIdentity: map[string]connSet{},
		},
		anonymousSlots: connSlots{
			Limits:          c.AnonymousConnLimits,
			keyedByAddress:  true,
			connsByIdentity: map[string]connSet{},
		},
		reservedSlots: connSlots{Limits: c.ReservedConnLimits, connsByIdentity: map[string]connSet{}},
	}
	g.closeDoneChan = sync.OnceFunc(func() { close(g.done) })
	// Requests on open connections must not wait behind a flood of handshakes. So handshakes leave
	// them a part of the processors.
	for i := range g.handshakeCPUSemaphores {
		g.handshakeCPUSemaphores[i] = make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/2))
	}
	g.certWatcher = certWatcher{expiryGracePeriod: c.CertExpiryGrace, conns: map[*watchedConn]bool{}}
	if c.TLS != nil {
		g.cfg.TLS = c.TLS.Clone() // http.Server changes the original
		g.certWatcher.verifyCert = g.cfg.TLS.VerifyConnection
	}
	return g
}

// Addr returns the address of the port.
func (g *Listener) Addr() net.Addr { return g.inner.Addr() }

// Accept returns the next connection that may stay.
func (g *Listener) Accept() (net.Conn, error) {
	g.acceptOnce.Do(func() { g.spawn(g.runAccept) })
	select {
	case c := <-g.readyConns:
		return c, nil
	case <-g.done:
		return nil, net.ErrClosed
	}
}

// spawn runs f in a goroutine that Close waits for. It returns false if the listener is closed.
func (g *Listener) spawn(f func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.wg.Go(f)
	}
	return !g.closed
}

func (g *Listener) runAccept() {
	defer g.closeDoneChan()
	retry := backoff.ExponentialBackOff{InitialInterval: 5 * time.Millisecond, MaxInterval: time.Second, Multiplier: 2}
	for {
		raw, err := g.inner.Accept()
		if err == nil {
			retry.Reset()
			g.beginHandshake(raw)
			continue
		}
		if errors.Is(err, net.ErrClosed) {
			return
		}
		g.rejectionLog.add(reasonAcceptFailed, "", err)
		select {
		case <-time.After(retry.NextBackOff()):
		case <-g.done:
			return
		}
	}
}

// beginHandshake begins the handshake of a new connection, and drops another one if there are too many.
func (g *Listener) beginHandshake(raw net.Conn) {
	c := &trackedConn{Conn: raw, listener: g, origin: g.originOf(raw)}
	g.mu.Lock()
	if g.closed {
		g.mu.Unlock()
		_ = raw.Close()
		return
	}
	dropped := g.pendingHandshakes.add(c)
	g.wg.Go(func() { g.serveConn(c) })
	g.mu.Unlock()
	if dropped != nil {
		g.rejectionLog.add(reasonTooManyHandshakes, dropped.origin.String(), nil)
		_ = dropped.Close()
	}
}

// serveConn completes the handshake of c, gives it a slot and hands it out.
func (g *Listener) serveConn(c *trackedConn) {
	changed := g.trustBundleChanged() // before the certificate is verified, so that no change is missed
	out, state, err := g.handshake(c)
	if err != nil {
		if !c.closed.Load() { // otherwise the listener has dropped it, and counted that
			g.rejectionLog.add(c.handshakeFailureReason(err), c.origin.String(), err)
		}
		_ = c.Close()
		return
	}
	pool, hasCert := &g.slots, len(state.PeerCertificates) > 0
	switch c.identity = c.origin.String(); {
	case g.cfg.TLS == nil:
	case !hasCert && g.cfg.AnonymousConnLimits.MaxConns > 0:
		pool = &g.anonymousSlots
	default:
		var reserved bool
		if c.identity, reserved, err = g.cfg.IdentifyClient(state); err != nil {
			g.rejectionLog.add(reasonIdentityDenied, c.origin.String(), err)
			_ = c.Close()
			return
		}
		if reserved {
			pool = &g.reservedSlots
		}
	}
	if !g.assignSlot(c, pool) {
		return
	}
	if hasCert {
		c.setCertWatch(g.watchCert(state, changed, func() { _ = c.Close() }))
	}
	select {
	case g.readyConns <- out:
	case <-g.done:
		_ = c.Close()
	}
}

// assignSlot gives c a slot among the open connections. It returns false if c is closed.
func (g *Listener) assignSlot(c *trackedConn, pool *connSlots) bool {
	c.markActive()
	g.mu.Lock()
	if c.isRemovedFromListener {
		g.mu.Unlock()
		return false
	}
	g.pendingHandshakes.remove(c)
	if c.slotPool = pool; pool == &g.reservedSlots {
		g.pendingHandshakes.markOriginKnown(c.origin)
	}
	out, ok := c.slotPool.acquire(c)
	g.mu.Unlock()
	if out != nil {
		why := reasonIdleEvicted
		if out.isServingRequest.Load() {
			why = reasonNoSlot
		}
		g.rejectionLog.add(why, out.identity, nil)
		_ = out.Close()
	}
	if !ok {
		g.rejectionLog.add(reasonNoSlot, c.identity, nil)
		_ = c.Close()
	}
	return ok
}

// handshake makes the handshake. Without TLS, there is none.
func (g *Listener) handshake(c *trackedConn) (net.Conn, tls.ConnectionState, error) {
	if g.cfg.TLS == nil {
		return c, tls.ConnectionState{}, nil
	}
	_ = c.Conn.SetDeadline(time.Now().Add(g.cfg.HandshakeTimeout))
	t := tls.Server(c, g.cfg.TLS)
	c.isHandshaking = true
	err := t.Handshake()
	c.isHandshaking = false
	c.releaseHandshakeCPU()
	if err != nil {
		return nil, tls.ConnectionState{}, err
	}
	_ = c.Conn.SetDeadline(time.Time{})
	return t, t.ConnectionState(), nil
}

// trustBundleChanged returns the channel that is closed when trust changes next.
func (g *Listener) trustBundleChanged() <-chan struct{} {
	if g.cfg.TrustBundleChanged == nil {
		return nil
	}
	return g.cfg.TrustBundleChanged()
}

// ConnState tells the listener which connections carry a request. Use it as the ConnState of an
// http.Server. Without it, a connection is idle when it receives nothing.
func (g *Listener) ConnState(nc net.Conn, s http.ConnState) {
	if c := unwrapConn(nc); c != nil {
		c.markActive()
		c.isServingRequest.Store(s == http.StateActive)
	}
}

// UnderlyingConn returns the connection as the listener below the listener has accepted it. nc is one that
// Accept has returned.
func UnderlyingConn(nc net.Conn) net.Conn {
	if c := unwrapConn(nc); c != nil {
		return c.Conn
	}
	return nc
}

// unwrapConn returns the connection of a listener that nc is, or that nc uses for TLS. It returns nil if there
// is none.
func unwrapConn(nc net.Conn) *trackedConn {
	if t, ok := nc.(interface{ NetConn() net.Conn }); ok { // a *tls.Conn, or one that is embedded
		nc = t.NetConn()
	}
	c, _ := nc.(*trackedConn)
	return c
}

// RecordRejection counts a connection that the caller of Accept refuses, and logs it like all others.
func (g *Listener) RecordRejection(clientID string, err error) {
	g.rejectionLog.add(reasonIdentityDenied, clientID, err)
}

// Close ends the port and all pending handshakes. Connections that Accept has returned stay
// open, but are no longer checked.
func (g *Listener) Close() error {
	g.mu.Lock()
	g.closed = true
	unfinished := g.pendingHandshakes.all()
	g.mu.Unlock()
	g.closeDoneChan()
	err := g.inner.Close()
	for _, c := range unfinished {
		_ = c.Close()
	}
	g.wg.Wait()
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}

// Stats are the current counters of a listener.
type Stats struct {
	PendingHandshakes, OpenConns int
	RejectedByReason             map[string]uint64 // since the start, by reason
}

// Stats returns the current counters.
func (g *Listener) Stats() Stats {
	g.mu.Lock()
	defer g.mu.Unlock()
	return Stats{
		g.pendingHandshakes.pendingCount,
		g.slots.openCount + g.reservedSlots.openCount + g.anonymousSlots.openCount,
		g.rejectionLog.counts(),
	}
}
