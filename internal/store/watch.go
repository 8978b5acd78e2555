package store

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/secret"
)

// Bounds of one call of Watch. A batch ends with the entry that reaches a bound, because the
// events of an entry are never split.
const (
	MaxWatchWait = 20 * time.Second
	batchEvents  = 1000
	batchBytes   = 256 << 10
)

// lookEvents is the number of events that a watch decides on without taking a turn.
const lookEvents = 16

// WatchQuery selects the changes of one secret (Path), or of all secrets whose paths begin with
// Prefix. An empty Prefix selects all.
type WatchQuery struct {
	Path, Prefix string
	// After is the index of an earlier answer. Watch returns the changes after it. 0 means "from
	// now on".
	After uint64
	// Incarnation is the incarnation of the cluster that returned After. If it is 0, it is not
	// checked.
	Incarnation uint64
	// Wait is the longest wait for a change, at most MaxWatchWait.
	Wait time.Duration
}

func (q WatchQuery) scope() scope {
	if q.Path != "" {
		return scope{q.Path, false}
	}
	return scope{q.Prefix, true}
}

// Batch holds every change after WatchQuery.After up to Index that the caller may see. It never
// splits an entry. The events are in the order of the log, which is the same on all peers. The
// next watch continues after Index. A batch may be empty before the wait is over, if this peer had
// many changes to decide on.
type Batch struct {
	Events      []Event
	Index       uint64
	Incarnation uint64
}

// Watch returns the next changes, and waits if there are none. Each batch is authorised on a
// view from a read-index round, after its last event was published. So a revocation ends a
// watch.
//
// The watch of a path needs the right "read" on it, like its metadata. The watch of a prefix
// needs the same rights as a list. It shows only changes of paths that the caller may both list
// and read.
//
// Errors:
//
//   - CodeForgotten: the cluster was recovered since After, or this peer no longer has the changes.
//     In the second case, another peer may still have them.
//   - CodeInvalid with the reason "foreign_index": After is in the future.
//   - CodeOverloaded: too many long requests are under way at this peer.
//   - The cause of the context, if that is a *secret.Error.
func (s *Store) Watch(ctx context.Context, r Request, q WatchQuery) (Batch, error) {
	timer := time.NewTimer(min(q.Wait, MaxWatchWait))
	defer timer.Stop()
	cursor, last := q.After, q.Wait <= 0
	for {
		p, err := s.freshWithin(ctx)
		if ctx.Err() != nil {
			return Batch{}, ended(ctx)
		}
		sc := q.scope()
		if err != nil {
			return Batch{}, s.refuse(r, "secret.watch", sc.text, err)
		}
		by, may, sees := p.watchable(r.Caller, q)
		if by == "" {
			r.saw(p.view.Index())
			return Batch{}, s.deny(r, "secret.watch", sc.text, p)
		}
		if err := s.resumable(p, q, cursor); err != nil {
			r.saw(p.view.Index())
			return Batch{}, s.refuseAllowed(r, "secret.watch", sc.text, err)
		}
		if cursor == 0 {
			cursor = p.view.Index()
		}
		batch, err := s.batch(ctx, r, p, sc, cursor, sees)
		if ctx.Err() != nil {
			return Batch{}, ended(ctx)
		}
		if err != nil {
			return Batch{}, s.refuseAllowed(r, "secret.watch", sc.text, err)
		}
		if len(batch.Events) > 0 || last || batch.Index < p.view.Index() {
			_, batch.Incarnation = s.cluster(p)
			r.saw(batch.Index)
			if err := s.recordBatch(r, sc, by, batch, p); err != nil {
				return Batch{}, err
			}
			return batch, nil
		}
		cursor = batch.Index
		w, ok := s.wait(sc, may, p)
		if !ok {
			continue
		}
		select {
		case <-w.woken:
		case <-timer.C:
			last = true // one more round, so that the returned index is recent
		case <-ctx.Done():
		}
		cursor = s.watchers.leave(w)
	}
}

func (s *Store) freshWithin(ctx context.Context) (*published, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	return s.fresh(ctx)
}

// ended returns the error for a watch whose context has ended.
func ended(ctx context.Context) error {
	var why *secret.Error
	if errors.As(context.Cause(ctx), &why) {
		return why
	}
	return &secret.Error{Code: secret.CodeUnavailable, Message: "the watch was given up", Cause: ctx.Err()}
}

