package native

import (
	"context"
	"io"
	"strconv"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/admin"
	"github.com/spike-ha/spike-ha/internal/store"
)

// adminActionHandler returns the handler of a row in the table of package admin.
func adminActionHandler(action admin.Action) api.Handler {
	return func(x *api.Exchange) error {
		response, err := action.Handle(x.Context(), x.Request, func(request any) error { return x.Decode(request) })
		return respond(x, response, err)
	}
}

func (h *handlers) getSettings(x *api.Exchange) error {
	settings, err := h.Store.GetSettings(x.Context(), x.Request)
	return respond(x, settingsResponse(settings), err)
}

func (h *handlers) putSettings(ctx context.Context, r store.Request, q types.SettingsRequest) (types.Settings, error) {
	settings, err := h.Store.PutSettings(ctx, r, store.SettingsChange(q))
	return settingsResponse(settings), err
}

func settingsResponse(s store.Settings) types.Settings {
	return types.Settings{
		MaxVersions:            s.MaxVersions,
		StateLimitBytes:        s.StateLimitBytes,
		SpikeRecovery:          s.SpikeRecovery,
		IndexReads:             s.IndexReads,
		Index:                  s.RaftIndex,
		ArchiveSnapshotSeconds: s.ArchiveSnapshotSeconds,
		ArchiveDrillSeconds:    s.ArchiveDrillSeconds,
		Retention:              types.Retention(s.Retention),
	}
}

// exportSnapshot responds with a single-file archive.
func (h *handlers) exportSnapshot(x *api.Exchange) error {
	return x.Stream(func(dst io.Writer, _ io.Reader) error {
		return h.Admin.ExportSnapshot(x.Context(), x.Request, func(size int64) (io.Writer, error) {
			if body, err := x.Body(); err != nil || len(body) > 0 {
				return nil, errUnexpectedBody
			}
			x.Header().Set("Content-Length", strconv.FormatInt(size, 10))
			return dst, nil
		})
	})
}

// getHealth reports the state of this peer to every trusted identity.
func (h *handlers) getHealth(x *api.Exchange) error {
	health := h.Health()
	status, err := api.HTTPStatusForHealth(health, x.HTTP.URL.RawQuery)
	if err == nil {
		x.WriteJSON(status, health)
	}
	return err
}
