package quorum

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

// Store is the part of a bucket below a prefix.
type Store struct {
	snapshot.Bucket
	Prefix string // empty, or segments joined by slashes
	Name   string // location for people, different for each store
}

// String returns the name.
func (s Store) String() string { return s.Name }

// path returns the name in the store's bucket of the object with this name.
func (s Store) path(name string) string {
	if s.Prefix == "" {
		return name
	}
	return s.Prefix + "/" + name
}

// store is a Store that is given up when it makes no progress, and that remembers its failures. It
// implements snapshot.Copy.
type store struct {
	Store

	altered sync.Map // names of the objects that are not authentic

	mu      sync.Mutex // guards the rest
	fault   Fault      // last failure
	failing bool       // the store has not worked since then
	until   time.Time  // the store rests until then; zero if it has worked since its last rest
	stuck   int        // calls that were given up, and have not returned
}

// maxStuck bounds the calls that a store can hold forever. In a file system that hangs, each holds a
// thread.
const maxStuck = 16

var errLate = fmt.Errorf("%w: it is slower than the others, or does not answer", snapshot.ErrUnavailable)

// health reports whether the last call failed, and whether other stores should be asked first.
func (s *store) health() (failed, rests bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.until.IsZero(), s.stuck > 0 || time.Now().Before(s.until)
}

func (s *store) lastFault() Fault {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.fault
}

// note remembers the outcome of a call. A refusal says nothing, because some credentials may only
// do part of what a Bucket does.
func (s *store) note(err error) {
	switch {
	case errors.Is(err, snapshot.ErrUnavailable):
		s.failed(err)
	case !errors.Is(err, snapshot.ErrForbidden):
		s.mu.Lock()
		defer s.mu.Unlock()
		s.failing, s.until = false, time.Time{}
	}
}

// pause makes other stores be asked first for a while, although this one works.
func (s *store) pause() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.until = time.Now().Add(rest)
}

func (s *store) failed(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	first := s.fault.First
	if !s.failing {
		first = now
	}
	s.failing, s.until = true, now.Add(rest)
	s.fault = Fault{Store: s.String(), First: first, Last: now, Err: err}
}

// Distrust implements snapshot.Copy.
func (s *store) Distrust(name string, err error) {
	s.altered.Store(name, true)
	s.failed(err)
}

// call is one call of the store. Its context ends when there is no progress for the time patience.
type call struct {
	s       *store
	ctx     context.Context
	end     context.CancelFunc
	parent  context.Context
	silence *time.Timer
}

func (s *store) begin(parent context.Context) *call {
	c := &call{s: s, parent: parent}
	c.ctx, c.end = context.WithCancel(parent)
	c.silence = time.AfterFunc(patience, c.end)
	return c
}

// wait runs act until it returns or the context ends. It does not wait for a store that ignores the
// end of its context.
func (c *call) wait(act func() error) error {
	if err := c.parent.Err(); err != nil {
		return fmt.Errorf("%w: %w", snapshot.ErrUnavailable, err)
	}
	if c.s.isFull() {
		return c.outcome(errLate)
	}
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		err = act()
	}()
	select {
	case <-done:
		c.silence.Stop()
		return c.outcome(err)
	case <-c.ctx.Done():
		c.s.giveUp(done)
		return c.outcome(c.ctx.Err())
	}
}

// isFull reports whether the store holds so many calls that it gets no more.
func (s *store) isFull() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.stuck >= maxStuck
}

// giveUp counts a call as stuck until it is done.
func (s *store) giveUp(done <-chan struct{}) {
	count := func(n int) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.stuck += n
	}
	count(1)
	go func() {
		<-done
		count(-1)
	}()
}

// outcome returns the error of a call with the name of the store, and remembers it.
func (c *call) outcome(err error) error {
	switch {
	case c.parent.Err() != nil && err != nil: // says nothing about the store
		return fmt.Errorf("%w: %w", snapshot.ErrUnavailable, c.parent.Err())
	case c.ctx.Err() != nil && err != nil:
		err = fmt.Errorf("%w: no answer within %s", snapshot.ErrUnavailable, patience)
	}
	c.s.note(err)
	if err != nil {
		return fmt.Errorf("%s: %w", c.s, err)
	}
	return nil
}

