package keeper

import (
	"sort"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// maxTrackedCallers bounds the entries for clients, one for each identity and operation. When the list is
// full, the entry with the oldest request is dropped, with its counts.
const maxTrackedCallers = 128

// rateLimit is a limit for one identity: a number of requests at once, and a steady number per second.
type rateLimit struct {
	burst int
	rate  rate.Limit
}

var (
	// requestRateLimit applies to all requests of one kind, successful or not.
	requestRateLimit = rateLimit{100, 20}
	// shareFetchRateLimit applies to shares that the Keeper returns. A peer that unseals itself fetches one
	// share per attempt. After the first few, its attempts are 5 s apart. Five peers with one
	// shared identity stay within the limit. An answer without a share does not count. So the peer
	// that checks the Keepers still learns that one is empty, even if other peers with its identity
	// ask often.
	shareFetchRateLimit = rateLimit{10, 1}
	// clientRateLimit is the part of requestRateLimit that one Client uses. Requests in flight can be delayed,
	// and then arrive together with the next burst. So the burst is smaller by their number.
	clientRateLimit = rateLimit{
		requestRateLimit.burst/maxPeersPerIdentity - connectionsPerClient, requestRateLimit.rate / maxPeersPerIdentity,
	}
)

// maxPeersPerIdentity is the number of peers that can share one identity and stay within requestRateLimit.
const maxPeersPerIdentity = 5

func (p rateLimit) newLimiter() *rate.Limiter { return rate.NewLimiter(p.rate, p.burst) }

// CallerStats is the Keeper's record of one identity and operation.
type CallerStats struct {
	Peer    string    `json:"peer"` // SPIFFE id
	Op      string    `json:"op"`
	Count   uint64    `json:"count"`             // requests, including refused ones
	Refused uint64    `json:"refused,omitempty"` // refused because there were too many
	Last    time.Time `json:"last"`
}

type callerKey struct{ peer, route string }

// throttleLogInterval is the time without refusals after which the next refusal is logged again.
const throttleLogInterval = time.Minute

// callerState is the internal record of one identity and operation.
type callerState struct {
	requestCount, throttledCount      uint64
	lastRequestAt                     time.Time
	requestLimiter, shareFetchLimiter *rate.Limiter
	lastThrottledAt                   time.Time // time of the last refusal
}

// callerLimiters limits and records the requests of each identity. It is safe for concurrent use.
type callerLimiters struct {
	now func() time.Time

	mu       sync.Mutex // guards by
	byCaller map[callerKey]*callerState
}

func newCallerLimiters(now func() time.Time) *callerLimiters {
	return &callerLimiters{now: now, byCaller: make(map[callerKey]*callerState)}
}

// allowRequest counts a request and reports whether it is within requestRateLimit. first reports whether this
// is the first refusal after a quiet time.
func (a *callerLimiters) allowRequest(peer, route string) (ok, firstRefusal bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	now, e := a.now(), a.stateFor(peer, route)
	e.requestCount++
	e.lastRequestAt = now
	return e.record(e.requestLimiter.AllowN(now, 1))
}

// allowShareRequest reports whether an admitted request may get the share that it asks for. first is as in
// admit.
func (a *callerLimiters) allowShareRequest(peer, route string) (ok, firstRefusal bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	now, e := a.now(), a.stateFor(peer, route)
	e.lastRequestAt = now // of may have made a new entry
	return e.record(e.shareFetchLimiter.AllowN(now, 1))
}

func (e *callerState) record(ok bool) (_, firstRefusal bool) {
	if !ok {
		e.throttledCount++
		firstRefusal = e.lastThrottledAt.IsZero() || e.lastRequestAt.Sub(e.lastThrottledAt) > throttleLogInterval
		e.lastThrottledAt = e.lastRequestAt
	}
	return ok, firstRefusal
}

// stateFor returns the record of an identity and route, and creates it if needed. The caller holds mu.
func (a *callerLimiters) stateFor(peer, route string) *callerState {
	key := callerKey{peer, route}
	e := a.byCaller[key]
	if e == nil {
		a.evictIfFull()
		e = &callerState{
			requestLimiter:    requestRateLimit.newLimiter(),
			shareFetchLimiter: shareFetchRateLimit.newLimiter(),
		}
		a.byCaller[key] = e
	}
	return e
}

// evictIfFull drops the record with the oldest request if the list is full. The caller holds mu.
func (a *callerLimiters) evictIfFull() {
	if len(a.byCaller) < maxTrackedCallers {
		return
	}
	var oldest callerKey
	var at time.Time
	for key, e := range a.byCaller {
		if at.IsZero() || e.lastRequestAt.Before(at) {
			oldest, at = key, e.lastRequestAt
		}
	}
	delete(a.byCaller, oldest)
}

// list returns all records, the newest first.
func (a *callerLimiters) list() []CallerStats {
	a.mu.Lock()
	defer a.mu.Unlock()
	list := make([]CallerStats, 0, len(a.byCaller))
	for key, e := range a.byCaller {
		list = append(list, CallerStats{
			Peer:    truncateSPIFFEID(key.peer),
			Op:      operationNameByRoute[key.route],
			Count:   e.requestCount,
			Refused: e.throttledCount,
			Last:    e.lastRequestAt,
		})
	}
	sort.Slice(list, func(i, j int) bool {
		x, y := list[i], list[j]
		if !x.Last.Equal(y.Last) {
			return x.Last.After(y.Last)
		}
		return x.Peer+" "+x.Op < y.Peer+" "+y.Op
	})
	return list
}

// truncateSPIFFEID shortens a SPIFFE id, which may have 2,048 bytes, for the answer.
func truncateSPIFFEID(peer string) string {
	const most = 200
	if len(peer) <= most {
		return peer
	}
	return peer[:most] + "..."
}
