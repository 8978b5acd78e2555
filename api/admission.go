package api

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// Class is a set of slots that the requests of some routes share.
type Class int

// The classes.
const (
	// ClassDefault is for short requests.
	ClassDefault Class = iota
	// ClassAdmin has the slots of operators, who must not wait behind the overload that they examine. Other callers of
	// such a route get ClassDefault.
	ClassAdmin
	// ClassWatch is for long polls, which spend their time waiting.
	ClassWatch
	// ClassStream is for bodies of any length: see Exchange.Stream. Each stream holds some chunks of 64 KiB.
	ClassStream

	classCount
)

// classes has the name of each class in the metrics, and its limits. With 256 running requests, 200 concurrent writers
// can fill the log's entries. One caller gets a quarter of the slots. Watches and streams never wait for a slot.
var classes = [classCount]struct {
	name   string
	limits limits
}{
	ClassDefault: {"requests", limits{
		running:          256,
		runningPerCaller: 64,
		waiting:          2048,
		waitingPerCaller: 512,
		timeout:          2 * time.Second,
	}},
	ClassAdmin: {"operators", limits{
		running:          128,
		runningPerCaller: 8,
		waiting:          64,
		waitingPerCaller: 16,
		timeout:          2 * time.Second,
	}},
	ClassWatch:  {"watches", limits{running: 1024, runningPerCaller: 256}},
	ClassStream: {"streams", limits{running: 64, runningPerCaller: 16}},
}

// admit waits for a slot for x.
func (s *Server) admit(x *Exchange) error {
	class, caller := x.route.Class, x.principal.Caller
	if class == ClassAdmin && !caller.Role.IsOperator() {
		class = ClassDefault
	}
	a := s.admissions[class]
	if !a.acquire(x.Context(), caller.ID) {
		a.rejected.Add(1)
		return errOverloaded
	}
	x.slot = a
	return nil
}

// admission runs a bounded number of requests at once, and makes the others wait. Without
// bounds, a burst would overload the peer. One HTTP/2 connection carries many requests, and
// each may hold a body and wait for a leader. A request has its slot for the work alone, not while
// it waits for its client: see memoryBudget.
//
// Each identity has its own queue, and the queues are served in turn (fair queueing: Nagle, RFC
// 970). So an identity cannot keep out the others, however many requests it sends. A request
// waits for at most one request of each other queue, and then shares the peer with at most
// limits.runningPerCaller of them.
type admission struct {
	limits limits

	mu      sync.Mutex // guards the fields below, except rejected
	running int
	waiting int
	queues  map[string]*callerQueue // identities with requests running or waiting
	backlog []*callerQueue          // queues with waiting requests, in round-robin order

	rejected atomic.Uint64 // number of requests refused so far, because too many ran or waited
}

// limits are the bounds for the requests of one peer. A request that would exceed the bounds on
// waiting is refused at once.
type limits struct {
	running, runningPerCaller int
	waiting, waitingPerCaller int
	timeout                   time.Duration // longest wait for a slot
}

// callerQueue holds the requests of one identity.
type callerQueue struct {
	caller  string
	running int
	waiters []*waiter
}

// waiter is a waiting request. Its channel is closed when the request may run.
type waiter struct{ granted chan struct{} }

func newAdmission(l limits) *admission {
	return &admission{limits: l, queues: map[string]*callerQueue{}}
}

// acquire waits until a caller may run a request. It returns false if too many
// requests wait, or if ctx ends first. After true, call release when the request
// ends.
func (a *admission) acquire(ctx context.Context, caller string) bool {
	w, ok := a.enqueue(caller)
	if w == nil {
		return ok
	}
	timer := time.NewTimer(a.limits.timeout)
	defer timer.Stop()
	select {
	case <-w.granted:
		return true
	case <-timer.C:
	case <-ctx.Done():
	}
	return !a.cancelWait(caller, w) && a.keepLateGrant(ctx, caller)
}

// enqueue admits a request (true), makes it wait (a waiter) or refuses it (false).
func (a *admission) enqueue(caller string) (*waiter, bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	q := a.queues[caller]
	if q == nil {
		q = &callerQueue{caller: caller}
	}
	switch {
	case a.running < a.limits.running && q.running < a.limits.runningPerCaller:
		// If this identity has waiting requests, it already runs as many as it may: see grant.
		a.queues[caller] = q
		a.running++
		q.running++
		return nil, true
	case len(q.waiters) >= a.limits.waitingPerCaller:
		return nil, false
	case a.waiting >= a.limits.waiting && len(q.waiters) >= a.limits.waiting/(len(a.backlog)+1):
		// A few identities may fill the queue, but then others still get their part.
		return nil, false
	}
	a.queues[caller] = q
	if len(q.waiters) == 0 {
		a.backlog = append(a.backlog, q)
	}
	w := &waiter{make(chan struct{})}
	q.waiters = append(q.waiters, w)
	a.waiting++
	return w, true
}

// cancelWait removes w from its queue. It returns false if w has just been granted.
func (a *admission) cancelWait(caller string, w *waiter) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	q := a.queues[caller]
	if q == nil {
		return false
	}
	for i, other := range q.waiters {
		if other == w {
			q.waiters = append(q.waiters[:i], q.waiters[i+1:]...)
			a.waiting--
			if len(q.waiters) == 0 {
				a.removeFromBacklog(q)
			}
			a.deleteIfIdle(q)
			return true
		}
	}
	return false
}

// keepLateGrant decides whether a request uses a slot that was granted at the last moment. If ctx has
// ended, the slot is returned.
func (a *admission) keepLateGrant(ctx context.Context, caller string) bool {
	if ctx.Err() == nil {
		return true
	}
	a.release(caller)
	return false
}

// release ends a running request, and gives its slot to a waiting one.
func (a *admission) release(caller string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	q := a.queues[caller]
	a.running--
	q.running--
	a.grant()
	a.deleteIfIdle(q)
}

// grant starts waiting requests, one from each queue in turn. Afterwards either no slot is
// free, or each waiting queue runs as many requests as it may.
func (a *admission) grant() {
	for skipped := 0; a.running < a.limits.running && skipped < len(a.backlog); {
		q := a.backlog[0]
		a.backlog = a.backlog[1:]
		if q.running >= a.limits.runningPerCaller {
			a.backlog = append(a.backlog, q)
			skipped++
			continue
		}
		skipped = 0
		w := q.waiters[0]
		q.waiters = q.waiters[1:]
		a.waiting--
		a.running++
		q.running++
		close(w.granted)
		if len(q.waiters) > 0 {
			a.backlog = append(a.backlog, q)
		}
	}
}

func (a *admission) removeFromBacklog(q *callerQueue) {
	for i, other := range a.backlog {
		if other == q {
			a.backlog = append(a.backlog[:i], a.backlog[i+1:]...)
			return
		}
	}
}

func (a *admission) deleteIfIdle(q *callerQueue) {
	if q.running == 0 && len(q.waiters) == 0 {
		delete(a.queues, q.caller)
	}
}

// load returns the number of running and of waiting requests.
func (a *admission) load() (running, waiting int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.running, a.waiting
}
