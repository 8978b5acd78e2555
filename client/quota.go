package client

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
)

// PutQuota sets the limits of a path. Quotas do not overlap.
func (c *Client) PutQuota(ctx context.Context, q types.Quota) (types.ChangeAnswer, error) {
	return change[types.ChangeAnswer](ctx, c, types.RouteQuotaPut, q)
}

// DeleteQuota removes the limits of a path.
func (c *Client) DeleteQuota(ctx context.Context, path string) (types.ChangeAnswer, error) {
	return change[types.ChangeAnswer](ctx, c, types.RouteQuotaDelete, types.PathRequest{Path: path})
}

// ListQuotas returns all quotas with their use.
func (c *Client) ListQuotas(ctx context.Context) ([]types.QuotaStatus, error) {
	answer, err := read[types.QuotasAnswer](ctx, c, types.RouteQuotaList, struct{}{})
	return answer.Quotas, err
}
