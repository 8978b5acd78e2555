package client

import (
	"context"
	"net/http"
	"net/url"

	"github.com/spike-ha/spike-ha/secret"
)

// Wire calls a route of the SPIKE protocol, and decodes the answer into answer.
func (c *Client) Wire(ctx context.Context, route, action string, request, answer any) error {
	body, err := secret.EncodeJSON(request)
	if err != nil {
		return err
	}
	if action != "" {
		route += "?action=" + url.QueryEscape(action)
	}
	return c.call(ctx, http.MethodPost, route, body, answer, "")
}

// wireCodes maps the error words of the SPIKE protocol to codes.
var wireCodes = map[string]secret.Code{
	"api_bad_request": secret.CodeInvalid, "access_unauthorized": secret.CodeDenied, "api_not_found": secret.CodeNotFound,
	"state_not_ready": secret.CodeUnavailable, "api_internal_error": secret.CodeInternal,
}
