package types

import (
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

// Policy is a policy in requests and responses. Only responses have the times.
type Policy struct {
	Name        string         `json:"name" yaml:"name"`
	SPIFFEID    secret.Pattern `json:"spiffeId" yaml:"spiffeId"`
	Path        secret.Pattern `json:"path" yaml:"path"`
	Permissions []string       `json:"permissions,omitempty" yaml:"permissions"`
	Created     *time.Time     `json:"createdTime,omitempty" yaml:"-"`
	Updated     *time.Time     `json:"updatedTime,omitempty" yaml:"-"`
}

// PolicyNameRequest names a policy.
type PolicyNameRequest struct {
	Name string `json:"name"`
}

// PoliciesResponse holds policies, sorted by name.
type PoliciesResponse struct {
	Policies []Policy `json:"policies"`
}

// RightsRequest asks what an identity may do with a path. Without an id, that is the caller.
type RightsRequest struct {
	SPIFFEID string `json:"spiffeId,omitempty"`
	Path     string `json:"path"`
}

// RightsResponse has the rights of an identity to a path.
type RightsResponse struct {
	SPIFFEID string  `json:"spiffeId"`
	Role     string  `json:"role,omitempty"`
	Rights   []Right `json:"rights"`
}

// Right is a permission, and the role or policy that gives it. Only callers that may read policies
// learn which one that is.
type Right struct {
	Permission string `json:"permission"`
	GrantedBy  string `json:"by,omitempty"`
}
