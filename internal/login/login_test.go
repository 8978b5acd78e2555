package login_test

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"maps"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/login"
	"github.com/spike-ha/spike-ha/internal/testutil/jwtissuer"
	"github.com/spike-ha/spike-ha/secret"
)

type claims = jwtissuer.Claims

var domains = secret.TrustDomains{Pilot: []string{"example.org"}, Login: "login.example.org"}

// parseRule returns the rule of an issuer, after the fields in a JSON object have replaced its own.
func parseRule(t *testing.T, issuer *jwtissuer.Issuer, fields string) (types.LoginRule, error) {
	t.Helper()
	rule := issuer.Rule("r", "/corp/{sub}")
	if err := json.Unmarshal([]byte("{"+fields+"}"), &rule); err != nil {
		t.Fatal(err)
	}
	return login.CompleteRule(rule)
}

func evaluate(rule types.LoginRule, keys *login.KeyCache, request types.LoginRequest) login.Result {
	attempt, err := login.ParseAttempt(request)
	if err != nil {
		return login.Result{Err: err}
	}
	return attempt.Evaluate(context.Background(), rule, keys, domains, time.Now())
}

func TestUnsafeRulesAreRefused(t *testing.T) {
	t.Parallel()
	issuer := jwtissuer.Start(t)
	for fields, subject := range map[string]string{
		`"name":"a:b"`:                      "name",
		`"provider":""`:                     "provider",
		`"audience":""`:                     "audience",
		`"issuer":"http://id.example.org"`:  "issuer",
		`"keysUrl":"http://id.example.org"`: "keysUrl",
		`"ca":"x"`:                          "ca",
		`"lifetimeSeconds":86401`:           "lifetime",
		`"allowDeviceFlow":true`:            "provider",

		`"ca":"","keys":{"keys":[{"kty":"oct","k":"AAAA"}]}`: "keys",

		`"identity":"/{sub}"`:                        "identity",
		`"identity":"/corp/x{sub}"`:                  "identity",
		`"identity":"/corp/../{sub}"`:                "identity",
		`"identity":"/spike/pilot/role/{group}"`:     "identity",
		`"identity":"/spike/pilot/role/recover"`:     "identity",
		`"identity":"/spike/pilot/role/restore/{a}"`: "identity",
		`"identity":"/spike/nexus/nexus-1"`:          "identity",
		`"identity":"/spike/pilot/role/admin/{sub}"`: "claims",
		`"identity":"/everybody"`:                    "claims",
		`"identity":"/corp/{email}"`:                 "claims",
		`"identity":"/corp/{/email}"`:                "claims",

		`"claims":{"a":[]}`:                 "claims",
		`"claims":{"a":[null]}`:             "claims",
		`"claims":{"a":[9007199254740993]}`: "claims",
		`"claims":{"email":["a@b"]}`:        "claims",
		`"issuer":"https://gitlab.com"`:     "claims",

		`"provider":"github","claims":{"repository":["a/b"]}`: "claims",
		`"provider":"spiffe","issuer":"spiffe://example.org"`: "provider",
	} {
		_, err := parseRule(t, issuer, fields)
		if e, ok := errors.AsType[*secret.Error](err); !ok || e.Subject != subject {
			t.Errorf("%s: got %v, want an error about %s", fields, err, subject)
		}
	}
}

func TestRulesThatCanCollide(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		identity, otherIdentity, otherIssuer string
		want                                 bool
	}{
		{"/corp/{sub}", "/corp/{sub}", "a", false},
		{"/corp/{sub}", "/corp/{sub}", "b", true},
		{"/corp/{sub}", "/corp/{name}", "a", true},
		{"/corp/{sub}", "/corp/deploy", "a", true},
		{"/corp/{sub}", "/corp/team/{sub}", "b", false},
		{"/ci/deploy", "/ci/deploy", "b", false},
	} {
		a := types.LoginRule{Issuer: "a", Identity: c.identity}
		if login.CanCollide(a, types.LoginRule{Issuer: c.otherIssuer, Identity: c.otherIdentity}) != c.want {
			t.Errorf("%+v", c)
		}
	}
}

