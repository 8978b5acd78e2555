package native

import (
	"context"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
)

var transitRoute = api.Route{MetricLabel: "native_cipher", AllowWhile: api.Sealed}

func (h *handlers) transitRoutes() []api.Route {
	return []api.Route{
		postRoute(types.RouteTransitEncrypt, transitRoute, h.transitHandler(store.TransitEncrypt)),
		postRoute(types.RouteTransitDecrypt, transitRoute, h.transitHandler(store.TransitDecrypt)),
		postRoute(types.RouteTransitRewrap, transitRoute, h.transitHandler(store.TransitRewrap)),
		postRoute(types.RouteTransitDataKey, transitRoute, h.transitHandler(store.TransitDataKey)),
		postRoute(types.RouteTransitKeyCreate, transitRoute, transitKeyHandler(h.Store.CreateTransitKey)),
		postRoute(types.RouteTransitKeyRotate, transitRoute, transitKeyHandler(h.Store.RotateTransitKey)),
		postRoute(types.RouteTransitKeyGet, transitRoute, transitKeyHandler(h.Store.GetTransitKey)),
		postRoute(types.RouteTransitKeyConfigure, transitRoute, jsonHandler(h.Store.ConfigureTransitKey)),
		postRoute(types.RouteTransitKeyDelete, transitRoute, jsonHandler(h.deleteTransitKey)),
		postRoute(types.RouteTransitKeyList, transitRoute, jsonHandler(h.listTransitKeys)),
	}
}

func (h *handlers) transitHandler(op store.TransitOp) api.Handler {
	return jsonHandler(func(
		ctx context.Context, r store.Request, q types.TransitRequest,
	) (types.TransitResponse, error) {
		defer clear(q.Plaintext)
		results, err := h.Store.Transit(ctx, r, op, q.Key, []types.TransitRequest{q})
		if err != nil {
			return types.TransitResponse{}, err
		}
		return results[0].TransitResponse, results[0].Err
	})
}

func transitKeyHandler(operation func(context.Context, store.Request, string) (types.TransitKey, error)) api.Handler {
	return jsonHandler(func(ctx context.Context, r store.Request, q types.NameRequest) (types.TransitKey, error) {
		return operation(ctx, r, q.Name)
	})
}

func (h *handlers) deleteTransitKey(
	ctx context.Context, r store.Request, q types.NameRequest,
) (types.ChangeResponse, error) {
	return changeResponse(h.Store.DeleteTransitKey(ctx, r, q.Name))
}

func (h *handlers) listTransitKeys(
	ctx context.Context, r store.Request, _ struct{},
) (types.TransitKeysResponse, error) {
	keys, err := h.Store.ListTransitKeys(ctx, r)
	return types.TransitKeysResponse{Keys: keys}, err
}
