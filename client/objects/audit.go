package objects

import (
	"context"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
)

// The routes about audit logs. They are for the roles auditor and superuser.
const (
	RouteAuditLogs   = "/v1/object/audit/logs"   // AuditLogsRequest → AuditLogs
	RouteAuditSearch = "/v1/object/audit/search" // AuditSearchRequest → types.AuditSearchResponse
)

// AuditLogNamePrefix begins the name of each gateway's audit log. That name is the peer of its records.
const AuditLogNamePrefix = "gateway:"

// AuditLogsRequest asks for the logs that may have records since a time.
type AuditLogsRequest struct {
	Since time.Time `json:"since"`
}

// AuditLogs has the names of audit logs, also of gateways that no longer exist.
type AuditLogs struct {
	RespondingGatewayLog string   `json:"own"` // log of the responding gateway
	All                  []string `json:"all"`
}

// AuditSearchRequest selects records of one log. Every gateway can search its archived part, but only the log's own
// gateway has its newest records. An empty Bucket, Tenant or Identity matches every record.
type AuditSearchRequest struct {
	Log    string `json:"log"`
	Bucket string `json:"bucket,omitempty"` // BUCKET, or BUCKET--from--TENANT
	// Prefix begins the keys. For a caller that may not see their names, it must end at a slash or with the key.
	Prefix   string    `json:"prefix,omitempty"`
	Tenant   string    `json:"tenant,omitempty"`   // of the caller, or of the bucket
	Identity string    `json:"identity,omitempty"` // SPIFFE id or access key id of the caller
	Since    time.Time `json:"since"`
	Until    time.Time `json:"until,omitzero"` // missing: now
	Next     string    `json:"next,omitempty"` // from the previous response, to continue that search
}

// AuditLogs lists the audit logs of the gateways.
func (c *Client) AuditLogs(ctx context.Context, r AuditLogsRequest) (AuditLogs, error) {
	return call[AuditLogs](ctx, c, RouteAuditLogs, r)
}

// SearchAudit returns one page of a search. Repeat the request with Next of the response until that is missing.
func (c *Client) SearchAudit(ctx context.Context, r AuditSearchRequest) (types.AuditSearchResponse, error) {
	return call[types.AuditSearchResponse](ctx, c, RouteAuditSearch, r)
}
