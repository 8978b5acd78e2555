// Package jwtissuer is an identity provider for tests. It signs any claims, and serves its keys by OpenID discovery.
package jwtissuer

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"encoding/pem"
	"maps"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/spike-ha/spike-ha/api/types"
)

// Audience is the default audience of the tokens.
const Audience = "spike-test"

// Claims are the claims of a JWT.
type Claims = map[string]any

// Issuer is a running provider. It is safe for concurrent use.
type Issuer struct {
	URL, CAPEM string
	// IsDown makes the server respond with status 503.
	IsDown atomic.Bool
	// KeyFetches counts the requests for the keys.
	KeyFetches atomic.Int64

	t   testing.TB
	key atomic.Pointer[jose.JSONWebKey]
}

// Start starts a provider, which ends with the test.
func Start(t testing.TB) *Issuer {
	i := &Issuer{t: t}
	i.RotateKey()
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch issuer := "https://" + r.Host; {
		case i.IsDown.Load():
			w.WriteHeader(http.StatusServiceUnavailable)
		case r.URL.Path == "/keys":
			i.KeyFetches.Add(1)
			_, _ = w.Write(i.KeySet())
		default:
			_ = json.NewEncoder(w).Encode(Claims{"issuer": issuer, "jwks_uri": issuer + "/keys"})
		}
	}))
	t.Cleanup(server.Close)
	i.URL, i.CAPEM = server.URL,
		string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	return i
}

// RotateKey replaces the signing key, and withdraws the previous one.
func (i *Issuer) RotateKey() {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		i.t.Fatal(err)
	}
	i.key.Store(&jose.JSONWebKey{Key: key, KeyID: rand.Text(), Use: "sig"})
}

// KeySet returns the public key as a JWK set.
func (i *Issuer) KeySet() []byte {
	set, _ := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{i.key.Load().Public()}})
	return set
}

// Sign returns a JWT with these claims. The defaults are this issuer, Audience, and half an hour of life. A claim
// whose value is nil is left out.
func (i *Issuer) Sign(claims Claims) string {
	now := time.Now()
	all := Claims{"iss": i.URL, "aud": Audience, "iat": now.Unix(), "exp": now.Add(30 * time.Minute).Unix()}
	maps.Copy(all, claims)
	maps.DeleteFunc(all, func(_ string, value any) bool { return value == nil })
	payload, _ := json.Marshal(all)
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: i.key.Load()}, nil)
	if err != nil {
		i.t.Fatal(err)
	}
	signed, err := signer.Sign(payload)
	if err != nil {
		i.t.Fatal(err)
	}
	text, _ := signed.CompactSerialize()
	return text
}

// Rule returns a rule for the programs of this issuer.
func (i *Issuer) Rule(name, identity string) types.LoginRule {
	return types.LoginRule{
		Name:     name,
		Provider: types.ProviderJWT,
		Issuer:   i.URL,
		Audience: Audience,
		Identity: identity,
		CA:       i.CAPEM,
	}
}
