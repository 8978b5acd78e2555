package quorum

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

// List implements snapshot.Bucket. An object is as old as its oldest copy, because Repair makes new
// ones.
func (b *Bucket) List(ctx context.Context, prefix, after string) iter.Seq2[snapshot.Object, error] {
	ready, _ := b.backendsByHealth()
	if len(ready) < b.readQuorum() {
		ready = b.backends
	}
	return mergeLists(ctx, ready, b.readQuorum(), prefix, after)
}

// backendListing is the list of one backend, while it is read.
type backendListing struct {
	from     *trackedBackend
	next     chan listResult
	returned chan struct{} // closed when the backend has returned
	head     listResult    // next object of the list
	hasHead  bool          // head is set
	done     bool          // the list has ended
}

type listResult struct {
	snapshot.Object
	err error
}

// mergeLists lists the objects of all backends in the order of their names. needed is the number of backends
// whose complete lists are necessary.
func mergeLists(
	ctx context.Context, stores []*trackedBackend, needed int, prefix, after string,
) iter.Seq2[snapshot.Object, error] {
	return func(yield func(snapshot.Object, error) bool) {
		m := &listMerger{needed: needed, progress: make(chan struct{}, 1)}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		for _, s := range stores {
			m.lists = append(m.lists, m.start(ctx, s, prefix, after))
		}
		for {
			if err := m.wait(ctx); err != nil {
				yield(snapshot.Object{}, err)
				return
			}
			o, ok := m.take()
			if !ok || !yield(o, nil) {
				return
			}
		}
	}
}

type listMerger struct {
	needed   int
	lists    []*backendListing
	failed   error         // errors of the lists that broke off
	progress chan struct{} // capacity 1; signals that a list has gone on
}

// start reads the list of a backend in the background, until ctx ends.
func (m *listMerger) start(ctx context.Context, s *trackedBackend, prefix, after string) *backendListing {
	l := &backendListing{from: s, next: make(chan listResult, 1000), returned: make(chan struct{})}
	if s.hasTooManyStuckCalls() {
		l.head, l.hasHead = listResult{err: errTooSlow}, true
		return l
	}
	go func() {
		defer m.signal()
		defer close(l.next)
		defer close(l.returned)
		for o, err := range s.list(ctx, prefix, after) {
			if err == nil && o.Name <= after {
				err = fmt.Errorf("%w: the backend's listing is not sorted", snapshot.ErrUnavailable)
			}
			after = o.Name
			select {
			case l.next <- listResult{o, err}:
				m.signal()
			case <-ctx.Done():
				return
			}
		}
	}()
	return l
}

func (m *listMerger) signal() {
	select {
	case m.progress <- struct{}{}:
	default:
	}
}

// wait waits until the next object of each list is known. It gives up lists that fail or are late.
func (m *listMerger) wait(ctx context.Context) error {
	began := time.Now()
	for {
		waits := m.poll(ctx)
		limit := idleTimeout
		if len(m.lists)-waits >= m.needed {
			limit = stragglerGrace
		}
		switch {
		case ctx.Err() != nil:
			return fmt.Errorf("%w: %w", snapshot.ErrUnavailable, ctx.Err())
		case len(m.lists) < m.needed:
			return m.failed
		case waits == 0:
			return nil
		}
		late := time.NewTimer(time.Until(began.Add(limit)))
		select {
		case <-m.progress:
		case <-ctx.Done():
		case <-late.C:
			m.lists = slices.DeleteFunc(m.lists, func(l *backendListing) bool {
				if l.hasHead || l.done {
					return false
				}
				m.drop(l, errTooSlow)
				l.from.trackStuckCall(l.returned)
				return true
			})
		}
		late.Stop()
	}
}

// poll reads the next object of each list that has one ready, and removes the lists that failed. It returns
// the number of lists that have to be waited for.
func (m *listMerger) poll(ctx context.Context) (waits int) {
	m.lists = slices.DeleteFunc(m.lists, func(l *backendListing) bool {
		if !l.hasHead && !l.done {
			select {
			case o, ok := <-l.next:
				if l.head, l.hasHead, l.done = o, ok, !ok; l.done && ctx.Err() == nil {
					l.from.recordResult(nil)
				}
			default:
				waits++
			}
		}
		if l.hasHead && l.head.err != nil && ctx.Err() == nil {
			m.drop(l, l.head.err)
		}
		return l.hasHead && l.head.err != nil
	})
	return waits
}

func (m *listMerger) drop(l *backendListing, err error) {
	l.from.recordResult(err)
	m.failed = joinErrors(m.failed, fmt.Errorf("%s: %w", l.from, err))
}

// take removes the first object from all lists that have it. It returns false at the end.
func (m *listMerger) take() (first snapshot.Object, ok bool) {
	for _, l := range m.lists {
		if l.hasHead && (!ok || l.head.Name < first.Name) {
			first, ok = l.head.Object, true
		}
	}
	for _, l := range m.lists {
		if l.hasHead && l.head.Name == first.Name {
			l.hasHead = false
			if l.head.Modified.Before(first.Modified) {
				first.Modified = l.head.Modified
			}
		}
	}
	return first, ok
}
