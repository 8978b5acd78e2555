// Package s3api serves S3 over TLS.
//
// The library versitygw parses requests, checks signatures (SigV4) and writes responses. The methods of
// handler are its backend. The library's own authorization and locks are off: it locks owners out of
// their buckets, and checks locks outside of the transaction.
//
// The package assumes that any client can reach its port. It guarantees:
//
//   - An operation gets its bucket only from an authorize method, which decides and records first.
//   - No body beyond 32 KiB is read before its signature and a right of its caller were checked.
//   - A transfer ends when its right is revoked, or when its client is too slow.
//   - An object is visible after its whole body was checked, or never.
//   - After SlowDown nothing has changed. After InternalError the change may have happened.
//   - A refusal reaches a client that is still sending its body. The client has 30 s to end or to
//     read. It has less if the gateway stops, or needs the slot of the connection.
//   - What is not implemented is answered with 501, and never ignored.
package s3api

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"reflect"
	"sync/atomic"
	"time"

	"github.com/gofiber/fiber/v3"
	"github.com/gofiber/fiber/v3/middleware/recover"
	"github.com/valyala/fasthttp"
	"github.com/versity/versitygw/backend"
	"github.com/versity/versitygw/s3api"
	"github.com/versity/versitygw/s3api/middlewares"

	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/spool"
	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/metrics"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// CallerLookup knows callers: see package nexuscache.
type CallerLookup interface {
	LookupCaller(key, token string, now time.Time) (c authz.Caller, secret string, err error)
}

// Config has the settings of a Server.
type Config struct {
	ListenAddress   string   // host:port
	CertificateFile string   // certificate of the server, in PEM
	KeyFile         string   // its private key, in PEM
	Region          string   // region that clients must sign for; any region if empty
	HostNames       []string // host names of the gateway; those of the certificate if empty
	Callers         CallerLookup
	Catalog         *catalog.Catalog
	Blobs           *blob.Store
	Spool           *spool.Pool // holds forms and documents while they arrive
	IsRehearsal     bool        // whether every change is refused, and bucket policies allow nothing
	Auditor         *authz.Auditor
	Log             *slog.Logger
}

const (
	maxConnections = 2048
	// shutdownTimeout is the time that requests in flight get when the gateway stops.
	shutdownTimeout = 10 * time.Second
)

// handler is the backend of the library.
type handler struct {
	backend.BackendUnsupported
	Config
	// ctx is for all work. The library's own is used again for the next request of the connection.
	ctx         context.Context
	connLimiter *connlimit.Listener
}

// Server is the port for S3 clients.
type Server struct {
	handler        *handler
	cancelRequests context.CancelFunc // ends the work of all requests
	httpServer     *fasthttp.Server
	certificate    atomic.Pointer[tls.Certificate]
	hostNames      atomic.Pointer[[]string] // see gatewayHostNames
	versityRouter  *s3api.S3ApiRouter
	// user that the library wants; its secret never leaves this process
	placeholderRootUser    middlewares.RootUserConfig
	signingKeys            signingKeyProvider
	xmlBodyBudget          *spool.Budget    // memory of the documents that the library has parsed
	responsesByStatusClass [6]atomic.Uint64 // by the first digit of the status
}

// Listen opens the port. The caller must call Close in the end.
func Listen(c Config) (*Server, error) {
	o := &handler{Config: c}
	s := &Server{
		handler:             o,
		placeholderRootUser: middlewares.RootUserConfig{Access: rand.Text(), Secret: rand.Text()},
		signingKeys:         signingKeyProvider{callerLookup: c.Callers},
		xmlBodyBudget:       spool.NewBudget(xmlBodyMemoryBudget),
	}
	if err := s.loadCertificate(); err != nil {
		return nil, err
	}
	library, err := s3api.New(o, s.placeholderRootUser, defaultRegion, s.signingKeys, nil, nil, nil, nil,
		s3api.WithKeepAlive(),
		s3api.WithConcurrencyLimiter(2*maxConnections, 2*maxConnections)) // the connection limiter's limit comes first
	if err != nil {
		return nil, err
	}
	l, err := net.Listen("tcp", c.ListenAddress)
	if err != nil {
		return nil, fmt.Errorf("--listen: %w", err)
	}
	o.connLimiter = connlimit.New(limitedConnListener{l}, connlimit.Config{
		ConnLimits: connlimit.Limits{MaxConns: maxConnections, MaxConnsPerIdentity: maxConnections},
		Logger:     c.Log,
	})
	o.ctx, s.cancelRequests = context.WithCancel(context.Background())
	s.httpServer = s.newHTTPServer(library)
	s.httpServer.ReadTimeout, s.httpServer.IdleTimeout = clientIdleTimeout, 5*time.Minute
	s.httpServer.DisablePreParseMultipartForm = true // it would read megabytes before limitAndAudit sees the request
	s.httpServer.ConnState = func(c net.Conn, state fasthttp.ConnState) {
		if state == fasthttp.StateIdle {
			c.(*lingeringTLSConn).responseWritten.Store(false)
			o.connLimiter.ConnState(c, http.StateIdle)
		}
	}
	return s, nil
}

