package vault

import (
	"cmp"
	"crypto/sha256"
	"math"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// tokenPolicies is what every token reports. Its real rights are decided at each request.
var tokenPolicies = []string{"default"}

// loginRoute serves every path below auth/ that tokenRoutes does not have. So a client can keep the name at which
// its login method was mounted: the credential decides which method it is.
func (h *handlers) loginRoute() api.Route {
	route := newRoute(nil, "auth/{path...}", "vault_login", h.login)
	route.MaxBodyBytes = api.MaxLoginBodyBytes
	return route
}

func (h *handlers) tokenRoutes() []api.Route {
	const label = "vault_login"
	return []api.Route{
		newRoute(slices.Concat(readMethods, writeMethods), "auth/token/lookup-self", label, h.lookUpToken),
		newRoute(writeMethods, "auth/token/renew-self", label, h.renewToken),
		newRoute(writeMethods, "auth/token/revoke-self", label, h.revokeToken),
		newRoute(writeMethods, "auth/token/create", label, h.createToken),
	}
}

func (h *handlers) login(r *request) error {
	path := strings.TrimSuffix(r.HTTP.PathValue("path"), "/")
	method, isLogin := strings.CutSuffix(path, "/login")
	switch {
	case r.has("role_id") || r.has("secret_id") || isLogin && method == "approle":
		return newStatusError(http.StatusBadRequest, "AppRole is not supported, because a secret id is one more "+
			"secret to hand out; log in with a certificate, or with the JWT of the platform")
	case r.has("password") || strings.Contains(path, "/login/") || strings.HasSuffix(path, "/oidc/auth_url"):
		return newStatusError(http.StatusBadRequest, "passwords and the browser flow of Vault are not supported; "+
			"people log in at their identity provider: see docs/logins.md")
	case !isLogin || !slices.Contains(writeMethods, r.HTTP.Method):
		return errAdministration
	}
	jwt, rule, kind := r.text("jwt"), r.text("role"), r.text("type")
	r.accept("name") // with a certificate, the SPIFFE id is the identity
	if method == "spiffe" && kind != "cert" {
		jwt = cmp.Or(jwt, api.BearerToken(r.HTTP))
	}
	switch {
	case r.err != nil:
		return r.err
	case jwt != "":
		token, err := h.Store.Login(r.Context(), r.Request, types.LoginRequest{JWT: jwt, Rule: rule})
		return r.respondWithToken(token, true, err)
	case len(r.unusedNames()) > 0 || method == "jwt" || method == "kubernetes" || method == "oidc" || kind == "jwt":
		return newStatusError(http.StatusBadRequest, "missing jwt: the only logins are by JWT and by certificate")
	case r.Request.Caller.ID == "":
		return newStatusError(http.StatusBadRequest, "no client certificate found")
	}
	token, err := h.Store.CreateToken(r.Context(), r.Request, 0)
	return r.respondWithToken(token, true, err)
}

func secondsUntil(t time.Time) int { return max(1, int(math.Ceil(time.Until(t).Seconds()))) }

// entityID returns a UUID that is the same for all tokens of an identity.
func entityID(caller secret.Caller) string {
	sum := sha256.Sum256([]byte(caller.ID))
	return formatUUID([16]byte(sum[:16]))
}

func tokenMetadata(caller secret.Caller) object {
	metadata := object{"spiffe_id": caller.ID}
	if caller.Session != nil && caller.Session.Rule != "" {
		metadata["role"] = caller.Session.Rule
	}
	return metadata
}

func (r *request) respondWithToken(token store.Token, isRenewable bool, err error) error {
	if err != nil {
		return err
	}
	session, e := token.Caller.Session, r.newEnvelope(nil)
	e.Auth = object{
		"client_token":    token.Text,
		"accessor":        session.ID,
		"entity_id":       entityID(token.Caller),
		"lease_duration":  secondsUntil(session.ExpiresAt),
		"metadata":        tokenMetadata(token.Caller),
		"orphan":          len(session.ParentIDs) == 0,
		"renewable":       isRenewable,
		"policies":        tokenPolicies,
		"token_policies":  tokenPolicies,
		"token_type":      "service",
		"num_uses":        0,
		"mfa_requirement": nil,
	}
	r.WriteJSON(http.StatusOK, e)
	return nil
}

// isRenewable reports whether clients should renew a token. They learn from a shrinking lease when to log in again.
// A child cannot be replaced that way.
func isRenewable(session *secret.Session) bool { return session != nil && len(session.ParentIDs) == 0 }

// lookUpToken describes a caller with only a certificate as a token that never expires.
func (h *handlers) lookUpToken(r *request) error {
	caller := r.Request.Caller
	issued := time.Now().UTC()
	data := object{
		"id":               cmp.Or(tokenOf(r.HTTP), svidToken),
		"accessor":         svidToken,
		"display_name":     caller.ID,
		"entity_id":        entityID(caller),
		"meta":             tokenMetadata(caller),
		"path":             "auth/cert/login",
		"policies":         tokenPolicies,
		"type":             "service",
		"renewable":        isRenewable(caller.Session),
		"orphan":           true,
		"num_uses":         0,
		"ttl":              0,
		"creation_ttl":     0,
		"explicit_max_ttl": 0,
		"expire_time":      nil,
	}
	if session := caller.Session; session != nil {
		issued = session.IssuedAt
		data["accessor"], data["ttl"], data["expire_time"] = session.ID, secondsUntil(session.ExpiresAt),
			session.ExpiresAt
		data["creation_ttl"] = int(session.ExpiresAt.Sub(issued).Seconds())
		if session.Rule != "" {
			data["path"] = "auth/jwt/login"
		}
		if len(session.ParentIDs) > 0 {
			data["path"], data["orphan"], data["explicit_max_ttl"] = "auth/token/create", false, data["creation_ttl"]
		}
	}
	data["creation_time"], data["issue_time"] = issued.Unix(), issued
	return r.respond(data, h.Store.ConfirmSession(r.Context(), r.Request))
}

// renewToken responds as Vault does for a token at its maximum TTL: with the same token and the time that is left.
func (h *handlers) renewToken(r *request) error {
	r.duration("increment")
	if err := cmp.Or(r.err, h.Store.ConfirmSession(r.Context(), r.Request)); err != nil {
		return err
	}
	if !isRenewable(r.Request.Caller.Session) {
		return newStatusError(http.StatusBadRequest, "lease is not renewable")
	}
	return r.respondWithToken(store.Token{Text: tokenOf(r.HTTP), Caller: r.Request.Caller}, true, nil)
}

func (h *handlers) revokeToken(r *request) error {
	if r.Request.Caller.Session == nil { // clients revoke whatever they have used, and the token "svid" is no secret
		return r.respond(nil, nil)
	}
	if err := h.Store.ConfirmSession(r.Context(), r.Request); err != nil { // this peer may not know of a revocation yet
		return err
	}
	return r.respond(nil, h.Store.Logout(r.Context(), r.Request))
}

func (h *handlers) createToken(r *request) error {
	var lifetime time.Duration
	for _, name := range []string{"ttl", "explicit_max_ttl", "lease"} {
		if d := r.duration(name); d > 0 && (lifetime == 0 || d < lifetime) {
			lifetime = d
		}
	}
	if policies := r.texts("policies", maxParams); len(policies) > 0 && !slices.Equal(policies, tokenPolicies) {
		r.fail("policies", "is not supported; a child token has the rights of its parent")
	}
	if kind := r.text("type"); kind != "" && kind != "service" {
		r.fail("type", "must be service")
	}
	r.refuse("a child token has the rights of its parent, and ends with it",
		"id", "period", "num_uses", "no_parent", "entity_alias", "role_name")
	r.accept("display_name", "meta", "renewable", "no_default_policy")
	if r.err != nil {
		return r.err
	}
	token, err := h.Store.CreateToken(r.Context(), r.Request, lifetime)
	return r.respondWithToken(token, err == nil && isRenewable(token.Caller.Session), err)
}
