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
	MaxWatchWait        = 20 * time.Second
	maxWatchBatchEvents = 1000
	maxWatchBatchBytes  = 256 << 10
)

// eventsPerTimeSlice is the number of events that a watch decides on without waiting for a time slice.
const eventsPerTimeSlice = 16

// WatchQuery selects the changes of one secret (Path), or of all secrets whose paths begin with
// Prefix. An empty Prefix selects all.
type WatchQuery struct {
	Path, Prefix string
	// AfterIndex is the index of an earlier answer. Watch returns the changes after it. 0 means "from
	// now on".
	AfterIndex uint64
	// Incarnation is the incarnation of the cluster that returned After. If it is 0, it is not
	// checked.
	Incarnation uint64
	// MaxWait is the longest wait for a change, at most MaxWatchWait.
	MaxWait time.Duration
}

func (q WatchQuery) scope() watchScope {
	if q.Path != "" {
		return watchScope{q.Path, false}
	}
	return watchScope{q.Prefix, true}
}

// WatchBatch holds every change after WatchQuery.AfterIndex up to Index that the caller may see. It never
// splits an entry. The events are in the order of the log, which is the same on all peers. The
// next watch continues after Index. A batch may be empty before the wait is over, if this peer had
// many changes to decide on.
type WatchBatch struct {
	Events       []Event
	ThroughIndex uint64
	Incarnation  uint64
}

// Watch returns the next changes, and waits if there are none. Each batch is authorized on a
// view from a read-index round, after its last event was published. So a revocation ends a
// watch.
//
// The watch of a path needs the right "read" on it, like its metadata. The watch of a prefix
// needs the same rights as a list. It shows only changes of paths that the caller may both list
// and read.
//
// Errors:
//
//   - CodeWatchIndexCompacted: the cluster was recovered since After, or this peer no longer has the changes.
//     In the second case, another peer may still have them.
//   - CodeInvalid with the reason "foreign_index": After is in the future.
//   - CodeOverloaded: too many long requests are under way at this peer.
//   - The cause of the context, if that is a *secret.Error.
func (s *Store) Watch(ctx context.Context, r Request, q WatchQuery) (WatchBatch, error) {
	timer := time.NewTimer(min(q.MaxWait, MaxWatchWait))
	defer timer.Stop()
	cursor, last := q.AfterIndex, q.MaxWait <= 0
	for {
		p, err := s.linearizableStateWithTimeout(ctx)
		if ctx.Err() != nil {
			return WatchBatch{}, watchCanceledError(ctx)
		}
		sc := q.scope()
		if err != nil {
			return WatchBatch{}, s.rejectBeforeAuthorization(r, "secret.watch", sc.pathOrPrefix, err)
		}
		by, may, sees := p.authorizeWatch(r.Caller, q)
		if by == "" {
			r.setResponseIndex(p.view.Index())
			return WatchBatch{}, s.auditAndDeny(r, "secret.watch", sc.pathOrPrefix, p)
		}
		if err := s.validateWatch(p, q, cursor); err != nil {
			r.setResponseIndex(p.view.Index())
			return WatchBatch{}, s.rejectAfterAuthorization(r, "secret.watch", sc.pathOrPrefix, err)
		}
		if cursor == 0 {
			cursor = p.view.Index()
		}
		batch, err := s.collectWatchBatch(ctx, r, p, sc, cursor, sees)
		if ctx.Err() != nil {
			return WatchBatch{}, watchCanceledError(ctx)
		}
		if err != nil {
			return WatchBatch{}, s.rejectAfterAuthorization(r, "secret.watch", sc.pathOrPrefix, err)
		}
		if len(batch.Events) > 0 || last || batch.ThroughIndex < p.view.Index() {
			_, batch.Incarnation = s.clusterIdentity(p)
			r.setResponseIndex(batch.ThroughIndex)
			if err := s.auditWatchBatch(r, sc, by, batch, p); err != nil {
				return WatchBatch{}, err
			}
			return batch, nil
		}
		cursor = batch.ThroughIndex
		w, ok := s.addWaiter(sc, may, p)
		if !ok {
			continue
		}
		select {
		case <-w.woken:
		case <-timer.C:
			last = true // one more round, so that the returned index is recent
		case <-ctx.Done():
		}
		cursor = s.watchers.removeWaiter(w)
	}
}

func (s *Store) linearizableStateWithTimeout(ctx context.Context) (*readState, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	return s.linearizableState(ctx)
}

// watchCanceledError returns the error for a watch whose context has ended.
func watchCanceledError(ctx context.Context) error {
	var why *secret.Error
	if errors.As(context.Cause(ctx), &why) {
		return why
	}
	return &secret.Error{Code: secret.CodeUnavailable, Message: "the watch was canceled", Cause: ctx.Err()}
}

// authorizeWatch authorizes a watch. by is "" for a denial. sees reports whether the watch may show the
// changes of a path. may is quick, and false only if sees is.
func (p *readState) authorizeWatch(
	caller secret.Caller, q WatchQuery,
) (grantedBy string, maySee, canSee func(secret.Path) bool) {
	all := func(secret.Path) bool { return true }
	if q.Path != "" {
		return p.policies.Decide(caller, secret.Read, pathForAuthorization(q.Path)).GrantedBy, all, all
	}
	policies := p.policies // a watch that waits must not keep p in memory
	reads := func(path secret.Path) bool { return policies.Decide(caller, secret.Read, path).Allowed }
	if d := policies.Decide(caller, secret.List, secret.SystemSecretsPath); d.Allowed {
		return d.GrantedBy, all, reads
	}
	listed := policies.ListableRanges(caller)
	if len(listed) == 0 {
		return "", nil, nil
	}
	return grantedByPolicies, listed.Has, func(path secret.Path) bool {
		return listed.Has(path) && policies.Decide(caller, secret.List, path).Allowed && reads(path)
	}
}

