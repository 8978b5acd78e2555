package idtoken_test

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"golang.org/x/oauth2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/idtoken"
)

// startProvider starts a provider whose ID token is the code and the PKCE challenge that it was given.
func startProvider(t *testing.T, changed map[string]string) types.LoginProvider {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		issuer := "http://" + r.Host
		document := map[string]string{
			"issuer": issuer, "authorization_endpoint": issuer + "/auth", "token_endpoint": issuer + "/token",
			"access_token": "unused",
			"id_token":     r.FormValue("code") + " " + oauth2.S256ChallengeFromVerifier(r.FormValue("code_verifier")),
		}
		for name, value := range changed {
			document[name] = value
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(document)
	}))
	t.Cleanup(server.Close)
	return types.LoginProvider{Issuer: server.URL, ClientID: "spikectl"}
}

func callBack(t *testing.T, login url.Values, query string) (status int, page string) {
	response, err := http.Get(login.Get("redirect_uri") + "?" + query)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	body, _ := io.ReadAll(response.Body)
	return response.StatusCode, string(body)
}

func queryOf(address string) url.Values {
	parsed, _ := url.Parse(address)
	return parsed.Query()
}

func TestOnlyTheResponseWithTheStateEndsALogin(t *testing.T) {
	t.Parallel()
	var login url.Values
	request, err := idtoken.FromBrowser(t.Context(), startProvider(t, nil), func(address string) {
		login = queryOf(address)
		for _, forged := range []string{"code=forged", "code=forged&state=other", "error=denied"} {
			if status, _ := callBack(t, login, forged); status != http.StatusBadRequest {
				t.Errorf("%s: status %d", forged, status)
			}
		}
		callBack(t, login, "code=real&state="+login.Get("state"))
	})
	if err != nil || request.JWT != "real "+login.Get("code_challenge") {
		t.Errorf("%q, %v", request.JWT, err)
	}
	if login.Get("nonce") != types.LoginNonce(request.NonceSecret) ||
		strings.Contains(login.Encode(), request.NonceSecret) {
		t.Errorf("the nonce does not hide its secret: %v", login)
	}
}

func TestRefusalsReachTheCallerAndNotThePage(t *testing.T) {
	t.Parallel()
	for query, want := range map[string]string{
		"error=marker&error_description=marker": "refused the login",
		"code=marker&iss=https://marker":        "another identity provider",
	} {
		_, err := idtoken.FromBrowser(t.Context(), startProvider(t, nil), func(address string) {
			login := queryOf(address)
			if _, page := callBack(t, login, query+"&state="+login.Get("state")); strings.Contains(page, "marker") {
				t.Errorf("the page repeats the request: %s", page)
			}
		})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", query, err)
		}
	}
}

func TestUnsafeProvidersAreRefused(t *testing.T) {
	t.Parallel()
	for name, value := range map[string]string{
		"issuer":                 "https://other.example",
		"authorization_endpoint": "file:///etc/passwd",
		"token_endpoint":         "http://plain.example/token",
	} {
		provider := startProvider(t, map[string]string{name: value})
		if _, err := idtoken.FromBrowser(t.Context(), provider, func(string) {
			t.Fatalf("%s is used", value)
		}); err == nil {
			t.Errorf("%s is accepted", value)
		}
	}
}
