package api

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"encoding/hex"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/admin"
	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/freeze"
	"github.com/spike-ha/spike-ha/internal/httpd"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Config holds the collaborators and the options of a Server.
type Config struct {
	Store   *store.Store
	Admin   *admin.Service
	Domains secret.TrustDomains
	Logger  *slog.Logger
	// BodyLimit is the largest request body in bytes. 0 means DefaultBodyLimit.
	BodyLimit int64
	// Health returns the state of this peer.
	Health func() types.Health
	// Draining, if set, reports the progress of a drain. With leaving, the server still answers,
	// but closes each connection after its answer. With closed, it refuses all requests except
	// those for the routes of operators.
	Draining func() (leaving, closed bool)
	// Still counts how often this process was frozen. If it is nil, the server uses a new counter.
	Still *freeze.Detector
	// Removed, if set, reports whether this peer is no longer a member. The server then answers
	// only health and status.
	Removed func() bool
	// Changed, if set, returns a channel that is closed when the trusted authorities change next.
	Changed func() <-chan struct{}
	// Shared are networks in which one address stands for many clients.
	Shared []netip.Prefix
}

// Server answers the requests of clients and operators; see Handler and Serve.
type Server struct {
	cfg                 Config
	http                *httpd.Server
	gate                atomic.Pointer[connlimit.Listener] // nil until Serve
	places, reserved    connlimit.Limits                   // for connections
	requests, operators *admission
	traffic             *traffic
	watches             *watches
	streams             *admission
	streamTimeout       time.Duration
	figures             figures
}

// New returns a server.
func New(cfg Config) *Server {
	if cfg.BodyLimit <= 0 {
		cfg.BodyLimit = DefaultBodyLimit
	}
	if cfg.Still == nil {
		cfg.Still = freeze.New(nil)
	}
	s := &Server{cfg: cfg, places: connections, reserved: reservedConnections,
		traffic: newTraffic(trafficAll, trafficEach), requests: newAdmission(requestLimits), operators: newAdmission(operatorLimits), watches: newWatches(watchLimits), streams: newAdmission(streamLimits), streamTimeout: streamTimeout}
	s.http = httpd.New(&http.Server{
		Handler: s.Handler(),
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
		ConnContext: func(ctx context.Context, c net.Conn) context.Context {
			if a, ok := connlimit.UnderlyingConn(c).(*arrival); ok {
				ctx = context.WithValue(ctx, opened{}, a.opening)
			}
			return ctx
		},
	}, usualRequests, usualHeaders)
	return s
}

// usualRequests and usualHeaders are what httpd.Server handles itself: short requests, and the health,
// which our client asks for before its first change. Streams, watches, and what operators do is for
// net/http.
var (
	usualRequests = []string{
		"POST " + types.RouteSecretGet, "POST " + types.RouteSecretPut, "POST " + types.RouteSecretTransact,
		"POST " + types.RouteSecretList, "POST " + types.RouteSecretDelete, "POST " + types.RouteSecretUndelete,
		"POST " + types.RouteSecretDestroy, "POST " + types.RouteSecretPurge,
		"POST " + types.RouteSecretMetadata, "POST " + types.RouteMetadataPut,
		"POST " + types.RoutePolicyGet, "POST " + types.RoutePolicyPut, "POST " + types.RoutePolicyDelete,
		"POST " + types.RoutePolicyList, "POST " + types.RoutePolicyCheck,
		"POST " + types.RouteQuotaPut, "POST " + types.RouteQuotaDelete, "POST " + types.RouteQuotaList,
		"POST " + types.SpikeRouteSecrets, "POST " + types.SpikeRouteSecrets + "?action=get", "POST " + types.SpikeRouteSecrets + "?action=list",
		"POST " + types.SpikeRouteSecrets + "?action=delete", "POST " + types.SpikeRouteSecrets + "?action=undelete",
		"POST " + types.SpikeRouteMetadata + "?action=get", "POST " + types.SpikeRouteEncrypt, "POST " + types.SpikeRouteDecrypt,
		"GET " + types.RouteHealth,
	}
	usualHeaders = []string{types.HeaderTimeout, types.HeaderWriteID, types.HeaderIdempotencyKey, types.HeaderIndex,
		types.HeaderConsistency, types.HeaderIndexToken}
)

