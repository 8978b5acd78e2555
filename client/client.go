// Package client is the Go client of SPIKE HA. Call Dial to connect. Package types has the requests and responses.
//
// A Client knows several peers. Every peer can answer every request, so if one fails, the
// Client asks the next. It also retries while the cluster elects a leader. Retries are safe:
// all attempts of a change carry one write id, and the cluster applies each id once.
//
// A Client connects through the proxy in HTTPS_PROXY, except to loopback and to the hosts in NO_PROXY.
//
// A Client guarantees:
//
//   - An error with the code secret.CodeUnavailable means "certainly not done".
//   - A refused change ("not found", "conflict", "denied", …) is never made later.
//   - If a change may or may not have been made, the code is secret.CodeOutcomeUnknown.
package client

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/httpproxy"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// Config holds the addresses of the cluster and the identity of the client.
type Config struct {
	// Addresses are the peers' API addresses: https://host:port, or host:port.
	Addresses []string
	// TLS is the configuration that presents the client's SVID, and accepts only Nexus peers.
	TLS *tls.Config
	// Token, if set, is the token of a session, which then identifies the client. See Client.Login.
	Token string
	// AttemptTimeout is the longest time for one attempt at one peer; 0 means 7 s. That is a little longer
	// than a peer needs at most to report a failure.
	AttemptTimeout time.Duration
	// Timeout is the longest time for all attempts of a call whose context has no deadline. 0
	// means 30 s.
	Timeout time.Duration
	// IndexReads selects reads of level "index". They are at least as new as every earlier response
	// to this Client, and the peer asks no others. The cluster's setting index_reads must allow
	// them.
	IndexReads bool
}

// Client sends requests to a cluster. It is safe for concurrent use.
type Client struct {
	cfg   Config
	peers []string
	http  *http.Client
	// preferredPeer is the peer to ask first: the last one that answered, or the next if that one no
	// longer serves.
	preferredPeer atomic.Uint32
	// highestSeenIndex is the highest index in any response. Write ids contain it.
	highestSeenIndex atomic.Uint64
	session          session
	// identity is the connection to the Workload API that Dial has opened, or nil.
	identity io.Closer
}

// New returns a Client for a caller that has its own TLS configuration. Most programs use Dial. The first request
// connects to a peer.
func New(cfg Config) (*Client, error) {
	peers, err := parseAddresses(cfg.Addresses)
	if err != nil {
		return nil, err
	}
	if cfg.AttemptTimeout <= 0 {
		cfg.AttemptTimeout = 7 * time.Second
	}
	if cfg.Timeout <= 0 {
		cfg.Timeout = 30 * time.Second
	}
	c := &Client{cfg: cfg, peers: peers}
	c.http = &http.Client{
		Transport: httpproxy.ConfigureFromEnvironment(&http.Transport{
			TLSClientConfig:     cfg.TLS,
			TLSHandshakeTimeout: 5 * time.Second,
			MaxIdleConnsPerHost: 64,
			IdleConnTimeout:     time.Minute,
			// For streams, which end this wait themselves.
			ExpectContinueTimeout: 2 * cfg.AttemptTimeout,
		}, &net.Dialer{Timeout: 3 * time.Second}),
		// Peers never redirect, so no redirect is followed.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	if cfg.Token != "" {
		c.http.Transport = bearerTransport{c.http.Transport.(*http.Transport), cfg.Token}
	}
	return c, nil
}

// bearerTransport sends a token with each request.
type bearerTransport struct {
	*http.Transport
	token string
}

func (t bearerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("Authorization", "Bearer "+t.token)
	return t.Transport.RoundTrip(r)
}

func parseAddresses(addresses []string) (peers []string, err error) {
	if len(addresses) == 0 {
		return nil, secret.Invalid("addresses", "no peer address is configured; set SPIKE_NEXUS_API_URLS")
	}
	peers = make([]string, len(addresses))
	for i, address := range addresses {
		if peers[i], err = ParseAddress(address); err != nil {
			return nil, err
		}
	}
	return peers, nil
}

