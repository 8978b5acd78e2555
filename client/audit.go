package client

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
)

// SearchAudit returns one page of a search. Repeat the request with Next of the response until that is
// missing.
func (c *Client) SearchAudit(ctx context.Context, request types.AuditSearchRequest) (types.AuditSearchResponse, error) {
	return postRead[types.AuditSearchResponse](ctx, c, types.RouteAuditSearch, request)
}
