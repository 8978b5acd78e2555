package native

import (
	"context"
	"encoding/json"
	"iter"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

func (h *handlers) putPolicy(ctx context.Context, r store.Request, q types.Policy) (types.ChangeResponse, error) {
	permissions, err := secret.ParsePermissions(q.Permissions)
	if err != nil { // only callers that may write policies see this error
		return types.ChangeResponse{}, h.Store.RejectInvalidPolicy(ctx, r, q.Name, err)
	}
	policy := secret.Policy{Name: q.Name, SPIFFEID: q.SPIFFEID, Path: q.Path, Permissions: permissions}
	return changeResponse(h.Store.PutPolicy(ctx, r, policy))
}

func (h *handlers) getPolicy(ctx context.Context, r store.Request, q types.PolicyNameRequest) (types.Policy, error) {
	p, err := h.Store.GetPolicy(ctx, r, q.Name)
	return policyResponse(p), err
}

func (h *handlers) deletePolicy(
	ctx context.Context, r store.Request, q types.PolicyNameRequest,
) (types.ChangeResponse, error) {
	return changeResponse(h.Store.DeletePolicy(ctx, r, q.Name))
}

func (h *handlers) listPolicies(x *api.Exchange) error {
	if err := x.Decode(&struct{}{}); err != nil {
		return err
	}
	policies, err := h.Store.ListPolicies(x.Context(), x.Request)
	if err != nil {
		return err
	}
	return x.WriteList("policies", h.policyBatches(x, policies), nil)
}

// policiesPerTimeSlice is the number of policies that are encoded in one time slice.
const policiesPerTimeSlice = 100

func (h *handlers) policyBatches(x *api.Exchange, policies []secret.Policy) iter.Seq2[json.RawMessage, error] {
	return func(yield func(json.RawMessage, error) bool) {
		for chunk := range slices.Chunk(policies, policiesPerTimeSlice) {
			var batch json.RawMessage
			err := h.Store.RunTimeSlice(x.Context(), x.Request, func() { batch = encodePolicies(chunk) })
			if !yield(batch, err) {
				return
			}
		}
	}
}

func encodePolicies(policies []secret.Policy) json.RawMessage {
	list := make([]types.Policy, len(policies))
	for i, p := range policies {
		list[i] = policyResponse(p)
	}
	encoded, _ := secret.EncodeJSON(list) // stored policies can always be encoded
	return encoded
}

func policyResponse(p secret.Policy) types.Policy {
	return types.Policy{
		Name:        p.Name,
		SPIFFEID:    p.SPIFFEID,
		Path:        p.Path,
		Permissions: p.Permissions.Names(),
		Created:     new(p.CreatedAt),
		Updated:     new(p.UpdatedAt),
	}
}

func (h *handlers) checkRights(
	ctx context.Context, r store.Request, q types.RightsRequest,
) (types.RightsResponse, error) {
	subject := r.Caller
	if q.SPIFFEID != "" {
		id, err := spiffeid.FromString(q.SPIFFEID)
		if err != nil {
			return types.RightsResponse{}, secret.Invalid("spiffeId", "must be a SPIFFE id")
		}
		subject = h.TrustDomains.ParseCaller(id.TrustDomain().Name(), id.Path())
	}
	rights, err := h.Store.EffectivePermissions(ctx, r, subject, q.Path)
	response := types.RightsResponse{
		SPIFFEID: subject.ID,
		Role:     string(subject.Role),
		Rights:   make([]types.Right, len(rights)),
	}
	for i, right := range rights {
		response.Rights[i] = types.Right{Permission: right.Permission.String(), GrantedBy: right.GrantedBy}
	}
	return response, err
}