// newHTTPServer returns a server with the library's routes. The library has no option for a listener, for time limits,
// or for a step directly before its routes. So its router gets a new application, through a private field.
func (s *Server) newHTTPServer(library *s3api.S3ApiServer) *fasthttp.Server {
	s.versityRouter = library.Router
	field := reflect.ValueOf(s.versityRouter).Elem().FieldByName("app")
	routerApp := reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Interface().(**fiber.App)
	config := (*routerApp).Config()
	handleOtherError := config.ErrorHandler
	config.ErrorHandler = func(ctx fiber.Ctx, err error) error {
		if errors.Is(err, fiber.ErrRequestTimeout) { // in the head, or in the first bytes of the body
			return writeError(ctx, errRequestTimeout)
		}
		return handleOtherError(ctx, err)
	}
	app := fiber.New(config)
	app.Use(recover.New(), middlewares.DrainRequestBody(), middlewares.RequestIDs(),
		middlewares.SetDefaultValues(s.placeholderRootUser, defaultRegion), s.limitAndAudit)
	app.Post("/:bucket", s.servePostFormUpload)
	app.Use("/:bucket", s.handler.serveCustomRoutes)
	*routerApp = app
	s.versityRouter.Init()
	app.Handler() // prepares the routes
	return app.Server()
}

func (s *Server) loadCertificate() error {
	certificate, err := tls.LoadX509KeyPair(s.handler.CertificateFile, s.handler.KeyFile)
	if err != nil {
		return fmt.Errorf("failed to load --tls-cert and --tls-key: %w", err)
	}
	s.certificate.Store(&certificate)
	s.hostNames.Store(new(gatewayHostNames(s.handler.HostNames, certificate.Leaf)))
	return nil
}

// Address returns the address of the port.
func (s *Server) Address() string { return s.handler.connLimiter.Addr().String() }

// Serve serves until ctx ends, and then waits for requests in flight.
func (s *Server) Serve(ctx context.Context) error {
	defer s.Close()
	running, fail := context.WithCancelCause(ctx)
	config := &tls.Config{
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return s.certificate.Load(), nil },
	}
	go func() {
		if err := s.httpServer.Serve(tlsListener{s.handler.connLimiter, config, ctx}); err != nil &&
			s.handler.ctx.Err() == nil {
			fail(err)
		}
	}()
	for wait.Sleep(running, time.Minute) {
		if err := s.loadCertificate(); err != nil {
			s.handler.Log.Warn("failed to reload the TLS certificate; the previous one stays in use", "error", err)
		}
	}
	if ctx.Err() == nil {
		return context.Cause(running)
	}
	wait, cancel := context.WithTimeout(s.handler.ctx, shutdownTimeout)
	defer cancel()
	if err := s.httpServer.ShutdownWithContext(wait); err != nil {
		s.handler.Log.Warn("shutdown timed out; some S3 requests were aborted", "error", err)
	}
	return nil
}

// Close closes the port, and makes requests in flight fail.
func (s *Server) Close() {
	s.cancelRequests()
	s.handler.connLimiter.Close()
}

// CollectMetrics sends the metrics of the port.
func (s *Server) CollectMetrics(sink metrics.Sink) {
	sink.ConnStats("s3", s.handler.connLimiter.Stats())
	for digit := 2; digit < len(s.responsesByStatusClass); digit++ {
		sink.Counter("spike_gateway_answers_total", "Responses to S3 requests, by status class.",
			s.responsesByStatusClass[digit].Load(), "status", fmt.Sprint(digit, "xx"))
	}
}
