// Package quorum is a snapshot.Bucket over several others, its stores. What it has acknowledged
// survives the loss of some of them.
//
// It assumes that each store is a correct Bucket, or fails, hangs, hides objects, or returns wrong
// bytes. Bodies of one name are equally good, because an archive authenticates what it reads. With N stores and a
// quorum of W, it guarantees:
//
//   - After Create has returned nil or ErrExists, W stores have the object. So any N-W+1 stores know
//     it, and List and Open need that many answers before they say that an object does not exist.
//   - While N-W stores are down or hang, everything goes on. One that failed lately is asked last.
//
// A store that was late or down lacks objects, or has some that were deleted. snapshot.Archive.Repair
// copies what is missing, and the next retention deletes the others again.
package quorum

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

const (
	// patience is the time without any progress after which a store is given up.
	patience = 10 * time.Second
	// grace is the time that a store gets when enough others have answered. To store an object, it
	// also gets as much time as they took.
	grace = 2 * time.Second
	// rest is the time for which a store that failed is asked last.
	rest = 30 * time.Second
)

// Bucket implements snapshot.Several.
type Bucket struct {
	stores []*store // always in this order
	quorum int
}

var _ snapshot.Several = (*Bucket)(nil)

// Majority returns the lowest quorum that n stores can have.
func Majority(n int) int { return n/2 + 1 }

// New returns a Bucket over stores, which has stored an object once a quorum of them has. The quorum
// is at least a majority.
func New(stores []Store, quorum int) *Bucket {
	b := &Bucket{quorum: quorum}
	for _, s := range stores {
		b.stores = append(b.stores, &store{Store: s})
	}
	return b
}

// String implements snapshot.Bucket.
func (b *Bucket) String() string {
	var list []string
	for _, s := range b.stores {
		list = append(list, s.String())
	}
	return strings.Join(list, ",")
}

// known is the number of stores of which at least one has each acknowledged object.
func (b *Bucket) known() int { return len(b.stores) - b.quorum + 1 }

// ready returns the stores that should be asked first, and those that failed lately. A store whose
// rest is over is the last of the first, until it has worked once.
func (b *Bucket) ready() (ready, resting []*store) {
	var back []*store
	for _, s := range b.stores {
		switch failed, rests := s.health(); {
		case rests:
			resting = append(resting, s)
		case failed:
			back = append(back, s)
		default:
			ready = append(ready, s)
		}
	}
	return append(ready, back...), resting
}

// Copies implements snapshot.Several.
func (b *Bucket) Copies() (list []snapshot.Copy) {
	ready, resting := b.ready()
	for _, s := range slices.Concat(ready, resting) {
		list = append(list, s)
	}
	return list
}

// Create implements snapshot.Bucket. The first store that answers decides which of several callers
// succeeds. Only if a store answers one caller and not another, both can.
func (b *Bucket) Create(ctx context.Context, name string, size int64, of io.ReadSeeker) error {
	if err := snapshot.CheckName(name); err != nil {
		return err
	}
	if n, err := of.Seek(0, io.SeekEnd); err != nil || n != size {
		return errors.Join(fmt.Errorf("snapshot: %s has %d bytes instead of %d", name, n, size), err)
	}
	shared := &body{of: of}
	defer shared.close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c := creation{quorum: b.quorum, send: func(s *store) error {
		return s.create(ctx, name, size, shared)
	}}
	ready, resting := b.ready()
	for _, wave := range [][]*store{ready, resting} {
		for len(wave) > 0 && c.copies == 0 {
			began := time.Now()
			c.note(c.send(wave[0]))
			c.first, c.took = wave[0], time.Since(began)
			wave = wave[1:]
		}
		if c.copies < c.quorum {
			c.all(wave)
		}
	}
	switch {
	case c.copies < c.quorum:
		return fmt.Errorf("%d of the %d copies that are needed were stored: %w", c.copies, c.quorum, c.failed)
	case c.taken:
		return snapshot.ErrExists
	}
	return nil
}

// creation is one call of Create.
type creation struct {
	quorum int
	send   func(*store) error
	first  *store        // last store that was asked alone
	took   time.Duration // time that it took
	copies int           // stores that have the object
	taken  bool          // the first of them had it before
	failed error         // errors of the others
}

