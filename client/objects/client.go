package objects

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"slices"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/httpproxy"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	connectTimeout   = 3 * time.Second // for TCP, and again for TLS
	maxResponseBytes = 4 << 20
)

// Client calls the control port of a set of gateways. It is safe for concurrent use.
//
// A call tries the addresses in order, each once, until a gateway is available. The caller's
// context bounds the call. Every error is a *secret.Error. A change whose response is lost is not
// sent again, and fails with secret.CodeOutcomeUnknown. Connections follow HTTPS_PROXY and NO_PROXY.
type Client struct {
	addresses []string
	transport *http.Transport
}

// NewClient returns a client for addresses of the form https://host:port or host:port. config
// must present the caller's SVID, and should accept only identity.AuthorizeGateway.
func NewClient(addresses []string, config *tls.Config) *Client {
	return &Client{slices.Clone(addresses), httpproxy.ConfigureFromEnvironment(&http.Transport{
		TLSClientConfig:     config.Clone(),
		TLSHandshakeTimeout: connectTimeout,
		ForceAttemptHTTP2:   true,
		// Calls are rare. A new connection has the newest SVID, and shows that the gateway is
		// alive before a change is sent.
		DisableKeepAlives: true,
	}, &net.Dialer{Timeout: connectTimeout})}
}

// Close releases the client's connections.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

// Credentials returns temporary S3 credentials for the caller's SPIFFE id.
func (c *Client) Credentials(ctx context.Context) (Credentials, error) {
	return call[Credentials](ctx, c, RouteCredentials, struct{}{})
}

// Status describes the stores and the repairs.
func (c *Client) Status(ctx context.Context) (Status, error) {
	return call[Status](ctx, c, RouteStatus, struct{}{})
}

// Add adds a store, or replaces its credentials.
func (c *Client) Add(ctx context.Context, r AddRequest) (Status, error) {
	return call[Status](ctx, c, RouteBackendAdd, r)
}

// Drain begins or cancels a drain. It returns before the copies have moved.
func (c *Client) Drain(ctx context.Context, r DrainRequest) (Status, error) {
	return call[Status](ctx, c, RouteBackendDrain, r)
}

// Remove removes a store.
func (c *Client) Remove(ctx context.Context, r RemoveRequest) (Status, error) {
	return call[Status](ctx, c, RouteBackendRemove, r)
}

// Verify does one step of a verification. A step can be repeated.
func (c *Client) Verify(ctx context.Context, r VerifyRequest) (VerifyStepResult, error) {
	return call[VerifyStepResult](ctx, c, RouteBackendVerify, r)
}

// checkCommandByChangeRoute has the routes that must not be repeated blindly, each with the command that shows its
// effect.
var checkCommandByChangeRoute = map[string]string{
	RouteBackendAdd: "spikectl object store status", RouteBackendDrain: "spikectl object store status",
	RouteBackendRemove: "spikectl object store status", RouteBucketCreate: "spikectl object bucket list",
}

func call[A any](ctx context.Context, c *Client, route string, request any) (none A, err error) {
	body, err := json.Marshal(request)
	if err != nil {
		return none, secret.Invalid("request", "cannot be encoded as JSON")
	}
	var failure *secret.Error
	for _, address := range c.addresses {
		var response A
		e := c.post(ctx, address, route, body, &response)
		switch {
		case e == nil:
			return response, nil
		case e.Code != secret.CodeUnavailable:
			return none, e
		case failure == nil || e.Cause == nil: // a gateway's own reason says more than silence
			failure = e
		}
	}
	if failure == nil {
		failure = secret.Invalid("gateway", "no address is configured; the client needs at least one gateway URL")
	}
	return none, failure
}

// post makes one attempt. It follows no redirect, because the body may hold credentials.
func (c *Client) post(ctx context.Context, address, route string, body []byte, answer any) *secret.Error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	// The transport waits a minute for a proxy's tunnel. That would leave no time for the next gateway.
	connecting := time.AfterFunc(3*connectTimeout, cancel)
	defer connecting.Stop()
	var isConnected atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		GotConn: func(httptrace.GotConnInfo) {
			connecting.Stop()
			isConnected.Store(true)
		},
	})
	lost := func(cause error) *secret.Error {
		e := secret.Errorf(secret.CodeUnavailable, "the gateway %s does not respond", address)
		if command, isChange := checkCommandByChangeRoute[route]; isChange && isConnected.Load() {
			e.Code = secret.CodeOutcomeUnknown
			e.Message += "; the change may have been made: see '" + command + "'"
		}
		e.Cause = cause
		return e
	}
	base, err := client.ParseAddress(address)
	if err != nil {
		return secret.Invalid("gateway", "the address must have the form https://host:port")
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, base+route, bytes.NewReader(body))
	if err != nil {
		return lost(err)
	}
	request.Header.Set("Content-Type", "application/json")
	response, err := c.transport.RoundTrip(request)
	if err != nil {
		return lost(err)
	}
	defer response.Body.Close()
	decoder := json.NewDecoder(io.LimitReader(response.Body, maxResponseBytes))
	if response.StatusCode == http.StatusOK {
		if err := decoder.Decode(answer); err != nil {
			return lost(err)
		}
		return nil
	}
	var refusal Error
	if decoder.Decode(&refusal) != nil || refusal.Code == "" {
		return lost(fmt.Errorf("the gateway responded with HTTP status %d without an error code", response.StatusCode))
	}
	return &secret.Error{Code: secret.Code(refusal.Code), Message: refusal.Message}
}
