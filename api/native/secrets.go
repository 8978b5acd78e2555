package native

import (
	"context"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// A missing or empty list is the usual result of a mistake in the caller. It must not select a default.
var (
	errNoValues   = secret.Invalid("values", "the field is missing; write an empty secret as {}")
	errNoVersions = secret.Invalid("versions", "the list is empty; name at least one version")
)

func (h *handlers) getSecret(ctx context.Context, r store.Request, q types.GetRequest) (types.SecretResponse, error) {
	v, err := h.Store.GetSecret(ctx, r, q.Path, q.Version)
	return types.SecretResponse{
		Values:  v.JSON,
		Binary:  v.BinaryKeys,
		Version: v.Version,
		Created: v.Created,
		Index:   v.RaftIndex,
	}, err
}

func (h *handlers) putSecret(ctx context.Context, r store.Request, q types.PutRequest) (types.ChangeResponse, error) {
	if q.Values == nil {
		return types.ChangeResponse{}, errNoValues
	}
	if err := q.Values.MarkBinary(q.Binary); err != nil {
		return types.ChangeResponse{}, err
	}
	return changeResponse(h.Store.PutSecret(ctx, r, q.Path, q.Values, q.ExpectedVersion))
}

func (h *handlers) purgeSecret(
	ctx context.Context, r store.Request, q types.PathRequest,
) (types.ChangeResponse, error) {
	return changeResponse(h.Store.PurgeSecret(ctx, r, q.Path))
}

// changeVersionsHandler returns the handler of delete, undelete or destroy.
func changeVersionsHandler(
	change func(context.Context, store.Request, string, []secret.Version) (store.WriteResult, error),
) api.Handler {
	return jsonHandler(func(
		ctx context.Context, r store.Request, q types.VersionsRequest,
	) (types.ChangeResponse, error) {
		if q.Versions != nil && len(q.Versions) == 0 {
			return types.ChangeResponse{}, errNoVersions
		}
		return changeResponse(change(ctx, r, q.Path, q.Versions))
	})
}

func changeResponse(c store.WriteResult, err error) (types.ChangeResponse, error) {
	return types.ChangeResponse{Version: c.Version, Versions: c.ChangedVersions, Index: c.RaftIndex}, err
}

func (h *handlers) getMetadata(
	ctx context.Context, r store.Request, q types.PathRequest,
) (types.MetadataResponse, error) {
	m, err := h.Store.GetMetadata(ctx, r, q.Path, 0)
	response := types.MetadataResponse{
		CurrentVersion:     m.Current,
		OldestVersion:      m.OldestVersion,
		Created:            m.Created,
		Updated:            m.Updated,
		MaxVersions:        m.MaxVersions,
		CASRequired:        m.CASRequired,
		DeleteAfterSeconds: uint64(m.DeleteAfter / time.Second),
		Custom:             m.Custom,
		Versions:           make([]types.VersionInfo, len(m.Versions)),
		Index:              m.RaftIndex,
	}
	for i := range m.Versions {
		v := &m.Versions[i]
		response.Versions[i] = types.VersionInfo{
			Version:   v.Version,
			Created:   v.Created,
			Deleted:   nilIfZero(&v.DeletedAt),
			Expires:   nilIfZero(&v.ExpiresAt),
			Destroyed: v.Destroyed,
		}
	}
	return response, err
}

func nilIfZero(t *time.Time) *time.Time {
	if t.IsZero() {
		return nil
	}
	return t
}

func (h *handlers) putMetadata(
	ctx context.Context, r store.Request, q types.MetadataRequest,
) (types.ChangeResponse, error) {
	change := store.MetadataChange{MaxVersions: q.MaxVersions, CASRequired: q.CASRequired, Custom: q.Custom}
	if q.DeleteAfterSeconds != nil {
		// One second too many is enough for the store to reject it, and cannot overflow.
		change.DeleteAfter = new(time.Duration(min(*q.DeleteAfterSeconds, fsm.MaxDeleteAfterSeconds+1)) * time.Second)
	}
	return changeResponse(h.Store.PutMetadata(ctx, r, q.Path, change))
}

func (h *handlers) transact(
	ctx context.Context, r store.Request, q types.TransactRequest,
) (types.TransactResponse, error) {
	ops, err := parseOperations(q.Operations)
	if err != nil {
		return types.TransactResponse{}, err
	}
	result, err := h.Store.Transact(ctx, r, ops)
	if err != nil {
		return types.TransactResponse{}, err
	}
	response := types.TransactResponse{
		Index:      result.RaftIndex,
		Operations: make([]types.OperationResult, len(result.Operations)),
	}
	for i, o := range result.Operations {
		response.Operations[i] = types.OperationResult{
			Op:       q.Operations[i].Op,
			Path:     q.Operations[i].Path,
			Version:  o.Version,
			Versions: o.ChangedVersions,
		}
	}
	return response, nil
}

func parseOperations(list []types.Operation) ([]store.Op, error) {
	// one too many is enough for the store to reject it
	list = list[:min(len(list), store.MaxOperationsPerTransaction+1)]
	ops := make([]store.Op, len(list))
	for i, o := range list {
		switch {
		case o.Op == string(store.OpPut) && o.Values == nil:
			return nil, store.WithOpIndex(i+1, errNoValues)
		case o.Versions != nil && len(o.Versions) == 0:
			return nil, store.WithOpIndex(i+1, errNoVersions)
		}
		if err := o.Values.MarkBinary(o.Binary); err != nil {
			return nil, store.WithOpIndex(i+1, err)
		}
		ops[i] = store.Op{
			Kind:            store.OpKind(o.Op),
			Path:            o.Path,
			Values:          o.Values,
			Versions:        o.Versions,
			ExpectedVersion: o.ExpectedVersion,
		}
	}
	return ops, nil
}

func (h *handlers) listSecrets(x *api.Exchange) error {
	var q types.ListRequest
	if err := x.Decode(&q); err != nil {
		return err
	}
	names, err := h.Store.List(x.Context(), x.Request, store.ListQuery{
		Prefix:  q.Prefix,
		Folders: q.Folders,
		Limit:   q.Limit,
		After:   q.After,
	})
	if err != nil {
		return err
	}
	type trailer struct {
		Index uint64 `json:"index"`
		More  bool   `json:"more,omitempty"`
	}
	return x.WriteList("keys", x.EncodePathBatches(names), func() any {
		return trailer{names.RaftIndex, names.HasMore}
	})
}

// watchSecrets is a long poll. It responds with the next changes, or with none when the wait is over. It keeps nothing
// between two requests, so the next one may go to any peer.
func (h *handlers) watchSecrets(x *api.Exchange) error {
	var q types.WatchRequest
	if err := x.Decode(&q); err != nil {
		return err
	}
	ctx, cancel := x.ContextUntilDrain()
	defer cancel()
	// In this order, a drain ends the watch either through its context, or here.
	if err := x.CheckNotDraining(); err != nil {
		return err
	}
	batch, err := h.Store.Watch(ctx, x.Request, store.WatchQuery{
		Path:        q.Path,
		Prefix:      q.Prefix,
		AfterIndex:  q.After,
		Incarnation: q.Incarnation,
		MaxWait:     time.Duration(q.WaitSeconds) * time.Second,
	})
	response := types.WatchResponse{
		Events:      make([]types.WatchEvent, len(batch.Events)),
		Index:       batch.ThroughIndex,
		Incarnation: batch.Incarnation,
	}
	for i, e := range batch.Events {
		response.Events[i] = types.WatchEvent{
			Index:    e.RaftIndex,
			Time:     e.Time,
			Kind:     string(e.Kind),
			Path:     string(e.Path),
			Versions: e.Versions,
		}
	}
	return respond(x, response, err)
}

// keyWrapHandler returns the handler of wrap or unwrap.
func keyWrapHandler(convert func(context.Context, store.Request, string, []byte) ([]byte, error)) api.Handler {
	return jsonHandler(func(
		ctx context.Context, r store.Request, q types.KeyWrapRequest,
	) (types.KeyWrapResponse, error) {
		key, err := convert(ctx, r, q.Path, q.Key)
		return types.KeyWrapResponse{Key: key}, err
	})
}
