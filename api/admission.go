package api

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// AdmissionClass is a set of slots that the requests of some routes share.
type AdmissionClass int

// The classes.
const (
	// ClassDefault is for short requests.
	ClassDefault AdmissionClass = iota
	// ClassAdmin has the slots of operators, who must not wait behind the overload that they examine. Other callers of
	// such a route get ClassDefault.
	ClassAdmin
	// ClassWatch is for long polls, which spend their time waiting.
	ClassWatch
	// ClassStream is for bodies of any length: see Exchange.Stream. Each stream holds some chunks of 64 KiB.
	ClassStream
	// classAnonymous has the slots of callers without an id, whatever their route.
	classAnonymous

	classCount
)

// admissionClasses has the name of each class in the metrics, and its limits. With 256 running requests, 200 concurrent
// writers can fill the log's entries. One caller gets a quarter of the slots. Watches and streams never wait for a
// slot.
var admissionClasses = [classCount]struct {
	name   string
	limits concurrencyLimits
}{
	ClassDefault: {"requests", concurrencyLimits{
		maxRunning:          256,
		maxRunningPerCaller: 64,
		maxWaiting:          2048,
		maxWaitingPerCaller: 512,
		maxWait:             2 * time.Second,
	}},
	ClassAdmin: {"operators", concurrencyLimits{
		maxRunning:          128,
		maxRunningPerCaller: 8,
		maxWaiting:          64,
		maxWaitingPerCaller: 16,
		maxWait:             2 * time.Second,
	}},
	ClassWatch:  {"watches", concurrencyLimits{maxRunning: 1024, maxRunningPerCaller: 256}},
	ClassStream: {"streams", concurrencyLimits{maxRunning: 64, maxRunningPerCaller: 16}},
	classAnonymous: {"anonymous", concurrencyLimits{
		maxRunning:          64,
		maxRunningPerCaller: 16,
		maxWaiting:          1024,
		maxWaitingPerCaller: 256,
		maxWait:             2 * time.Second,
	}},
}

// admit waits for a slot for x.
func (s *Server) admit(x *Exchange) error {
	class, caller := x.route.Class, x.principal.Caller
	if class == ClassAdmin && !caller.Role.IsOperator() {
		class = ClassDefault
	}
	if caller.ID == "" {
		class = classAnonymous
	}
	a := s.limiterByClass[class]
	if !a.acquire(x.Context(), x.queueKey()) {
		a.rejectedCount.Add(1)
		return errOverloaded
	}
	x.heldSlotLimiter = a
	return nil
}

// concurrencyLimiter runs a bounded number of requests at once, and makes the others wait. Without
// bounds, a burst would overload the peer. One HTTP/2 connection carries many requests, and
// each may hold a body and wait for a leader. A request has its slot for the work alone, not while
// it waits for its client: see memoryBudget.
//
// Each identity has its own queue, and the queues are served in turn (fair queueing: Nagle, RFC
// 970). So an identity cannot keep out the others, however many requests it sends. A request
// waits for at most one request of each other queue, and then shares the peer with at most
// limits.runningPerCaller of them.
type concurrencyLimiter struct {
	limits concurrencyLimits

	mu               sync.Mutex // guards the fields below, except rejected
	runningCount     int
	waitingCount     int
	callerQueues     map[string]*callerQueue // identities with requests running or waiting
	backloggedQueues []*callerQueue          // queues with waiting requests, in round-robin order

	rejectedCount atomic.Uint64 // number of requests refused so far, because too many ran or waited
}

// concurrencyLimits are the bounds for the requests of one peer. A request that would exceed the bounds on
// waiting is refused at once.
type concurrencyLimits struct {
	maxRunning, maxRunningPerCaller int
	maxWaiting, maxWaitingPerCaller int
	maxWait                         time.Duration // longest wait for a slot
}

// callerQueue holds the requests of one identity.
type callerQueue struct {
	caller       string
	runningCount int
	waiters      []*slotWaiter
}

// slotWaiter is a waiting request. Its channel is closed when the request may run.
type slotWaiter struct{ granted chan struct{} }

func newConcurrencyLimiter(l concurrencyLimits) *concurrencyLimiter {
	return &concurrencyLimiter{limits: l, callerQueues: map[string]*callerQueue{}}
}

