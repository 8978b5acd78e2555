// Package mux has the one TCP port of a peer, and all its connections to other peers.
//
// Each connection begins with a handshake for mutual TLS 1.3. The certificate has the peer's id.
// ALPN decides whether the connection carries Raft, gRPC calls or the short queries of package readindex.
// Raft's connections also begin with a hello that has the cluster's identity.
//
// The package assumes that TLSProvider proves ids, and that the MemberDirectory knows the members and their
// addresses. It guarantees that a connection leads to the requested peer, and that it ends when that
// peer is no longer trusted. A connection for Raft carries bytes only while the other side is a
// member. Each call and each query is checked by its receiver. An address is only a place to look for a peer, and a
// wrong address does no harm. Package connlimit keeps unknown clients from using up the port.
package mux

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
	"github.com/spike-ha/spike-ha/internal/connlimit"
)

// Protocols of the peer port. ALPN selects one for each connection.
const (
	alpnRaft      = "spike-raft/1"
	alpnRPC       = "h2"
	alpnReadIndex = "spike-ask/1"
)

const (
	// MaxPeerIDLen is the largest length of an id.
	MaxPeerIDLen = 64

	helloTimeout = 5 * time.Second
)

// connLimits are the limits for accepted connections. A peer needs about five.
var connLimits = connlimit.Limits{MaxConns: 512, MaxConnsPerIdentity: 64}

// PeerTLSProvider provides the mutual TLS of the peer port. The port clones the configurations, and sets
// their protocols, tickets and minimum version. They must not use GetConfigForClient.
type PeerTLSProvider interface {
	// ServerTLS returns a configuration that accepts only peers of the trusted domain, and requires
	// their certificates.
	ServerTLS() *tls.Config
	// ClientTLS returns a configuration that accepts only the peer id.
	ClientTLS(id string) *tls.Config
	// PeerID returns the id from the verified chain of a connection.
	PeerID(tls.ConnectionState) (id string, err error)
	// Changed returns a channel that is closed when the trusted authorities change next.
	Changed() <-chan struct{}
}

// MemberDirectory knows this peer's cluster and its members. Many goroutines call its methods. They must
// not wait for the port.
type MemberDirectory interface {
	// Identity returns the id and the incarnation of this peer's cluster. ok is true once they are
	// final.
	Identity() (cluster [16]byte, incarnation uint64, ok bool)
	// IsRaftRunning reports whether this peer can exchange Raft's messages.
	IsRaftRunning() bool
	// IsMember reports whether the peer id is a member now.
	IsMember(id string) bool
	// Addresses returns the addresses to try for the peer id, the likeliest first.
	Addresses(id string) []string
	// RecordAddress records the address at which the peer id was found.
	RecordAddress(id, address string)
}

// Config has the settings of a port.
type Config struct {
	ID          string       // id of this peer
	Listener    net.Listener // the port closes it
	TLSProvider PeerTLSProvider
	Logger      *slog.Logger
	DialTCP     func(ctx context.Context, network, address string) (net.Conn, error)

	DialTimeout time.Duration // limit for connecting to a peer
	// Age at which a connection is replaced, so that rotated certificates take effect.
	MaxConnAge     time.Duration
	TCPUserTimeout time.Duration // age of unacknowledged data that ends a connection
}

// Mux accepts and dials the connections of one peer. Safe for concurrent use.
type Mux struct {
	Config
	directory MemberDirectory
	dialCtx   context.Context // ends Raft's dials

	raftListener, rpcListener *chanListener
	grpcServer                *grpc.Server // nil until Serve
	grpcClients               grpcClients
	queryClient               *readindex.Client
	handleQuery               func(from string, q readindex.Query) readindex.Response

	connLimiter *connlimit.Listener

	mu     sync.Mutex // guards the fields below
	conns  map[*Conn]struct{}
	closed bool
	wg     sync.WaitGroup
}

// New returns a port that dials. It accepts nothing before Serve. Raft's dials end with ctx.
func New(ctx context.Context, c Config, d MemberDirectory) *Mux {
	p := &Mux{
		Config: c, directory: d, dialCtx: ctx,
		raftListener: newChanListener(c.ID), rpcListener: newChanListener(c.ID),
		grpcClients: grpcClients{conns: make(map[grpcClientCacheKey]*grpc.ClientConn)},
		conns:       make(map[*Conn]struct{}),
	}
	p.queryClient = readindex.NewClient(func(ctx context.Context, id string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, p.DialTimeout)
		defer cancel()
		return asNetConn(p.dial(ctx, id, alpnReadIndex))
	})
	p.connLimiter = connlimit.New(userTimeoutListener{c.Listener, c.TCPUserTimeout}, connlimit.Config{
		TLS:                hardenTLS(c.TLSProvider.ServerTLS(), alpnRaft, alpnRPC, alpnReadIndex),
		IdentifyClient:     p.identifyPeer,
		ConnLimits:         connLimits,
		ReservedConnLimits: connLimits,
		TrustBundleChanged: c.TLSProvider.Changed,
		Logger:             c.Logger,
	})
	return p
}

