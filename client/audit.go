package client

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
)

// SearchAudit returns one page of a search. Repeat the request with Next of the answer until that is
// missing.
func (c *Client) SearchAudit(ctx context.Context, q types.AuditSearchRequest) (types.AuditSearchAnswer, error) {
	return read[types.AuditSearchAnswer](ctx, c, types.RouteAuditSearch, q)
}
