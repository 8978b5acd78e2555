package nexuscache

import (
	"context"
	"fmt"
	"strings"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// RunningGateways implements presence.GatewayRegistry. It asks the cluster, not the cache.
func (s *Cache) RunningGateways(ctx context.Context) (map[string]string, error) {
	hosts := map[string]string{}
	for path, err := range s.client.Names(ctx, types.ListRequest{Prefix: s.secretPrefix + gatewaysFolder}) {
		if err != nil {
			return nil, fmt.Errorf("listing %s%s: %w", s.secretPrefix, gatewaysFolder, err)
		}
		name := strings.TrimPrefix(path, s.secretPrefix+gatewaysFolder)
		fields, err := s.getSecret(ctx, gatewaysFolder+name)
		if err != nil {
			return nil, err
		}
		if fields != nil {
			hosts[name] = fields["host"]
		}
	}
	return hosts, nil
}

// RegisterGateway implements presence.GatewayRegistry.
func (s *Cache) RegisterGateway(ctx context.Context, name, host string) error {
	return s.putSecret(ctx, gatewaysFolder+name, map[string]string{"host": host}, nil)
}

// UnregisterGateway implements presence.GatewayRegistry.
func (s *Cache) UnregisterGateway(ctx context.Context, name string) error {
	path := s.secretPrefix + gatewaysFolder + name
	if _, err := s.client.Purge(ctx, path); err != nil && secret.CodeOf(err) != secret.CodeNotFound {
		return fmt.Errorf("purging %s: %w", path, err)
	}
	return nil
}

// GatewaysChanged implements presence.GatewayRegistry.
func (s *Cache) GatewaysChanged() <-chan struct{} { return s.gatewaysChanged }
