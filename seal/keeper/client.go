package keeper

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"golang.org/x/time/rate"

	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/internal/erase"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// ClientOptions say which Keeper to reach, and how.
type ClientOptions struct {
	// KeeperName is the Keeper's stable name. Its SVID must be spiffe://<one of
	// TrustDomains>/spike/keeper/<KeeperName>. The handshake verifies this.
	KeeperName string
	// URL is the address of the Keeper, https://host:port.
	URL string
	// TrustDomains are the trust domains that the Keeper may belong to.
	TrustDomains []spiffeid.TrustDomain
	// Identity is the identity of this process.
	Identity *identity.SVIDSource
	// PeerAllowlist returns the members of the cluster, for the Keeper. If it is nil, the Keeper gives
	// the shares that this client places to this identity only.
	PeerAllowlist func() PeerAllowlist
}

// Client reaches one Keeper. It implements seal.Keeper.
//
// A Client stays within the Keeper's limit for requests: calls that come faster are queued, or
// fail if their deadline is too near. Without that, a script that checks the Keepers in a loop
// would make them refuse this peer. The peer would report them as unreachable, and not refill them.
type Client struct {
	name           string
	baseURL        string
	httpClient     *http.Client
	peerAllowlist  func() PeerAllowlist
	limiterByRoute map[string]*rate.Limiter // one for each route
}

var _ seal.Keeper = (*Client)(nil)

// Bounds of the answers that the client reads. A status is longer, because it lists the clients of
// the Keeper, and a roster for each share.
const (
	maxResponseBytes       = 4 << 10
	maxStatusResponseBytes = 128 << 10
)

// connectionsPerClient bounds the requests that a client has in flight.
const connectionsPerClient = 4

// NewClient returns a client, which connects on first use.
func NewClient(o ClientOptions) (*Client, error) {
	u, err := url.Parse(o.URL)
	if err != nil || u.Scheme != "https" || u.Host == "" || (u.Path != "" && u.Path != "/") || u.RawQuery != "" ||
		u.User != nil {
		return nil, fmt.Errorf("keeper: the address of Keeper %q is %q; write it as https://host:port",
			o.KeeperName, o.URL)
	}
	if err := spiffeid.ValidatePathSegment(o.KeeperName); err != nil {
		return nil, fmt.Errorf("keeper: invalid Keeper name %q: must be a valid SPIFFE ID path segment: %w",
			o.KeeperName, err)
	}
	if o.Identity == nil || len(o.TrustDomains) == 0 {
		return nil, errors.New("keeper: a client needs an identity and a trust domain")
	}
	domains := slices.Clone(o.TrustDomains)
	authorize := func(id spiffeid.ID) error {
		if !isInTrustDomains(domains, id) || id.Path() != "/spike/keeper/"+o.KeeperName {
			return fmt.Errorf("the server is not the Keeper %q", o.KeeperName)
		}
		return nil
	}
	transport := &http.Transport{
		TLSClientConfig:     identity.RequireTLS13(o.Identity.ClientTLSConfig(authorize, "http/1.1")),
		DialContext:         (&net.Dialer{Timeout: 5 * time.Second}).DialContext,
		TLSHandshakeTimeout: 5 * time.Second,
		IdleConnTimeout:     30 * time.Second, // short, so that connections soon use a rotated SVID
		MaxConnsPerHost:     connectionsPerClient,
		DisableCompression:  true,
	}
	roster := func() PeerAllowlist {
		if o.PeerAllowlist != nil {
			if r := o.PeerAllowlist(); r.isValid() {
				return r
			}
		}
		return PeerAllowlist{}
	}
	return &Client{
		name:           o.KeeperName,
		baseURL:        "https://" + u.Host,
		peerAllowlist:  roster,
		limiterByRoute: newRouteLimiters(clientRateLimit),
		httpClient: &http.Client{
			Transport:     transport,
			CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		},
	}, nil
}

// newRouteLimiters returns a limiter for each route, because a Keeper counts each route by itself.
func newRouteLimiters(limit rateLimit) map[string]*rate.Limiter {
	lines := make(map[string]*rate.Limiter, len(operationNameByRoute))
	for route := range operationNameByRoute {
		lines[route] = limit.newLimiter()
	}
	return lines
}

// Name implements seal.Keeper.
func (c *Client) Name() string { return c.name }

// Close closes idle connections.
func (c *Client) Close() { c.httpClient.CloseIdleConnections() }

// PlaceShare implements seal.Keeper.
func (c *Client) PlaceShare(ctx context.Context, ref seal.ShareRef, share []byte) error {
	body := encodePlaceRequest(ref, share, c.peerAllowlist())
	defer locked.Wipe(body)
	return c.post(ctx, routePlaceShare, body, nil)
}

// FetchShare implements seal.Keeper. The caller must wipe the share.
func (c *Client) FetchShare(ctx context.Context, ref seal.ShareRef) ([]byte, error) {
	body, err := json.Marshal(shareRefToJSON(ref))
	if err != nil {
		return nil, fmt.Errorf("keeper: %w", err)
	}
	var out struct {
		Share []byte `json:"share"`
	}
	if err := c.post(ctx, routeFetchShare, body, &out); err != nil {
		locked.Wipe(out.Share)
		return nil, err
	}
	if len(out.Share) != shareSize {
		locked.Wipe(out.Share)
		return nil, fmt.Errorf("keeper: %s returned an invalid share", c.name)
	}
	return out.Share, nil
}

