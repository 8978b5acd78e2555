package nexuscache

import (
	"context"
	"maps"

	"github.com/spike-ha/spike-ha/internal/audit"
)

// AuditStates implements auditlog.StateStore.
func (s *Cache) AuditStates() map[string]audit.GatewayState {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return maps.Clone(s.secrets.auditStatesByLogID)
}

// PutAuditState implements auditlog.StateStore.
func (s *Cache) PutAuditState(ctx context.Context, id string, state audit.GatewayState) error {
	fields, err := state.SecretFields()
	if err != nil {
		return err
	}
	return s.putSecret(ctx, audit.GatewayStateFolder+id, fields, nil)
}
