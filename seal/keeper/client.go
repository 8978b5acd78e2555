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
	// Name is the Keeper's stable name. Its SVID must be spiffe://<one of
	// TrustDomains>/spike/keeper/<Name>. The handshake verifies this.
	Name string
	// URL is the address of the Keeper, https://host:port.
	URL string
	// TrustDomains are the trust domains that the Keeper may belong to.
	TrustDomains []spiffeid.TrustDomain
	// Source is the identity of this process.
	Source *identity.Source
	// Roster returns the members of the cluster, for the Keeper. If it is nil, the Keeper gives
	// the shares that this client places to this identity only.
	Roster func() Roster
}

// Client reaches one Keeper. It implements seal.Keeper.
//
// A Client stays within the Keeper's limit for requests: calls that come faster wait in line, or
// fail if their deadline is too near. Without that, a script that checks the Keepers in a loop
// would make them refuse this peer. The peer would report them as unreachable, and not refill them.
type Client struct {
	name   string
	base   string
	http   *http.Client
	roster func() Roster
	lines  map[string]*rate.Limiter // one for each route
}

var _ seal.Keeper = (*Client)(nil)

// Bounds of the answers that the client reads. A status is longer, because it lists the clients of
// the Keeper, and a roster for each share.
const (
	maxAnswer       = 4 << 10
	maxStatusAnswer = 128 << 10
)

// connectionsPerClient bounds the requests that a client has in flight.
const connectionsPerClient = 4

// NewClient returns a client, which connects on first use.
func NewClient(o ClientOptions) (*Client, error) {
	u, err := url.Parse(o.URL)
	if err != nil || u.Scheme != "https" || u.Host == "" || (u.Path != "" && u.Path != "/") || u.RawQuery != "" || u.User != nil {
		return nil, fmt.Errorf("keeper: the address of Keeper %q is %q; write it as https://host:port", o.Name, o.URL)
	}
	if err := spiffeid.ValidatePathSegment(o.Name); err != nil {
		return nil, fmt.Errorf("keeper: %q cannot be a Keeper's name, which is a segment of its SPIFFE id: %w", o.Name, err)
	}
	if o.Source == nil || len(o.TrustDomains) == 0 {
		return nil, errors.New("keeper: a client needs an identity and a trust domain")
	}
	domains := slices.Clone(o.TrustDomains)
	authorize := func(id spiffeid.ID) error {
		if !member(domains, id) || id.Path() != "/spike/keeper/"+o.Name {
			return fmt.Errorf("it is not the Keeper %q", o.Name)
		}
		return nil
	}
	transport := &http.Transport{
		TLSClientConfig:     identity.TLS13(o.Source.Client(authorize, "http/1.1")),
		DialContext:         (&net.Dialer{Timeout: 5 * time.Second}).DialContext,
		TLSHandshakeTimeout: 5 * time.Second,
		IdleConnTimeout:     30 * time.Second, // short, so that connections soon use a rotated SVID
		MaxConnsPerHost:     connectionsPerClient,
		DisableCompression:  true,
	}
	roster := func() Roster {
		if o.Roster != nil {
			if r := o.Roster(); r.valid() {
				return r
			}
		}
		return Roster{}
	}
	return &Client{name: o.Name, base: "https://" + u.Host, roster: roster, lines: newLines(clientLimit), http: &http.Client{
		Transport:     transport,
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}}, nil
}

// newLines returns a limiter for each route, because a Keeper counts each route by itself.
func newLines(limit pace) map[string]*rate.Limiter {
	lines := make(map[string]*rate.Limiter, len(operations))
	for route := range operations {
		lines[route] = limit.limiter()
	}
	return lines
}

// Name implements seal.Keeper.
func (c *Client) Name() string { return c.name }

// Close closes idle connections.
func (c *Client) Close() { c.http.CloseIdleConnections() }

// Place implements seal.Keeper.
func (c *Client) Place(ctx context.Context, slot seal.Slot, share []byte) error {
	body := placeRequest(slot, share, c.roster())
	defer locked.Wipe(body)
	return c.post(ctx, routePlace, body, nil)
}

// Fetch implements seal.Keeper. The caller must wipe the share.
func (c *Client) Fetch(ctx context.Context, slot seal.Slot) ([]byte, error) {
	body, err := json.Marshal(wireSlot(slot))
	if err != nil {
		return nil, fmt.Errorf("keeper: %w", err)
	}
	var out struct {
		Share []byte `json:"share"`
	}
	if err := c.post(ctx, routeFetch, body, &out); err != nil {
		locked.Wipe(out.Share)
		return nil, err
	}
	if len(out.Share) != shareSize {
		locked.Wipe(out.Share)
		return nil, fmt.Errorf("keeper: %s sent something that is not a share", c.name)
	}
	return out.Share, nil
}

// Settle implements seal.Keeper.
func (c *Client) Settle(ctx context.Context, cluster seal.ClusterRef, set [16]byte, asOf uint64) error {
	w := wireSlot(seal.Slot{Cluster: cluster, Set: set})
	w.AsOf = asOf
	members := c.roster()
	w.Members = &members
	return c.post(ctx, routeSettle, mustJSON(w), nil)
}

