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
	ready, _ := b.ready()
	if len(ready) < b.known() {
		ready = b.stores
	}
	return merge(ctx, ready, b.known(), prefix, after)
}

// listing is the list of one store, while it is read.
type listing struct {
	from *store
	next chan found
	idle chan struct{} // closed when the store has returned
	head found         // next object of the list
	full bool          // head is set
	done bool          // the list has ended
}

type found struct {
	snapshot.Object
	err error
}

// merge lists the objects of all stores in the order of their names. needed is the number of stores
// whose complete lists are necessary.
func merge(ctx context.Context, stores []*store, needed int, prefix, after string) iter.Seq2[snapshot.Object, error] {
	return func(yield func(snapshot.Object, error) bool) {
		m := &merging{needed: needed, news: make(chan struct{}, 1)}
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

type merging struct {
	needed int
	lists  []*listing
	failed error         // errors of the lists that broke off
	news   chan struct{} // capacity 1; signals that a list has gone on
}

// start reads the list of a store in the background, until ctx ends.
func (m *merging) start(ctx context.Context, s *store, prefix, after string) *listing {
	l := &listing{from: s, next: make(chan found, 1000), idle: make(chan struct{})}
	if s.isFull() {
		l.head, l.full = found{err: errLate}, true
		return l
	}
	go func() {
		defer m.signal()
		defer close(l.next)
		defer close(l.idle)
		for o, err := range s.list(ctx, prefix, after) {
			if err == nil && o.Name <= after {
				err = fmt.Errorf("%w: its list is not in order", snapshot.ErrUnavailable)
			}
			after = o.Name
			select {
			case l.next <- found{o, err}:
				m.signal()
			case <-ctx.Done():
				return
			}
		}
	}()
	return l
}

func (m *merging) signal() {
	select {
	case m.news <- struct{}{}:
	default:
	}
}

// wait waits until the next object of each list is known. It gives up lists that fail or are late.
func (m *merging) wait(ctx context.Context) error {
	began := time.Now()
	for {
		waits := 0
		m.lists = slices.DeleteFunc(m.lists, func(l *listing) bool {
			if !l.full && !l.done {
				select {
				case o, ok := <-l.next:
					if l.head, l.full, l.done = o, ok, !ok; l.done && ctx.Err() == nil {
						l.from.note(nil)
					}
				default:
					waits++
				}
			}
			if l.full && l.head.err != nil && ctx.Err() == nil {
				m.drop(l, l.head.err)
			}
			return l.full && l.head.err != nil
		})
		limit := patience
		if len(m.lists)-waits >= m.needed {
			limit = grace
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
		case <-m.news:
		case <-ctx.Done():
		case <-late.C:
			m.lists = slices.DeleteFunc(m.lists, func(l *listing) bool {
				if l.full || l.done {
					return false
				}
				m.drop(l, errLate)
				l.from.giveUp(l.idle)
				return true
			})
		}
		late.Stop()
	}
}

func (m *merging) drop(l *listing, err error) {
	l.from.note(err)
	m.failed = also(m.failed, fmt.Errorf("%s: %w", l.from, err))
}

// take removes the first object from all lists that have it. It returns false at the end.
func (m *merging) take() (first snapshot.Object, ok bool) {
	for _, l := range m.lists {
		if l.full && (!ok || l.head.Name < first.Name) {
			first, ok = l.head.Object, true
		}
	}
	for _, l := range m.lists {
		if l.full && l.head.Name == first.Name {
			l.full = false
			if l.head.Modified.Before(first.Modified) {
				first.Modified = l.head.Modified
			}
		}
	}
	return first, ok
}
