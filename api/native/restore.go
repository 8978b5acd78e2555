package native

import (
	"context"
	"encoding/json"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/api/types"
)

const (
	minProgressEventInterval = 200 * time.Millisecond // shortest time between two events of a restore
	keepAliveInterval        = 5 * time.Second        // longest time without one
)

// restoreArchive responds with one line of JSON for each event, because a restore may take longer than other requests
// may. An error before the first line is sent like that of other routes. If the client leaves before the restore is
// committed, the restore ends.
func (h *handlers) restoreArchive(x *api.Exchange) error {
	var q types.RestoreArchiveRequest
	if err := x.Decode(&q); err != nil {
		return err
	}
	ctx, cancel := x.ContextUntilDrain()
	defer cancel()
	_ = http.NewResponseController(x).SetReadDeadline(time.Time{}) // the whole request has been read
	plan, err := h.restoreWithProgress(ctx, x, q)
	switch {
	case err == nil:
		writeProgressEvent(x, types.RestoreProgress{Plan: &plan})
	case x.IsHeaderSent():
		writeProgressEvent(x, types.RestoreProgress{Error: errorResponse(x, err)})
	default:
		x.ExtendWriteDeadline()
		return err
	}
	return nil
}

// restoreWithProgress restores the archive in another goroutine, and sends the progress in the meantime.
func (h *handlers) restoreWithProgress(
	ctx context.Context, x *api.Exchange, q types.RestoreArchiveRequest,
) (plan types.RestorePlan, err error) {
	var latest atomic.Pointer[types.RestoreProgress]
	latest.Store(&types.RestoreProgress{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		plan, err = h.Admin.RestoreArchive(ctx, x.Request, q, func(e types.RestoreProgress) { latest.Store(&e) })
	}()
	ticker := time.NewTicker(minProgressEventInterval)
	defer ticker.Stop()
	sent, sentAt := types.RestoreProgress{}, time.Now()
	for {
		select {
		case <-done:
			return plan, err
		case <-ticker.C:
		}
		if event := *latest.Load(); event != sent && event.Step != "" || time.Since(sentAt) > keepAliveInterval {
			sent, sentAt = event, time.Now()
			writeProgressEvent(x, event)
		}
	}
}

// writeProgressEvent ignores errors: if the client has left, the context of the request ends.
func writeProgressEvent(x *api.Exchange, event types.RestoreProgress) {
	x.ExtendWriteDeadline()
	if !x.IsHeaderSent() {
		x.Header().Set("Content-Type", "application/x-ndjson")
		x.Header().Set("Cache-Control", "no-store")
	}
	if json.NewEncoder(x).Encode(event) == nil {
		_ = http.NewResponseController(x).Flush()
	}
}
