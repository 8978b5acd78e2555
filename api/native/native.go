// Package native is SPIKE HA's own HTTP protocol. Package types has its routes and bodies, and docs/http.md describes
// it. Callers are identified by the token of a login, or else by the SVID of their connection.
//
// A handler only translates: package store and package admin authorize, audit and act.
package native

import (
	"context"
	"net/http"
	"slices"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/admin"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// Config holds what the handlers call.
type Config struct {
	Store        *store.Store
	Admin        *admin.Service
	TrustDomains secret.TrustDomains
	// Health returns the state of this peer, from memory.
	Health func() types.Health
}

type handlers Config

// New returns the protocol, to be mounted on an api.Server.
func New(cfg Config) api.Protocol {
	h := (*handlers)(&cfg)
	return api.Protocol{
		Routes:       slices.Concat(h.applicationRoutes(), h.transitRoutes(), h.sessionRoutes(), h.adminRoutes()),
		Authenticate: api.AuthenticateTokenOrSVID(cfg.Store, cfg.TrustDomains, sessionToken),
		WriteError:   writeError,
	}
}

// Kinds of routes. All run while the peer is sealed: the store then rejects them, and records the operation.
var (
	readRoute   = api.Route{MetricLabel: "native_read", AllowWhile: api.Sealed}
	writeRoute  = api.Route{MetricLabel: "native_write", AllowWhile: api.Sealed}
	policyRoute = api.Route{MetricLabel: "native_policy", AllowWhile: api.Sealed}
	cipherRoute = api.Route{MetricLabel: "native_cipher", AllowWhile: api.Sealed, Class: api.ClassStream}
	// The body of a watch has room for the longest path with every byte escaped. It is small because many watches
	// wait for a long time, each with its body in memory.
	watchRoute = api.Route{
		MetricLabel:  "native_watch",
		AllowWhile:   api.Sealed,
		Class:        api.ClassWatch,
		MaxBodyBytes: 8 << 10,
	}
	// Operators reach a peer that is closed to applications, and can always ask for its state.
	adminRoute  = api.Route{MetricLabel: "native_sys", AllowWhile: api.Sealed | api.Draining, Class: api.ClassAdmin}
	statusRoute = api.Route{MetricLabel: "native_sys", AllowWhile: api.AnyPeerCondition, Class: api.ClassAdmin}
)

func (h *handlers) applicationRoutes() []api.Route {
	return []api.Route{
		postRoute(types.RouteSecretGet, readRoute, jsonHandler(h.getSecret)),
		postRoute(types.RouteSecretMetadata, readRoute, jsonHandler(h.getMetadata)),
		postRoute(types.RouteSecretList, readRoute, h.listSecrets),
		postRoute(types.RouteSecretWatch, watchRoute, h.watchSecrets),
		postRoute(types.RouteSecretPut, writeRoute, jsonHandler(h.putSecret)),
		postRoute(types.RouteSecretDelete, writeRoute, changeVersionsHandler(h.Store.DeleteVersions)),
		postRoute(types.RouteSecretUndelete, writeRoute, changeVersionsHandler(h.Store.UndeleteVersions)),
		postRoute(types.RouteSecretDestroy, writeRoute, changeVersionsHandler(h.Store.DestroyVersions)),
		postRoute(types.RouteSecretPurge, writeRoute, jsonHandler(h.purgeSecret)),
		postRoute(types.RouteMetadataPut, writeRoute, jsonHandler(h.putMetadata)),
		postRoute(types.RouteSecretTransact, writeRoute, jsonHandler(h.transact)),
		postRoute(types.RoutePolicyPut, policyRoute, jsonHandler(h.putPolicy)),
		postRoute(types.RoutePolicyGet, policyRoute, jsonHandler(h.getPolicy)),
		postRoute(types.RoutePolicyDelete, policyRoute, jsonHandler(h.deletePolicy)),
		postRoute(types.RoutePolicyList, policyRoute, h.listPolicies),
		postRoute(types.RoutePolicyCheck, policyRoute, jsonHandler(h.checkRights)),
		postRoute(types.RouteQuotaPut, writeRoute, jsonHandler(h.putQuota)),
		postRoute(types.RouteQuotaDelete, writeRoute, jsonHandler(h.deleteQuota)),
		postRoute(types.RouteQuotaList, writeRoute, jsonHandler(h.listQuotas)),
		postRoute(types.RouteCipherEncrypt, cipherRoute, h.encryptStream),
		postRoute(types.RouteCipherDecrypt, cipherRoute, h.decryptStream),
		postRoute(types.RouteKeyWrap, readRoute, keyWrapHandler(h.Store.WrapKey)),
		postRoute(types.RouteKeyUnwrap, readRoute, keyWrapHandler(h.Store.UnwrapKey)),
	}
}

func (h *handlers) adminRoutes() []api.Route {
	routes := []api.Route{
		{
			Methods:     []string{http.MethodGet, http.MethodHead},
			Pattern:     types.RouteHealth,
			Handler:     h.getHealth,
			Class:       api.ClassAdmin,
			MetricLabel: "native_health",
			AllowWhile:  api.AnyPeerCondition,
		},
		newRoute(http.MethodGet, types.RouteSettings, adminRoute, h.getSettings),
		postRoute(types.RouteSettingsPut, adminRoute, jsonHandler(h.putSettings)),
		postRoute(types.RouteSnapshotRestore, adminRoute, h.restoreArchive),
		postRoute(types.RouteSnapshotExport, adminRoute, h.exportSnapshot),
	}
	for _, action := range h.Admin.Actions() {
		kind := adminRoute
		if action.Route == types.RouteStatus {
			kind = statusRoute
		}
		routes = append(routes, newRoute(action.Method, action.Route, kind, adminActionHandler(action)))
	}
	return routes
}

var errUnexpectedBody = secret.Invalid("request body", "must be empty on this route")

// newRoute returns a route with the properties of kind. It rejects a query, and a body in a GET.
func newRoute(method, path string, defaults api.Route, handler api.Handler) api.Route {
	defaults.Methods, defaults.Pattern = []string{method}, path
	defaults.Handler = func(x *api.Exchange) error {
		switch {
		case x.HTTP.URL.RawQuery != "":
			return secret.Invalid("query", "must be empty on this route; put the parameters into the JSON body")
		case method == http.MethodGet && x.HTTP.ContentLength != 0:
			return errUnexpectedBody
		}
		return handler(x)
	}
	return defaults
}

func postRoute(path string, defaults api.Route, handler api.Handler) api.Route {
	return newRoute(http.MethodPost, path, defaults, handler)
}

// jsonHandler returns the handler of an operation whose request and response are JSON objects.
func jsonHandler[Req, Resp any](operation func(context.Context, store.Request, Req) (Resp, error)) api.Handler {
	return func(x *api.Exchange) error {
		var request Req
		if err := x.Decode(&request); err != nil {
			return err
		}
		response, err := operation(x.Context(), x.Request, request)
		return respond(x, response, err)
	}
}

// respond sends response, unless err is set.
func respond(x *api.Exchange, response any, err error) error {
	if err == nil {
		x.WriteJSON(http.StatusOK, response)
	}
	return err
}
