// Package client is the Go client of SPIKE HA, and has the types of its native API.
//
// A Client knows several peers. Every peer can answer every request, so if one fails, the
// Client asks the next. It also retries while the cluster elects a leader. Retries are safe:
// all attempts of a change carry one write id, and the cluster applies each id once.
//
// The client needs a SPIFFE identity (package identity). It guarantees:
//
//   - An error with the code secret.CodeUnavailable means "certainly not done".
//   - A refused change ("not found", "conflict", "denied", …) is never made later.
//   - If a change may or may not have been made, the code is secret.CodeUnknown.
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

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// Config holds the addresses of the cluster and the identity of the client.
type Config struct {
	// Addresses are the peers' API addresses: https://host:port, or host:port.
	Addresses []string
	// TLS is the configuration that presents the client's SVID and admits only Nexus peers: see
	// identity.Source.Client.
	TLS *tls.Config
	// Attempt is the longest time for one attempt at one peer; 0 means 7 s. That is a little longer
	// than a peer needs at most to report a failure.
	Attempt time.Duration
	// Patience is the longest time for all attempts of a call whose context has no deadline. 0
	// means 30 s.
	Patience time.Duration
	// IndexReads selects reads of level "index". They are at least as new as every earlier answer
	// to this Client, and the peer asks no others. The cluster's setting index_reads must allow
	// them.
	IndexReads bool
}

// Client sends requests to a cluster. It is safe for concurrent use.
type Client struct {
	cfg   Config
	peers []string
	http  *http.Client
	// prefer is the peer to ask first: the last one that answered, or the next if that one no
	// longer serves.
	prefer atomic.Uint32
	// seen is the highest index in any answer. Write ids contain it.
	seen    atomic.Uint64
	session session
}

// New returns a Client. It connects at its first request.
func New(cfg Config) (*Client, error) {
	if len(cfg.Addresses) == 0 {
		return nil, secret.Invalid("addresses", "no peer is named; set SPIKE_NEXUS_API_URL or --address")
	}
	if cfg.Attempt <= 0 {
		cfg.Attempt = 7 * time.Second
	}
	if cfg.Patience <= 0 {
		cfg.Patience = 30 * time.Second
	}
	c := &Client{cfg: cfg}
	for _, a := range cfg.Addresses {
		peer, err := ParseAddress(a)
		if err != nil {
			return nil, err
		}
		c.peers = append(c.peers, peer)
	}
	c.http = &http.Client{
		Transport: &http.Transport{
			TLSClientConfig:     cfg.TLS,
			DialContext:         (&net.Dialer{Timeout: 3 * time.Second}).DialContext,
			TLSHandshakeTimeout: 5 * time.Second,
			MaxIdleConnsPerHost: 64,
			IdleConnTimeout:     time.Minute,
			// For streams, which end this wait themselves.
			ExpectContinueTimeout: 2 * cfg.Attempt,
		},
		// Peers never redirect, so no redirect is followed.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	return c, nil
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
		return "", secret.Invalid("address", "a peer's address is written https://host:port")
	}
	return "https://" + u.Host, nil
}

// Close closes idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// Peers returns the addresses of the peers.
func (c *Client) Peers() []string { return c.peers }

// alter sends a change that needs no write id, because it may be repeated; see calls for maybe.
func (c *Client) alter(ctx context.Context, route string, request any) (maybe bool, err error) {
	body, err := secret.EncodeJSON(request)
	if err != nil {
		return false, err
	}
	return c.calls(ctx, http.MethodPost, route, body, &struct{}{}, "", true)
}

func read[A any](ctx context.Context, c *Client, route string, request any) (answer A, err error) {
	body, err := secret.EncodeJSON(request)
	if err != nil {
		return answer, err
	}
	return answer, c.call(ctx, http.MethodPost, route, body, &answer, "")
}