// Longest times for a client to send a request and to receive the answer. Streams have their
// own limits.
var readTimeout, writeTimeout = 30 * time.Second, 60 * time.Second

// idleTimeout is the longest time that a connection may wait for its next request.
const idleTimeout = 2 * time.Minute

// opened is the context key for the opening of a request's connection.
type opened struct{}

// opening holds when a connection was opened, and how often this process had been frozen until
// then.
type opening struct {
	at         time.Time
	standstill uint64
}

// arrivals notes the opening of each connection before its handshake. Afterwards would be too late:
// the client may send a request before the server has completed the handshake.
type arrivals struct {
	net.Listener
	still *freeze.Detector
}

type arrival struct {
	net.Conn
	opening
}

func (l arrivals) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &arrival{c, opening{time.Now(), l.still.Count()}}, nil
}

// outdated reports whether this process was frozen since r's connection was opened. Then r may
// have been sent before the freeze. Its client may have given up since and had the answer from
// another peer, so r must not be carried out. A request on a newer connection is new, because
// clients send requests only after the handshake.
func (s *Server) outdated(r *http.Request) bool {
	o, ok := r.Context().Value(opened{}).(opening)
	return ok && o.standstill != s.cfg.Still.Count()
}

// aging reports whether the SVID of r's connection ends soon. The answer then asks the client
// to connect again. A request can still meet an ended SVID, if the connection was idle all that time.
//
// "Soon" means within a quarter of the life that the SVID had left when the connection was
// opened. But it is never more than the idle timeout plus 30 s.
func aging(r *http.Request, now time.Time) bool {
	o, ok := r.Context().Value(opened{}).(opening)
	if !ok || r.TLS == nil || len(r.TLS.PeerCertificates) == 0 {
		return false
	}
	end := r.TLS.PeerCertificates[0].NotAfter
	return end.Sub(now) < min(end.Sub(o.at)/4, idleTimeout+30*time.Second)
}

// Limits for open connections. SPIKE's SDK opens one per call and leaves it idle for 30 s, so an
// identity that has no place left loses its longest idle connection. Operators have separate
// places.
var (
	connections         = connlimit.Limits{Total: 3072, PerIdentity: 1024}
	reservedConnections = connlimit.Limits{Total: 1024, PerIdentity: 1024}
)

// Serve answers requests on listener until Shutdown. config must authenticate both sides.
func (s *Server) Serve(listener net.Listener, config *tls.Config) error {
	g := connlimit.New(arrivals{listener, s.cfg.Still}, connlimit.Config{TLS: config, Identify: s.holder, Limits: s.places, ReservedLimits: s.reserved, HandshakeTimeout: s.http.ReadHeaderTimeout,
		SharedNetworks: s.cfg.Shared, TrustChanged: s.cfg.Changed, Logger: s.cfg.Logger})
	s.gate.Store(g)
	s.http.TLSConfig, s.http.ConnState = config, g.ConnState
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	go s.cfg.Still.Run(ctx)
	err := s.http.Serve(g)
	if errors.Is(err, http.ErrServerClosed) {
		return nil
	}
	return err
}

// holder returns the identity that a connection counts for.
func (s *Server) holder(state tls.ConnectionState) (who string, reserved bool, err error) {
	id, err := identity.PeerID(state)
	if err != nil {
		return "", false, err
	}
	c := s.cfg.Domains.ParseCaller(id.TrustDomain().Name(), id.Path())
	return c.ID, c.Role.IsOperator(), nil
}

// Shutdown ends all watches at once, and waits for other requests until ctx ends.
func (s *Server) Shutdown(ctx context.Context) error {
	s.watches.close()
	return errors.Join(s.http.Shutdown(ctx), s.http.Close())
}

// Handler returns the handler of all routes. It needs requests that arrived over mTLS.
func (s *Server) Handler() http.Handler {
	native := map[string]http.HandlerFunc{}
	s.nativeRoutes(native)
	wire := s.wireRoutes()
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// Match the route on the bytes that were sent, without unescaping, cleaning or redirects.
		handler, isNative := native[r.URL.EscapedPath()]
		if !isNative {
			handler = wire
		}
		s.counted(w, r, isNative, func(w *observed, r *http.Request) { s.answer(w, r, handler, isNative) })
	})
}

