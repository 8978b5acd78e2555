package client

import (
	"context"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// Routes for policies.
const (
	RoutePolicyPut    = "/v1/policies/put"
	RoutePolicyGet    = "/v1/policies/get"
	RoutePolicyDelete = "/v1/policies/delete"
	RoutePolicyList   = "/v1/policies/list"
	RoutePolicyCheck  = "/v1/policies/check"
)

// Policy is a policy in requests and answers. Only answers have the times.
type Policy struct {
	Name        string         `json:"name" yaml:"name"`
	SPIFFEID    secret.Pattern `json:"spiffeId" yaml:"spiffeId"`
	Path        secret.Pattern `json:"path" yaml:"path"`
	Permissions []string       `json:"permissions,omitempty" yaml:"permissions"`
	Created     *time.Time     `json:"createdTime,omitempty" yaml:"-"`
	Updated     *time.Time     `json:"updatedTime,omitempty" yaml:"-"`
}

// NameRequest names a policy.
type NameRequest struct {
	Name string `json:"name"`
}

// PoliciesAnswer holds policies, sorted by name.
type PoliciesAnswer struct {
	Policies []Policy `json:"policies"`
}

// RightsRequest asks what an identity may do with a path. Without an id, that is the caller.
type RightsRequest struct {
	SPIFFEID string `json:"spiffeId,omitempty"`
	Path     string `json:"path"`
}

// RightsAnswer has the rights of an identity to a path.
type RightsAnswer struct {
	SPIFFEID string  `json:"spiffeId"`
	Role     string  `json:"role,omitempty"`
	Rights   []Right `json:"rights"`
}

// Right is a permission, and the role or policy that gives it. Only callers that may read policies
// learn which one that is.
type Right struct {
	Permission string `json:"permission"`
	By         string `json:"by,omitempty"`
}

// PutPolicy creates or replaces a policy.
func (c *Client) PutPolicy(ctx context.Context, p Policy) (ChangeAnswer, error) {
	p.Created, p.Updated = nil, nil
	return change[ChangeAnswer](ctx, c, RoutePolicyPut, p)
}

// GetPolicy returns the policy of this name.
func (c *Client) GetPolicy(ctx context.Context, name string) (Policy, error) {
	return read[Policy](ctx, c, RoutePolicyGet, NameRequest{name})
}

// DeletePolicy removes a policy.
func (c *Client) DeletePolicy(ctx context.Context, name string) (ChangeAnswer, error) {
	return change[ChangeAnswer](ctx, c, RoutePolicyDelete, NameRequest{name})
}

// ListPolicies returns all policies.
func (c *Client) ListPolicies(ctx context.Context) ([]Policy, error) {
	answer, err := read[PoliciesAnswer](ctx, c, RoutePolicyList, struct{}{})
	return answer.Policies, err
}

// Rights returns what an identity may do with a path. An empty id stands for the caller. Asking about
// others takes the right to read policies.
func (c *Client) Rights(ctx context.Context, id, path string) (RightsAnswer, error) {
	return read[RightsAnswer](ctx, c, RoutePolicyCheck, RightsRequest{id, path})
}