// acquire waits until a caller may run a request. It returns false if too many
// requests wait, or if ctx ends first. After true, call release when the request
// ends.
func (a *concurrencyLimiter) acquire(ctx context.Context, caller string) bool {
	w, ok := a.enqueue(caller)
	if w == nil {
		return ok
	}
	timer := time.NewTimer(a.limits.maxWait)
	defer timer.Stop()
	select {
	case <-w.granted:
		return true
	case <-timer.C:
	case <-ctx.Done():
	}
	return !a.cancelWait(caller, w) && a.keepSlotUnlessCanceled(ctx, caller)
}

// enqueue admits a request (true), makes it wait (a waiter) or refuses it (false).
func (a *concurrencyLimiter) enqueue(caller string) (*slotWaiter, bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	q := a.callerQueues[caller]
	if q == nil {
		q = &callerQueue{caller: caller}
	}
	switch {
	case a.runningCount < a.limits.maxRunning && q.runningCount < a.limits.maxRunningPerCaller:
		// If this identity has waiting requests, it already runs as many as it may: see grant.
		a.callerQueues[caller] = q
		a.runningCount++
		q.runningCount++
		return nil, true
	case len(q.waiters) >= a.limits.maxWaitingPerCaller:
		return nil, false
	case a.waitingCount >= a.limits.maxWaiting && len(q.waiters) >= a.limits.maxWaiting/(len(a.backloggedQueues)+1):
		// A few identities may fill the queue, but then others still get their part.
		return nil, false
	}
	a.callerQueues[caller] = q
	if len(q.waiters) == 0 {
		a.backloggedQueues = append(a.backloggedQueues, q)
	}
	w := &slotWaiter{make(chan struct{})}
	q.waiters = append(q.waiters, w)
	a.waitingCount++
	return w, true
}

// cancelWait removes w from its queue. It returns false if w has just been granted.
func (a *concurrencyLimiter) cancelWait(caller string, w *slotWaiter) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	q := a.callerQueues[caller]
	if q == nil {
		return false
	}
	for i, other := range q.waiters {
		if other == w {
			q.waiters = append(q.waiters[:i], q.waiters[i+1:]...)
			a.waitingCount--
			if len(q.waiters) == 0 {
				a.removeFromBacklog(q)
			}
			a.deleteIfIdle(q)
			return true
		}
	}
	return false
}

// keepSlotUnlessCanceled decides whether a request uses a slot that was granted at the last moment. If ctx has
// ended, the slot is returned.
func (a *concurrencyLimiter) keepSlotUnlessCanceled(ctx context.Context, caller string) bool {
	if ctx.Err() == nil {
		return true
	}
	a.release(caller)
	return false
}

// release ends a running request, and gives its slot to a waiting one.
func (a *concurrencyLimiter) release(caller string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	q := a.callerQueues[caller]
	a.runningCount--
	q.runningCount--
	a.grantFreeSlots()
	a.deleteIfIdle(q)
}

// grantFreeSlots starts waiting requests, one from each queue in turn. Afterwards either no slot is
// free, or each waiting queue runs as many requests as it may.
func (a *concurrencyLimiter) grantFreeSlots() {
	for skipped := 0; a.runningCount < a.limits.maxRunning && skipped < len(a.backloggedQueues); {
		q := a.backloggedQueues[0]
		a.backloggedQueues = a.backloggedQueues[1:]
		if q.runningCount >= a.limits.maxRunningPerCaller {
			a.backloggedQueues = append(a.backloggedQueues, q)
			skipped++
			continue
		}
		skipped = 0
		w := q.waiters[0]
		q.waiters = q.waiters[1:]
		a.waitingCount--
		a.runningCount++
		q.runningCount++
		close(w.granted)
		if len(q.waiters) > 0 {
			a.backloggedQueues = append(a.backloggedQueues, q)
		}
	}
}

func (a *concurrencyLimiter) removeFromBacklog(q *callerQueue) {
	for i, other := range a.backloggedQueues {
		if other == q {
			a.backloggedQueues = append(a.backloggedQueues[:i], a.backloggedQueues[i+1:]...)
			return
		}
	}
}

func (a *concurrencyLimiter) deleteIfIdle(q *callerQueue) {
	if q.runningCount == 0 && len(q.waiters) == 0 {
		delete(a.callerQueues, q.caller)
	}
}

// requestCounts returns the number of running and of waiting requests.
func (a *concurrencyLimiter) requestCounts() (running, waiting int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.runningCount, a.waitingCount
}
