package client

import (
	"context"
	"encoding/json"
	"net/http"

	"github.com/spike-ha/spike-ha/api/types"
)

// Status returns the state of the cluster. It prefers a peer that knows a leader. The response of
// a peer without a leader may be stale, and a removed peer still reports the previous members.
func (c *Client) Status(ctx context.Context) (types.Status, error) {
	var status types.Status
	if err := c.do(ctx, http.MethodGet, types.RouteStatus, nil, &status, ""); err != nil || status.Leader != "" {
		return status, err
	}
	ctx, cancel := c.withDefaultTimeout(ctx)
	defer cancel()
	responses := make(chan int, len(c.peers)) // indexes of peers that know a leader, or -1
	all := make([]types.Status, len(c.peers))
	for i := range c.peers {
		go func() {
			var err error
			if all[i], err = c.StatusOf(ctx, i); err != nil || all[i].Leader == "" {
				i = -1
			}
			responses <- i
		}()
	}
	for range c.peers {
		if i := <-responses; i >= 0 {
			c.preferredPeer.Store(uint32(i))
			return all[i], nil
		}
	}
	return status, nil
}

// StatusOf returns the status that one peer reports. peer is its index in Peers.
func (c *Client) StatusOf(ctx context.Context, peer int) (status types.Status, err error) {
	code, body, err := c.attempt(ctx, c.peers[peer], http.MethodGet, types.RouteStatus, nil, "")
	switch {
	case err != nil:
		return status, err
	case code != http.StatusOK:
		return status, c.responseError(code, body)
	case json.Unmarshal(body, &status) != nil:
		return status, undecodableResponseError()
	}
	return status, nil
}

// Health returns the health of one peer. peer is its index in Peers.
func (c *Client) Health(ctx context.Context, peer int) (types.Health, error) {
	var health types.Health
	code, body, err := c.attempt(ctx, c.peers[peer], http.MethodGet, types.RouteHealth, nil, "")
	switch {
	case err != nil:
		return health, err
	case code == http.StatusForbidden: // other statuses describe the health
		return health, c.responseError(code, body)
	case json.Unmarshal(body, &health) != nil:
		return health, undecodableResponseError()
	}
	return health, nil
}