func TestClaimsDecide(t *testing.T) {
	t.Parallel()
	issuer, keys, now := jwtissuer.Start(t), new(login.KeyCache), time.Now().Unix()
	const (
		oidc       = `"provider":"oidc"`
		device     = oidc + `,"allowDeviceFlow":true`
		gitHub     = `"provider":"github","claims":{"repository_id":["42"]}`
		kubernetes = `"provider":"kubernetes","identity":"/k8s/{/kubernetes.io/namespace}"`
	)
	nonce, pod := types.LoginNonce("mine"), claims{"namespace": "shop"}
	for _, c := range []struct {
		fields string
		claims claims
		want   string // the path of the id, or a part of the error
	}{
		{"", nil, "/corp/ann"},
		{"", claims{"sub": "a/b*_ É"}, "/corp/a_2Fb_2A_5F_20_C3_89"},
		{"", claims{"sub": ".."}, "/corp/_2E_2E"},
		{"", claims{"sub": ""}, "not a text"},
		{"", claims{"sub": 7}, "not a text"},
		{"", claims{"sub": strings.Repeat("/", 400)}, "longer"},
		{"", claims{"iss": issuer.URL + "/"}, "iss"},
		{"", claims{"aud": "other"}, "aud"},
		{"", claims{"aud": nil}, "aud"},
		{"", claims{"aud": []string{"other"}}, "aud"},
		{"", claims{"aud": []string{"other", jwtissuer.Audience}}, "/corp/ann"},
		{"", claims{"exp": nil}, "exp"},
		{"", claims{"exp": "9999999999"}, "exp"},
		{"", claims{"exp": 1e30}, "exp"},
		{"", claims{"exp": now - 1}, "expired"},
		{"", claims{"nbf": now + 3600}, "nbf"},
		{`"claims":{"groups":["sre","dev"]}`, claims{"groups": []any{claims{}, "dev"}}, "/corp/ann"},
		{`"claims":{"groups":["sre"]}`, claims{"groups": []string{"SRE", "sre "}}, "groups"},
		{`"claims":{"groups":["sre"]}`, nil, "missing"},
		{`"claims":{"protected":[true]}`, claims{"protected": "true"}, "protected"},
		{`"claims":{"id":[42]}`, claims{"id": "42"}, "id"},
		{`"claims":{"id":[42]}`, claims{"id": 42}, "/corp/ann"},
		{oidc, claims{"nonce": nonce}, "/corp/ann"},
		{oidc, claims{"nonce": nonce, "azp": "other"}, "azp"},
		{oidc, claims{"nonce": types.LoginNonce("theirs")}, "another login"},
		{oidc, nil, "no nonce"},
		{device, nil, "/corp/ann"},
		{device, claims{"nonce": types.LoginNonce("theirs")}, "another login"},
		{gitHub, claims{"repository_id": "42", "event_name": "push"}, "/corp/ann"},
		{gitHub, claims{"repository_id": "42", "event_name": "pull_request_target"}, "pull_request_target"},
		{kubernetes, claims{"kubernetes.io": pod}, "/k8s/shop"},
		{kubernetes, claims{"kubernetes.io": pod, "exp": now + 365*86400}, "longer than an hour"},
		{kubernetes, claims{"kubernetes.io": pod, "iat": nil}, "longer than an hour"},
	} {
		rule, err := parseRule(t, issuer, c.fields)
		if err != nil {
			t.Fatal(c.fields, err)
		}
		all := claims{"sub": "ann"}
		maps.Copy(all, c.claims)
		got := evaluate(rule, keys, types.LoginRequest{JWT: issuer.Sign(all), NonceSecret: "mine"})
		if c.want[0] == '/' && got.Caller.ID != "spiffe://login.example.org"+c.want ||
			c.want[0] != '/' && (got.Err == nil || got.Caller.ID != "" || !strings.Contains(got.Err.Error(), c.want)) {
			t.Errorf("{%s} %v: got %+v, want %s", c.fields, c.claims, got, c.want)
		}
	}
}

