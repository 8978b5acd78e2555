// Package idtoken gets a signed JWT from an identity provider, for a person or for a CI job.
//
// It verifies no JWT, because the cluster does. It contacts only https URLs and this machine, and follows no redirect.
package idtoken

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"golang.org/x/oauth2"

	"github.com/spike-ha/spike-ha/api/types"
)

const (
	requestTimeout   = 30 * time.Second
	maxResponseBytes = 1 << 20
	// callbackPage is constant, so that no text of a request reaches the browser.
	callbackPage = "You can close this page. The terminal shows the result of the login.\n"
)

var httpClient = &http.Client{
	Timeout:       requestTimeout,
	CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
}

// FromBrowser runs the authorization code flow with PKCE (RFC 7636), as a native application (RFC 8252). show gets the
// URL that the person must open on this machine. FromBrowser waits for the person until ctx ends.
func FromBrowser(ctx context.Context, provider types.LoginProvider, show func(url string)) (types.LoginRequest, error) {
	ctx = context.WithValue(ctx, oauth2.HTTPClient, httpClient)
	config, err := discover(ctx, provider)
	if err != nil {
		return types.LoginRequest{}, err
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return types.LoginRequest{}, err
	}
	config.RedirectURL = "http://" + listener.Addr().String() + "/callback"
	state, nonceSecret, verifier := rand.Text(), rand.Text(), oauth2.GenerateVerifier()
	responses := make(chan url.Values, 1)
	server := &http.Server{Handler: callbackHandler(state, responses), ReadHeaderTimeout: requestTimeout}
	go func() { _ = server.Serve(listener) }()
	defer server.Close()
	show(config.AuthCodeURL(state, oauth2.S256ChallengeOption(verifier), nonceOption(nonceSecret)))
	var response url.Values
	select {
	case response = <-responses:
	case <-ctx.Done():
		return types.LoginRequest{}, fmt.Errorf("the login in the browser was not finished: %w", ctx.Err())
	}
	switch {
	case response.Has("iss") && response.Get("iss") != provider.Issuer: // RFC 9207
		return types.LoginRequest{}, errors.New("the browser returned the response of another identity provider")
	case response.Has("error"):
		return types.LoginRequest{}, fmt.Errorf("the identity provider refused the login: %.100q %.300q",
			response.Get("error"), response.Get("error_description"))
	}
	token, err := config.Exchange(ctx, response.Get("code"), oauth2.VerifierOption(verifier))
	return newLoginRequest(token, nonceSecret, err)
}

// callbackHandler passes on the first response with this state. Other requests cannot end the login.
func callbackHandler(state string, responses chan<- url.Values) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		query := r.URL.Query()
		if r.URL.Path != "/callback" || subtle.ConstantTimeCompare([]byte(query.Get("state")), []byte(state)) != 1 {
			http.Error(w, "This request does not belong to the running login.", http.StatusBadRequest)
			return
		}
		w.Header().Set("Content-Type", "text/plain; charset=utf-8")
		w.Header().Set("Content-Length", fmt.Sprint(len(callbackPage)))
		_, _ = io.WriteString(w, callbackPage)
		_ = http.NewResponseController(w).Flush() // before the server is closed
		select {
		case responses <- query:
		default:
		}
	}
}

// FromDevice runs the device flow (RFC 8628). show gets the URL that the person must open on any machine, and the code
// to enter or compare there. FromDevice waits for the person until the code expires or ctx ends.
func FromDevice(
	ctx context.Context, provider types.LoginProvider, show func(url, code string),
) (types.LoginRequest, error) {
	ctx = context.WithValue(ctx, oauth2.HTTPClient, httpClient)
	config, err := discover(ctx, provider)
	if err != nil {
		return types.LoginRequest{}, err
	}
	if config.Endpoint.DeviceAuthURL == "" {
		return types.LoginRequest{}, fmt.Errorf("the identity provider %s has no device flow", provider.Issuer)
	}
	nonceSecret := rand.Text()
	device, err := config.DeviceAuth(ctx, nonceOption(nonceSecret)) // most providers drop this nonce
	if err != nil {
		return types.LoginRequest{}, fmt.Errorf("the identity provider did not start the device flow: %w", err)
	}
	show(device.VerificationURI, device.UserCode)
	token, err := config.DeviceAccessToken(ctx, device)
	return newLoginRequest(token, nonceSecret, err)
}

func nonceOption(nonceSecret string) oauth2.AuthCodeOption {
	return oauth2.SetAuthURLParam("nonce", types.LoginNonce(nonceSecret))
}

func newLoginRequest(token *oauth2.Token, nonceSecret string, err error) (types.LoginRequest, error) {
	if err != nil {
		return types.LoginRequest{}, fmt.Errorf("the identity provider issued no token: %w", err)
	}
	jwt, _ := token.Extra("id_token").(string)
	if jwt == "" {
		return types.LoginRequest{}, errors.New("the identity provider issued no ID token; allow the scope openid")
	}
	return types.LoginRequest{JWT: jwt, NonceSecret: nonceSecret}, nil
}

// discover finds the endpoints of a provider by OpenID Connect Discovery 1.0.
func discover(ctx context.Context, provider types.LoginProvider) (*oauth2.Config, error) {
	var document struct {
		Issuer        string `json:"issuer"`
		AuthURL       string `json:"authorization_endpoint"`
		TokenURL      string `json:"token_endpoint"`
		DeviceAuthURL string `json:"device_authorization_endpoint"`
	}
	address := strings.TrimSuffix(provider.Issuer, "/") + "/.well-known/openid-configuration"
	if err := getJSON(ctx, address, "", &document); err != nil {
		return nil, fmt.Errorf("cannot read the configuration of the identity provider %s: %w", provider.Issuer, err)
	}
	switch {
	case document.Issuer != provider.Issuer:
		return nil, fmt.Errorf("the identity provider %s calls itself %.200q; correct the issuer of the login rule",
			provider.Issuer, document.Issuer)
	case !isSecureURL(document.AuthURL) || !isSecureURL(document.TokenURL) ||
		document.DeviceAuthURL != "" && !isSecureURL(document.DeviceAuthURL):
		return nil, fmt.Errorf("the identity provider %s has an endpoint that is not an https URL", provider.Issuer)
	}
	config := &oauth2.Config{ClientID: provider.ClientID, Scopes: []string{"openid"}, Endpoint: oauth2.Endpoint{
		AuthURL:       document.AuthURL,
		TokenURL:      document.TokenURL,
		DeviceAuthURL: document.DeviceAuthURL,
		AuthStyle:     oauth2.AuthStyleInParams, // a public client has no secret
	}}
	for _, scope := range provider.Scopes {
		if scope != "openid" {
			config.Scopes = append(config.Scopes, scope)
		}
	}
	return config, nil
}

// isSecureURL reports whether text is an https URL, or an http URL of this machine.
func isSecureURL(text string) bool {
	u, err := url.Parse(text)
	return err == nil && u.Hostname() != "" && (u.Scheme == "https" ||
		u.Scheme == "http" && (u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()))
}

func getJSON(ctx context.Context, address, bearerToken string, document any) error {
	if !isSecureURL(address) {
		return errors.New("its address is not an https URL")
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return err
	}
	if bearerToken != "" {
		request.Header.Set("Authorization", "Bearer "+bearerToken)
	}
	response, err := httpClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("it responded with HTTP status %d", response.StatusCode)
	}
	if json.NewDecoder(io.LimitReader(response.Body, maxResponseBytes)).Decode(document) != nil {
		return errors.New("its response is not the expected JSON")
	}
	return nil
}