// Create implements snapshot.Bucket.
func (s *store) Create(ctx context.Context, name string, size int64, of io.ReadSeeker) error {
	shared := &body{of: of}
	defer shared.close()
	return s.create(ctx, name, size, shared)
}

func (s *store) create(ctx context.Context, name string, size int64, of *body) error {
	c := s.begin(ctx)
	defer c.end()
	err := c.wait(func() error {
		return s.Bucket.Create(c.ctx, s.path(name), size, io.NewSectionReader(watched{of, c}, 0, size))
	})
	switch {
	case err == nil:
		s.altered.Delete(name)
	case errors.Is(err, snapshot.ErrForbidden):
		s.failed(err)
	}
	return err
}

// body is read by several stores at once, until it is closed. So no store reads it after the call of
// Create for which it was given.
type body struct {
	mu sync.Mutex // guards of; held while it is read
	of io.ReadSeeker
}

func (b *body) ReadAt(p []byte, at int64) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.of == nil {
		return 0, errLate
	}
	if _, err := b.of.Seek(at, io.SeekStart); err != nil {
		return 0, err
	}
	n, err := io.ReadFull(b.of, p)
	if errors.Is(err, io.ErrUnexpectedEOF) {
		err = io.EOF
	}
	return n, err
}

func (b *body) close() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.of = nil
}

// watched is a body whose readers make progress in a call.
type watched struct {
	*body
	c *call
}

func (w watched) ReadAt(p []byte, at int64) (int, error) {
	if w.c.ctx.Err() == nil {
		w.c.silence.Reset(patience)
	}
	return w.body.ReadAt(p, at)
}

// Open implements snapshot.Bucket.
func (s *store) Open(ctx context.Context, name string) (io.ReadCloser, snapshot.Object, error) {
	type opened struct {
		io.ReadCloser
		snapshot.Object
	}
	c := s.begin(ctx)
	result := make(chan opened, 1)
	err := c.wait(func() error {
		r, o, err := s.Bucket.Open(c.ctx, s.path(name))
		result <- opened{r, o}
		return err
	})
	if err != nil {
		c.end()
		return nil, snapshot.Object{}, err
	}
	o := <-result
	o.Name = name
	return &reader{o.ReadCloser, c}, o.Object, nil
}

// reader reads an object. Each Read is given up after the time patience, if the store respects its
// context.
type reader struct {
	io.ReadCloser
	c *call
}

func (r *reader) Read(p []byte) (int, error) {
	r.c.silence.Reset(patience)
	n, err := r.ReadCloser.Read(p)
	r.c.silence.Stop()
	if err != nil && !errors.Is(err, io.EOF) {
		err = r.c.outcome(err)
	}
	return n, err
}

func (r *reader) Close() error {
	r.c.end()
	return r.ReadCloser.Close()
}

// Delete implements snapshot.Bucket.
func (s *store) Delete(ctx context.Context, name string) error {
	c := s.begin(ctx)
	defer c.end()
	return c.wait(func() error { return s.Bucket.Delete(c.ctx, s.path(name)) })
}

// exclusive is snapshot.Exclusive for the store.
func (s *store) exclusive(ctx context.Context, prefix string) error {
	c := s.begin(ctx)
	defer c.end()
	return c.wait(func() error {
		e, ok := s.Bucket.(snapshot.Exclusive)
		if !ok {
			return snapshot.ErrNotExclusive
		}
		return e.Exclusive(c.ctx, strings.Trim(s.Prefix+prefix, "/"))
	})
}

// List implements snapshot.Bucket.
func (s *store) List(ctx context.Context, prefix, after string) iter.Seq2[snapshot.Object, error] {
	return merge(ctx, []*store{s}, 1, prefix, after)
}

// list is List without a time limit.
func (s *store) list(ctx context.Context, prefix, after string) iter.Seq2[snapshot.Object, error] {
	return func(yield func(snapshot.Object, error) bool) {
		if after != "" {
			after = s.path(after)
		}
		for o, err := range s.Bucket.List(ctx, s.path(prefix), after) {
			o.Name = strings.TrimPrefix(o.Name, s.path(""))
			if _, altered := s.altered.Load(o.Name); altered && err == nil {
				continue
			}
			if !yield(o, err) {
				return
			}
		}
	}
}
