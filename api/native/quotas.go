package native

import (
	"context"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
)

func (h *handlers) putQuota(ctx context.Context, r store.Request, q types.Quota) (types.ChangeResponse, error) {
	quota := store.Quota{Prefix: q.Path, MaxBytes: q.MaxBytes, MaxSecrets: q.MaxSecrets}
	return changeResponse(h.Store.PutQuota(ctx, r, quota))
}

func (h *handlers) deleteQuota(
	ctx context.Context, r store.Request, q types.PathRequest,
) (types.ChangeResponse, error) {
	return changeResponse(h.Store.DeleteQuota(ctx, r, q.Path))
}

func (h *handlers) listQuotas(ctx context.Context, r store.Request, _ struct{}) (types.QuotasResponse, error) {
	quotas, err := h.Store.ListQuotas(ctx, r)
	response := types.QuotasResponse{Quotas: make([]types.QuotaStatus, len(quotas))}
	for i, q := range quotas {
		response.Quotas[i] = types.QuotaStatus{
			Quota:   types.Quota{Path: q.Prefix, MaxBytes: q.MaxBytes, MaxSecrets: q.MaxSecrets},
			Bytes:   q.UsedBytes,
			Secrets: q.UsedSecrets,
		}
	}
	return response, err
}
