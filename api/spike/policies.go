package spike

import (
	"context"
	"time"

	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

type (
	putPolicyRequest struct {
		Name        string   `json:"name"`
		SPIFFEID    string   `json:"spiffeidPattern"`
		Path        string   `json:"pathPattern"`
		Permissions []string `json:"permissions"`
	}
	policyIDRequest struct {
		ID string `json:"id"` // the policy's name
	}
	policyResponse struct {
		ID          string    `json:"id"`
		Name        string    `json:"name"`
		SPIFFEID    string    `json:"spiffiedPattern"` // sic
		Path        string    `json:"pathPattern"`
		Permissions []string  `json:"permissions"`
		Created     time.Time `json:"createdAt"`
		Updated     time.Time `json:"updatedAt"`
		errorBody
	}
	// listPoliciesRequest selects the policies that have exactly these patterns. An empty pattern selects all.
	listPoliciesRequest struct {
		SPIFFEID string `json:"spiffeidPattern"`
		Path     string `json:"pathPattern"`
	}
	listPoliciesResponse struct {
		Policies []policySummary `json:"policies"`
		errorBody
	}
	policySummary struct {
		ID   string `json:"id"`
		Name string `json:"name"`
	}
)

func (h *handlers) putPolicy(ctx context.Context, r store.Request, q putPolicyRequest) (errorBody, error) {
	p, err := parsePolicy(q)
	if err != nil { // only callers that may write policies see this error
		return errorBody{}, h.Store.RejectInvalidPolicy(ctx, r, q.Name, err)
	}
	_, err = h.Store.PutPolicy(ctx, r, p)
	return errorBody{}, err
}

func parsePolicy(q putPolicyRequest) (p secret.Policy, err error) {
	p.Name = q.Name
	if _, err = secret.ParseName("policy name", q.Name); err != nil {
		return p, err
	}
	if p.SPIFFEID, err = policy.ParseSpikePattern("spiffeidPattern", q.SPIFFEID, true); err != nil {
		return p, err
	}
	if p.Path, err = policy.ParseSpikePattern("pathPattern", q.Path, false); err != nil {
		return p, err
	}
	p.Permissions, err = secret.ParsePermissions(q.Permissions)
	return p, err
}

func (h *handlers) getPolicy(ctx context.Context, r store.Request, q policyIDRequest) (policyResponse, error) {
	p, err := h.Store.GetPolicy(ctx, r, q.ID)
	if err != nil {
		return policyResponse{}, err
	}
	return policyResponse{
		Name:        p.Name,
		SPIFFEID:    policy.FormatSpikePattern(p.SPIFFEID),
		Path:        policy.FormatSpikePattern(p.Path),
		Permissions: p.Permissions.Names(),
		Created:     p.CreatedAt,
		Updated:     p.UpdatedAt,
	}, nil
}

func (h *handlers) deletePolicy(ctx context.Context, r store.Request, q policyIDRequest) (errorBody, error) {
	_, err := h.Store.DeletePolicy(ctx, r, q.ID)
	return errorBody{}, err
}

func (h *handlers) listPolicies(
	ctx context.Context, r store.Request, q listPoliciesRequest,
) (listPoliciesResponse, error) {
	policies, err := h.Store.ListPolicies(ctx, r)
	selected := []policySummary{}
	for _, p := range policies {
		switch {
		case q.SPIFFEID != "" && policy.FormatSpikePattern(p.SPIFFEID) != q.SPIFFEID:
		case q.Path != "" && policy.FormatSpikePattern(p.Path) != q.Path:
		default:
			selected = append(selected, policySummary{Name: p.Name})
		}
	}
	return listPoliciesResponse{Policies: selected}, err
}
