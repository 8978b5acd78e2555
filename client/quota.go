package client

import "context"

// Routes for quotas.
const (
	RouteQuotaPut    = "/v1/quotas/put"
	RouteQuotaDelete = "/v1/quotas/delete"
	RouteQuotaList   = "/v1/quotas/list"
)

// Quota limits the secrets at a path and below it. A limit of 0 means none.
type Quota struct {
	Path       string `json:"path"`
	MaxBytes   uint64 `json:"maxBytes"`
	MaxSecrets uint64 `json:"maxSecrets"`
}

// QuotaStatus is a quota with its use. Bytes are counted as in Status.StateBytes.
type QuotaStatus struct {
	Quota
	Bytes   uint64 `json:"bytes"`
	Secrets uint64 `json:"secrets"`
}

// QuotasAnswer lists all quotas.
type QuotasAnswer struct {
	Quotas []QuotaStatus `json:"quotas"`
}

// PutQuota sets the limits of a path. Quotas do not overlap.
func (c *Client) PutQuota(ctx context.Context, q Quota) (ChangeAnswer, error) {
	return change[ChangeAnswer](ctx, c, RouteQuotaPut, q)
}

// DeleteQuota removes the limits of a path.
func (c *Client) DeleteQuota(ctx context.Context, path string) (ChangeAnswer, error) {
	return change[ChangeAnswer](ctx, c, RouteQuotaDelete, PathRequest{Path: path})
}

// ListQuotas returns all quotas with their use.
func (c *Client) ListQuotas(ctx context.Context) ([]QuotaStatus, error) {
	answer, err := read[QuotasAnswer](ctx, c, RouteQuotaList, struct{}{})
	return answer.Quotas, err
}
