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

// MaxMessage is the largest size of a call's message, in bytes.
const MaxMessage = 8 << 20

// Serve accepts connections until Close. check sees each call of another peer first, and service
// answers it when check permits. answer answers the questions of other peers.
func (p *Port) Serve(service peerpb.PeerServer, check grpc.UnaryServerInterceptor, answer func(from string, q readindex.Question) readindex.Answer) {
	p.answer = answer
	p.server = grpc.NewServer(
		grpc.Creds(shaken{}),
		grpc.MaxRecvMsgSize(MaxMessage),
		grpc.MaxSendMsgSize(MaxMessage),
		grpc.MaxConcurrentStreams(256),
		grpc.MaxHeaderListSize(16<<10),
		grpc.ConnectionTimeout(helloTimeout),
		grpc.WaitForHandlers(true),
		grpc.UnaryInterceptor(check),
		grpc.KeepaliveParams(keepalive.ServerParameters{
			MaxConnectionAge:      p.ConnAge, // gRPC adds a random variation
			MaxConnectionAgeGrace: time.Minute,
		}),
	)
	peerpb.RegisterPeerServer(p.server, service)
	p.wg.Go(p.accept)
	p.wg.Go(func() { _ = p.server.Serve(p.rpc) })
}

// Caller returns the id of the calling peer, as its certificate has it.
func Caller(ctx context.Context) (string, error) {
	if p, ok := peer.FromContext(ctx); ok {
		if a, ok := p.AuthInfo.(peerAuth); ok {
			return a.id, nil
		}
	}
	return "", status.Error(codes.Unauthenticated, "no peer identity")
}

// Question asks the peer id a short question. ctx must have a deadline.
func (p *Port) Question(ctx context.Context, id string, q readindex.Question) (readindex.Answer, error) {
	return p.asker.Ask(ctx, id, q)
}

// clients holds two gRPC connections per peer. One is for short questions. The other is for
// messages that may be large, so that they do not delay a question. Safe for concurrent use.
type clients struct {
	mu     sync.Mutex // guards the fields below
	conns  map[clientKey]*grpc.ClientConn
	closed bool
}

type clientKey struct {
	id    string
	large bool
}

// Ask returns the connection for short questions to the peer id. It dials at the first call.
func (p *Port) Ask(id string) (*grpc.ClientConn, error) { return p.client(clientKey{id: id}) }

func (p *Port) client(key clientKey) (*grpc.ClientConn, error) {
	p.clients.mu.Lock()
	defer p.clients.mu.Unlock()
	if p.clients.closed {
		return nil, ErrStopped
	}
	if c := p.clients.conns[key]; c != nil {
		return c, nil
	}
	if len(p.directory.Places(key.id)) == 0 {
		return nil, fmt.Errorf("%w: %q", ErrUnknownPeer, key.id)
	}
	c, err := p.connect(key.id, func(ctx context.Context) (*Conn, error) { return p.dial(ctx, key.id, alpnRPC) })
	if err != nil {
		return nil, err
	}
	p.clients.conns[key] = c
	return c, nil
}

// AskAt returns a connection to the peer id at the address. The caller must close it.
func (p *Port) AskAt(id, address string) (*grpc.ClientConn, error) {
	return p.connect(id, func(ctx context.Context) (*Conn, error) { return p.dialAt(ctx, id, address, alpnRPC) })
}

// connect returns a connection that dials at the first call.
func (p *Port) connect(id string, dial func(context.Context) (*Conn, error)) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+id,
		grpc.WithTransportCredentials(shaken{}),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, p.DialTimeout)
			defer cancel()
			return asConn(dial(ctx))
		}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxMessage), grpc.MaxCallSendMsgSize(MaxMessage)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 500 * time.Millisecond},
			MinConnectTimeout: p.DialTimeout,
		}),
		grpc.WithIdleTimeout(0),
		grpc.WithNoProxy(),
		grpc.WithDisableRetry(), // a retry would propose the same command twice
		grpc.WithDisableServiceConfig(),
	)
}

// Ready returns the connection for large messages, once it is established. An error means that
// nothing was sent.
func (p *Port) Ready(ctx context.Context, id string) (*grpc.ClientConn, error) {
	c, err := p.client(clientKey{id, true})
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
			return nil, errors.New("cannot connect")
		}
	}
}

func (c *clients) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.closed = true
	for _, conn := range c.conns {
		_ = conn.Close()
	}
}

// shaken tells gRPC which peer a connection leads to. The port has done the handshake already.
type shaken struct{}

type peerAuth struct {
	credentials.CommonAuthInfo
	id string
}

func (peerAuth) AuthType() string { return "spike-peer" }

func (shaken) auth(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	p, ok := c.(*Conn)
	if !ok {
		return nil, nil, ErrWrongPeer
	}
	return p, peerAuth{credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}, p.id}, nil
}

func (s shaken) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) { return s.auth(c) }
func (s shaken) ClientHandshake(_ context.Context, _ string, c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return s.auth(c)
}
func (shaken) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}
func (s shaken) Clone() credentials.TransportCredentials { return s }
func (shaken) OverrideServerName(string) error           { return nil }
