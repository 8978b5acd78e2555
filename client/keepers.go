package client

import (
	"context"
	"net/http"

	"github.com/spike-ha/spike-ha/api/types"
)

// Keepers returns the latest known state of the Keepers.
func (c *Client) Keepers(ctx context.Context) (response types.KeepersResponse, err error) {
	return response, c.do(ctx, http.MethodGet, types.RouteKeepers, nil, &response, "")
}

// VerifyKeepers makes every Keeper prove its share now. It returns CodeSealed if no responding peer
// is unsealed, because sealed peers cannot check the proofs.
func (c *Client) VerifyKeepers(ctx context.Context) (types.KeepersResponse, error) {
	return postRead[types.KeepersResponse](ctx, c, types.RouteKeepersVerify, struct{}{})
}
