package connlimit

import (
	"slices"
	"time"
)

// connSlots holds open connections by identity. The mutex of the listener guards it.
type connSlots struct {
	Limits
	keyedByAddress  bool // holders are addresses, because clients have no identity
	openCount       int
	connsByIdentity map[string]connSet
}

// connSet is the set of open connections of one identity.
type connSet map[*trackedConn]struct{}

// connActivity says how much a connection is needed.
type connActivity int

const (
	activityIdle   connActivity = iota
	activityBusy                // it carries a request
	activityRecent              // it may carry its first request at any moment
)

// recentActivityWindow is the time after the handshake, or after the last request, in which a connection is fresh.
const recentActivityWindow = time.Second

// activity returns the use of c. recent is the time since which a connection is fresh, in nanoseconds.
func (c *trackedConn) activity(recentSinceNanos int64) connActivity {
	switch {
	case c.isServingRequest.Load():
		return activityBusy
	case c.lastActiveNanos.Load() > recentSinceNanos:
		return activityRecent
	}
	return activityIdle
}

// acquire gives c a slot. Another connection makes room for it if necessary:
//
//   - If c's identity has no slot left, the least recently active one of its own that is not busy.
//   - If no slot is left at all, one of the identity with the most: an idle one, then a busy one if c's
//     identity has fewer, then a fresh one. Requests that never end cannot keep the slots.
//   - Without identities, the least recently active one of the address with the most. Honest requests are
//     short there, so they end before they are evicted.
//
// acquire returns the connection that made room, which the caller must close. It returns false if there is
// none.
func (p *connSlots) acquire(c *trackedConn) (evicted *trackedConn, ok bool) {
	mine := p.connsByIdentity[c.identity]
	recent := time.Now().Add(-recentActivityWindow).UnixNano() // one clock reading for thousands of connections
	switch {
	case p.keyedByAddress && p.openCount >= p.MaxConns:
		evicted = p.evictionCandidate(recent, 0, activityIdle, activityBusy, activityRecent)
	case len(mine) >= p.MaxConnsPerIdentity:
		evicted = mine.leastRecentlyActive(recent, activityIdle, activityRecent)
	case p.openCount >= p.MaxConns:
		if evicted = p.evictionCandidate(recent, len(mine), activityIdle); evicted == nil {
			evicted = p.evictionCandidate(recent, len(mine)+2, activityBusy)
		}
		if evicted == nil {
			evicted = p.evictionCandidate(recent, len(mine), activityRecent)
		}
	default:
		ok = true
	}
	if evicted != nil {
		p.release(evicted)
		ok = true
	}
	if !ok {
		return nil, false
	}
	if mine = p.connsByIdentity[c.identity]; mine == nil {
		mine = connSet{}
		p.connsByIdentity[c.identity] = mine
	}
	mine[c] = struct{}{}
	p.openCount++
	return evicted, true
}

// evictionCandidate returns the connection of one of these uses that was least recently active. It belongs to the
// identity with the most connections, among those that have such a one, and at least as many as least says.
func (p *connSlots) evictionCandidate(
	recentSinceNanos int64, minConns int, activities ...connActivity,
) (oldest *trackedConn) {
	for _, h := range p.connsByIdentity {
		if len(h) < minConns {
			continue
		}
		c := h.leastRecentlyActive(recentSinceNanos, activities...)
		if c != nil &&
			(oldest == nil || len(h) > minConns || c.lastActiveNanos.Load() < oldest.lastActiveNanos.Load()) {
			oldest, minConns = c, len(h)
		}
	}
	return oldest
}

func (h connSet) leastRecentlyActive(recentSinceNanos int64, activities ...connActivity) (oldest *trackedConn) {
	for c := range h {
		if slices.Contains(activities, c.activity(recentSinceNanos)) &&
			(oldest == nil || c.lastActiveNanos.Load() < oldest.lastActiveNanos.Load()) {
			oldest = c
		}
	}
	return oldest
}

func (p *connSlots) release(c *trackedConn) {
	h := p.connsByIdentity[c.identity]
	if _, ok := h[c]; !ok {
		return
	}
	delete(h, c)
	p.openCount--
	if len(h) == 0 {
		delete(p.connsByIdentity, c.identity)
	}
}
