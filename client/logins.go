package client

import (
	"context"
	"regexp"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

var tokenPattern = regexp.MustCompile(`^` + regexp.QuoteMeta(types.TokenPrefix) + `[A-Za-z0-9_-]+$`)

// CheckToken returns secret.CodeInvalid unless token has the form of a session's token. Peers ignore other tokens.
func CheckToken(token string) error {
	if !tokenPattern.MatchString(token) {
		return secret.Invalid("token", "must be the token of a session, which is one word that begins with "+
			types.TokenPrefix+"; check SPIKE_TOKEN")
	}
	return nil
}

// Login exchanges a signed JWT for a session. It needs no client certificate. Pass the session's token to another
// Client as Config.Token. A JWT that no rule accepts gets secret.CodeDenied, without a reason.
func (c *Client) Login(ctx context.Context, request types.LoginRequest) (types.Session, error) {
	return postRead[types.Session](ctx, c, types.RouteLogin, request)
}

// LoginProviders returns where people log in. It needs no client certificate.
func (c *Client) LoginProviders(ctx context.Context) ([]types.LoginProvider, error) {
	response, err := postRead[types.LoginProvidersResponse](ctx, c, types.RouteLoginProviders, struct{}{})
	return response.Providers, err
}

// ExplainLogin returns what each rule makes of a JWT. The caller needs the role superuser or admin.
func (c *Client) ExplainLogin(ctx context.Context, request types.LoginRequest) ([]types.LoginRuleResult, error) {
	response, err := postRead[types.LoginExplanation](ctx, c, types.RouteLoginExplain, request)
	return response.Results, err
}

// PutLoginRule creates or replaces a login rule, and ends its sessions. The caller needs the role superuser.
func (c *Client) PutLoginRule(ctx context.Context, rule types.LoginRule) (types.LoginRuleResponse, error) {
	return postWrite[types.LoginRuleResponse](ctx, c, types.RouteLoginRulePut, rule)
}

// DeleteLoginRule removes a login rule, and ends its sessions. The caller needs the role superuser.
func (c *Client) DeleteLoginRule(ctx context.Context, name string) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteLoginRuleDelete, types.NameRequest{Name: name})
}

// ListLoginRules returns all login rules. The caller needs the role superuser or admin.
func (c *Client) ListLoginRules(ctx context.Context) ([]types.LoginRule, error) {
	response, err := postRead[types.LoginRulesResponse](ctx, c, types.RouteLoginRuleList, struct{}{})
	return response.Rules, err
}

// Session returns the caller as the cluster sees it.
func (c *Client) Session(ctx context.Context) (types.Session, error) {
	return postRead[types.Session](ctx, c, types.RouteSessionGet, struct{}{})
}

// Logout ends the session of Config.Token on all peers.
func (c *Client) Logout(ctx context.Context) error {
	_, err := c.postIdempotent(ctx, types.RouteSessionLogout, struct{}{})
	return err
}

// RevokeSessions ends all sessions of an identity or of a rule, on all peers. It does not prevent new logins. The
// caller needs the role superuser or admin.
func (c *Client) RevokeSessions(ctx context.Context, request types.RevokeRequest) (types.ChangeResponse, error) {
	return postWrite[types.ChangeResponse](ctx, c, types.RouteSessionRevoke, request)
}