// validateWatch checks the query. It is called after the caller is known to be allowed.
func (s *Store) validateWatch(p *readState, q WatchQuery, cursor uint64) error {
	switch _, incarnation := s.clusterIdentity(p); {
	case q.Path != "" && q.Prefix != "":
		return secret.Invalid("prefix", "specify a path or a prefix, not both")
	case q.Incarnation != 0 && q.Incarnation != incarnation:
		return &secret.Error{
			Code:   secret.CodeWatchIndexCompacted,
			Reason: "other_incarnation",
			Message: "the cluster was recovered since that index, and may have lost changes; " +
				"list or read again, then watch from the index of that response",
		}
	case cursor > p.view.Index():
		return &secret.Error{
			Code:    secret.CodeInvalid,
			Subject: "after",
			Reason:  "foreign_index",
			Message: "this cluster has not reached that index yet; use an index from one of its responses",
		}
	case cursor != 0 && cursor < p.eventFeed.compactedThroughIndex:
		return &secret.Error{
			Code: secret.CodeWatchIndexCompacted,
			Message: "this peer no longer has the changes since that index; " +
				"list or read again, then watch from the index of that response",
		}
	}
	var err error
	if q.Path != "" {
		_, err = secret.ParsePath(q.Path)
	} else {
		_, err = secret.ParsePrefix(q.Prefix)
	}
	return err
}

// collectWatchBatch returns the changes in sc after an index that sees reports. It decides on many changes in
// time slices. If that takes too long, the batch ends where it has come to.
func (s *Store) collectWatchBatch(
	ctx context.Context, r Request, p *readState, scope watchScope, afterIndex uint64, canSee func(secret.Path) bool,
) (WatchBatch, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	b, size, rest := WatchBatch{ThroughIndex: p.view.Index()}, 0, p.eventFeed.eventsAfter(afterIndex)
	look := func() (more bool) {
		for _, e := range rest[:min(len(rest), eventsPerTimeSlice)] {
			if n := len(b.Events); n > 0 && e.RaftIndex > b.Events[n-1].RaftIndex &&
				(n >= maxWatchBatchEvents || size >= maxWatchBatchBytes) {
				return false
			}
			if scope.covers(e.Path) && canSee(e.Path) {
				b.Events = append(b.Events, e)
				size += e.size()
			}
			rest = rest[1:]
		}
		return len(rest) > 0
	}
	if look() {
		if err := s.cfg.Scheduler.RunInSlices(ctx, r.Caller.ID, look); err != nil && rest[0].RaftIndex == afterIndex+1 {
			return WatchBatch{}, err // not even one entry
		}
		if s.Sealed() {
			return WatchBatch{}, sealedError()
		}
	}
	if len(rest) > 0 { // its entry is left to the next batch
		b.ThroughIndex = rest[0].RaftIndex - 1
		b.Events = slices.DeleteFunc(b.Events, func(e Event) bool { return e.RaftIndex > b.ThroughIndex })
	}
	return b, nil
}

// auditWatchBatch records a batch. For an empty one, it records "no events" once. It repeats that
// record after idleWatchAuditInterval, or when the policies have changed.
func (s *Store) auditWatchBatch(r Request, scope watchScope, grantedBy string, b WatchBatch, p *readState) error {
	detail, empty := "no events", idleWatchKey{r.Caller.ID, scope, p.view.PolicyRevision()}
	if n := len(b.Events); n > 0 {
		detail = fmt.Sprintf("%d events of indexes %d to %d", n, b.Events[0].RaftIndex, b.Events[n-1].RaftIndex)
	} else if s.idleWatchAudits.wasAuditedRecently(empty, s.cfg.Now()) {
		return nil
	}
	err := s.writeAudit(r, audit.Record{
		Op:        "secret.watch",
		Phase:     audit.PhaseDecision,
		Path:      scope.pathOrPrefix,
		Decision:  audit.DecisionAllow,
		GrantedBy: grantedBy,
		RaftIndex: p.view.Index(),
		Detail:    detail,
	}, false)
	if err == nil && len(b.Events) == 0 {
		s.idleWatchAudits.markAudited(empty, s.cfg.Now())
	}
	return err
}

const (
	idleWatchAuditInterval   = time.Hour
	maxIdleWatchAuditEntries = 4096
)

// idleWatchAuditCache remembers which watches without events are recorded. Forgotten ones are recorded
// again.
type idleWatchAuditCache struct {
	mu               sync.Mutex // guards since
	auditedAtByWatch map[idleWatchKey]time.Time
}

type idleWatchKey struct {
	caller string
	watchScope
	policyRevision uint64
}

func (k *idleWatchAuditCache) wasAuditedRecently(w idleWatchKey, now time.Time) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	since, ok := k.auditedAtByWatch[w]
	return ok && now.Sub(since) < idleWatchAuditInterval
}

func (k *idleWatchAuditCache) markAudited(w idleWatchKey, now time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.auditedAtByWatch == nil || len(k.auditedAtByWatch) >= maxIdleWatchAuditEntries {
		k.auditedAtByWatch = map[idleWatchKey]time.Time{}
	}
	k.auditedAtByWatch[w] = now
}
