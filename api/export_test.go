package api

import (
	"context"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/secret"
)

// These names are for the tests, which are outside the package.
var (
	Decode       = decode
	Marshal      = marshal
	ParseWriteID = parseWriteID
	ParseKey     = parseKey
	HealthStatus = healthStatus
)

// SetLimits replaces the limits on running and waiting requests, in all and of each identity.
// Call it before Serve.
func (s *Server) SetLimits(all, each, waiting, ofEach int) {
	s.requests = newAdmission(limits{all, each, waiting, ofEach, time.Minute})
}

// Line is an admission without a server.
type Line struct{ a *admission }

func NewLine(all, each, waiting, ofEach int) Line {
	return Line{newAdmission(limits{all, each, waiting, ofEach, time.Hour})}
}

// Request starts a request of the identity who (true), makes it wait (a channel) or refuses it
// (false).
func (l Line) Request(who string) (<-chan struct{}, bool) {
	t, ok := l.a.request(who)
	if t != nil {
		return t.granted, true
	}
	return nil, ok
}
func (l Line) Leave(who string)             { l.a.leave(who) }
func (l Line) Load() (running, waiting int) { return l.a.load() }

// GiveUp withdraws the request that waits for granted. It belongs to the identity who.
func (l Line) GiveUp(who string, granted <-chan struct{}) bool {
	l.a.mu.Lock()
	var found *ticket
	if line := l.a.callers[who]; line != nil {
		for _, t := range line.tickets {
			if t.granted == granted {
				found = t
			}
		}
	}
	l.a.mu.Unlock()
	return l.a.withdraw(who, found)
}

// Keep is called by a request that was granted its place just as it gave up.
func (l Line) Keep(ctx context.Context, who string) bool { return l.a.keep(ctx, who) }

// Lines returns the number of known identities, and the number of those with waiting requests.
func (l Line) Lines() (callers, turns int) {
	l.a.mu.Lock()
	defer l.a.mu.Unlock()
	return len(l.a.callers), len(l.a.turns)
}

// SetWatchLimits replaces the limits on watches. Call it before Serve.
func (s *Server) SetWatchLimits(all, each int) { s.watches = newWatches(limits{all: all, each: each}) }

// SetStreamDefaults replaces the limits on streams, and the longest times for a chunk and for
// other requests. It affects the servers made until undo is called.
func SetStreamDefaults(all, each int, timeout, others time.Duration) (undo func()) {
	l, p, r, w := streamLimits, streamTimeout, readTimeout, writeTimeout
	streamLimits, streamTimeout, readTimeout, writeTimeout = limits{all: all, each: each}, timeout, others, others
	return func() { streamLimits, streamTimeout, readTimeout, writeTimeout = l, p, r, w }
}

// SetTimeouts replaces the server's timeouts. Call it before Serve.
func (s *Server) SetTimeouts(header, read, write, idle time.Duration) {
	s.http.ReadHeaderTimeout, s.http.ReadTimeout, s.http.WriteTimeout, s.http.IdleTimeout = header, read, write, idle
}

// SetTraffic replaces the limits on the memory of waiting requests, in all and of each identity. Call
// it before Serve.
func (s *Server) SetTraffic(all, each int) { s.traffic = newTraffic(all, each) }

// CountRequests counts the requests that the server handles without net/http, and the others. It refuses
// all of them, so that clients do not repeat them. Call it before Serve.
func (s *Server) CountRequests() (own, others *atomic.Int64) {
	own, others = new(atomic.Int64), new(atomic.Int64)
	s.http.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, ok := w.(http.Flusher); ok { // a writer of net/http
			others.Add(1)
		} else {
			own.Add(1)
		}
		w.Header().Set(types.HeaderIndex, "1")
		send(w, http.StatusBadRequest, types.ErrorResponse{Code: secret.CodeInvalid})
	})
	return own, others
}

// ParcelBytes is the memory that one waiting request counts for, apart from its body.
const ParcelBytes = parcelBytes

// SetConnections replaces the limits on open connections, in all and of each identity. Call it before
// Serve.
func (s *Server) SetConnections(all, each int) {
	s.places = connlimit.Limits{Total: all, PerIdentity: each}
}
