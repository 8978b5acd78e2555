package types

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"time"
)

// Routes for logins. RouteLogin and RouteLoginProviders need no credentials.
const (
	RouteLogin           = "/v1/login"
	RouteLoginProviders  = "/v1/login/providers"
	RouteLoginExplain    = "/v1/login/explain"
	RouteLoginRulePut    = "/v1/login/rules/put"
	RouteLoginRuleDelete = "/v1/login/rules/delete"
	RouteLoginRuleList   = "/v1/login/rules/list"
	RouteSessionGet      = "/v1/sessions/get"
	RouteSessionLogout   = "/v1/sessions/logout"
	RouteSessionRevoke   = "/v1/sessions/revoke"
)

// TokenPrefix begins every session token. A request sends the token as "Authorization: Bearer TOKEN".
const TokenPrefix = "spk."

// Reasons of errors about logins.
const (
	// ReasonInvalidToken means that a token has expired, was revoked, or is not of this cluster or connection.
	ReasonInvalidToken = "invalid_token"
	// ReasonSeveralRules means that several login rules accept a JWT. The message names them.
	ReasonSeveralRules = "several_rules"
)

// Kinds of identity providers.
const (
	ProviderOIDC       = "oidc"       // people, with ID tokens that are bound to one login
	ProviderGitHub     = "github"     // jobs of GitHub Actions
	ProviderGitLab     = "gitlab"     // jobs of GitLab CI
	ProviderKubernetes = "kubernetes" // projected tokens of service accounts
	ProviderSPIFFE     = "spiffe"     // JWT-SVIDs, whose subject is the identity
	ProviderJWT        = "jwt"        // programs with a JWT of any other issuer
)

// LoginRule turns a signed JWT into a SPIFFE id. docs/logins.md has examples.
type LoginRule struct {
	// Name has 1 to 64 letters, digits, "-" and "_". Vault's clients call it the role.
	Name     string `json:"name"`
	Provider string `json:"provider"`
	// Issuer is the claim iss: an https URL. For ProviderSPIFFE it is spiffe://TRUST-DOMAIN. ProviderGitHub and
	// ProviderGitLab have their public service as the default.
	Issuer string `json:"issuer,omitempty"`
	// Audience must be in the claim aud. For ProviderOIDC it is the client id.
	Audience string `json:"audience"`
	// Claims are the required claims, each with its accepted texts, numbers or booleans. A name that begins with a
	// slash is a JSON pointer (RFC 6901). If the claim is a list, one of its elements must be accepted.
	Claims map[string][]any `json:"claims,omitempty"`
	// Identity is the path of the SPIFFE id. A segment "{NAME}" stands for a claim. ProviderSPIFFE has none.
	Identity string `json:"identity,omitempty"`
	// LifetimeSeconds is the life of a session: an hour by default, and a day at most.
	LifetimeSeconds uint32 `json:"lifetimeSeconds,omitempty"`

	// Scopes are what a person's login asks for, beside "openid".
	Scopes []string `json:"scopes,omitempty"`
	// AllowDeviceFlow also accepts ID tokens without a nonce, which a thief could use.
	AllowDeviceFlow bool `json:"allowDeviceFlow,omitempty"`

	// Keys is a JWK set (RFC 7517), and KeysURL the address of one. Without either, the keys are found by OpenID
	// discovery at Issuer.
	Keys    json.RawMessage `json:"keys,omitempty"`
	KeysURL string          `json:"keysUrl,omitempty"`
	// CA holds the authorities of the provider's HTTPS server, as PEM. The default is those of the system.
	CA string `json:"ca,omitempty"`
}

// LoginRuleResponse is the result of storing a login rule.
type LoginRuleResponse struct {
	// ExampleID is an id that the rule can make. MatchingPolicies names the policies that apply to it.
	ExampleID        string   `json:"exampleId,omitempty"`
	MatchingPolicies []string `json:"matchingPolicies,omitempty"`
	Index            uint64   `json:"index"`
}

// LoginRulesResponse holds login rules, sorted by name.
type LoginRulesResponse struct {
	Rules []LoginRule `json:"rules"`
}

// NameRequest names a login rule or a transit key.
type NameRequest struct {
	Name string `json:"name"`
}

// LoginProvider says where people log in.
type LoginProvider struct {
	Issuer          string   `json:"issuer"`
	ClientID        string   `json:"clientId"`
	Scopes          []string `json:"scopes,omitempty"`
	AllowDeviceFlow bool     `json:"allowDeviceFlow,omitempty"`
}

// LoginProvidersResponse holds the providers of all rules for people, each once.
type LoginProvidersResponse struct {
	Providers []LoginProvider `json:"providers"`
}

// LoginRequest asks for a session.
type LoginRequest struct {
	JWT string `json:"jwt"` // at most 16 KiB
	// Rule selects a login rule. Without it, exactly one rule must accept the JWT.
	Rule string `json:"rule,omitempty"`
	// NonceSecret is the random text from which LoginNonce made the nonce of an ID token. The provider never sees
	// it, so the ID token alone is useless.
	NonceSecret string `json:"nonceSecret,omitempty"`
}

// LoginNonce returns the nonce of an OpenID Connect request: base64url of a SHA-256 hash.
func LoginNonce(nonceSecret string) string {
	sum := sha256.Sum256([]byte("spike-ha login nonce\x00" + nonceSecret))
	return base64.RawURLEncoding.EncodeToString(sum[:])
}

// Session describes a caller, and its token if it has one.
type Session struct {
	Token    string    `json:"token,omitempty"` // only in the response to a login
	SPIFFEID string    `json:"spiffeId"`
	Role     string    `json:"role,omitempty"`
	Rule     string    `json:"rule,omitempty"`
	Login    string    `json:"login,omitempty"` // the person or the CI run, as the audit log names it
	Expires  time.Time `json:"expires,omitzero"`
}

// LoginExplanation says for each rule what it makes of a JWT.
type LoginExplanation struct {
	Results []LoginRuleResult `json:"results"`
}

// LoginRuleResult has the id that a rule makes of a JWT, or the reason why it makes none.
type LoginRuleResult struct {
	Rule     string `json:"rule"`
	SPIFFEID string `json:"spiffeId,omitempty"`
	Problem  string `json:"problem,omitempty"`
}

// RevokeRequest ends all sessions of an identity, or all of a login rule. Exactly one field must be set.
type RevokeRequest struct {
	SPIFFEID string `json:"spiffeId,omitempty"`
	Rule     string `json:"rule,omitempty"`
}
