package client

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
)

// PutQuota sets the limits of a path. Quotas do not overlap.
func (c *Client) PutQuota(ctx context.Context, request types.Quota) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteQuotaPut, request)
}

// DeleteQuota removes the limits of a path.
func (c *Client) DeleteQuota(ctx context.Context, path string) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteQuotaDelete, types.PathRequest{Path: path})
}

// ListQuotas returns all quotas with their use.
func (c *Client) ListQuotas(ctx context.Context) ([]types.QuotaStatus, error) {
	response, err := postRead[types.QuotasResponse](ctx, c, types.RouteQuotaList, struct{}{})
	return response.Quotas, err
}
