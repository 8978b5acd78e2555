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
	Index    uint64 // Raft index of the change
	Time     time.Time
	Kind     EventKind
	Path     secret.Path
	Versions []secret.Version // changed versions, ascending; empty for a purge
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

var eventKinds = map[fsmpb.Operation_Kind]EventKind{fsmpb.Operation_PUT: EventPut, fsmpb.Operation_DELETE: EventDeleted,
	fsmpb.Operation_UNDELETE: EventUndeleted, fsmpb.Operation_DESTROY: EventDestroyed, fsmpb.Operation_PURGE: EventPurged, fsmpb.Operation_CONFIGURE: EventMetadata}

// Bounds of the events that a peer keeps. At 5,000 writes a second, these are the events of 13
// s. While old events are dropped, the memory in use may be twice feedBytes.
const (
	feedEvents = 1 << 16
	feedBytes  = 16 << 20
)

// feed holds the newest events of one peer. It is part of a publication, so a copy never
// changes. All copies share one array. The observer appends behind the part that the copies
// see. When the array is full, it continues in a new one.
type feed struct {
	events []Event // sorted by index; events of one entry in the order of its commands
	floor  uint64  // every event after this index is in events
	bytes  int
}

func (e *Event) size() int { return 96 + len(e.Path) + 8*len(e.Versions) }

// add appends the events of one entry, and drops the oldest events if a bound is exceeded. If
// an entry lost some of its events, the rest are at the floor, where no watch reads.
func (f *feed) add(entry []Event) {
	for i := range entry {
		f.bytes += entry[i].size()
	}
	f.events = append(f.events, entry...)
	for len(f.events) > feedEvents || f.bytes > feedBytes {
		f.floor = f.events[0].Index
		f.bytes -= f.events[0].size()
		f.events = f.events[1:]
	}
}

// after returns the events after an index.
func (f *feed) after(index uint64) []Event {
	return f.events[sort.Search(len(f.events), func(i int) bool { return f.events[i].Index > index }):]
}

// events returns the events of one entry. It omits secrets whose names cannot be decrypted.
// Lists omit them too.
func (o *observer) events(d fsm.Delta) (entry []Event) {
	for _, a := range d.Acts {
		plain, err := o.store.cfg.Keys.Decrypt(replica.KindName, fsm.Token(a.Secret.Token), 0, a.Secret.Name)
		if err != nil {
			continue
		}
		entry = append(entry, Event{d.View.Index(), instant(a.Time), eventKinds[a.Kind], secret.Path(plain), numbered(a.Versions)})
	}
	return entry
}

// scope is the subject of a watch: one path, or all paths that begin with a prefix.
type scope struct {
	text   string
	prefix bool
}

func (s scope) covers(path secret.Path) bool {
	if s.prefix {
		return strings.HasPrefix(string(path), s.text)
	}
	return string(path) == s.text
}

// watchers holds the watches that wait for a change.
type watchers struct {
	mu      sync.Mutex // guards the fields below
	scanned uint64     // index of the last publication that tell was called for
	waiting map[scope]map[*waiter]struct{}
	lengths map[int]int // length of a prefix → number of prefixes of this length in waiting
}

// waiter is one waiting watch. watchers.mu guards from and hit.
type waiter struct {
	scope
	may   func(secret.Path) bool // whether the watch may show changes of a path in scope; quick
	woken chan struct{}          // closed when hit is set
	from  uint64                 // index up to which there is nothing to show
	hit   uint64                 // first index at which there may be something to show; 0: none
}

// wait adds a waiter that has seen every change up to p. If something has changed since p, it
// adds none and returns ok as false. The caller must then look again.
func (s *Store) wait(sc scope, may func(secret.Path) bool, p *published) (w *waiter, ok bool) {
	g := &s.watchers
	g.mu.Lock()
	defer g.mu.Unlock()
	// A view published from now on is reported to the waiters after this function releases the
	// lock.
	now := s.public.Load()
	if now == nil || now.view.PolicyRevision() != p.view.PolicyRevision() || now.feed.floor > p.view.Index() {
		return nil, false
	}
	for _, e := range now.feed.after(p.view.Index()) {
		if sc.covers(e.Path) && may(e.Path) {
			return nil, false
		}
	}
	w = &waiter{scope: sc, may: may, woken: make(chan struct{}), from: now.view.Index()}
	if g.waiting == nil {
		g.waiting, g.lengths = map[scope]map[*waiter]struct{}{}, map[int]int{}
	}
	if g.waiting[sc] == nil {
		g.waiting[sc] = map[*waiter]struct{}{}
		if sc.prefix {
			g.lengths[len(sc.text)]++
		}
	}
	g.waiting[sc][w] = struct{}{}
	return w, true
}

// leave removes a waiter. It returns the index up to which there is nothing to show.
func (g *watchers) leave(w *waiter) uint64 {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.waiting[w.scope], w)
	if len(g.waiting[w.scope]) == 0 {
		delete(g.waiting, w.scope)
		if n := len(w.text); w.prefix {
			if g.lengths[n]--; g.lengths[n] == 0 {
				delete(g.lengths, n)
			}
		}
	}
	if w.hit > 0 {
		return max(w.from, w.hit-1)
	}
	return max(w.from, g.scanned)
}

// tell wakes the waiters for the events of the publication at index. Its cost grows with the
// events, the distinct lengths of prefixes and the waiters of their scopes, not with all waiters.
func (g *watchers) tell(index uint64, events []Event) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.scanned = index
	if len(g.waiting) == 0 {
		return
	}
	for _, e := range events {
		g.wake(scope{string(e.Path), false}, e.Path, index)
		for n := range g.lengths {
			if n <= len(e.Path) {
				g.wake(scope{string(e.Path[:n]), true}, e.Path, index)
			}
		}
	}
}

// wake wakes the waiters of one scope that may show changes of path. The caller holds g.mu.
func (g *watchers) wake(sc scope, path secret.Path, index uint64) {
	for w := range g.waiting[sc] {
		if w.hit == 0 && w.may(path) {
			w.wake(index)
		}
	}
}

// tellAll wakes every waiter, because the rights have changed, or because the changes after the last
// publication are not reported to the waiters.
func (g *watchers) tellAll() {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, set := range g.waiting {
		for w := range set {
			if w.hit == 0 {
				w.wake(g.scanned + 1)
			}
		}
	}
}

func (w *waiter) wake(index uint64) {
	w.hit = index
	close(w.woken)
}