// answer runs handler for r once the body of r is there and r has a place.
func (s *Server) answer(w *observed, r *http.Request, handler http.HandlerFunc, isNative bool) {
	refuse := func(err error) {
		if isNative {
			s.sendFailure(w, store.Request{}, err)
		} else {
			s.sendWire(w, store.Request{}, &failed{}, err)
		}
	}
	leaving, closed := s.draining()
	if leaving || aging(r, time.Now()) {
		w.Header().Set("Connection", "close")
	}
	if s.cfg.Removed != nil && s.cfg.Removed() && !describes(r) {
		refuse(errRemoved)
		return
	}
	if s.outdated(r) && !describes(r) {
		w.Header().Set("Connection", "close")
		refuse(store.ErrProcessPaused)
		return
	}
	if closed && !forOperators(r) {
		refuse(errDraining)
		return
	}
	who := caller(r)
	s.traffic.begin(&w.parcel, who)
	defer s.traffic.end(&w.parcel)
	body, ok := s.receive(w, r, &w.parcel)
	defer clear(body)
	if !ok {
		w.Header().Set("Connection", "close")
		refuse(errOverloaded)
		return
	}
	if w.leave, ok = s.admit(r, who); !ok {
		refuse(errOverloaded)
		return
	}
	defer func() {
		if w.leave != nil {
			w.leave()
		}
	}()
	ctx, cancel, err := within(r)
	if err != nil {
		refuse(err)
		return
	}
	defer cancel()
	handler(w, r.WithContext(ctx))
}

// within returns r's context, limited by the timeout that the client sent. Work that takes
// longer is cancelled, and the client gets an error while it still waits.
func within(r *http.Request) (context.Context, context.CancelFunc, error) {
	header := r.Header.Get(types.HeaderTimeout)
	if header == "" {
		return r.Context(), func() {}, nil
	}
	ms, err := strconv.ParseUint(header, 10, 31)
	if err != nil || ms == 0 {
		return nil, nil, secret.Invalid(types.HeaderTimeout, "it is not a number of milliseconds")
	}
	ctx, cancel := context.WithTimeout(r.Context(), time.Duration(ms)*time.Millisecond)
	return ctx, cancel, nil
}

func (s *Server) draining() (leaving, closed bool) {
	if s.cfg.Draining == nil {
		return false, false
	}
	return s.cfg.Draining()
}

// describes reports whether r is for a route that only returns the state of the peer.
func describes(r *http.Request) bool {
	path := r.URL.EscapedPath()
	return path == types.RouteHealth || path == types.RouteStatus
}

var errRemoved = &secret.Error{Code: secret.CodeUnavailable, Message: "this peer was removed from the cluster: stop it, or ask another", Reason: types.ReasonRemoved}

var errDraining = &secret.Error{Code: secret.CodeUnavailable, Message: "this peer is being drained; ask another", Reason: types.ReasonDraining}

// open authenticates r and gives it an id. It also reads the headers that concern writes and
// consistency. It sends no answer: the caller reports the error.
func (s *Server) open(w http.ResponseWriter, r *http.Request) (store.Request, error) {
	var id [12]byte
	rand.Read(id[:])
	request := store.Request{ID: hex.EncodeToString(id[:])}
	w.Header().Set(types.HeaderRequestID, request.ID)
	w.Header().Set(types.HeaderIndex, strconv.FormatUint(s.cfg.Store.Index(), 10))
	if r.TLS == nil {
		return request, errNoIdentity
	}
	peer, err := identity.PeerID(*r.TLS)
	if err != nil {
		w.Header().Set("Connection", "close") // the client must connect again with a valid SVID
		return request, errSVIDEnded
	}
	request.Caller = s.cfg.Domains.ParseCaller(peer.TrustDomain().Name(), peer.Path())
	request.ResponseIndex = new(uint64)
	request.PredatesPause = func() bool { return s.outdated(r) }
	for _, name := range usualHeaders {
		if len(r.Header[name]) > 1 {
			return request, secret.Invalid(name, "it is given twice")
		}
	}
	if request.WriteID, err = writeID(r.Header); err == nil {
		request.Consistency, request.IndexToken, err = consistency(r.Header)
	}
	return request, err
}

