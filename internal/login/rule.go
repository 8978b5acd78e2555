// Package login decides which SPIFFE id a signed JWT stands for.
//
// It assumes that only superusers write rules, and that anybody can send a JWT. It guarantees:
//
//   - A claim is compared only after the signature was verified, with a key of the rule's issuer. Keys and
//     addresses inside a JWT are never used.
//   - Different claims never give the same id, and no claim selects a role.
//   - Callers cause a bounded number of requests to a provider: see KeyCache.
//
// It keeps no sessions and writes no audit records. Package store does both.
package login

import (
	"cmp"
	"crypto/x509"
	"fmt"
	"math"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// Lifetimes of sessions.
const (
	DefaultSessionLifetime = time.Hour
	MaxSessionLifetime     = 24 * time.Hour
)

const (
	gitHubIssuer = "https://token.actions.githubusercontent.com"
	gitLabIssuer = "https://gitlab.com"
)

// ownerClaimsByPublicIssuer lists the issuers at which strangers get tokens for any audience. A rule must require one
// of these claims. Names of owners are not among them, because a name can pass to another owner.
var ownerClaimsByPublicIssuer = map[string][]string{
	gitHubIssuer:                  {"repository_owner_id", "repository_id"},
	gitLabIssuer:                  {"namespace_id", "project_id"},
	"https://accounts.google.com": {"hd", "sub"},
}

var (
	ruleNamePattern = regexp.MustCompile(`^[A-Za-z0-9_-]{1,64}$`)
	scopePattern    = regexp.MustCompile(`^[!#-\[\]-~]{1,256}$`) // RFC 6749, section 3.3
	// segmentPattern matches one segment of an identity template. Its group is the claim of a placeholder.
	segmentPattern = regexp.MustCompile(`/(?:[A-Za-z0-9._-]+|\{([^{}]+)\})`)
)

// CompleteRule returns r with its defaults filled in. It returns secret.CodeInvalid for a rule that is malformed, or
// that would let strangers in.
func CompleteRule(r types.LoginRule) (types.LoginRule, error) {
	r.LifetimeSeconds = cmp.Or(r.LifetimeSeconds, uint32(DefaultSessionLifetime/time.Second))
	switch r.Provider {
	case types.ProviderGitHub:
		r.Issuer = cmp.Or(r.Issuer, gitHubIssuer)
	case types.ProviderGitLab:
		r.Issuer = cmp.Or(r.Issuer, gitLabIssuer)
	case types.ProviderOIDC, types.ProviderKubernetes, types.ProviderSPIFFE, types.ProviderJWT:
	default:
		return r, secret.Invalid("provider", "must be oidc, github, gitlab, kubernetes, spiffe or jwt")
	}
	switch {
	case !ruleNamePattern.MatchString(r.Name):
		return r, secret.Invalid("name", "must have 1 to 64 letters, digits, '-' and '_'")
	case r.Audience == "":
		return r, secret.Invalid("audience", "is required, or a JWT that was meant for another service would log in")
	case time.Duration(r.LifetimeSeconds)*time.Second > MaxSessionLifetime:
		return r, secret.Invalid("lifetime", "a session lasts 24 hours at most")
	case r.Provider != types.ProviderOIDC && (r.AllowDeviceFlow || len(r.Scopes) > 0):
		return r, secret.Invalid("provider", "only the provider oidc has scopes and a device flow")
	case slices.ContainsFunc(r.Scopes, func(scope string) bool { return !scopePattern.MatchString(scope) }):
		return r, secret.Invalid("scopes", "each scope must be one word")
	case r.Provider == types.ProviderSPIFFE:
		return r, cmp.Or(checkSPIFFERule(r), checkRequiredClaims(r))
	}
	return r, cmp.Or(checkKeySource(r), checkRequiredClaims(r), checkTemplate(r))
}

func checkSPIFFERule(r types.LoginRule) error {
	if id, err := spiffeid.FromString(r.Issuer); err != nil || id.Path() != "" {
		return secret.Invalid("issuer", "must be spiffe://TRUST-DOMAIN for the provider spiffe")
	}
	if r.Identity != "" || len(r.Keys) > 0 || r.KeysURL != "" || r.CA != "" {
		return secret.Invalid("provider",
			"a JWT-SVID names its own identity, and the SPIFFE agent has its keys; set neither in the rule")
	}
	return nil
}

func checkKeySource(r types.LoginRule) error {
	switch {
	case r.Issuer == "":
		return secret.Invalid("issuer", "is required: it is the claim iss of the provider's tokens")
	case len(r.Keys) > 0 && (r.KeysURL != "" || r.CA != ""):
		return secret.Invalid("keys", "a rule with its own keys fetches none; leave out their URL and the CA")
	case len(r.Keys) > 0:
		if _, err := parseKeySet(r.Keys); err != nil {
			return secret.Invalid("keys", err.Error())
		}
	case r.CA != "" && !x509.NewCertPool().AppendCertsFromPEM([]byte(r.CA)):
		return secret.Invalid("ca", "must hold at least one certificate, as PEM")
	case r.KeysURL != "" && !isSecureURL(r.KeysURL):
		return secret.Invalid("keysUrl", "must be an https URL")
	}
	isContacted := r.Provider == types.ProviderOIDC || len(r.Keys) == 0 && r.KeysURL == ""
	if isContacted && !isSecureURL(r.Issuer) {
		return secret.Invalid("issuer", "must be an https URL")
	}
	return nil
}

// isSecureURL reports whether text is an https URL, or an http URL of this machine.
func isSecureURL(text string) bool {
	u, err := url.Parse(text)
	if err != nil || u.Hostname() == "" || u.User != nil || u.Fragment != "" {
		return false
	}
	return u.Scheme == "https" ||
		u.Scheme == "http" && (u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback())
}

func checkRequiredClaims(r types.LoginRule) error {
	for name, accepted := range r.Claims {
		if name == "" || len(accepted) == 0 || slices.ContainsFunc(accepted, isIncomparable) {
			return secret.Invalid("claims",
				"each claim needs a name and at least one value: a text, a boolean, or a number below 2^53")
		}
	}
	owners := ownerClaimsByPublicIssuer[r.Issuer]
	switch r.Provider { // on private servers, too, every project gets tokens
	case types.ProviderGitHub:
		owners = ownerClaimsByPublicIssuer[gitHubIssuer]
	case types.ProviderGitLab:
		owners = ownerClaimsByPublicIssuer[gitLabIssuer]
	}
	if len(owners) > 0 && !slices.ContainsFunc(owners, func(name string) bool { return len(r.Claims[name]) > 0 }) {
		return secret.Invalid("claims",
			"every user of this provider gets tokens; require the claim "+strings.Join(owners, " or "))
	}
	usesEmail := len(r.Claims["email"])+len(r.Claims["/email"]) > 0 ||
		strings.Contains(r.Identity, "{email}") || strings.Contains(r.Identity, "{/email}")
	if usesEmail && !slices.Equal(r.Claims["email_verified"], []any{true}) {
		return secret.Invalid("claims",
			"users can change their email address; use the claim sub, or also require email_verified to be true")
	}
	return nil
}

func isIncomparable(value any) bool {
	switch value := value.(type) {
	case string, bool:
		return false
	case float64:
		return math.Abs(value) >= 1<<53
	}
	return true
}

// templateSegments returns the segments of an identity template, each with its slash.
func templateSegments(template string) []string { return segmentPattern.FindAllString(template, -1) }

func isPlaceholder(segment string) bool { return strings.HasPrefix(segment, "/{") }

func checkTemplate(r types.LoginRule) error {
	segments := templateSegments(r.Identity)
	if len(segments) == 0 || strings.Join(segments, "") != r.Identity || len(r.Identity) > secret.MaxPathBytes ||
		spiffeid.ValidatePath(ExamplePath(r)) != nil {
		return secret.Invalid("identity",
			"must be a path such as /corp/{sub}, in which each segment is a word or one claim in braces")
	}
	fixed, _, hasPlaceholder := strings.Cut(r.Identity, "/{")
	switch {
	case fixed == "":
		return secret.Invalid("identity", "must begin with a fixed segment, so that no claim selects a role")
	case segments[0] == "/spike" && secret.LoginRole(fixed) == secret.RoleNone:
		return secret.Invalid("identity", "below /spike, a login can have only the roles superuser, admin, "+
			"operator, auditor and lite, such as /spike/pilot/role/operator/{sub}")
	case segments[0] == "/spike" && len(r.Claims) == 0, !hasPlaceholder && len(r.Claims) == 0:
		return secret.Invalid("claims",
			"every user of the provider would get this role or identity; require a claim, such as a group")
	}
	return nil
}

// ExamplePath returns the path of an id that the rule can make. It is empty for JWT-SVIDs.
func ExamplePath(r types.LoginRule) string {
	return segmentPattern.ReplaceAllStringFunc(r.Identity, func(segment string) string {
		if isPlaceholder(segment) {
			return "/example"
		}
		return segment
	})
}

// CanCollide reports whether two rules can give one id to different users. Rules with the same fixed id do not count,
// because their author chose that.
func CanCollide(a, b types.LoginRule) bool {
	if a.Identity == b.Identity && (a.Issuer == b.Issuer || !strings.Contains(a.Identity, "{")) {
		return false
	}
	return slices.EqualFunc(templateSegments(a.Identity), templateSegments(b.Identity), func(x, y string) bool {
		return x == y || isPlaceholder(x) || isPlaceholder(y)
	})
}

// CanMakePath reports whether some claims give an id with this path under the rule.
func CanMakePath(r types.LoginRule, path string) bool {
	return r.Identity != "" &&
		slices.EqualFunc(templateSegments(r.Identity), strings.Split(path, "/")[1:], func(want, got string) bool {
			claim, err := url.PathUnescape(strings.ReplaceAll(got, "_", "%"))
			return want == "/"+got || isPlaceholder(want) && err == nil && EscapeSegment(claim) == got
		})
}

// EscapeSegment returns a claim as one segment of a SPIFFE id. It keeps letters, digits and "-", and writes every
// other byte as "_XX". So different texts give different segments.
func EscapeSegment(text string) string {
	var b strings.Builder
	for _, c := range []byte(text) {
		if 'a' <= c && c <= 'z' || 'A' <= c && c <= 'Z' || '0' <= c && c <= '9' || c == '-' {
			b.WriteByte(c)
		} else {
			fmt.Fprintf(&b, "_%02X", c)
		}
	}
	return b.String()
}
