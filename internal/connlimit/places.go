package connlimit

import (
	"slices"
	"time"
)

// places holds open connections by identity. The mutex of the gate guards it.
type places struct {
	Limits
	anonymous bool // holders are addresses, because clients have no identity
	open      int
	holders   map[string]holder
}

// holder is the set of open connections of one identity.
type holder map[*conn]struct{}

// use says how much a connection is needed.
type use int

const (
	idle  use = iota
	busy      // it carries a request
	fresh     // it may carry its first request at any moment
)

// freshFor is the time after the handshake, or after the last request, in which a connection is fresh.
const freshFor = time.Second

// use returns the use of c. recent is the time since which a connection is fresh, in nanoseconds.
func (c *conn) use(recent int64) use {
	switch {
	case c.busy.Load():
		return busy
	case c.touched.Load() > recent:
		return fresh
	}
	return idle
}

// take gives c a place. Another connection makes room for it if necessary:
//
//   - If c's identity has no place left, the longest untouched one of its own that is not busy.
//   - If no place is left at all, one of the identity with the most: an idle one, then a busy one if c's
//     identity has fewer, then a fresh one. Requests that never end cannot keep the places.
//   - Without identities, the longest untouched one of the address with the most. Honest requests are
//     short there, so they end before their turn comes.
//
// take returns the connection that made room, which the caller must close. It returns false if there is
// none.
func (p *places) take(c *conn) (out *conn, ok bool) {
	mine := p.holders[c.who]
	recent := time.Now().Add(-freshFor).UnixNano() // one look at the clock for thousands of connections
	switch {
	case p.anonymous && p.open >= p.All:
		out = p.oldest(recent, 0, idle, busy, fresh)
	case len(mine) >= p.Each:
		out = mine.oldest(recent, idle, fresh)
	case p.open >= p.All:
		if out = p.oldest(recent, len(mine), idle); out == nil {
			out = p.oldest(recent, len(mine)+2, busy)
		}
		if out == nil {
			out = p.oldest(recent, len(mine), fresh)
		}
	default:
		ok = true
	}
	if out != nil {
		p.leave(out)
		ok = true
	}
	if !ok {
		return nil, false
	}
	if mine = p.holders[c.who]; mine == nil {
		mine = holder{}
		p.holders[c.who] = mine
	}
	mine[c] = struct{}{}
	p.open++
	return out, true
}

// oldest returns the connection of one of these uses that was longest untouched. It belongs to the identity with
// the most connections, among those that have such a one, and at least as many as least says.
func (p *places) oldest(recent int64, least int, of ...use) (oldest *conn) {
	for _, h := range p.holders {
		if len(h) < least {
			continue
		}
		c := h.oldest(recent, of...)
		if c != nil && (oldest == nil || len(h) > least || c.touched.Load() < oldest.touched.Load()) {
			oldest, least = c, len(h)
		}
	}
	return oldest
}

func (h holder) oldest(recent int64, of ...use) (oldest *conn) {
	for c := range h {
		if slices.Contains(of, c.use(recent)) && (oldest == nil || c.touched.Load() < oldest.touched.Load()) {
			oldest = c
		}
	}
	return oldest
}

func (p *places) leave(c *conn) {
	h := p.holders[c.who]
	if _, ok := h[c]; !ok {
		return
	}
	delete(h, c)
	p.open--
	if len(h) == 0 {
		delete(p.holders, c.who)
	}
}