func (c *creation) note(err error) {
	switch exists := errors.Is(err, snapshot.ErrExists); {
	case err == nil, exists:
		c.taken = c.taken || exists && c.copies == 0
		c.copies++
	default:
		c.failed = also(c.failed, err)
	}
}

// answer is the outcome of a call of one store.
type answer struct {
	from *store
	err  error
}

// all sends the object to several stores at once. When a quorum has it, the others get a little more
// time. The first store delays them all, so it rests if it was much slower.
func (c *creation) all(stores []*store) {
	answers := make(chan answer, len(stores))
	began := time.Now()
	for _, s := range stores {
		go func() { answers <- answer{s, c.send(s)} }()
	}
	var late <-chan time.Time
	for waits := slices.Clone(stores); len(waits) > 0; {
		if c.copies >= c.quorum && late == nil {
			took := time.Since(began)
			late = time.After(grace + c.took + took)
			if c.took > grace+2*took {
				c.first.pause()
			}
		}
		select {
		case a := <-answers:
			c.note(a.err)
			waits = slices.DeleteFunc(waits, func(s *store) bool { return s == a.from })
		case <-late:
			for _, s := range waits {
				s.note(errLate)
			}
			return
		}
	}
}

// also returns an error that wraps both, on one line.
func also(before, err error) error {
	if before == nil {
		return err
	}
	return fmt.Errorf("%w; %w", before, err)
}

// Open implements snapshot.Bucket. An Archive reads from the Copies instead, because it can go on
// with another one.
func (b *Bucket) Open(ctx context.Context, name string) (io.ReadCloser, snapshot.Object, error) {
	if err := snapshot.CheckName(name); err != nil {
		return nil, snapshot.Object{}, err
	}
	missing := 0
	var failed error
	for _, s := range b.Copies() {
		r, o, err := s.Open(ctx, name)
		switch {
		case err == nil:
			return r, o, nil
		case errors.Is(err, snapshot.ErrNotFound):
			missing++
		default:
			failed = also(failed, err)
		}
	}
	if missing >= b.known() {
		failed = snapshot.ErrNotFound
	}
	return nil, snapshot.Object{}, failed
}

// Delete implements snapshot.Bucket. A store that is down keeps the object, so List still shows it
// afterwards, and a later Delete removes it.
func (b *Bucket) Delete(ctx context.Context, name string) error {
	if err := snapshot.CheckName(name); err != nil {
		return err
	}
	asked, _ := b.ready()
	if len(asked) < b.known() {
		asked = b.stores
	}
	answers := make(chan answer, len(asked))
	for _, s := range asked {
		go func() { answers <- answer{s, s.Delete(ctx, name)} }()
	}
	deleted := 0
	var failed error
	for range asked {
		a := <-answers
		switch failing, _ := a.from.health(); {
		case a.err == nil:
			deleted++
		case failing || errors.Is(a.err, snapshot.ErrUnavailable):
			failed = also(failed, a.err)
		default:
			return a.err // a store that works keeps it
		}
	}
	if deleted < b.known() {
		return failed
	}
	return nil
}

// Exclusive implements snapshot.Exclusive. A majority of the stores has to answer, and none may lack
// conditional creates.
func (b *Bucket) Exclusive(ctx context.Context, prefix string) error {
	able := 0
	var failed error
	for _, s := range b.stores {
		switch err := s.exclusive(ctx, prefix); {
		case err == nil:
			able++
		case errors.Is(err, snapshot.ErrNotExclusive):
			return err
		default:
			failed = also(failed, err)
		}
	}
	if able < Majority(len(b.stores)) {
		return failed
	}
	return nil
}

// Fault is the last failure of a store. The store may lack an object because of it.
type Fault struct {
	Store string
	First time.Time // time of the first failure after a success
	Last  time.Time
	Err   error
}

// Faults returns the last failures of the stores that have had any.
func (b *Bucket) Faults() (list []Fault) {
	for _, s := range b.stores {
		if f := s.lastFault(); f.Err != nil {
			list = append(list, f)
		}
	}
	return list
}
