package login

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	jsonv2 "github.com/go-json-experiment/json"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	// MaxJWTBytes is the size of the largest JWT.
	MaxJWTBytes = 16 << 10
	// clockLeeway is how far the clock of a provider may be ahead. An expired JWT gets no leeway.
	clockLeeway = time.Minute
	// maxKubernetesTokenLife bounds service account tokens, because their signature outlives a deleted pod.
	maxKubernetesTokenLife = time.Hour + time.Minute
	// maxIDPathBytes bounds the path of a SPIFFE id, and maxDescribedClaimRunes each claim in the audit log.
	maxIDPathBytes, maxDescribedClaimRunes = 1024, 128
)

// signatureAlgorithms has only asymmetric ones, so that a public key can never serve as a shared secret.
var signatureAlgorithms = []jose.SignatureAlgorithm{
	jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512,
	jose.ES256, jose.ES384, jose.ES512, jose.EdDSA,
}

// Attempt is one JWT while it is compared with rules. It is not safe for concurrent use.
type Attempt struct {
	signed      *jose.JSONWebSignature
	claims      map[string]any // not trusted before the signature is verified
	nonceSecret string
	// signatureErrBySource keeps a JWT from being verified once for each of many rules.
	signatureErrBySource map[keySource]error
}

// ParseAttempt reads the JWT of a request without verifying it. The error never quotes the JWT.
func ParseAttempt(request types.LoginRequest) (*Attempt, error) {
	if len(request.JWT) > MaxJWTBytes {
		return nil, errors.New("the JWT is larger than 16 KiB")
	}
	signed, err := jose.ParseSignedCompact(strings.TrimSpace(request.JWT), signatureAlgorithms)
	if err != nil {
		return nil, errors.New("this is not a JWT with an RSA, ECDSA or EdDSA signature")
	}
	a := &Attempt{signed: signed, nonceSecret: request.NonceSecret, signatureErrBySource: map[keySource]error{}}
	if jsonv2.Unmarshal(signed.UnsafePayloadWithoutVerification(), &a.claims) != nil { // also refuses duplicate names
		return nil, errors.New("the claims of the JWT are not a valid JSON object")
	}
	return a, nil
}

// Result is what one rule makes of a JWT.
type Result struct {
	Caller secret.Caller // empty if Err is set
	// Description names the subject, and the person or CI run. It is empty unless the signature is valid.
	Description string
	// Err says why the rule refuses the JWT. It wraps ErrKeysUnavailable if the signature could not be checked.
	Err error
}

// Evaluate applies a rule from CompleteRule at the time now.
func (a *Attempt) Evaluate(
	ctx context.Context, rule types.LoginRule, keys *KeyCache, domains secret.TrustDomains, now time.Time,
) (result Result) {
	if result.Err = a.checkIssuer(rule); result.Err != nil {
		return result
	}
	source := keySourceOf(rule)
	if _, isKnown := a.signatureErrBySource[source]; !isKnown {
		a.signatureErrBySource[source] = a.verifySignature(ctx, source, keys)
	}
	if result.Err = a.signatureErrBySource[source]; result.Err != nil {
		return result
	}
	result.Description = a.describe()
	for _, err := range []error{
		a.checkTimes(rule, now), a.checkAudience(rule), a.checkNonce(rule), a.checkClaims(rule),
	} {
		if result.Err = err; err != nil {
			return result
		}
	}
	result.Caller, result.Err = a.caller(rule, domains)
	return result
}

func (a *Attempt) checkIssuer(rule types.LoginRule) error {
	if rule.Provider == types.ProviderSPIFFE {
		if subject, _ := a.claims["sub"].(string); !strings.HasPrefix(subject, rule.Issuer+"/") {
			return fmt.Errorf("the claim sub is not a SPIFFE id in %s", rule.Issuer)
		}
	} else if issuer, _ := a.claims["iss"].(string); issuer != rule.Issuer {
		return fmt.Errorf("the claim iss is not %q", rule.Issuer)
	}
	return nil
}

func (a *Attempt) verifySignature(ctx context.Context, source keySource, cache *KeyCache) error {
	header := a.signed.Signatures[0].Header
	keys, err := cache.keysWithID(ctx, source, header.KeyID)
	if err != nil {
		return err
	}
	for _, key := range keys {
		if key.Algorithm == "" || key.Algorithm == header.Algorithm {
			if _, err := a.signed.Verify(key.Key); err == nil {
				return nil
			}
		}
	}
	return errors.New("no key of the issuer has made the signature")
}

// timeClaim returns a claim in Unix seconds. A claim that is not a number of a plausible size counts as missing.
func (a *Attempt) timeClaim(name string) (t time.Time, ok bool) {
	seconds, ok := a.claims[name].(float64)
	return time.Unix(int64(seconds), 0), ok && seconds >= 0 && seconds < 1<<40
}

func (a *Attempt) checkTimes(rule types.LoginRule, now time.Time) error {
	expires, ok := a.timeClaim("exp")
	if !ok {
		return errors.New("the claim exp is missing")
	}
	if !now.Before(expires) {
		return fmt.Errorf("the JWT expired at %s", expires.UTC().Format(time.RFC3339))
	}
	for _, name := range []string{"nbf", "iat"} {
		if start, ok := a.timeClaim(name); a.claims[name] != nil && (!ok || start.After(now.Add(clockLeeway))) {
			return fmt.Errorf("the claim %s is not a time in the past; compare the clocks", name)
		}
	}
	if issued, _ := a.timeClaim("iat"); rule.Provider == types.ProviderKubernetes &&
		expires.Sub(issued) > maxKubernetesTokenLife {
		return errors.New("the token lasts longer than an hour; use a projected token with expirationSeconds: 600")
	}
	return nil
}

