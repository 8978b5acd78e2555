package keeper

import (
	"sort"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// maxAskers bounds the entries for clients, one for each identity and operation. When the list is
// full, the entry with the oldest request is dropped, with its counts.
const maxAskers = 128

// pace is a limit for one identity: a number of requests at once, and a steady number per second.
type pace struct {
	burst int
	rate  rate.Limit
}

var (
	// requestLimit applies to all requests of one kind, successful or not.
	requestLimit = pace{100, 20}
	// shareLimit applies to shares that the Keeper returns. A peer that unseals itself fetches one
	// share per attempt. After the first few, its attempts are 5 s apart. Five peers with one
	// shared identity stay within the limit. An answer without a share does not count. So the peer
	// that checks the Keepers still learns that one is empty, even if other peers with its identity
	// ask often.
	shareLimit = pace{10, 1}
	// clientLimit is the part of requestLimit that one Client uses. Requests in flight can be delayed,
	// and then arrive together with the next burst. So the burst is smaller by their number.
	clientLimit = pace{requestLimit.burst/sharingPeers - connectionsPerClient, requestLimit.rate / sharingPeers}
)

// sharingPeers is the number of peers that can share one identity and stay within requestLimit.
const sharingPeers = 5

func (p pace) limiter() *rate.Limiter { return rate.NewLimiter(p.rate, p.burst) }

// Asking is the Keeper's record of one identity and operation.
type Asking struct {
	Peer    string    `json:"peer"` // SPIFFE id
	Op      string    `json:"op"`
	Count   uint64    `json:"count"`             // requests, including refused ones
	Refused uint64    `json:"refused,omitempty"` // refused because there were too many
	Last    time.Time `json:"last"`
}

type asker struct{ peer, route string }

// quietFor is the time without refusals after which the next refusal is logged again.
const quietFor = time.Minute

// asking is the internal record of one identity and operation.
type asking struct {
	count, refused   uint64
	last             time.Time
	requests, shares *rate.Limiter
	refusedAt        time.Time // time of the last refusal
}

// askers limits and records the requests of each identity. It is safe for concurrent use.
type askers struct {
	now func() time.Time

	mu sync.Mutex // guards by
	by map[asker]*asking
}

func newAskers(now func() time.Time) *askers {
	return &askers{now: now, by: make(map[asker]*asking)}
}

// admit counts a request and reports whether it is within requestLimit. first reports whether this
// is the first refusal after a quiet time.
func (a *askers) admit(peer, route string) (ok, first bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	now, e := a.now(), a.of(peer, route)
	e.count++
	e.last = now
	return e.judge(e.requests.AllowN(now, 1))
}

// give reports whether an admitted request may get the share that it asks for. first is as in
// admit.
func (a *askers) give(peer, route string) (ok, first bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	now, e := a.now(), a.of(peer, route)
	e.last = now // of may have made a new entry
	return e.judge(e.shares.AllowN(now, 1))
}

func (e *asking) judge(ok bool) (_, first bool) {
	if !ok {
		e.refused++
		first = e.refusedAt.IsZero() || e.last.Sub(e.refusedAt) > quietFor
		e.refusedAt = e.last
	}
	return ok, first
}

// of returns the record of an identity and route, and creates it if needed. The caller holds mu.
func (a *askers) of(peer, route string) *asking {
	key := asker{peer, route}
	e := a.by[key]
	if e == nil {
		a.makeRoom()
		e = &asking{requests: requestLimit.limiter(), shares: shareLimit.limiter()}
		a.by[key] = e
	}
	return e
}

// makeRoom drops the record with the oldest request if the list is full. The caller holds mu.
func (a *askers) makeRoom() {
	if len(a.by) < maxAskers {
		return
	}
	var oldest asker
	var at time.Time
	for key, e := range a.by {
		if at.IsZero() || e.last.Before(at) {
			oldest, at = key, e.last
		}
	}
	delete(a.by, oldest)
}

// list returns all records, the newest first.
func (a *askers) list() []Asking {
	a.mu.Lock()
	defer a.mu.Unlock()
	list := make([]Asking, 0, len(a.by))
	for key, e := range a.by {
		list = append(list, Asking{Peer: clip(key.peer), Op: operations[key.route], Count: e.count, Refused: e.refused, Last: e.last})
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

// clip shortens a SPIFFE id, which may have 2,048 bytes, for the answer.
func clip(peer string) string {
	const most = 200
	if len(peer) <= most {
		return peer
	}
	return peer[:most] + "..."
}
