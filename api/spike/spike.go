// Package spike is the HTTP protocol of SPIKE, so that its applications and its SDK work unchanged.
// docs/compatibility.md lists the differences. Callers are identified by the SVID of their connection.
//
// A handler only translates: package store and package admin authorize, audit and act.
package spike

import (
	"context"
	"net/http"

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
}

type handlers Config

// New returns the protocol, to be mounted on an api.Server. It also takes all requests that no other route matches.
func New(cfg Config) api.Protocol {
	h := (*handlers)(&cfg)
	return api.Protocol{
		Routes:       h.routes(),
		Authenticate: api.AuthenticateSVID(cfg.TrustDomains),
		WriteError:   func(x *api.Exchange, err error) { writeError(x, &errorBody{}, err) },
	}
}

// Kinds of routes. Like SPIKE, a sealed peer rejects all but recovery before it looks at the request.
var (
	readRoute            = api.Route{MetricLabel: "spike_read"}
	writeRoute           = api.Route{MetricLabel: "spike_write"}
	policyRoute          = api.Route{MetricLabel: "spike_policy"}
	cipherRoute          = api.Route{MetricLabel: "spike_cipher"}
	verifyBootstrapRoute = api.Route{MetricLabel: "spike_operator"}
	recoveryRoute        = api.Route{MetricLabel: "spike_operator", AllowWhile: api.Sealed}
)

func (h *handlers) routes() []api.Route {
	return []api.Route{
		postRoute(types.SpikeRouteSecrets, "", writeRoute, jsonHandler(h.putSecret)),
		postRoute(types.SpikeRouteSecrets, "action=get", readRoute, jsonHandler(h.getSecret)),
		postRoute(types.SpikeRouteSecrets, "action=list", readRoute, h.listSecrets),
		postRoute(types.SpikeRouteSecrets, "action=delete", writeRoute, jsonHandler(h.deleteVersions)),
		postRoute(types.SpikeRouteSecrets, "action=undelete", writeRoute, jsonHandler(h.undeleteVersions)),
		postRoute(types.SpikeRouteMetadata, "action=get", readRoute, jsonHandler(h.getMetadata)),
		postRoute(types.SpikeRoutePolicy, "", policyRoute, jsonHandler(h.putPolicy)),
		postRoute(types.SpikeRoutePolicy, "action=get", policyRoute, jsonHandler(h.getPolicy)),
		postRoute(types.SpikeRoutePolicy, "action=list", policyRoute, jsonHandler(h.listPolicies)),
		postRoute(types.SpikeRoutePolicy, "action=delete", policyRoute, jsonHandler(h.deletePolicy)),
		postRoute(types.SpikeRouteEncrypt, "", cipherRoute,
			dispatchByContentType(jsonHandler(h.encryptJSON), h.encryptBytes)),
		postRoute(types.SpikeRouteDecrypt, "", cipherRoute,
			dispatchByContentType(jsonHandler(h.decryptJSON), h.decryptBytes)),
		postRoute(types.SpikeRouteVerify, "", verifyBootstrapRoute, jsonHandler(h.verifyBootstrap)),
		postRoute(types.SpikeRouteRecover, "", recoveryRoute, jsonHandler(h.exportRecoveryShares)),
		postRoute(types.SpikeRouteRestore, "", recoveryRoute, jsonHandler(h.submitRecoveryShare)),
		{Pattern: "*", MetricLabel: "other", Handler: rejectUnknownRoute},
	}
}

// postRoute returns a route with the properties of kind. The path and the whole query must match exactly.
func postRoute(path, query string, defaults api.Route, handler api.Handler) api.Route {
	defaults.Methods, defaults.Pattern = []string{http.MethodPost}, path+"?"+query
	defaults.Handler = func(x *api.Exchange) error {
		x.Request.FallBackToUndeletedVersion = true
		return handler(x)
	}
	return defaults
}

func rejectUnknownRoute(*api.Exchange) error { return secret.Invalid("", "unknown route") }

// nullableFields are the fields for which SPIKE's SDK sends null if its caller passes nil.
var nullableFields = []string{"values", "versions", "permissions", "shard", "plaintext", "nonce", "ciphertext"}

// jsonHandler returns the handler of an operation whose request and response are JSON objects. After an error, the
// response has the same fields, with zero values.
func jsonHandler[Req, Resp any, P responsePointer[Resp]](
	operation func(context.Context, store.Request, Req) (Resp, error),
) api.Handler {
	return func(x *api.Exchange) error {
		var request Req
		var response Resp
		err := x.Decode(&request, nullableFields...)
		if err == nil {
			response, err = operation(x.Context(), x.Request, request)
		}
		if err != nil {
			writeError(x, P(new(Resp)), err)
		} else {
			x.WriteJSON(http.StatusOK, response)
		}
		return nil
	}
}
