package client

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
)

// PutPolicy creates or replaces a policy.
func (c *Client) PutPolicy(ctx context.Context, p types.Policy) (types.ChangeAnswer, error) {
	p.Created, p.Updated = nil, nil
	return change[types.ChangeAnswer](ctx, c, types.RoutePolicyPut, p)
}

// GetPolicy returns the policy of this name.
func (c *Client) GetPolicy(ctx context.Context, name string) (types.Policy, error) {
	return read[types.Policy](ctx, c, types.RoutePolicyGet, types.NameRequest{Name: name})
}

// DeletePolicy removes a policy.
func (c *Client) DeletePolicy(ctx context.Context, name string) (types.ChangeAnswer, error) {
	return change[types.ChangeAnswer](ctx, c, types.RoutePolicyDelete, types.NameRequest{Name: name})
}

// ListPolicies returns all policies.
func (c *Client) ListPolicies(ctx context.Context) ([]types.Policy, error) {
	answer, err := read[types.PoliciesAnswer](ctx, c, types.RoutePolicyList, struct{}{})
	return answer.Policies, err
}

// Rights returns what an identity may do with a path. An empty id stands for the caller. Asking about
// others takes the right to read policies.
func (c *Client) Rights(ctx context.Context, id, path string) (types.RightsAnswer, error) {
	return read[types.RightsAnswer](ctx, c, types.RoutePolicyCheck, types.RightsRequest{SPIFFEID: id, Path: path})
}