// ParseAddress checks a peer's address and returns it as https://host:port.
func ParseAddress(s string) (string, error) {
	if _, _, err := net.SplitHostPort(s); err == nil && !strings.Contains(s, "/") {
		s = "https://" + s
	}
	u, err := url.Parse(s)
	if err == nil {
		_, err = strconv.ParseUint(u.Port(), 10, 16)
	}
	if err != nil || u.Scheme != "https" || u.Hostname() == "" || u.User != nil ||
		(u.Path != "" && u.Path != "/") || u.RawQuery != "" || u.Fragment != "" {
		return "", secret.Invalid("address", "a peer address must have the form https://host:port")
	}
	return "https://" + u.Host, nil
}

// Close closes idle connections, and the connection to the Workload API that Dial has opened.
func (c *Client) Close() {
	c.http.CloseIdleConnections()
	if c.identity != nil {
		c.identity.Close()
	}
}

// Peers returns the addresses of the peers.
func (c *Client) Peers() []string { return c.peers }

// postIdempotent sends a change that needs no write id, because it may be repeated; see doWithRetry for maybeApplied.
func (c *Client) postIdempotent(ctx context.Context, route string, request any) (maybeApplied bool, err error) {
	body, err := secret.EncodeJSON(request)
	if err != nil {
		return false, err
	}
	return c.doWithRetry(ctx, http.MethodPost, route, body, &struct{}{}, "", true)
}

func postRead[A any](ctx context.Context, c *Client, route string, request any) (response A, err error) {
	body, err := secret.EncodeJSON(request)
	if err != nil {
		return response, err
	}
	return response, c.do(ctx, http.MethodPost, route, body, &response, "")
}

func postWrite[A any](ctx context.Context, c *Client, route string, request any) (response A, err error) {
	body, err := secret.EncodeJSON(request)
	if err != nil {
		return response, err
	}
	ctx, cancel := c.withDefaultTimeout(ctx)
	defer cancel()
	if c.highestSeenIndex.Load() == 0 { // a retry needs an index that was received before the first attempt
		if err := c.fetchIndexForWriteIDs(ctx); err != nil {
			return response, err
		}
	}
	return response, c.do(ctx, http.MethodPost, route, body, &response, c.newWriteID())
}

// newWriteID returns a write id for a change of which nothing has been sent.
func (c *Client) newWriteID() string {
	var id [16]byte
	rand.Read(id[:])
	return hex.EncodeToString(id[:]) + "." + strconv.FormatUint(c.highestSeenIndex.Load(), 10)
}

func (c *Client) withDefaultTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, c.cfg.Timeout)
}

// fetchIndexForWriteIDs asks the peers until one has returned a published index.
func (c *Client) fetchIndexForWriteIDs(ctx context.Context) error {
	for try, retries := 0, c.newRetrier(); ; try++ {
		peer := c.peers[try%len(c.peers)]
		_, _, err := c.attempt(ctx, peer, http.MethodGet, types.RouteHealth, nil, "")
		if c.highestSeenIndex.Load() > 0 {
			return nil
		}
		if err == nil {
			err = secret.Errorf(secret.CodeSealed, "every peer that responded is sealed")
		}
		if !retries.wait(ctx) {
			return unavailableError(err)
		}
	}
}

// do tries the peers in turn until one gives a final response.
func (c *Client) do(ctx context.Context, method, route string, body []byte, response any, writeID string) error {
	_, err := c.doWithRetry(ctx, method, route, body, response, writeID, writeID != "")
	return err
}

