package adminapi

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/auditlog"
	"github.com/spike-ha/spike-ha/gateway/internal/authz"
	"github.com/spike-ha/spike-ha/secret"
)

func (s *Server) listAuditLogs(
	ctx context.Context, _ secret.Caller, r objects.AuditLogsRequest,
) (objects.AuditLogs, error) {
	return s.AuditLog.ListLogs(ctx, r.Since)
}

// searchAuditLog shows names to a superuser, and to an auditor whose grant can list them anyway.
func (s *Server) searchAuditLog(
	ctx context.Context, identity secret.Caller, r objects.AuditSearchRequest,
) (types.AuditSearchResponse, error) {
	caller, _ := s.LookupCaller(identity.ID) // without the cluster it has no grant
	return s.AuditLog.Search(ctx, auditlog.Query{
		AuditSearchRequest: r,
		DecryptPath:        s.Auditor.DecryptPath,
		CanSeeNames: func(tenant string) bool {
			return identity.Role == secret.RoleSuperuser || caller.Tenant == tenant && caller.Right >= authz.RightRead
		},
	})
}
