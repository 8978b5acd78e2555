package mux

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
)

// MaxMessageBytes is the largest size of a call's message, in bytes.
const MaxMessageBytes = 8 << 20

// Serve accepts connections until Close. check sees each call of another peer first, and service
// answers it when check permits. answer answers the queries of other peers.
func (p *Mux) Serve(
	service peerpb.PeerServer,
	interceptor grpc.UnaryServerInterceptor,
	handleQuery func(from string, q readindex.Query) readindex.Response,
) {
	p.handleQuery = handleQuery
	p.grpcServer = grpc.NewServer(
		grpc.Creds(postHandshakeCredentials{}),
		grpc.MaxRecvMsgSize(MaxMessageBytes),
		grpc.MaxSendMsgSize(MaxMessageBytes),
		grpc.MaxConcurrentStreams(256),
		grpc.MaxHeaderListSize(16<<10),
		grpc.ConnectionTimeout(helloTimeout),
		grpc.WaitForHandlers(true),
		grpc.UnaryInterceptor(interceptor),
		grpc.KeepaliveParams(keepalive.ServerParameters{
			MaxConnectionAge:      p.MaxConnAge, // gRPC adds a random variation
			MaxConnectionAgeGrace: time.Minute,
		}),
	)
	peerpb.RegisterPeerServer(p.grpcServer, service)
	p.wg.Go(p.runAccept)
	p.wg.Go(func() { _ = p.grpcServer.Serve(p.rpcListener) })
}

// CallerID returns the id of the calling peer, as its certificate has it.
func CallerID(ctx context.Context) (string, error) {
	if p, ok := peer.FromContext(ctx); ok {
		if a, ok := p.AuthInfo.(peerAuthInfo); ok {
			return a.peerID, nil
		}
	}
	return "", status.Error(codes.Unauthenticated, "the connection has no peer identity from a TLS handshake")
}

// Query sends the peer id a short query. ctx must have a deadline.
func (p *Mux) Query(ctx context.Context, id string, q readindex.Query) (readindex.Response, error) {
	return p.queryClient.Query(ctx, id, q)
}

// grpcClients holds two gRPC connections per peer. One is for short queries. The other is for
// messages that may be large, so that they do not delay a query. Safe for concurrent use.
type grpcClients struct {
	mu     sync.Mutex // guards the fields below
	conns  map[grpcClientCacheKey]*grpc.ClientConn
	closed bool
}

type grpcClientCacheKey struct {
	peerID string
	isBulk bool
}

// ControlConn returns the connection for short queries to the peer id. It dials at the first call.
func (p *Mux) ControlConn(id string) (*grpc.ClientConn, error) {
	return p.grpcClient(grpcClientCacheKey{peerID: id})
}

func (p *Mux) grpcClient(key grpcClientCacheKey) (*grpc.ClientConn, error) {
	p.grpcClients.mu.Lock()
	defer p.grpcClients.mu.Unlock()
	if p.grpcClients.closed {
		return nil, ErrStopped
	}
	if c := p.grpcClients.conns[key]; c != nil {
		return c, nil
	}
	if len(p.directory.Addresses(key.peerID)) == 0 {
		return nil, fmt.Errorf("%w: %q", ErrUnknownPeer, key.peerID)
	}
	c, err := p.newGRPCClient(key.peerID, func(ctx context.Context) (*Conn, error) {
		return p.dial(ctx, key.peerID, alpnRPC)
	})
	if err != nil {
		return nil, err
	}
	p.grpcClients.conns[key] = c
	return c, nil
}

// ControlConnAt returns a connection to the peer id at the address. The caller must close it.
func (p *Mux) ControlConnAt(id, address string) (*grpc.ClientConn, error) {
	return p.newGRPCClient(id, func(ctx context.Context) (*Conn, error) { return p.dialAt(ctx, id, address, alpnRPC) })
}

// newGRPCClient returns a connection that dials at the first call.
func (p *Mux) newGRPCClient(id string, dial func(context.Context) (*Conn, error)) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+id,
		grpc.WithTransportCredentials(postHandshakeCredentials{}),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, p.DialTimeout)
			defer cancel()
			return asNetConn(dial(ctx))
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxMessageBytes), grpc.MaxCallSendMsgSize(MaxMessageBytes)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{
				BaseDelay:  20 * time.Millisecond,
				Multiplier: 1.6,
				Jitter:     0.2,
				MaxDelay:   500 * time.Millisecond,
			},
			MinConnectTimeout: p.DialTimeout,
		}),
		grpc.WithIdleTimeout(0),
		grpc.WithNoProxy(),
		grpc.WithDisableRetry(), // a retry would propose the same command twice
		grpc.WithDisableServiceConfig(),
	)
}

// BulkConn returns the connection for large messages, once it is established. An error means that
// nothing was sent.
func (p *Mux) BulkConn(ctx context.Context, id string) (*grpc.ClientConn, error) {
	c, err := p.grpcClient(grpcClientCacheKey{id, true})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, p.DialTimeout)
	defer cancel()
	for {
		s := c.GetState()
		if s == connectivity.Ready {
			return c, nil
		}
		if s == connectivity.Shutdown {
			return nil, ErrStopped
		}
		if s == connectivity.Idle {
			c.Connect()
		}
		if !c.WaitForStateChange(ctx, s) {
			return nil, errors.New("failed to connect to the peer")
		}
	}
}

func (c *grpcClients) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	for _, conn := range c.conns {
		_ = conn.Close()
	}
}

// postHandshakeCredentials tells gRPC which peer a connection leads to. The port has done the handshake already.
type postHandshakeCredentials struct{}

type peerAuthInfo struct {
	credentials.CommonAuthInfo
	peerID string
}

func (peerAuthInfo) AuthType() string { return "spike-peer" }

func (postHandshakeCredentials) authInfo(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	p, ok := c.(*Conn)
	if !ok {
		return nil, nil, ErrWrongPeer
	}
	return p, peerAuthInfo{credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}, p.peerID}, nil
}

func (s postHandshakeCredentials) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return s.authInfo(c)
}

func (s postHandshakeCredentials) ClientHandshake(
	_ context.Context, _ string, c net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return s.authInfo(c)
}

func (postHandshakeCredentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}
func (s postHandshakeCredentials) Clone() credentials.TransportCredentials { return s }
func (postHandshakeCredentials) OverrideServerName(string) error           { return nil }