// doWithRetry sends a request to one peer after another, until one responds or the time is up. isWrite says whether the
// request can change something. maybeApplied reports whether it may have done so in an attempt whose outcome is
// unknown.
func (c *Client) doWithRetry(
	ctx context.Context, method, route string, body []byte, response any, writeID string, isWrite bool,
) (maybeApplied bool, _ error) {
	ctx, cancel := c.withDefaultTimeout(ctx)
	defer cancel()
	state := callState{client: c, writeID: writeID, isWrite: isWrite}
	var peerErr, transportErr error // last error of a peer, and last error of an attempt: both say more than a timeout
	first := int(c.preferredPeer.Load())
	for try, retries := 0, c.newRetrier(); ; try++ {
		at := (first + try) % len(c.peers)
		status, got, err := c.attempt(ctx, c.peers[at], method, route, body, state.writeIDHeader())
		switch {
		case err != nil:
			state.maybeApplied = state.maybeApplied || isWrite && !errors.Is(err, errNotSent)
			if ctx.Err() == nil {
				transportErr = err
			}
		case status != http.StatusOK:
			err = c.responseError(status, got)
			peerErr = err
		default:
			if at != first {
				c.preferredPeer.Store(uint32(at))
			}
			err = state.decode(got, response)
			return state.maybeApplied, err
		}
		if err := state.finalError(err); err != nil {
			return state.maybeApplied, err
		}
		if !errors.Is(ctx.Err(), context.Canceled) { // the next call must not begin with a peer that does not serve
			c.preferredPeer.CompareAndSwap(uint32(at), uint32((at+1)%len(c.peers)))
		}
		if !retries.wait(ctx) {
			err = cmp.Or(peerErr, transportErr, err)
			if state.maybeApplied {
				return true, outcomeUnknownError(err)
			}
			return false, unavailableError(err)
		}
	}
}

// callState is what a call knows from its attempts so far.
type callState struct {
	client       *Client
	writeID      string // empty for a read, and for a write that may be repeated
	isWrite      bool
	maybeApplied bool // an attempt may have changed something
}

func (s *callState) writeIDHeader() string {
	if s.maybeApplied && s.writeID != "" {
		return s.writeID + types.WriteIDRetrySuffix
	}
	return s.writeID
}

// decode reads the body of a successful response.
func (s *callState) decode(body []byte, response any) error {
	switch {
	case json.Unmarshal(body, response) == nil:
		return nil
	case s.isWrite: // the change was probably made
		s.maybeApplied = true
		return outcomeUnknownError(undecodableResponseError())
	}
	return undecodableResponseError()
}

// finalError takes the error of an attempt. It returns the error of the whole call, or nil if a retry may succeed.
func (s *callState) finalError(err error) error {
	switch secret.CodeOf(err) {
	case secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded:
	case secret.CodeForeignIndexToken: // the cluster was restored, and the token is from before
		s.client.session.reset()
	case secret.CodeOutcomeUnknown:
		s.maybeApplied = s.maybeApplied || s.isWrite
		if isWriteIDExpired(err) {
			return outcomeUnknownError(err)
		}
	case secret.CodeWriteIDExpired: // the cluster applied many writes since the last call
		if s.maybeApplied {
			return outcomeUnknownError(err)
		}
		s.writeID = s.client.newWriteID() // the response contained a newer index
	default:
		if s.writeID == "" {
			return err
		}
		// the refusal of this attempt says nothing about an earlier one
		if s.maybeApplied && !isDefiniteRejection(err) {
			return outcomeUnknownError(err)
		}
		s.maybeApplied = false
		return err
	}
	return nil
}

// minAttemptTimeout is the least time that a peer gets for a response, if the caller has that much. The
// status of a cluster with a dead peer takes a second.
const minAttemptTimeout = 2 * time.Second

// minTimeLeftForRetry is the least remaining time for another attempt. An attempt that ends without an
// answer would put the outcome in doubt again.
const minTimeLeftForRetry = 500 * time.Millisecond

// retrier paces the attempts of one call. It does not wait before every peer was tried once. Then the waits grow from
// about 25 ms to about 400 ms.
type retrier struct {
	untriedPeers int // peers
	backoff      backoff.ExponentialBackOff
}

func (c *Client) newRetrier() *retrier {
	return &retrier{untriedPeers: len(c.peers), backoff: backoff.ExponentialBackOff{
		InitialInterval:     25 * time.Millisecond,
		MaxInterval:         400 * time.Millisecond,
		Multiplier:          2,
		RandomizationFactor: 0.2,
	}}
}

