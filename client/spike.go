package client

import (
	"context"
	"net/http"
	"net/url"

	"github.com/spike-ha/spike-ha/secret"
)

// CallSpike calls a route of the SPIKE protocol, and decodes the response into answer. That protocol ignores
// Config.Token: only the certificate identifies the caller.
func (c *Client) CallSpike(ctx context.Context, route, action string, request, response any) error {
	body, err := secret.EncodeJSON(request)
	if err != nil {
		return err
	}
	if action != "" {
		route += "?action=" + url.QueryEscape(action)
	}
	return c.do(ctx, http.MethodPost, route, body, response, "")
}

// spikeErrorCodes maps the error words of the SPIKE protocol to codes.
var spikeErrorCodes = map[string]secret.Code{
	"api_bad_request":     secret.CodeInvalid,
	"access_unauthorized": secret.CodeDenied,
	"api_not_found":       secret.CodeNotFound,
	"state_not_ready":     secret.CodeUnavailable,
	"api_internal_error":  secret.CodeInternal,
}