func change[A any](ctx context.Context, c *Client, route string, request any) (answer A, err error) {
	body, err := secret.EncodeJSON(request)
	if err != nil {
		return answer, err
	}
	ctx, cancel := c.patient(ctx)
	defer cancel()
	if c.seen.Load() == 0 { // a retry needs an index that was received before the first attempt
		if err := c.learn(ctx); err != nil {
			return answer, err
		}
	}
	return answer, c.call(ctx, http.MethodPost, route, body, &answer, c.newWriteID())
}

// newWriteID returns a write id for a change of which nothing has been sent.
func (c *Client) newWriteID() string {
	var id [16]byte
	rand.Read(id[:])
	return hex.EncodeToString(id[:]) + "." + strconv.FormatUint(c.seen.Load(), 10)
}

func (c *Client) patient(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, c.cfg.Patience)
}

// learn asks the peers until one has returned a published index.
func (c *Client) learn(ctx context.Context) error {
	for try := 0; ; try++ {
		peer := c.peers[try%len(c.peers)]
		_, _, err := c.attempt(ctx, peer, http.MethodGet, types.RouteHealth, nil, "")
		if c.seen.Load() > 0 {
			return nil
		}
		if err == nil {
			err = secret.Errorf(secret.CodeSealed, "no peer that was asked is unsealed")
		}
		if !pause(ctx, try, len(c.peers)) {
			return unavailable(err)
		}
	}
}

// call tries the peers in turn until one gives a final answer.
func (c *Client) call(ctx context.Context, method, route string, body []byte, answer any, writeID string) error {
	_, err := c.calls(ctx, method, route, body, answer, writeID, writeID != "")
	return err
}

// calls sends a request to one peer after another, until one answers or the time is up. changes says
// whether the request can change something. maybe reports whether it may have done so in an attempt
// whose outcome is unknown.
func (c *Client) calls(ctx context.Context, method, route string, body []byte, answer any, writeID string, changes bool) (maybe bool, _ error) {
	ctx, cancel := c.patient(ctx)
	defer cancel()
	var told, met error // last error of a peer, and last error of an attempt: both say more than a timeout
	first := int(c.prefer.Load())
	for try := 0; ; try++ {
		at := (first + try) % len(c.peers)
		mark := ""
		if maybe && writeID != "" {
			mark = types.WriteIDRetry
		}
		status, got, err := c.attempt(ctx, c.peers[at], method, route, body, writeID+mark)
		if err == nil && status == http.StatusOK {
			if at != first {
				c.prefer.Store(uint32(at))
			}
			if json.Unmarshal(got, answer) == nil {
				return maybe, nil
			}
			err := secret.Errorf(secret.CodeInternal, "the peer's answer is not understood")
			if changes { // the change was probably made
				return true, outcomeUnknown(err)
			}
			return false, err
		}
		if err == nil {
			err = c.refusal(status, got)
			told = err
		} else {
			maybe = maybe || changes && !errors.Is(err, errNotSent)
			if ctx.Err() == nil {
				met = err
			}
		}
		switch secret.CodeOf(err) {
		case secret.CodeForeignToken: // the cluster was restored, and the token is from before
			c.session.lose()
		case secret.CodeUnknown:
			maybe = maybe || changes
			if forgotten(err) {
				return maybe, outcomeUnknown(err)
			}
		case secret.CodeSealed, secret.CodeUnavailable, secret.CodeOverloaded:
		case secret.CodeExpired: // the cluster applied many writes since the last call
			if maybe {
				return true, outcomeUnknown(err)
			}
			writeID = c.newWriteID() // the answer contained a newer index
		default:
			if writeID == "" {
				return maybe, err
			}
			if maybe && !settled(err) { // the refusal of this attempt says nothing about an earlier one
				return true, outcomeUnknown(err)
			}
			return false, err
		}
		if !errors.Is(ctx.Err(), context.Canceled) { // the next call must not begin with a peer that does not serve
			c.prefer.CompareAndSwap(uint32(at), uint32((at+1)%len(c.peers)))
		}
		if !pause(ctx, try, len(c.peers)) {
			err = cmp.Or(told, met, err)
			if maybe {
				return true, outcomeUnknown(err)
			}
			return false, unavailable(err)
		}
	}
}

