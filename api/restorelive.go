package api

import (
	"context"
	"encoding/json"
	"net/http"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
)

// Intervals of the lines in the answer to a restore: the shortest between two changes of the
// progress, and the longest without any line.
const (
	restoreTells  = 200 * time.Millisecond
	restoreBreath = 5 * time.Second
)

// restoreLive returns the handler that restores an archive. It answers with lines of progress,
// because a restore may take longer than other requests may. An error before the first line is
// sent like that of other routes. If the client leaves before the restore is committed, the
// restore ends.
func (s *Server) restoreLive() http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		request, ok := s.begin(w, r, http.MethodPost)
		if !ok {
			return
		}
		body, err := readBody(w, r, s.cfg.BodyLimit)
		if err != nil {
			s.sendFailure(w, request, err)
			return
		}
		var q types.RestoreArchiveRequest
		if err := decode(body, &q); err != nil {
			s.sendFailure(w, request, err)
			return
		}
		ctx, done := s.watches.begin(r.Context()) // draining or stopping the server ends it
		defer done()
		l := &restoreLines{s: s, w: w, request: request, control: http.NewResponseController(w)}
		_ = l.control.SetReadDeadline(time.Time{}) // the whole request has been read
		plan, err := l.run(ctx, q)
		if err == nil {
			l.send(types.RestoreEvent{Plan: &plan})
			return
		}
		if !l.begun {
			_ = l.control.SetWriteDeadline(time.Now().Add(writeTimeout))
			s.sendFailure(w, request, err)
			return
		}
		e, _ := lookup(err)
		s.logInternal(request.ID, e)
		l.send(types.RestoreEvent{Error: &types.ErrorResponse{Code: e.Code, Message: e.Error(), Reason: e.Reason, RequestID: request.ID}})
	}
}

// restoreLines writes the answer line by line. Its fields belong to the handler's goroutine.
type restoreLines struct {
	s       *Server
	w       http.ResponseWriter
	request store.Request
	control *http.ResponseController
	begun   bool
}

// run restores the archive in another goroutine, and sends the progress in the meantime.
func (l *restoreLines) run(ctx context.Context, q types.RestoreArchiveRequest) (plan types.RestorePlan, err error) {
	var mu sync.Mutex // guards step
	var step types.RestoreEvent
	tell := func(s types.RestoreEvent) {
		mu.Lock()
		defer mu.Unlock()
		step = s
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		plan, err = l.s.cfg.Admin.RestoreArchive(ctx, l.request, q, tell)
	}()
	tick := time.NewTicker(restoreTells)
	defer tick.Stop()
	var told types.RestoreEvent
	last := time.Now()
	for {
		select {
		case <-done:
			return plan, err
		case <-tick.C:
		}
		mu.Lock()
		now := step
		mu.Unlock()
		if now != told && now.Step != "" || time.Since(last) > restoreBreath {
			told, last = now, time.Now()
			l.send(now)
		}
	}
}

// send sends a line. If the client has gone, the request's context ends, so errors are ignored.
func (l *restoreLines) send(line types.RestoreEvent) {
	_ = l.control.SetWriteDeadline(time.Now().Add(writeTimeout))
	if !l.begun {
		l.begun = true
		l.s.stamp(l.w, l.request)
		l.w.Header().Set("Content-Type", "application/x-ndjson")
		l.w.Header().Set("Cache-Control", "no-store")
		l.w.WriteHeader(http.StatusOK)
	}
	b, err := json.Marshal(line)
	if err == nil {
		_, err = l.w.Write(append(b, '\n'))
	}
	if err == nil {
		_ = l.control.Flush()
	}
}
