package store

import (
	"sort"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// Event is one change of a secret. It holds no value.
type Event struct {
	RaftIndex uint64 // Raft index of the change
	Time      time.Time
	Kind      EventKind
	Path      secret.Path
	Versions  []secret.Version // changed versions, ascending; empty for a purge
}

// EventKind is the kind of a change.
type EventKind string

// The kinds.
const (
	EventPut       EventKind = "put"
	EventDeleted   EventKind = "deleted"
	EventUndeleted EventKind = "undeleted"
	EventDestroyed EventKind = "destroyed"
	EventPurged    EventKind = "purged"
	EventMetadata  EventKind = "metadata" // new settings or custom metadata
)

var eventKinds = map[fsmpb.Operation_Kind]EventKind{
	fsmpb.Operation_PUT:       EventPut,
	fsmpb.Operation_DELETE:    EventDeleted,
	fsmpb.Operation_UNDELETE:  EventUndeleted,
	fsmpb.Operation_DESTROY:   EventDestroyed,
	fsmpb.Operation_PURGE:     EventPurged,
	fsmpb.Operation_CONFIGURE: EventMetadata,
}

// Bounds of the events that a peer keeps. At 5,000 writes a second, these are the events of 13
// s. While old events are dropped, the memory in use may be twice maxFeedBytes.
const (
	maxFeedEvents = 1 << 16
	maxFeedBytes  = 16 << 20
)

// eventFeed holds the newest events of one peer. It is part of a read state, so a copy never
// changes. All copies share one array. The publisher appends behind the part that the copies
// see. When the array is full, it continues in a new one.
type eventFeed struct {
	events                []Event // sorted by index; events of one entry in the order of its commands
	compactedThroughIndex uint64  // every event after this index is in events
	sizeBytes             int
}

func (e *Event) size() int { return 96 + len(e.Path) + 8*len(e.Versions) }

// add appends the events of one entry, and drops the oldest events if a bound is exceeded. If
// an entry lost some of its events, the rest are at the floor, where no watch reads.
func (f *eventFeed) add(entry []Event) {
	for i := range entry {
		f.sizeBytes += entry[i].size()
	}
	f.events = append(f.events, entry...)
	for len(f.events) > maxFeedEvents || f.sizeBytes > maxFeedBytes {
		f.compactedThroughIndex = f.events[0].RaftIndex
		f.sizeBytes -= f.events[0].size()
		f.events = f.events[1:]
	}
}

// eventsAfter returns the events after an index.
func (f *eventFeed) eventsAfter(index uint64) []Event {
	return f.events[sort.Search(len(f.events), func(i int) bool { return f.events[i].RaftIndex > index }):]
}

// eventsFromDelta returns the events of one entry. It omits secrets whose names cannot be decrypted.
// Lists omit them too.
func (o *readStatePublisher) eventsFromDelta(d fsm.Delta) (entry []Event) {
	for _, a := range d.Events {
		plain, err := o.store.cfg.Crypter.Decrypt(replica.KindSecretPath, fsm.LookupToken(a.Secret.Token), 0,
			a.Secret.Name)
		if err != nil {
			continue
		}
		entry = append(entry, Event{
			d.View.Index(), timeFromUnixNano(a.UnixNanos), eventKinds[a.Kind], secret.Path(plain),
			toVersions(a.Versions),
		})
	}
	return entry
}

// watchScope is the subject of a watch: one path, or all paths that begin with a prefix.
type watchScope struct {
	pathOrPrefix string
	isPrefix     bool
}

func (s watchScope) covers(path secret.Path) bool {
	if s.isPrefix {
		return strings.HasPrefix(string(path), s.pathOrPrefix)
	}
	return string(path) == s.pathOrPrefix
}

// watchRegistry holds the watches that wait for a change.
type watchRegistry struct {
	mu                  sync.Mutex // guards the fields below
	notifiedIndex       uint64     // index of the last read state that tell was called for
	waitersByScope      map[watchScope]map[*watchWaiter]struct{}
	prefixCountByLength map[int]int // length of a prefix → number of prefixes of this length in waiting
}

// watchWaiter is one waiting watch. watchers.mu guards from and hit.
type watchWaiter struct {
	watchScope
	maySee              func(secret.Path) bool // whether the watch may show changes of a path in scope; quick
	woken               chan struct{}          // closed when hit is set
	checkedThroughIndex uint64                 // index up to which there is nothing to show
	wokenAtIndex        uint64                 // first index at which there may be something to show; 0: none
}

// addWaiter adds a waiter that has seen every change up to p. If something has changed since p, it
// adds none and returns ok as false. The caller must then look again.
func (s *Store) addWaiter(scope watchScope, maySee func(secret.Path) bool, p *readState) (w *watchWaiter, ok bool) {
	g := &s.watchers
	g.mu.Lock()
	defer g.mu.Unlock()
	// A view published from now on is reported to the waiters after this function releases the
	// lock.
	now := s.currentReadState.Load()
	if now == nil || now.view.PolicyRevision() != p.view.PolicyRevision() ||
		now.eventFeed.compactedThroughIndex > p.view.Index() {
		return nil, false
	}
	for _, e := range now.eventFeed.eventsAfter(p.view.Index()) {
		if scope.covers(e.Path) && maySee(e.Path) {
			return nil, false
		}
	}
	w = &watchWaiter{
		watchScope:          scope,
		maySee:              maySee,
		woken:               make(chan struct{}),
		checkedThroughIndex: now.view.Index(),
	}
	if g.waitersByScope == nil {
		g.waitersByScope, g.prefixCountByLength = map[watchScope]map[*watchWaiter]struct{}{}, map[int]int{}
	}
	if g.waitersByScope[scope] == nil {
		g.waitersByScope[scope] = map[*watchWaiter]struct{}{}
		if scope.isPrefix {
			g.prefixCountByLength[len(scope.pathOrPrefix)]++
		}
	}
	g.waitersByScope[scope][w] = struct{}{}
	return w, true
}

// removeWaiter removes a waiter. It returns the index up to which there is nothing to show.
func (g *watchRegistry) removeWaiter(w *watchWaiter) uint64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.waitersByScope[w.watchScope], w)
	if len(g.waitersByScope[w.watchScope]) == 0 {
		delete(g.waitersByScope, w.watchScope)
		if n := len(w.pathOrPrefix); w.isPrefix {
			if g.prefixCountByLength[n]--; g.prefixCountByLength[n] == 0 {
				delete(g.prefixCountByLength, n)
			}
		}
	}
	if w.wokenAtIndex > 0 {
		return max(w.checkedThroughIndex, w.wokenAtIndex-1)
	}
	return max(w.checkedThroughIndex, g.notifiedIndex)
}

