package store

import (
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// These functions are for the tests, which are outside the package.

// FeedEvents is the number of events that a peer keeps.
const FeedEvents = maxFeedEvents

// FeedBytes is the largest size of these events.
const FeedBytes = maxFeedBytes

// WaiterCount returns the number of waiting watches at s.
func WaiterCount(s *Store) (n int) {
	s.watchers.mu.Lock()
	defer s.watchers.mu.Unlock()
	for _, set := range s.watchers.waitersByScope {
		n += len(set)
	}
	return n
}

// UnwokenWaiterCount returns the number of watches that have waited at s since index without being
// woken.
func UnwokenWaiterCount(s *Store, index uint64) (n int) {
	s.watchers.mu.Lock()
	defer s.watchers.mu.Unlock()
	for _, set := range s.watchers.waitersByScope {
		for w := range set {
			if w.checkedThroughIndex == index && w.wokenAtIndex == 0 {
				n++
			}
		}
	}
	return n
}

// WaitAfter adds a waiter for path that has seen the current read state, after it has run
// meanwhile. It returns whether the waiter would wait, and the index up to which nothing
// changed at path.
func WaitAfter(s *Store, path string, meanwhile func()) (waits bool, index uint64) {
	sc, p := watchScope{path, false}, s.currentReadState.Load()
	meanwhile()
	w, ok := s.addWaiter(sc, func(secret.Path) bool { return true }, p)
	if !ok {
		return false, p.view.Index()
	}
	return true, s.watchers.removeWaiter(w)
}

// FillFeed adds n events with paths of this length to a feed. It returns how many events the feed
// keeps and their counted size. whole reports whether all events after its floor are present.
func FillFeed(n, path int) (kept, bytes int, whole bool) {
	f := eventFeed{}
	for i := range n {
		f.add([]Event{{RaftIndex: uint64(i + 1), Path: secret.Path(strings.Repeat("p", path))}})
	}
	return len(f.events), f.sizeBytes,
		uint64(len(f.eventsAfter(f.compactedThroughIndex))) == uint64(n)-f.compactedThroughIndex
}

// Indexes returns the content of the indexes of names and expiries, for comparisons.
func Indexes(s *Store) []any {
	p := s.currentReadState.Load()
	return []any{p.sortedPaths.Items(), p.expiries.Items(), p.damagedRecordCount}
}

// NewRefusalLimiter returns a function that takes one refusal from a new budget.
func NewRefusalLimiter() func(identity string, now time.Time) bool { return new(refusalLimiter).allow }

// WaitDuring has a waiter for path while meanwhile runs. It returns the index up to which nothing
// changed at path.
func WaitDuring(s *Store, path string, meanwhile func()) uint64 {
	w, _ := s.addWaiter(watchScope{path, false}, func(secret.Path) bool { return true }, s.currentReadState.Load())
	meanwhile()
	return s.watchers.removeWaiter(w)
}
