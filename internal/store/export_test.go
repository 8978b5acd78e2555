package store

import (
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// These functions are for the tests, which are outside the package.

// FeedEvents is the number of events that a peer keeps.
const FeedEvents = feedEvents

// FeedBytes is the largest size of these events.
const FeedBytes = feedBytes

// Waiting returns the number of waiting watches at s.
func Waiting(s *Store) (n int) {
	s.watchers.mu.Lock()
	defer s.watchers.mu.Unlock()
	for _, set := range s.watchers.waiting {
		n += len(set)
	}
	return n
}

// Undisturbed returns the number of watches that have waited at s since index without being
// woken.
func Undisturbed(s *Store, index uint64) (n int) {
	s.watchers.mu.Lock()
	defer s.watchers.mu.Unlock()
	for _, set := range s.watchers.waiting {
		for w := range set {
			if w.from == index && w.hit == 0 {
				n++
			}
		}
	}
	return n
}

// WaitAfter adds a waiter for path that has seen the current publication, after it has run
// meanwhile. It returns whether the waiter would wait, and the index up to which nothing
// changed at path.
func WaitAfter(s *Store, path string, meanwhile func()) (waits bool, index uint64) {
	sc, p := scope{path, false}, s.public.Load()
	meanwhile()
	w, ok := s.wait(sc, func(secret.Path) bool { return true }, p)
	if !ok {
		return false, p.view.Index()
	}
	return true, s.watchers.leave(w)
}

// FeedOf adds n events with paths of this length to a feed. It returns how many events the feed
// keeps and their counted size. whole reports whether all events after its floor are present.
func FeedOf(n, path int) (kept, bytes int, whole bool) {
	f := feed{}
	for i := range n {
		f.add([]Event{{Index: uint64(i + 1), Path: secret.Path(strings.Repeat("p", path))}})
	}
	return len(f.events), f.bytes, uint64(len(f.after(f.floor))) == uint64(n)-f.floor
}

// Indexes returns the content of the indexes of names and expiries, for comparisons.
func Indexes(s *Store) []any {
	p := s.public.Load()
	return []any{p.paths.Items(), p.expiries.Items(), p.damaged}
}

// NewBudget returns a function that takes one refusal from a new budget.
func NewBudget() func(identity string, now time.Time) bool { return new(budget).take }

// WaitDuring has a waiter for path while meanwhile runs. It returns the index up to which nothing
// changed at path.
func WaitDuring(s *Store, path string, meanwhile func()) uint64 {
	w, _ := s.wait(scope{path, false}, func(secret.Path) bool { return true }, s.public.Load())
	meanwhile()
	return s.watchers.leave(w)
}