// notify wakes the waiters for the events of the read state at index. Its cost grows with the
// events, the distinct lengths of prefixes and the waiters of their scopes, not with all waiters.
func (g *watchRegistry) notify(index uint64, events []Event) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.notifiedIndex = index
	if len(g.waitersByScope) == 0 {
		return
	}
	for _, e := range events {
		g.wakeScope(watchScope{string(e.Path), false}, e.Path, index)
		for n := range g.prefixCountByLength {
			if n <= len(e.Path) {
				g.wakeScope(watchScope{string(e.Path[:n]), true}, e.Path, index)
			}
		}
	}
}

// wakeScope wakes the waiters of one scope that may show changes of path. The caller holds g.mu.
func (g *watchRegistry) wakeScope(sc watchScope, path secret.Path, index uint64) {
	for w := range g.waitersByScope[sc] {
		if w.wokenAtIndex == 0 && w.maySee(path) {
			w.wake(index)
		}
	}
}

// notifyAll wakes every waiter, because the rights have changed, or because the changes after the last
// read state are not reported to the waiters.
func (g *watchRegistry) notifyAll() {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, set := range g.waitersByScope {
		for w := range set {
			if w.wokenAtIndex == 0 {
				w.wake(g.notifiedIndex + 1)
			}
		}
	}
}

func (w *watchWaiter) wake(index uint64) {
	w.wokenAtIndex = index
	close(w.woken)
}