// Holds implements seal.Keeper.
func (c *Client) Holds(ctx context.Context) ([]seal.Slot, error) {
	var out struct {
		Slots []slotWire `json:"slots"`
	}
	if err := c.post(ctx, routeHolds, []byte("{}"), &out); err != nil {
		return nil, err
	}
	held, err := heldSlots(out.Slots)
	if err != nil {
		return nil, fmt.Errorf("keeper: %s lists an impossible slot", c.name)
	}
	slots := make([]seal.Slot, len(held))
	for i, h := range held {
		slots[i] = h.Slot
	}
	return slots, nil
}

// Prove implements seal.Keeper.
func (c *Client) Prove(ctx context.Context, slot seal.Slot, nonce [32]byte) (proof [32]byte, err error) {
	w := wireSlot(slot)
	w.Nonce = nonce[:]
	err = c.ask(ctx, routeProve, mustJSON(w), func(answer []byte) error {
		proof, err = parseProof(answer)
		return err
	})
	return proof, err
}

// Status asks the Keeper for its status.
func (c *Client) Status(ctx context.Context) (s Status, err error) {
	err = c.ask(ctx, routeStatus, []byte("{}"), func(answer []byte) error {
		s, err = parseStatus(answer)
		return err
	})
	return s, err
}

// Clock returns the time at the Keeper. It is exact to a second.
func (c *Client) Clock(ctx context.Context) (time.Time, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodHead, c.base, nil)
	if err != nil {
		return time.Time{}, fmt.Errorf("keeper: %w", err)
	}
	resp, err := c.http.Do(req)
	if err != nil {
		return time.Time{}, fmt.Errorf("keeper: %s: %w", c.name, err)
	}
	defer resp.Body.Close()
	// Any answer has the time, a refusal as well.
	return http.ParseTime(resp.Header.Get("Date"))
}

// post sends one request and decodes the answer into out, unless out is nil.
func (c *Client) post(ctx context.Context, route string, body []byte, out any) error {
	return c.ask(ctx, route, body, func(answer []byte) error {
		var err error
		if out != nil {
			erase.Do(func() { err = json.Unmarshal(answer, out) })
		}
		if err != nil {
			return errBadAnswer
		}
		return nil
	})
}

var errLine = errors.New("keeper: too many requests of this peer are waiting for the Keeper; ask again in a moment")

// wait returns when the next request may be sent to route. It returns errLine at once if the
// line is too long for the deadline of ctx.
func (c *Client) wait(ctx context.Context, route string) error {
	switch err := c.lines[route].Wait(ctx); {
	case err == nil:
		return nil
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("keeper: %s: %w", c.name, err)
	default:
		return errLine
	}
}

// ask sends a request, passes the answer to take, and then wipes the answer.
//
// A connection outlives the SVIDs with which it was made, and both sides have usually renewed
// theirs by then. So ask repeats a request that met an ended SVID. Each connection can cause
// that once.
func (c *Client) ask(ctx context.Context, route string, body []byte, take func(answer []byte) error) error {
	for try := 0; ; try++ {
		err := c.attempt(ctx, route, body, take)
		if !errors.Is(err, identity.ErrExpired) && !errors.Is(err, errOwnSVIDEnded) {
			return err
		}
		c.http.CloseIdleConnections()
		if try == connectionsPerClient {
			return err
		}
	}
}

func (c *Client) attempt(ctx context.Context, route string, body []byte, take func(answer []byte) error) error {
	if err := c.wait(ctx, route); err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.base+route, bytes.NewReader(body))
	if err != nil {
		return fmt.Errorf("keeper: %w", err)
	}
	req.Header.Set("Content-Type", "application/json")
	// A Keeper may close an idle connection just as it is used. Every request can be repeated, and
	// this entry lets net/http do so. It is not sent.
	req.Header["Idempotency-Key"] = nil
	resp, err := c.http.Do(req)
	if err != nil {
		return fmt.Errorf("keeper: %s: %w", c.name, err)
	}
	defer resp.Body.Close()
	// The Keeper's SVID may have expired since the connection was made.
	if _, err := identity.PeerID(*resp.TLS); err != nil {
		return fmt.Errorf("keeper: %s: %w", c.name, err)
	}
	most := maxAnswer
	if route == routeStatus {
		most = maxStatusAnswer
	}
	answer, err := readAll(resp.Body, most)
	defer locked.Wipe(answer)
	if err != nil {
		return fmt.Errorf("keeper: %s: reading the answer: %w", c.name, err)
	}
	if resp.StatusCode != http.StatusOK {
		var e struct {
			Err string `json:"err"`
		}
		// A status other than 200 is an error, with or without this text.
		_ = json.Unmarshal(answer, &e)
		return fromCode(resp.StatusCode, e.Err)
	}
	if err := take(answer); err != nil {
		return fmt.Errorf("%w (%s)", err, c.name)
	}
	return nil
}
