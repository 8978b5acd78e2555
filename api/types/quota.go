package types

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

// QuotasResponse lists all quotas.
type QuotasResponse struct {
	Quotas []QuotaStatus `json:"quotas"`
}