// ActivateShare implements seal.Keeper.
func (c *Client) ActivateShare(
	ctx context.Context, cluster seal.ClusterRef, shareSetID [16]byte, stateIndex uint64,
) error {
	w := shareRefToJSON(seal.ShareRef{Cluster: cluster, Set: shareSetID})
	w.StateIndex = stateIndex
	members := c.peerAllowlist()
	w.PeerAllowlist = &members
	return c.post(ctx, routeActivateShare, mustJSON(w), nil)
}

// ListShares implements seal.Keeper.
func (c *Client) ListShares(ctx context.Context) ([]seal.ShareRef, error) {
	var out struct {
		Slots []shareRefJSON `json:"slots"`
	}
	if err := c.post(ctx, routeListShares, []byte("{}"), &out); err != nil {
		return nil, err
	}
	held, err := heldSharesFromJSON(out.Slots)
	if err != nil {
		return nil, fmt.Errorf("keeper: %s returned an invalid list of shares", c.name)
	}
	slots := make([]seal.ShareRef, len(held))
	for i, h := range held {
		slots[i] = h.ShareRef
	}
	return slots, nil
}

// ProveShare implements seal.Keeper.
func (c *Client) ProveShare(ctx context.Context, ref seal.ShareRef, nonce [32]byte) (proof [32]byte, err error) {
	w := shareRefToJSON(ref)
	w.Nonce = nonce[:]
	err = c.doWithRetry(ctx, routeProveShare, mustJSON(w), func(answer []byte) error {
		proof, err = parseShareProof(answer)
		return err
	})
	return proof, err
}

// Status asks the Keeper for its status.
func (c *Client) Status(ctx context.Context) (s Status, err error) {
	err = c.doWithRetry(ctx, routeStatus, []byte("{}"), func(answer []byte) error {
		s, err = parseStatus(answer)
		return err
	})
	return s, err
}

// ServerTime returns the time at the Keeper. It is exact to a second.
func (c *Client) ServerTime(ctx context.Context) (time.Time, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodHead, c.baseURL, nil)
	if err != nil {
		return time.Time{}, fmt.Errorf("keeper: %w", err)
	}
	resp, err := c.httpClient.Do(req)
	if err != nil {
		return time.Time{}, fmt.Errorf("keeper: %s: %w", c.name, err)
	}
	defer resp.Body.Close()
	// Any answer has the time, a refusal as well.
	return http.ParseTime(resp.Header.Get("Date"))
}

// post sends one request and decodes the answer into out, unless out is nil.
func (c *Client) post(ctx context.Context, route string, body []byte, out any) error {
	return c.doWithRetry(ctx, route, body, func(answer []byte) error {
		var err error
		if out != nil {
			erase.Do(func() { err = json.Unmarshal(answer, out) })
		}
		if err != nil {
			return errBadResponse
		}
		return nil
	})
}

var errClientQueueFull = errors.New(
	"keeper: too many requests of this peer are queued for the Keeper; retry in a moment")

// waitForRateLimit returns when the next request may be sent to route. It returns errClientQueueFull at once if the
// queue is too long for the deadline of ctx.
func (c *Client) waitForRateLimit(ctx context.Context, route string) error {
	switch err := c.limiterByRoute[route].Wait(ctx); {
	case err == nil:
		return nil
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("keeper: %s: %w", c.name, err)
	default:
		return errClientQueueFull
	}
}

// doWithRetry sends a request, passes the answer to take, and then wipes the answer.
//
// A connection outlives the SVIDs with which it was made, and both sides have usually renewed
// theirs by then. So ask repeats a request that met an ended SVID. Each connection can cause
// that once.
func (c *Client) doWithRetry(
	ctx context.Context, route string, body []byte, handleResponse func(answer []byte) error,
) error {
	for try := 0; ; try++ {
		err := c.doOnce(ctx, route, body, handleResponse)
		if !errors.Is(err, identity.ErrExpired) && !errors.Is(err, errOwnSVIDExpired) {
			return err
		}
		c.httpClient.CloseIdleConnections()
		if try == connectionsPerClient {
			return err
		}
	}
}

func (c *Client) doOnce(
	ctx context.Context, route string, body []byte, handleResponse func(answer []byte) error,
) error {
	if err := c.waitForRateLimit(ctx, route); err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.baseURL+route, bytes.NewReader(body))
	if err != nil {
		return fmt.Errorf("keeper: %w", err)
	}
	req.Header.Set("Content-Type", "application/json")
	// A Keeper may close an idle connection just as it is used. Every request can be repeated, and
	// this entry lets net/http do so. It is not sent.
	req.Header["Idempotency-Key"] = nil
	resp, err := c.httpClient.Do(req)
	if err != nil {
		return fmt.Errorf("keeper: %s: %w", c.name, err)
	}
	defer resp.Body.Close()
	// The Keeper's SVID may have expired since the connection was made.
	if _, err := identity.PeerID(*resp.TLS); err != nil {
		return fmt.Errorf("keeper: %s: %w", c.name, err)
	}
	most := maxResponseBytes
	if route == routeStatus {
		most = maxStatusResponseBytes
	}
	answer, err := readLimited(resp.Body, most)
	defer locked.Wipe(answer)
	if err != nil {
		return fmt.Errorf("keeper: %s: failed to read the response: %w", c.name, err)
	}
	if resp.StatusCode != http.StatusOK {
		var e struct {
			Err string `json:"err"`
		}
		// A status other than 200 is an error, with or without this text.
		_ = json.Unmarshal(answer, &e)
		return errorFromCode(resp.StatusCode, e.Err)
	}
	if err := handleResponse(answer); err != nil {
		return fmt.Errorf("%w (%s)", err, c.name)
	}
	return nil
}
