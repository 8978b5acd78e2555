package client

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
)

// PutPolicy creates or replaces a policy.
func (c *Client) PutPolicy(ctx context.Context, p types.Policy) (types.ChangeResponse, error) {
	p.Created, p.Updated = nil, nil
	return postWrite[types.ChangeResponse](ctx, c, types.RoutePolicyPut, p)
}

// GetPolicy returns the policy of this name.
func (c *Client) GetPolicy(ctx context.Context, name string) (types.Policy, error) {
	return postRead[types.Policy](ctx, c, types.RoutePolicyGet, types.PolicyNameRequest{Name: name})
}

// DeletePolicy removes a policy.
func (c *Client) DeletePolicy(ctx context.Context, name string) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RoutePolicyDelete, types.PolicyNameRequest{Name: name})
}

// ListPolicies returns all policies.
func (c *Client) ListPolicies(ctx context.Context) ([]types.Policy, error) {
	response, err := postRead[types.PoliciesResponse](ctx, c, types.RoutePolicyList, struct{}{})
	return response.Policies, err
}

// Rights returns what an identity may do with a path. An empty id stands for the caller. Asking about
// others takes the right to read policies.
func (c *Client) Rights(ctx context.Context, id, path string) (types.RightsResponse, error) {
	return postRead[types.RightsResponse](ctx, c, types.RoutePolicyCheck, types.RightsRequest{SPIFFEID: id, Path: path})
}
