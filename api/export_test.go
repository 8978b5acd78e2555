package api

import (
	"context"
	"time"

	"github.com/spike-ha/spike-ha/internal/connlimit"
)

// These names are for the tests, which are outside the package.
var (
	ParseWriteID        = parseWriteID
	ParseIdempotencyKey = parseIdempotencyKey
)

// SetLimits replaces the limits on running and waiting requests, in all and of each identity.
// Call it before Serve.
func (s *Server) SetLimits(all, each, waiting, waitingPerCaller int) {
	s.limiterByClass[ClassDefault] = newConcurrencyLimiter(
		concurrencyLimits{all, each, waiting, waitingPerCaller, time.Minute})
}

// Admission is an admission without a server.
type Admission struct{ a *concurrencyLimiter }

func NewAdmission(all, each, waiting, waitingPerCaller int) Admission {
	return Admission{newConcurrencyLimiter(concurrencyLimits{all, each, waiting, waitingPerCaller, time.Hour})}
}

// Enqueue starts a request of the identity caller (true), makes it wait (a channel) or refuses it
// (false).
func (l Admission) Enqueue(caller string) (<-chan struct{}, bool) {
	t, ok := l.a.enqueue(caller)
	if t != nil {
		return t.granted, true
	}
	return nil, ok
}
func (l Admission) Release(caller string)        { l.a.release(caller) }
func (l Admission) Load() (running, waiting int) { return l.a.requestCounts() }

// CancelWait withdraws the request that waits for granted. It belongs to the identity caller.
func (l Admission) CancelWait(caller string, granted <-chan struct{}) bool {
	l.a.mu.Lock()
	var found *slotWaiter
	if queue := l.a.callerQueues[caller]; queue != nil {
		for _, t := range queue.waiters {
			if t.granted == granted {
				found = t
			}
		}
	}
	l.a.mu.Unlock()
	return l.a.cancelWait(caller, found)
}

// KeepLateGrant is called by a request that was granted its slot just as it gave up.
func (l Admission) KeepLateGrant(ctx context.Context, caller string) bool {
	return l.a.keepSlotUnlessCanceled(ctx, caller)
}

// Queues returns the number of known identities, and the number of those with waiting requests.
func (l Admission) Queues() (callers, backlog int) {
	l.a.mu.Lock()
	defer l.a.mu.Unlock()
	return len(l.a.callerQueues), len(l.a.backloggedQueues)
}

// SetWatchLimits replaces the limits on watches. Call it before Serve.
func (s *Server) SetWatchLimits(all, each int) {
	s.limiterByClass[ClassWatch] = newConcurrencyLimiter(concurrencyLimits{maxRunning: all, maxRunningPerCaller: each})
}

// SetStreamDefaults replaces the limits on streams, and the longest times for a chunk and for
// other requests. It affects the servers made until undo is called.
func SetStreamDefaults(all, each int, timeout, others time.Duration) (undo func()) {
	l, p, r, w := admissionClasses[ClassStream].limits, streamChunkTimeout, readTimeout, writeTimeout
	admissionClasses[ClassStream].limits, streamChunkTimeout, readTimeout, writeTimeout = concurrencyLimits{
		maxRunning:          all,
		maxRunningPerCaller: each,
	}, timeout, others, others
	return func() {
		admissionClasses[ClassStream].limits, streamChunkTimeout, readTimeout, writeTimeout = l, p, r, w
	}
}

// SetTimeouts replaces the server's timeouts. Call it before Serve.
func (s *Server) SetTimeouts(header, read, write, idle time.Duration) {
	h := s.httpServer
	h.ReadHeaderTimeout, h.ReadTimeout, h.WriteTimeout, h.IdleTimeout = header, read, write, idle
}

// SetBudget replaces the limits on the memory of waiting requests, in all and of each identity. Call
// it before Serve.
func (s *Server) SetBudget(all, each int) { s.memoryBudget = newMemoryBudget(all, each) }

// BudgetLoad returns the reserved bytes, and the number of evictions so far.
func (s *Server) BudgetLoad() (bytes int, evictions uint64) {
	return s.memoryBudget.totalReserved(), s.memoryBudget.evictionCount.Load()
}

// Waiting returns the number of requests of ClassDefault that wait for a slot.
func (s *Server) Waiting() int {
	_, waiting := s.limiterByClass[ClassDefault].requestCounts()
	return waiting
}

// ReservationOverhead is the memory that one waiting request counts for, apart from its body.
const ReservationOverhead = requestOverheadBytes

// SetConnections replaces the limits on open connections, in all and of each identity. Call it before
// Serve.
func (s *Server) SetConnections(all, each int) {
	s.connLimits = connlimit.Limits{MaxConns: all, MaxConnsPerIdentity: each}
}
