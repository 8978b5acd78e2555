package api

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/freeze"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Config holds the collaborators and the options of a Server.
type Config struct {
	Store *store.Store
	// TrustDomains give identities their roles. Connections of operators have reserved slots.
	TrustDomains secret.TrustDomains
	Logger       *slog.Logger
	// DrainState, if set, reports the progress of a drain. With isDraining, the server still responds, but closes each
	// connection after its response. With isClosed, it is in the state Draining.
	DrainState func() (isDraining, isClosed bool)
	// IsPeerRemoved, if set, reports whether this peer is no longer a member.
	IsPeerRemoved func() bool
	// FreezeDetector counts how often this process was paused. If it is nil, the server uses a new detector.
	FreezeDetector *freeze.ProcessFreezeDetector
	// TrustBundleChanged, if set, returns a channel that is closed when the trusted authorities change next.
	TrustBundleChanged func() <-chan struct{}
	// SharedAddressNetworks are networks in which one address stands for many clients.
	SharedAddressNetworks []netip.Prefix
}

// Server serves the mounted protocols on one listener. AddPort makes one for another listener.
type Server struct {
	cfg                 Config
	httpServer          *http.Server
	listener            atomic.Pointer[connlimit.Listener] // nil until Serve
	router              router
	portName            string // for the metrics
	matchesDecodedPaths bool
	addedPorts          []*Server

	connLimits         connlimit.Limits
	limiterByClass     [classCount]*concurrencyLimiter
	memoryBudget       *memoryBudget
	longRequests       *longRequestCanceler
	streamChunkTimeout time.Duration
	metrics            *requestMetrics
}

// Longest times for a client to send a request and to receive the response. Streams have their own limits.
var readTimeout, writeTimeout = 30 * time.Second, 60 * time.Second

// idleTimeout is the longest time that a connection may wait for its next request.
const idleTimeout = 2 * time.Minute

// Limits for open connections. SPIKE's SDK opens one per call and leaves it idle for 30 s, so an identity that has no
// slot left loses its longest idle connection. Operators have reserved slots.
var (
	connLimits             = connlimit.Limits{MaxConns: 3072, MaxConnsPerIdentity: 1024}
	reservedSlotConnLimits = connlimit.Limits{MaxConns: 1024, MaxConnsPerIdentity: 1024}
	anonymousConnLimits    = connlimit.Limits{MaxConns: 2048, MaxConnsPerIdentity: 1024}
)

// New returns a server without routes.
func New(cfg Config) *Server {
	if cfg.FreezeDetector == nil {
		cfg.FreezeDetector = freeze.New(nil)
	}
	if cfg.DrainState == nil {
		cfg.DrainState = func() (bool, bool) { return false, false }
	}
	if cfg.IsPeerRemoved == nil {
		cfg.IsPeerRemoved = func() bool { return false }
	}
	s := &Server{
		cfg:                cfg,
		portName:           "api",
		router:             router{byPattern: map[string][]*mountedRoute{}},
		connLimits:         connLimits,
		memoryBudget:       newMemoryBudget(totalBudgetBytes, perCallerBudgetBytes),
		longRequests:       newLongRequestCanceler(),
		streamChunkTimeout: streamChunkTimeout,
		metrics:            newRequestMetrics(),
	}
	for class, c := range admissionClasses {
		s.limiterByClass[class] = newConcurrencyLimiter(c.limits)
	}
	s.httpServer = &http.Server{
		Handler: s,
		// Handle "OPTIONS *" like other requests, so that it needs a valid identity.
		DisableGeneralOptionsHandler: true,
		// These limits keep slow clients from holding connections forever.
		ReadHeaderTimeout: 10 * time.Second,
		ReadTimeout:       readTimeout,
		WriteTimeout:      writeTimeout,
		IdleTimeout:       idleTimeout,
		MaxHeaderBytes:    16 << 10,
		HTTP2:             &http.HTTP2Config{MaxConcurrentStreams: 100},
		ErrorLog:          slog.NewLogLogger(cfg.Logger.With("from", "http").Handler(), slog.LevelDebug),
		ConnContext:       contextWithConnInfo,
	}
	return s
}

// AddPort returns a server without routes, for another listener. It shares the slots, the memory and the metrics of s,
// so that a caller gains nothing by using both. It drains and stops with s. Call AddPort before any Serve.
func (s *Server) AddPort(name string) *Server {
	port := New(s.cfg)
	port.portName, port.metrics = name, s.metrics
	port.limiterByClass, port.memoryBudget, port.longRequests = s.limiterByClass, s.memoryBudget, s.longRequests
	s.addedPorts = append(s.addedPorts, port)
	return port
}

// MatchDecodedPaths makes the server take "%2F" in a path for a slash. Call it before Serve.
func (s *Server) MatchDecodedPaths() { s.matchesDecodedPaths = true }

// allPorts returns s and the servers that AddPort has made.
func (s *Server) allPorts() []*Server { return slices.Concat([]*Server{s}, s.addedPorts) }

// Mount adds the routes of a protocol. Call it before Serve. It panics if two routes have the same pattern and method.
func (s *Server) Mount(p Protocol) {
	for _, route := range p.Routes {
		s.router.add(&mountedRoute{Route: route, protocol: &p})
		s.metrics.addRoute(route.MetricLabel)
	}
}

// Serve serves requests on listener until Shutdown. config must verify the certificate of each client that sends one.
func (s *Server) Serve(listener net.Listener, config *tls.Config) error {
	limited := connlimit.New(connInfoListener{listener, s.cfg.FreezeDetector}, connlimit.Config{
		TLS:                 config,
		IdentifyClient:      s.identifyConn,
		ConnLimits:          s.connLimits,
		ReservedConnLimits:  reservedSlotConnLimits,
		AnonymousConnLimits: anonymousConnLimits,
		HandshakeTimeout:    s.httpServer.ReadHeaderTimeout,
		MultiClientNetworks: s.cfg.SharedAddressNetworks,
		TrustBundleChanged:  s.cfg.TrustBundleChanged,
		Logger:              s.cfg.Logger,
	})
	s.listener.Store(limited)
	s.httpServer.TLSConfig, s.httpServer.ConnState = config, limited.ConnState
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go s.cfg.FreezeDetector.Run(ctx)
	if err := s.httpServer.Serve(limited); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// identifyConn returns the identity that a connection counts for.
func (s *Server) identifyConn(state tls.ConnectionState) (id string, isReserved bool, err error) {
	peer, err := identity.PeerID(state)
	if err != nil {
		return "", false, err
	}
	caller := s.cfg.TrustDomains.ParseCaller(peer.TrustDomain().Name(), peer.Path())
	return caller.ID, caller.Role.IsOperator(), nil
}

// Shutdown ends all watches at once, and waits for other requests until ctx ends.
func (s *Server) Shutdown(ctx context.Context) error {
	s.longRequests.close()
	var errs []error
	for _, port := range s.allPorts() {
		errs = append(errs, port.httpServer.Shutdown(ctx), port.httpServer.Close())
	}
	return errors.Join(errs...)
}
