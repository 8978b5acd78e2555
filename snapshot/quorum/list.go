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

// backendListIterator is the list of one backend, while it is read.
type backendListIterator struct {
	backend       *trackedBackend
	results       chan listResult
	listCallDone  chan struct{} // closed when the backend has returned
	nextObject    listResult    // next object of the list
	hasNextObject bool          // head is set
	done          bool          // the list has ended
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
		m := &listMerger{listsNeeded: needed, progressSignal: make(chan struct{}, 1)}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		for _, s := range stores {
			m.listings = append(m.listings, m.startListing(ctx, s, prefix, after))
		}
		for {
			if err := m.waitForProgress(ctx); err != nil {
				yield(snapshot.Object{}, err)
				return
			}
			o, ok := m.takeFirstObject()
			if !ok || !yield(o, nil) {
				return
			}
		}
	}
}

type listMerger struct {
	listsNeeded    int
	listings       []*backendListIterator
	listErrors     error         // errors of the lists that broke off
	progressSignal chan struct{} // capacity 1; signals that a list has gone on
}

// startListing reads the list of a backend in the background, until ctx ends.
func (m *listMerger) startListing(ctx context.Context, s *trackedBackend, prefix, after string) *backendListIterator {
	l := &backendListIterator{backend: s, results: make(chan listResult, 1000), listCallDone: make(chan struct{})}
	if s.hasTooManyStuckCalls() {
		l.nextObject, l.hasNextObject = listResult{err: errTooSlow}, true
		return l
	}
	go func() {
		defer m.signalProgress()
		defer close(l.results)
		defer close(l.listCallDone)
		for o, err := range s.list(ctx, prefix, after) {
			if err == nil && o.Name <= after {
				err = fmt.Errorf("%w: the backend's listing is not sorted", snapshot.ErrUnavailable)
			}
			after = o.Name
			select {
			case l.results <- listResult{o, err}:
				m.signalProgress()
			case <-ctx.Done():
				return
			}
		}
	}()
	return l
}

func (m *listMerger) signalProgress() {
	select {
	case m.progressSignal <- struct{}{}:
	default:
	}
}

// waitForProgress waits until the next object of each list is known. It gives up lists that fail or are late.
func (m *listMerger) waitForProgress(ctx context.Context) error {
	began := time.Now()
	for {
		waits := m.pollListings(ctx)
		limit := backendIdleTimeout
		if len(m.listings)-waits >= m.listsNeeded {
			limit = stragglerGrace
		}
		switch {
		case ctx.Err() != nil:
			return fmt.Errorf("%w: %w", snapshot.ErrUnavailable, ctx.Err())
		case len(m.listings) < m.listsNeeded:
			return m.listErrors
		case waits == 0:
			return nil
		}
		late := time.NewTimer(time.Until(began.Add(limit)))
		select {
		case <-m.progressSignal:
		case <-ctx.Done():
		case <-late.C:
			m.listings = slices.DeleteFunc(m.listings, func(l *backendListIterator) bool {
				if l.hasNextObject || l.done {
					return false
				}
				m.dropListing(l, errTooSlow)
				l.backend.trackStuckCall(l.listCallDone)
				return true
			})
		}
		late.Stop()
	}
}

// pollListings reads the next object of each list that has one ready, and removes the lists that failed. It returns
// the number of lists that have to be waited for.
func (m *listMerger) pollListings(ctx context.Context) (pendingLists int) {
	m.listings = slices.DeleteFunc(m.listings, func(l *backendListIterator) bool {
		if !l.hasNextObject && !l.done {
			select {
			case o, ok := <-l.results:
				if l.nextObject, l.hasNextObject, l.done = o, ok, !ok; l.done && ctx.Err() == nil {
					l.backend.recordResult(nil)
				}
			default:
				pendingLists++
			}
		}
		if l.hasNextObject && l.nextObject.err != nil && ctx.Err() == nil {
			m.dropListing(l, l.nextObject.err)
		}
		return l.hasNextObject && l.nextObject.err != nil
	})
	return pendingLists
}

func (m *listMerger) dropListing(l *backendListIterator, err error) {
	l.backend.recordResult(err)
	m.listErrors = joinErrors(m.listErrors, fmt.Errorf("%s: %w", l.backend, err))
}

// takeFirstObject removes the first object from all lists that have it. It returns false at the end.
func (m *listMerger) takeFirstObject() (first snapshot.Object, ok bool) {
	for _, l := range m.listings {
		if l.hasNextObject && (!ok || l.nextObject.Name < first.Name) {
			first, ok = l.nextObject.Object, true
		}
	}
	for _, l := range m.listings {
		if l.hasNextObject && l.nextObject.Name == first.Name {
			l.hasNextObject = false
			if l.nextObject.Modified.Before(first.Modified) {
				first.Modified = l.nextObject.Modified
			}
		}
	}
	return first, ok
}
