package client

import (
	"context"
	"net/http"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
)

// Keys describes the keys of the cluster.
func (c *Client) Keys(ctx context.Context) (keys types.KeysResponse, err error) {
	return keys, c.do(ctx, http.MethodGet, types.RouteKeys, nil, &keys, "")
}

// RotateKeys creates a new key for each purpose, or for all that can be rotated if purposes is
// empty. If a response is lost, the request is repeated and may rotate twice. That does no harm.
func (c *Client) RotateKeys(ctx context.Context, purposes ...string) error {
	_, err := c.postIdempotent(ctx, types.RouteKeyRotate, types.RotateRequest{Purposes: purposes})
	return err
}

// PruneKeys deletes the archived keys that left the live peers before a time. It may be
// repeated.
func (c *Client) PruneKeys(ctx context.Context, before time.Time) (types.PruneKeysResponse, error) {
	return postRead[types.PruneKeysResponse](ctx, c, types.RouteKeyPrune, types.PruneKeysRequest{Before: before})
}

// rekeyAttemptTimeout is the longest time for one attempt of a rekey, because the peer waits for
// Keepers twice.
const rekeyAttemptTimeout = 30 * time.Second

// Rekey gives the cluster a new root key with new shares. If request.ID is empty, it uses a new id.
// To repeat a call with an unknown outcome, set the previous ID. CodeConflict means that a
// rekey is impossible now. Its Reason and message say why, and nothing was changed.
func (c *Client) Rekey(ctx context.Context, request types.RekeyRequest) error {
	if request.ID == "" {
		request.ID = types.NewID()
	}
	_, err := c.postIdempotent(ctx, types.RouteKeyRekey, request)
	return err
}

// CancelRekey cancels a rekey that was begun but not committed. It returns the id of its share
// set, or "" if there is none.
func (c *Client) CancelRekey(ctx context.Context) (string, error) {
	response, err := postRead[types.CancelRekeyResponse](ctx, c, types.RouteKeyRekeyCancel, struct{}{})
	return response.ShareSet, err
}
