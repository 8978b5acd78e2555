package api

import (
	"context"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/secret"
)

// admission runs a bounded number of requests at once, and makes the others wait. Without
// bounds, a burst would overload the peer. One HTTP/2 connection carries many requests, and
// each may hold a body and wait for a leader. A request has its place for the work alone, not while
// it waits for its client: see traffic.
//
// Each identity has its own line, and the lines are served in turn (fair queueing: Nagle, RFC
// 970). So an identity cannot keep out the others, however many requests it sends. A request
// waits for at most one request of each other line, and then shares the peer with at most
// limits.each of them.
type admission struct {
	limits limits

	mu      sync.Mutex // guards the fields below, except refused
	running int
	waiting int
	callers map[string]*line // identities with requests running or waiting
	turns   []*line          // lines with waiting requests, in the order of their turns

	refused atomic.Uint64 // number of requests refused so far, because too many ran or waited
}

// limits are the bounds for the requests of one peer. A request that would exceed the bounds on
// waiting is refused at once.
type limits struct {
	all, each       int // running requests: in all, and of one identity
	waiting, ofEach int // waiting requests: in all, and of one identity
	timeout         time.Duration
}

// With 256 running requests, 200 concurrent writers can fill the log's entries. One identity
// gets a quarter of the places. Requests of operators have separate places: an operator who
// examines an overload must not wait behind it.
var (
	requestLimits  = limits{all: 256, each: 64, waiting: 2048, ofEach: 512, timeout: 2 * time.Second}
	operatorLimits = limits{all: 128, each: 8, waiting: 64, ofEach: 16, timeout: 2 * time.Second}
)

var errOverloaded = secret.Errorf(secret.CodeOverloaded, "too many requests are under way; try again later or ask another peer")

// line holds the requests of one identity.
type line struct {
	who     string
	running int
	tickets []*ticket
}

// ticket is a waiting request. Its channel is closed when the request may run.
type ticket struct{ granted chan struct{} }

func newAdmission(l limits) *admission {
	return &admission{limits: l, callers: map[string]*line{}}
}

// enter waits until the identity named who may run a request. It returns false if too many
// requests wait, or if ctx ends first. After true, the caller must call leave when the request
// ends.
func (a *admission) enter(ctx context.Context, who string) bool {
	t, ok := a.request(who)
	if t == nil {
		return ok
	}
	timer := time.NewTimer(a.limits.timeout)
	defer timer.Stop()
	select {
	case <-t.granted:
		return true
	case <-timer.C:
	case <-ctx.Done():
	}
	return !a.withdraw(who, t) && a.keep(ctx, who)
}

// request admits a request (true), makes it wait (a ticket) or refuses it (false).
func (a *admission) request(who string) (*ticket, bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	l := a.callers[who]
	if l == nil {
		l = &line{who: who}
	}
	switch {
	case a.running < a.limits.all && l.running < a.limits.each:
		// If this identity has waiting requests, it already runs as many as it may: see grant.
		a.callers[who] = l
		a.running++
		l.running++
		return nil, true
	case len(l.tickets) >= a.limits.ofEach:
		return nil, false
	case a.waiting >= a.limits.waiting && len(l.tickets) >= a.limits.waiting/(len(a.turns)+1):
		// A few identities may fill the line, but then others still get their part.
		return nil, false
	}
	a.callers[who] = l
	if len(l.tickets) == 0 {
		a.turns = append(a.turns, l)
	}
	t := &ticket{make(chan struct{})}
	l.tickets = append(l.tickets, t)
	a.waiting++
	return t, true
}

// withdraw removes t from its line. It returns false if t has just been granted.
func (a *admission) withdraw(who string, t *ticket) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	l := a.callers[who]
	if l == nil {
		return false
	}
	for i, other := range l.tickets {
		if other == t {
			l.tickets = append(l.tickets[:i], l.tickets[i+1:]...)
			a.waiting--
			if len(l.tickets) == 0 {
				a.forgetTurn(l)
			}
			a.forget(l)
			return true
		}
	}
	return false
}

// keep decides whether a request uses a place that was granted at the last moment. If ctx has
// ended, the place is returned.
func (a *admission) keep(ctx context.Context, who string) bool {
	if ctx.Err() == nil {
		return true
	}
	a.leave(who)
	return false
}

// leave ends a running request, and gives its place to a waiting one.
func (a *admission) leave(who string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	l := a.callers[who]
	a.running--
	l.running--
	a.grant()
	a.forget(l)
}

// grant starts waiting requests, one from each line in turn. Afterwards either no place is
// free, or each waiting line runs as many requests as it may.
func (a *admission) grant() {
	for skipped := 0; a.running < a.limits.all && skipped < len(a.turns); {
		l := a.turns[0]
		a.turns = a.turns[1:]
		if l.running >= a.limits.each {
			a.turns = append(a.turns, l)
			skipped++
			continue
		}
		skipped = 0
		t := l.tickets[0]
		l.tickets = l.tickets[1:]
		a.waiting--
		a.running++
		l.running++
		close(t.granted)
		if len(l.tickets) > 0 {
			a.turns = append(a.turns, l)
		}
	}
}

func (a *admission) forgetTurn(l *line) {
	for i, other := range a.turns {
		if other == l {
			a.turns = append(a.turns[:i], a.turns[i+1:]...)
			return
		}
	}
}

func (a *admission) forget(l *line) {
	if l.running == 0 && len(l.tickets) == 0 {
		delete(a.callers, l.who)
	}
}

// load returns the number of running and of waiting requests.
func (a *admission) load() (running, waiting int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.running, a.waiting
}

// admit waits for a place for r, which the identity who has sent. If ok is true, the caller must
// call leave when the request ends.
func (s *Server) admit(r *http.Request, who string) (leave func(), ok bool) {
	a := s.requests
	switch {
	case forOperators(r) && s.role(r).IsOperator():
		a = s.operators
	case r.URL.EscapedPath() == types.RouteSecretWatch:
		a = s.watches.admission
	case isStream(r):
		a = s.streams
	}
	if ok = a.enter(r.Context(), who); !ok {
		a.refused.Add(1)
		return nil, false
	}
	return func() { a.leave(who) }, ok
}

// forOperators reports whether r is for a route of operators. These routes must answer even if
// the others do not.
func forOperators(r *http.Request) bool {
	return strings.HasPrefix(r.URL.EscapedPath(), types.AdminRoutePrefix)
}

// role returns the role of the caller. A route of operators does not make an operator.
func (s *Server) role(r *http.Request) secret.Role {
	if r.TLS == nil {
		return secret.RoleNone
	}
	id, err := identity.PeerID(*r.TLS)
	if err != nil {
		return secret.RoleNone
	}
	return s.cfg.Domains.ParseCaller(id.TrustDomain().Name(), id.Path()).Role
}

// caller returns the identity whose requests are counted. It comes from the certificate that
// the handshake has verified.
func caller(r *http.Request) string {
	if r.TLS == nil || len(r.TLS.PeerCertificates) == 0 || len(r.TLS.PeerCertificates[0].URIs) == 0 {
		return ""
	}
	return r.TLS.PeerCertificates[0].URIs[0].String()
}
