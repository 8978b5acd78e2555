package client

import (
	"context"
	"net/http"

	"github.com/spike-ha/spike-ha/api/types"
)

// Settings reads the settings of the cluster.
func (c *Client) Settings(ctx context.Context) (settings types.Settings, err error) {
	return settings, c.do(ctx, http.MethodGet, types.RouteSettings, nil, &settings, "")
}

// PutSettings changes the settings that are not nil in settings.
func (c *Client) PutSettings(ctx context.Context, settings types.SettingsRequest) (types.Settings, error) {
	return postWrite[types.Settings](ctx, c, types.RouteSettingsPut, settings)
}