// watchable authorises a watch. by is "" for a denial. sees reports whether the watch may show the
// changes of a path. may is quick, and false only if sees is.
func (p *published) watchable(caller secret.Caller, q WatchQuery) (by string, may, sees func(secret.Path) bool) {
	all := func(secret.Path) bool { return true }
	if q.Path != "" {
		return p.policies.Decide(caller, secret.Read, decidable(q.Path)).By, all, all
	}
	policies := p.policies // a watch that waits must not keep p in memory
	reads := func(path secret.Path) bool { return policies.Decide(caller, secret.Read, path).Allowed }
	if d := policies.Decide(caller, secret.List, secret.SystemSecrets); d.Allowed {
		return d.By, all, reads
	}
	listed := policies.Listed(caller)
	if len(listed) == 0 {
		return "", nil, nil
	}
	return byPolicies, listed.Has, func(path secret.Path) bool {
		return listed.Has(path) && policies.Decide(caller, secret.List, path).Allowed && reads(path)
	}
}

// resumable checks the query. It is called after the caller is known to be allowed.
func (s *Store) resumable(p *published, q WatchQuery, cursor uint64) error {
	switch _, incarnation := s.cluster(p); {
	case q.Path != "" && q.Prefix != "":
		return secret.Invalid("prefix", "give a path or a prefix, not both")
	case q.Incarnation != 0 && q.Incarnation != incarnation:
		return &secret.Error{Code: secret.CodeForgotten, Reason: "other_incarnation",
			Message: "the cluster was recovered since that index, and may have lost changes; list or read anew, then watch from the index of that answer"}
	case cursor > p.view.Index():
		return &secret.Error{Code: secret.CodeInvalid, Subject: "after", Reason: "foreign_index", Message: "this cluster has not come to that index yet; take one from its own answers"}
	case cursor != 0 && cursor < p.feed.floor:
		return &secret.Error{Code: secret.CodeForgotten,
			Message: "this peer does not keep the changes since that index any more; list or read anew, then watch from the index of that answer"}
	}
	var err error
	if q.Path != "" {
		_, err = secret.ParsePath(q.Path)
	} else {
		_, err = secret.ParsePrefix(q.Prefix)
	}
	return err
}

// batch returns the changes in sc after an index that sees reports. It decides on many changes in
// steps, which take turns. If that takes too long, the batch ends where it has come to.
func (s *Store) batch(ctx context.Context, r Request, p *published, sc scope, after uint64, sees func(secret.Path) bool) (Batch, error) {
	ctx, cancel := s.bounded(ctx)
	defer cancel()
	b, size, rest := Batch{Index: p.view.Index()}, 0, p.feed.after(after)
	look := func() (more bool) {
		for _, e := range rest[:min(len(rest), lookEvents)] {
			if n := len(b.Events); n > 0 && e.Index > b.Events[n-1].Index && (n >= batchEvents || size >= batchBytes) {
				return false
			}
			if sc.covers(e.Path) && sees(e.Path) {
				b.Events = append(b.Events, e)
				size += e.size()
			}
			rest = rest[1:]
		}
		return len(rest) > 0
	}
	if look() {
		if err := s.cfg.Turns.Work(ctx, r.Caller.ID, look); err != nil && rest[0].Index == after+1 {
			return Batch{}, err // not even one entry
		}
		if s.Sealed() {
			return Batch{}, errSealed()
		}
	}
	if len(rest) > 0 { // its entry is left to the next batch
		b.Index = rest[0].Index - 1
		b.Events = slices.DeleteFunc(b.Events, func(e Event) bool { return e.Index > b.Index })
	}
	return b, nil
}

// recordBatch records a batch. For an empty one, it records "no events" once. It repeats that
// record after watchedAgain, or when the policies have changed.
func (s *Store) recordBatch(r Request, sc scope, by string, b Batch, p *published) error {
	detail, empty := "no events", watch{r.Caller.ID, sc, p.view.PolicyRevision()}
	if n := len(b.Events); n > 0 {
		detail = fmt.Sprintf("%d events of indexes %d to %d", n, b.Events[0].Index, b.Events[n-1].Index)
	} else if s.watched.recently(empty, s.cfg.Now()) {
		return nil
	}
	err := s.record(r, audit.Record{Op: "secret.watch", Phase: audit.PhaseDecision, Path: sc.text, Decision: audit.Allow,
		By: by, Index: p.view.Index(), Detail: detail}, false)
	if err == nil && len(b.Events) == 0 {
		s.watched.note(empty, s.cfg.Now())
	}
	return err
}

const (
	watchedAgain = time.Hour
	maxWatched   = 4096
)

// watched remembers which watches without events are recorded. Forgotten ones are recorded
// again.
type watched struct {
	mu    sync.Mutex // guards since
	since map[watch]time.Time
}

type watch struct {
	caller string
	scope
	policyRevision uint64
}

func (k *watched) recently(w watch, now time.Time) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	since, ok := k.since[w]
	return ok && now.Sub(since) < watchedAgain
}

func (k *watched) note(w watch, now time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.since == nil || len(k.since) >= maxWatched {
		k.since = map[watch]time.Time{}
	}
	k.since[w] = now
}
