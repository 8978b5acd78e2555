package native

import (
	"context"
	"net/http"
	"strings"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

var loginRoute = api.Route{MetricLabel: "native_login", AllowWhile: api.Sealed, MaxBodyBytes: api.MaxLoginBodyBytes}

// NewLogin returns the routes of the protocol that need no credentials, to be mounted beside those of New.
func NewLogin(cfg Config) api.Protocol {
	h := (*handlers)(&cfg)
	return api.Protocol{
		Routes: []api.Route{
			postRoute(types.RouteLogin, loginRoute, jsonHandler(h.login)),
			postRoute(types.RouteLoginProviders, loginRoute, jsonHandler(h.listLoginProviders)),
		},
		Authenticate: api.AuthenticateOptionalSVID(cfg.TrustDomains),
		WriteError:   writeError,
	}
}

func (h *handlers) sessionRoutes() []api.Route {
	return []api.Route{
		postRoute(types.RouteLoginExplain, policyRoute, jsonHandler(h.explainLogin)),
		postRoute(types.RouteLoginRulePut, policyRoute, jsonHandler(h.Store.PutLoginRule)),
		postRoute(types.RouteLoginRuleDelete, policyRoute, jsonHandler(h.deleteLoginRule)),
		postRoute(types.RouteLoginRuleList, policyRoute, jsonHandler(h.listLoginRules)),
		postRoute(types.RouteSessionGet, loginRoute, jsonHandler(h.getSession)),
		postRoute(types.RouteSessionLogout, loginRoute, jsonHandler(h.logout)),
		postRoute(types.RouteSessionRevoke, policyRoute, jsonHandler(h.revokeSessions)),
	}
}

// sessionToken returns the token of a request. A bearer token of another kind belongs to a proxy, and names no caller.
func sessionToken(r *http.Request) string {
	if token := api.BearerToken(r); strings.HasPrefix(token, types.TokenPrefix) {
		return token
	}
	return ""
}

func (h *handlers) login(ctx context.Context, r store.Request, q types.LoginRequest) (types.Session, error) {
	token, err := h.Store.Login(ctx, r, q)
	session := sessionResponse(token.Caller)
	session.Token = token.Text
	return session, err
}

func sessionResponse(caller secret.Caller) types.Session {
	response := types.Session{SPIFFEID: caller.ID, Role: string(caller.Role)}
	if s := caller.Session; s != nil {
		response.Rule, response.Login, response.Expires = s.Rule, s.Login, s.ExpiresAt
	}
	return response
}

func (h *handlers) listLoginProviders(
	ctx context.Context, _ store.Request, _ struct{},
) (types.LoginProvidersResponse, error) {
	providers, err := h.Store.LoginProviders(ctx)
	return types.LoginProvidersResponse{Providers: providers}, err
}

func (h *handlers) explainLogin(
	ctx context.Context, r store.Request, q types.LoginRequest,
) (types.LoginExplanation, error) {
	results, err := h.Store.ExplainLogin(ctx, r, q)
	return types.LoginExplanation{Results: results}, err
}

func (h *handlers) deleteLoginRule(
	ctx context.Context, r store.Request, q types.NameRequest,
) (types.ChangeResponse, error) {
	return changeResponse(h.Store.DeleteLoginRule(ctx, r, q.Name))
}

func (h *handlers) listLoginRules(ctx context.Context, r store.Request, _ struct{}) (types.LoginRulesResponse, error) {
	rules, err := h.Store.ListLoginRules(ctx, r)
	return types.LoginRulesResponse{Rules: rules}, err
}

func (h *handlers) getSession(ctx context.Context, r store.Request, _ struct{}) (types.Session, error) {
	return sessionResponse(r.Caller), h.Store.ConfirmSession(ctx, r)
}

func (h *handlers) logout(ctx context.Context, r store.Request, _ struct{}) (struct{}, error) {
	return struct{}{}, h.Store.Logout(ctx, r)
}

func (h *handlers) revokeSessions(
	ctx context.Context, r store.Request, q types.RevokeRequest,
) (types.ChangeResponse, error) {
	return changeResponse(h.Store.RevokeSessions(ctx, r, q))
}