func (a *Attempt) checkAudience(rule types.LoginRule) error {
	if !a.hasClaimValue("aud", []any{rule.Audience}) {
		return fmt.Errorf("the claim aud does not have %q", rule.Audience)
	}
	// OpenID Connect Core, section 3.1.3.7
	if rule.Provider == types.ProviderOIDC && a.claims["azp"] != nil && !a.hasClaimValue("azp", []any{rule.Audience}) {
		return errors.New("the claim azp names another client")
	}
	return nil
}

func (a *Attempt) checkNonce(rule types.LoginRule) error {
	nonce, _ := a.claims["nonce"].(string)
	switch {
	case rule.Provider != types.ProviderOIDC, a.claims["nonce"] == nil && rule.AllowDeviceFlow:
		return nil
	case nonce == "":
		return errors.New("the ID token has no nonce, and the rule does not allow the device flow")
	case a.nonceSecret == "" || subtle.ConstantTimeCompare([]byte(nonce), []byte(types.LoginNonce(a.nonceSecret))) != 1:
		return errors.New("the nonce of the ID token belongs to another login")
	}
	return nil
}

func (a *Attempt) checkClaims(rule types.LoginRule) error {
	var problems []string
	for name, accepted := range rule.Claims {
		if value := a.claim(name); value == nil {
			problems = append(problems, fmt.Sprintf("the claim %s is missing", name))
		} else if !a.hasClaimValue(name, accepted) {
			problems = append(problems, fmt.Sprintf("the claim %s is %s, and must have one of %s",
				name, shortJSON(value), shortJSON(accepted)))
		}
	}
	// This event runs with the claims of the base branch, for a pull request of anybody.
	const forkEvent = "pull_request_target"
	if (rule.Provider == types.ProviderGitHub || rule.Issuer == gitHubIssuer) && rule.Claims["event_name"] == nil &&
		a.hasClaimValue("event_name", []any{forkEvent}) {
		problems = append(problems, "the event "+forkEvent+" is refused unless the rule names it in event_name")
	}
	if len(problems) == 0 {
		return nil
	}
	slices.Sort(problems)
	return errors.New(strings.Join(problems, "; "))
}

var pointerUnescaper = strings.NewReplacer("~1", "/", "~0", "~")

// claim returns the claim with this name or JSON pointer, or nil.
func (a *Attempt) claim(name string) any {
	pointer, isPointer := strings.CutPrefix(name, "/")
	if !isPointer {
		return a.claims[name]
	}
	var value any = a.claims
	for step := range strings.SplitSeq(pointer, "/") {
		object, _ := value.(map[string]any)
		value = object[pointerUnescaper.Replace(step)]
	}
	return value
}

// hasClaimValue reports whether a claim, or one of its elements, equals an accepted value in type and content.
func (a *Attempt) hasClaimValue(name string, accepted []any) bool {
	values, isList := a.claim(name).([]any)
	if !isList {
		values = []any{a.claim(name)}
	}
	return slices.ContainsFunc(values, func(v any) bool { return !isIncomparable(v) && slices.Contains(accepted, v) })
}

func (a *Attempt) caller(rule types.LoginRule, domains secret.TrustDomains) (secret.Caller, error) {
	if rule.Provider == types.ProviderSPIFFE {
		subject, _ := a.claims["sub"].(string)
		id, err := spiffeid.FromString(subject)
		if err != nil || len(id.Path()) > maxIDPathBytes || !slices.Contains(domains.All(), id.TrustDomain().Name()) {
			return secret.Caller{}, errors.New("the claim sub is not a SPIFFE id of a trusted domain")
		}
		caller := domains.ParseCaller(id.TrustDomain().Name(), id.Path())
		if caller.Role != secret.RoleNone {
			return secret.Caller{}, errors.New("an identity with a role must use its certificate, not a JWT-SVID")
		}
		return caller, nil
	}
	path := ""
	for _, match := range segmentPattern.FindAllStringSubmatch(rule.Identity, -1) {
		segment, name := match[0], match[1]
		if name != "" {
			text, _ := a.claim(name).(string)
			if text == "" {
				return secret.Caller{}, fmt.Errorf("the claim %s, which the identity needs, is not a text", name)
			}
			segment = "/" + EscapeSegment(text)
		}
		if path += segment; len(path) > maxIDPathBytes {
			return secret.Caller{}, errors.New("the identity would be longer than 1024 bytes")
		}
	}
	return domains.ParseCaller(domains.Login, path), nil
}

// describedClaims name a person, a run of GitHub Actions or GitLab CI, or a pod.
var describedClaims = []string{
	"sub", "name", "preferred_username", "email",
	"repository", "run_id", "actor", "project_path", "pipeline_id", "job_id", "user_login", "/kubernetes.io/pod/name",
}

func (a *Attempt) describe() string {
	var parts []string
	for _, name := range describedClaims {
		if value := a.claim(name); value != nil {
			parts = append(parts, strings.TrimPrefix(name, "/kubernetes.io/")+"="+shortJSON(value))
		}
	}
	return strings.Join(parts, " ")
}

// shortJSON returns a claim as JSON of a bounded length, for people.
func shortJSON(value any) string {
	text, _ := secret.EncodeJSON(value) // it was decoded from JSON
	if runes := []rune(string(text)); len(runes) > maxDescribedClaimRunes {
		return string(runes[:maxDescribedClaimRunes]) + "…"
	}
	return string(text)
}