// userTimeoutListener limits the age of unacknowledged data on the connections that it accepts.
type userTimeoutListener struct {
	net.Listener
	timeout time.Duration
}

func (l userTimeoutListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err == nil {
		setTCPUserTimeout(c, l.timeout)
	}
	return c, err
}

// identifyPeer returns the peer that has opened a connection. It refuses unknown protocols, and Raft
// from peers that are not members. Members have the reserved slots, so others cannot keep them out.
func (p *Mux) identifyPeer(state tls.ConnectionState) (id string, useReservedSlot bool, err error) {
	id, err = p.TLSProvider.PeerID(state)
	if err != nil {
		return "", false, fmt.Errorf("%w: %w", ErrWrongPeer, err)
	}
	proto := state.NegotiatedProtocol
	if proto != alpnRaft && proto != alpnRPC && proto != alpnReadIndex {
		return "", false, fmt.Errorf("peer %s negotiated an unsupported protocol", id)
	}
	member := p.directory.IsMember(id)
	if !member && proto == alpnRaft {
		return "", false, fmt.Errorf("%w; if the members were replaced while this peer was down, start it with "+
			"--join and the members that 'spikectl cluster members' shows", notMemberError(id))
	}
	return id, member, nil
}

func notMemberError(id string) error {
	return fmt.Errorf("%w: %q is not a member of this Raft cluster", ErrWrongPeer, id)
}

// CloseNonMemberConns closes Raft's connections with peers that are no longer members. Such a connection carries
// nothing in any case, but an idle one would stay open.
func (p *Mux) CloseNonMemberConns() {
	for _, c := range p.openConns() {
		_ = c.closeIfNotMember()
	}
}

// openConns returns the open connections.
func (p *Mux) openConns() []*Conn {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Keys(p.conns))
}

func (p *Mux) runAccept() {
	for {
		c, err := p.connLimiter.Accept()
		if err != nil {
			return
		}
		p.wg.Go(func() { p.dispatchConn(c.(*tls.Conn)) })
	}
}

// dispatchConn hands an accepted connection to Raft or to gRPC, or answers its queries.
func (p *Mux) dispatchConn(t *tls.Conn) {
	id, err := p.TLSProvider.PeerID(t.ConnectionState())
	if err != nil {
		_ = t.NetConn().Close()
		return
	}
	c, err := p.trackConn(t, id, true)
	if err != nil {
		return
	}
	to := p.rpcListener
	switch t.ConnectionState().NegotiatedProtocol {
	case alpnReadIndex:
		readindex.Serve(c, func(q readindex.Query) readindex.Response { return p.handleQuery(id, q) })
		return
	case alpnRaft:
		_ = c.SetDeadline(time.Now().Add(helloTimeout))
		if err := p.acceptHello(c); err != nil {
			p.connLimiter.RecordRejection(id, err)
			_ = c.Close()
			return
		}
		_ = c.SetDeadline(time.Time{})
		to = p.raftListener
	}
	if !to.put(c) {
		_ = c.Close()
	}
}

// hardenTLS sets the options that TLSProvider must not choose. It disables session tickets, because a
// resumed session could outlive the certificate with which it began.
func hardenTLS(c *tls.Config, alpn ...string) *tls.Config {
	c = c.Clone()
	c.MinVersion = tls.VersionTLS13
	c.NextProtos = alpn
	c.SessionTicketsDisabled = true
	c.ClientSessionCache = nil
	return c
}

// ConnStats returns the figures of the accepted connections.
func (p *Mux) ConnStats() connlimit.Stats { return p.connLimiter.Stats() }

// Close ends the calls and then all connections. It waits for the port's goroutines.
func (p *Mux) Close() {
	if p.grpcServer != nil {
		p.grpcServer.Stop()
	}
	p.grpcClients.close()
	p.queryClient.Close()
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	_ = p.connLimiter.Close()
	_ = p.raftListener.Close()
	_ = p.rpcListener.Close()
	for _, c := range p.openConns() {
		_ = c.Close()
	}
	p.wg.Wait()
}

// chanListener is a net.Listener that gets its connections from the port.
type chanListener struct {
	addr net.Addr
	ch   chan net.Conn
	done chan struct{}
	once sync.Once
}

func newChanListener(id string) *chanListener {
	return &chanListener{addr: peerIDAddr(id), ch: make(chan net.Conn), done: make(chan struct{})}
}

func (h *chanListener) put(c net.Conn) bool {
	select {
	case h.ch <- c:
		return true
	case <-h.done:
		return false
	}
}

func (h *chanListener) Accept() (net.Conn, error) {
	select {
	case c := <-h.ch:
		return c, nil
	case <-h.done:
		return nil, net.ErrClosed
	}
}

func (h *chanListener) Addr() net.Addr { return h.addr }

func (h *chanListener) Close() error {
	h.once.Do(func() { close(h.done) })
	return nil
}

type peerIDAddr string

func (peerIDAddr) Network() string  { return "peer" }
func (a peerIDAddr) String() string { return string(a) }