// briefest is the least time that a peer gets for an answer, if the caller has that much. The
// status of a cluster with a dead peer takes a second.
const briefest = 2 * time.Second

// lastTry is the least remaining time for another attempt. An attempt that ends without an
// answer would put the outcome in doubt again.
const lastTry = 500 * time.Millisecond

// pause waits between attempts. It does not wait before every peer was asked once. Then the
// waits grow up to 400 ms. It returns false if there is no time for another attempt.
func pause(ctx context.Context, try, peers int) bool {
	wait := time.Duration(0)
	if try+1 >= peers {
		wait = time.Duration(25<<min(try+1-peers, 4)) * time.Millisecond
	}
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < wait+lastTry {
		return false
	}
	select {
	case <-ctx.Done():
		return false
	case <-time.After(wait):
		return ctx.Err() == nil
	}
}

// allowance returns how long a peer may work on a request before deadline. The rest is for its
// answer to arrive.
func allowance(deadline time.Time) time.Duration {
	left := time.Until(deadline)
	return max(left-min(left/4, time.Second), time.Millisecond)
}

const maxAnswer = 64 << 20

func (c *Client) attempt(ctx context.Context, peer, method, route string, body []byte, writeID string) (status int, answer []byte, err error) {
	limit := c.cfg.Attempt
	if deadline, ok := ctx.Deadline(); ok && len(c.peers) > 1 { // leave time for another peer
		limit = min(limit, max(briefest, time.Until(deadline)/2))
	}
	switch route {
	case types.RouteKeyRekey:
		limit = max(limit, rekeyAttempt)
	case types.RouteSnapshotSave, types.RouteSnapshotDrill:
		limit = max(limit, errandAttempt)
	}
	return c.attemptWithin(ctx, limit, peer, method, route, body, writeID)
}

// attemptWithin asks one peer. If the SVID of the connection has ended, it asks once more on a new one.
func (c *Client) attemptWithin(ctx context.Context, limit time.Duration, peer, method, route string, body []byte, writeID string) (status int, answer []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	status, answer, err = c.exchange(ctx, peer, method, route, body, writeID)
	if err == nil && status != http.StatusOK && c.refusal(status, answer).Reason == types.ReasonSVIDEnded {
		return c.exchange(ctx, peer, method, route, body, writeID)
	}
	return status, answer, err
}

// exchange sends one request and reads its answer.
func (c *Client) exchange(ctx context.Context, peer, method, route string, body []byte, writeID string) (status int, answer []byte, err error) {
	var sent atomic.Bool // may have been sent; false without a connection
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { sent.Store(true) }})
	request, err := http.NewRequestWithContext(ctx, method, peer+route, bytes.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	if method == http.MethodPost {
		request.Header.Set("Content-Type", "application/json")
		if deadline, ok := ctx.Deadline(); ok && route != types.RouteSecretWatch { // a watch carries its own wait
			request.Header.Set(types.HeaderTimeout, strconv.FormatInt(allowance(deadline).Milliseconds(), 10))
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
		request.Header.Set(types.HeaderConsistency, types.AtIndex)
		request.Header.Set(types.HeaderToken, token)
	}
	response, err := c.http.Do(request)
	if err != nil {
		if !sent.Load() {
			err = fmt.Errorf("%w: %w", errNotSent, err)
		}
		return 0, nil, describe(peer, err)
	}
	defer response.Body.Close()
	answer, err = io.ReadAll(io.LimitReader(response.Body, maxAnswer))
	if err != nil {
		return 0, nil, describe(peer, err)
	}
	if index, err := strconv.ParseUint(response.Header.Get(types.HeaderIndex), 10, 64); err == nil {
		for seen := c.seen.Load(); index > seen && !c.seen.CompareAndSwap(seen, index); seen = c.seen.Load() {
		}
	}
	if c.cfg.IndexReads && method == http.MethodPost && response.StatusCode != http.StatusServiceUnavailable {
		c.session.answered(response.Header.Get(types.HeaderToken), since)
	}
	return response.StatusCode, answer, nil
}
