package api

import (
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/connlimit"
	"github.com/spike-ha/spike-ha/internal/measure"
)

// route is the group in which a request is counted: a protocol and a kind of work. It never
// contains a path or an identity, because each group is a time series in the metrics.
type route int

const (
	routeOther route = iota // a path that does not exist
	routeRead
	routeWrite
	routeWatch
	routePolicy
	routeCipher
	routeSys
	routeHealth
	routeWireRead
	routeWireWrite
	routeWirePolicy
	routeWireCipher
	routeWireOperator
	routes // the number of groups
)

var routeNames = [routes]string{
	routeOther:        "other",
	routeRead:         "native_read",
	routeWrite:        "native_write",
	routeWatch:        "native_watch",
	routePolicy:       "native_policy",
	routeCipher:       "native_cipher",
	routeSys:          "native_sys",
	routeHealth:       "native_health",
	routeWireRead:     "spike_read",
	routeWireWrite:    "spike_write",
	routeWirePolicy:   "spike_policy",
	routeWireCipher:   "spike_cipher",
	routeWireOperator: "spike_operator",
}

var nativeRoutes = map[string]route{
	types.RouteSecretGet: routeRead, types.RouteSecretList: routeRead, types.RouteSecretMetadata: routeRead,
	types.RouteSecretWatch: routeWatch, types.RouteHealth: routeHealth,
	types.RouteCipherEncrypt: routeCipher, types.RouteCipherDecrypt: routeCipher,
}

// routeOf returns the group of r. native is set if r is for a native route.
func routeOf(r *http.Request, native bool) route {
	path := r.URL.EscapedPath()
	if native {
		if known, ok := nativeRoutes[path]; ok {
			return known
		}
		switch {
		case strings.HasPrefix(path, types.AdminRoutePrefix):
			return routeSys
		case strings.HasPrefix(path, routesOfPolicies):
			return routePolicy
		}
		return routeWrite
	}
	switch path {
	case types.SpikeRouteSecrets:
		if q := r.URL.RawQuery; q == "action=get" || q == "action=list" {
			return routeWireRead
		}
		return routeWireWrite
	case types.SpikeRouteMetadata:
		return routeWireRead
	case types.SpikeRoutePolicy:
		return routeWirePolicy
	case types.SpikeRouteEncrypt, types.SpikeRouteDecrypt:
		return routeWireCipher
	case types.SpikeRouteRecover, types.SpikeRouteRestore, types.SpikeRouteVerify:
		return routeWireOperator
	}
	return routeOther
}

const routesOfPolicies = "/v1/policies/"

// statuses are the usual statuses of answers. The health route can also return any status that
// the client chose.
var statuses = [...]int{200, 400, 401, 403, 404, 405, 409, 410, 412, 413, 428, 429, statusStandby, statusUnhealthy, 500, 501, 503, 504, 507, statusRemoved}

// figures counts answers and their durations. It is safe for concurrent use.
type figures struct {
	answers [routes][len(statuses) + 1]atomic.Uint64
	took    [routes]measure.Histogram
}

func (f *figures) note(r route, status int, took time.Duration) {
	at := len(statuses)
	for i, s := range statuses {
		if s == status {
			at = i
			break
		}
	}
	f.answers[r][at].Add(1)
	f.took[r].Observe(took)
}

// observed is a ResponseWriter that remembers the status of its answer, and what its request holds.
type observed struct {
	http.ResponseWriter
	status  int
	traffic *traffic
	parcel  parcel
	leave   func() // gives back the place of the request; nil: it has none
}

func (a *observed) WriteHeader(status int) {
	if a.status == 0 {
		a.status = status
	}
	a.ResponseWriter.WriteHeader(status)
}

func (a *observed) Write(b []byte) (int, error) {
	if a.status == 0 {
		a.status = http.StatusOK
	}
	return a.ResponseWriter.Write(b)
}

// Unwrap returns the wrapped writer, for http.ResponseController.
func (a *observed) Unwrap() http.ResponseWriter { return a.ResponseWriter }

// inner returns the server's own writer. http.MaxBytesReader needs that one, to close the
// connection after a body that is too large.
func inner(w http.ResponseWriter) http.ResponseWriter {
	if a, ok := w.(*observed); ok {
		return a.ResponseWriter
	}
	return w
}

var pool = sync.Pool{New: func() any { return new(observed) }}

// counted runs do and counts its answer. If no answer was sent, because the client left or the
// handler failed, it counts as "other".
func (s *Server) counted(w http.ResponseWriter, r *http.Request, native bool, do func(*observed, *http.Request)) {
	begun := time.Now()
	a := pool.Get().(*observed)
	*a = observed{ResponseWriter: w, traffic: s.traffic}
	defer func() {
		s.figures.note(routeOf(r, native), a.status, time.Since(begun))
		*a = observed{}
		pool.Put(a)
	}()
	do(a, r)
}

// Stats holds figures about the requests at this server since it started.
type Stats struct {
	Routes []RouteStats // all groups, including those without requests
	Lanes  []LaneStats
	// Connections has the figures of the API's port.
	Connections connlimit.Stats
	// TrafficBytes is the memory of requests that wait for their clients, and of their bodies.
	TrafficBytes int
	// TooSlow is the number of such requests that were ended to make room.
	TooSlow uint64
}

// RouteStats holds the figures of one group of requests.
type RouteStats struct {
	Route   string
	Answers []Answers // by status, without those that never occurred
	Took    measure.Distribution
}

// Answers counts the answers with one status. The code is "other" for unusual statuses.
type Answers struct {
	Code  string
	Count uint64
}

// LaneStats holds the figures of requests that share a set of places; see admission.
type LaneStats struct {
	Lane             string
	Running, Waiting int    // requests now
	Refused          uint64 // requests refused so far, because too many ran or waited
}

// Stats returns the current figures.
func (s *Server) Stats() (stats Stats) {
	for i := range routes {
		r := RouteStats{Route: routeNames[i], Took: s.figures.took[i].Read()}
		for j := range s.figures.answers[i] {
			count := s.figures.answers[i][j].Load()
			if count == 0 {
				continue
			}
			code := "other"
			if j < len(statuses) {
				code = strconv.Itoa(statuses[j])
			}
			r.Answers = append(r.Answers, Answers{code, count})
		}
		stats.Routes = append(stats.Routes, r)
	}
	for _, l := range []struct {
		name string
		of   *admission
	}{{"requests", s.requests}, {"operators", s.operators}, {"watches", s.watches.admission}, {"streams", s.streams}} {
		running, waiting := l.of.load()
		stats.Lanes = append(stats.Lanes, LaneStats{l.name, running, waiting, l.of.refused.Load()})
	}
	if g := s.gate.Load(); g != nil {
		stats.Connections = g.Stats()
	}
	s.traffic.mu.Lock()
	defer s.traffic.mu.Unlock()
	stats.TrafficBytes, stats.TooSlow = s.traffic.bytes, s.traffic.ended.Load()
	return stats
}