// consistency returns how recent the state must be for a read.
func consistency(h http.Header) (store.Consistency, string, error) {
	token := h.Get(types.HeaderIndexToken)
	switch h.Get(types.HeaderConsistency) {
	case "", types.ConsistencyLinearizable:
		return store.Linearizable, "", nil
	case types.ConsistencyIndex:
		if token == "" {
			return 0, "", secret.Invalid(types.HeaderIndexToken, "reads of level index need the token of an earlier answer")
		}
		return store.AtIndex, token, nil
	}
	return 0, "", secret.Invalid(types.HeaderConsistency, "it is neither linearizable nor index")
}

// stamp adds an index token for the answer, if the caller was authenticated.
func (s *Server) stamp(w http.ResponseWriter, r store.Request) {
	if r.ResponseIndex == nil {
		return
	}
	if token := s.cfg.Store.IndexToken(*r.ResponseIndex); token != "" {
		w.Header().Set(types.HeaderIndexToken, token)
	}
}

var errNoIdentity = &secret.Error{Code: secret.CodeDenied, Message: "the connection has no SVID"}

var errSVIDEnded = &secret.Error{Code: secret.CodeDenied, Reason: types.ReasonSVIDExpired, Message: "the SVID of this connection has ended; connect again with a new one"}

// writeID returns the id that makes retries of a request harmless. It comes from the header of
// SPIKE HA's clients, or from an idempotency key and an index.
func writeID(h http.Header) (store.WriteID, error) {
	keys := h.Values(types.HeaderIdempotencyKey)
	switch own := h.Get(types.HeaderWriteID); {
	case len(keys) == 0:
		return parseWriteID(own)
	case own != "":
		return store.WriteID{}, secret.Invalid(types.HeaderIdempotencyKey, "a request has one, or a "+types.HeaderWriteID+", not both")
	}
	return parseKey(keys[0], h.Values(types.HeaderIndex))
}

const maxKeyBytes = 128

func parseKey(key string, index []string) (store.WriteID, error) {
	if key == "" || len(key) > maxKeyBytes || strings.ContainsFunc(key, func(r rune) bool { return r < ' ' || r > '~' }) {
		return store.WriteID{}, secret.Invalid(types.HeaderIdempotencyKey, "it is not 1 to 128 printable ASCII characters")
	}
	sum := sha256.Sum256([]byte("spike idempotency key\x00" + key)) // the store binds it to the caller
	w := store.WriteID{ID: [16]byte(sum[:16]), IsIdempotencyKey: true}
	if len(index) == 0 {
		return w, nil
	}
	var err error
	if w.Index, err = strconv.ParseUint(index[0], 10, 64); err != nil || len(index) > 1 {
		return store.WriteID{}, secret.Invalid(types.HeaderIndex, "it is not an index that an answer carried")
	}
	return w, nil
}

func parseWriteID(header string) (store.WriteID, error) {
	if header == "" {
		return store.WriteID{}, nil
	}
	id, index, _ := strings.Cut(header, ".")
	var w store.WriteID
	index, w.IsRetry = strings.CutSuffix(index, types.WriteIDRetry)
	n, err := hex.Decode(w.ID[:], []byte(id[:min(len(id), 2*len(w.ID))]))
	if err != nil || n != len(w.ID) || len(id) != 2*len(w.ID) || w.ID == ([16]byte{}) {
		return store.WriteID{}, secret.Invalid(types.HeaderWriteID, "it is not 32 hexadecimal digits, a dot and an index")
	}
	if w.Index, err = strconv.ParseUint(index, 10, 64); err != nil {
		return store.WriteID{}, secret.Invalid(types.HeaderWriteID, "it is not 32 hexadecimal digits, a dot and an index")
	}
	// This peer's own index would admit a retry whose result is already forgotten.
	if w.IsRetry && w.Index == 0 {
		return store.WriteID{}, secret.Invalid(types.HeaderWriteID, "a retry needs an index that was answered before the first attempt")
	}
	return w, nil
}