// wait waits after a failed attempt. It returns false if there is no time for another one.
func (r *retrier) wait(ctx context.Context) bool {
	var delay time.Duration
	if r.untriedPeers--; r.untriedPeers <= 0 {
		delay = r.backoff.NextBackOff()
	}
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < delay+minTimeLeftForRetry {
		return false
	}
	return wait.Sleep(ctx, delay) && ctx.Err() == nil
}

// serverSideTimeout returns how long a peer may work on a request before deadline. The rest is for its
// answer to arrive.
func serverSideTimeout(deadline time.Time) time.Duration {
	left := time.Until(deadline)
	return max(left-min(left/4, time.Second), time.Millisecond)
}

const maxResponseBytes = 64 << 20

func (c *Client) attempt(
	ctx context.Context, peer, method, route string, body []byte, writeID string,
) (status int, response []byte, err error) {
	limit := c.cfg.AttemptTimeout
	if deadline, ok := ctx.Deadline(); ok && len(c.peers) > 1 { // leave time for another peer
		limit = min(limit, max(minAttemptTimeout, time.Until(deadline)/2))
	}
	switch route {
	case types.RouteKeyRekey:
		limit = max(limit, rekeyAttemptTimeout)
	case types.RouteSnapshotSave, types.RouteSnapshotDrill:
		limit = max(limit, archiveJobAttemptTimeout)
	}
	return c.attemptWithTimeout(ctx, limit, peer, method, route, body, writeID)
}

// attemptWithTimeout asks one peer. If the SVID of the connection has ended, it asks once more on a new one.
func (c *Client) attemptWithTimeout(
	ctx context.Context, limit time.Duration, peer, method, route string, body []byte, writeID string,
) (status int, response []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	status, response, err = c.roundTrip(ctx, peer, method, route, body, writeID)
	if err == nil && status != http.StatusOK && c.responseError(status, response).Reason == types.ReasonSVIDExpired {
		return c.roundTrip(ctx, peer, method, route, body, writeID)
	}
	return status, response, err
}

// roundTrip sends one request and reads its response.
func (c *Client) roundTrip(
	ctx context.Context, peer, method, route string, body []byte, writeID string,
) (status int, data []byte, err error) {
	var sent atomic.Bool // may have been sent; false without a connection
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) { sent.Store(true) },
	})
	request, err := http.NewRequestWithContext(ctx, method, peer+route, bytes.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	if method == http.MethodPost {
		request.Header.Set("Content-Type", "application/json")
		if deadline, ok := ctx.Deadline(); ok && route != types.RouteSecretWatch { // a watch carries its own wait
			request.Header.Set(types.HeaderTimeout, strconv.FormatInt(serverSideTimeout(deadline).Milliseconds(), 10))
		}
	}
	if writeID != "" {
		request.Header.Set(types.HeaderWriteID, writeID)
		// The Client decides on retries. Without GetBody, Go's HTTP client does not repeat the
		// request itself.
		request.GetBody = nil
	}
	token, since := c.session.token()
	if token != "" && c.cfg.IndexReads && method == http.MethodPost && writeID == "" {
		request.Header.Set(types.HeaderConsistency, types.ConsistencyIndex)
		request.Header.Set(types.HeaderIndexToken, token)
	}
	response, err := c.http.Do(request)
	if err != nil {
		if !sent.Load() {
			err = fmt.Errorf("%w: %w", errNotSent, err)
		}
		return 0, nil, transportError(peer, err)
	}
	defer response.Body.Close()
	data, err = io.ReadAll(io.LimitReader(response.Body, maxResponseBytes))
	if err != nil {
		return 0, nil, transportError(peer, err)
	}
	if index, err := strconv.ParseUint(response.Header.Get(types.HeaderIndex), 10, 64); err == nil {
		for seen := c.highestSeenIndex.Load(); index > seen &&
			!c.highestSeenIndex.CompareAndSwap(seen, index); seen = c.highestSeenIndex.Load() {
		}
	}
	if c.cfg.IndexReads && method == http.MethodPost && response.StatusCode != http.StatusServiceUnavailable {
		c.session.update(response.Header.Get(types.HeaderIndexToken), since)
	}
	return response.StatusCode, data, nil
}