func TestForgedTokensAreRefused(t *testing.T) {
	t.Parallel()
	issuer, stranger := jwtissuer.Start(t), jwtissuer.Start(t)
	rule, _ := parseRule(t, issuer, "")
	parts := strings.Split(issuer.Sign(claims{"sub": "ann"}), ".")
	payload, _ := base64.RawURLEncoding.DecodeString(parts[1])
	encode := func(text string) string { return base64.RawURLEncoding.EncodeToString([]byte(text)) }
	signer, _ := jose.NewSigner(jose.SigningKey{Algorithm: jose.HS256, Key: issuer.KeySet()}, nil)
	symmetric, _ := signer.Sign(payload)
	symmetricText, _ := symmetric.CompactSerialize()
	for name, jwt := range map[string]string{
		"another key":     stranger.Sign(claims{"sub": "ann", "iss": issuer.URL}),
		"no signature":    encode(`{"alg":"none"}`) + "." + parts[1] + ".",
		"a symmetric one": symmetricText,
		"other claims": parts[0] + "." + encode(strings.Replace(string(payload), "ann", "bob", 1)) + "." +
			parts[2],
		"an address for keys": encode(`{"alg":"ES256","jku":"`+stranger.URL+`/keys"}`) + "." + parts[1] + "." +
			parts[2],
		"encrypted": "a.b.c.d.e",
		"too large": issuer.Sign(claims{"sub": "ann", "pad": strings.Repeat("x", login.MaxJWTBytes)}),
	} {
		if got := evaluate(rule, new(login.KeyCache), types.LoginRequest{JWT: jwt}); got.Err == nil ||
			got.Description != "" {
			t.Errorf("%s: %+v", name, got)
		}
	}
	if n := stranger.KeyFetches.Load(); n != 0 {
		t.Errorf("a JWT caused %d requests to its own server", n)
	}
}

func TestProviderRotatesItsKeysAndGoesDown(t *testing.T) {
	t.Parallel()
	issuer, stranger := jwtissuer.Start(t), jwtissuer.Start(t)
	rule, _ := parseRule(t, issuer, "")
	var elapsed atomic.Int64
	start := time.Now()
	keys := &login.KeyCache{Now: func() time.Time { return start.Add(time.Duration(elapsed.Load())) }}
	step := func(what string, after time.Duration, jwt string, isAccepted bool, fetches int64) error {
		t.Helper()
		elapsed.Add(int64(after))
		err := evaluate(rule, keys, types.LoginRequest{JWT: jwt}).Err
		if (err == nil) != isAccepted || issuer.KeyFetches.Load() != fetches {
			t.Fatalf("%s: %v, after %d fetches", what, err, issuer.KeyFetches.Load())
		}
		return err
	}
	sign := func() string { return issuer.Sign(claims{"sub": "ann"}) }
	first := sign()
	step("the first login", 0, first, true, 1)
	step("the second login", 0, first, true, 1)
	issuer.RotateKey()
	second := sign()
	step("a new key", 0, second, true, 2)
	step("the withdrawn key", 0, first, false, 2)
	for range 20 {
		stranger.RotateKey()
		step("invented keys", time.Second, stranger.Sign(claims{"iss": issuer.URL}), false, 2)
	}
	issuer.RotateKey()
	third := sign()
	step("a key that was withdrawn five minutes ago", 5*time.Minute, second, false, 3)
	issuer.IsDown.Store(true)
	step("a known key while the provider is down", 10*time.Minute, third, true, 3)
	if err := step("the same after an hour", time.Hour, third, false, 3); !errors.Is(err, login.ErrKeysUnavailable) {
		t.Error(err)
	}
	issuer.IsDown.Store(false)
	step("the provider is back", time.Minute, third, true, 4)
}

func FuzzSubjectsNeverShareAnID(f *testing.F) {
	f.Add("Ann", "ann")
	f.Add("a_2F", "a/")
	f.Fuzz(func(t *testing.T, a, b string) {
		x, y := login.EscapeSegment(a), login.EscapeSegment(b)
		if a != b && x == y || a != "" && spiffeid.ValidatePathSegment(x) != nil {
			t.Fatalf("%q gives %q, and %q gives %q", a, x, b, y)
		}
	})
}

func FuzzRuleAndJWT(f *testing.F) {
	issuer := jwtissuer.Start(f)
	f.Add("/corp/{sub}", issuer.Sign(claims{"sub": "ann"}))
	f.Add("/spike/pilot/role/operator/{/a/b}", issuer.Sign(claims{"a": claims{"b": "c"}, "g": "x"}))
	keys := new(login.KeyCache)
	f.Fuzz(func(t *testing.T, identity, jwt string) {
		rule := issuer.Rule("r", identity)
		rule.CA, rule.Keys, rule.Claims = "", issuer.KeySet(), map[string][]any{"g": {"x"}}
		if rule, err := login.CompleteRule(rule); err == nil {
			fixed, _, _ := strings.Cut(identity, "/{")
			if got := evaluate(rule, keys, types.LoginRequest{JWT: jwt}); got.Err == nil &&
				got.Caller.Role != secret.LoginRole(fixed) {
				t.Fatalf("a claim has selected the role of %+v", got.Caller)
			}
		}
	})
}
