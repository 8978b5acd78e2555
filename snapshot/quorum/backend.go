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

// Backend is the part of a bucket below a prefix.
type Backend struct {
	snapshot.Bucket
	Prefix string // empty, or segments joined by slashes
	Name   string // location for people, different for each backend
}

// String returns the name.
func (s Backend) String() string { return s.Name }

// path returns the name in the backend's bucket of the object with this name.
func (s Backend) path(name string) string {
	if s.Prefix == "" {
		return name
	}
	return s.Prefix + "/" + name
}

// trackedBackend is a Backend that is given up when it makes no progress, and that remembers its failures. It
// implements snapshot.BackendReplica.
type trackedBackend struct {
	Backend

	corruptObjects sync.Map // names of the objects that are not authentic

	mu             sync.Mutex   // guards the rest
	latestFault    BackendFault // last failure
	isFailing      bool         // the backend has not worked since then
	cooldownUntil  time.Time    // the cooldown lasts until then; zero if it has worked since its last cooldown
	stuckCallCount int          // calls that were given up, and have not returned
}

// maxStuckCallsPerBackend bounds the calls that a backend can hold forever. In a file system that hangs, each holds a
// thread.
const maxStuckCallsPerBackend = 16

var errTooSlow = fmt.Errorf("%w: the backend timed out, or is much slower than the others", snapshot.ErrUnavailable)

// health reports whether the last call failed, and whether other backends should be asked first.
func (s *trackedBackend) health() (failed, inCooldown bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.cooldownUntil.IsZero(), s.stuckCallCount > 0 || time.Now().Before(s.cooldownUntil)
}

func (s *trackedBackend) lastFault() BackendFault {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.latestFault
}

// recordResult remembers the outcome of a call. A refusal says nothing, because some credentials may only
// do part of what a Bucket does.
func (s *trackedBackend) recordResult(err error) {
	switch {
	case errors.Is(err, snapshot.ErrUnavailable):
		s.recordFailure(err)
	case !errors.Is(err, snapshot.ErrForbidden):
		s.mu.Lock()
		defer s.mu.Unlock()
		s.isFailing, s.cooldownUntil = false, time.Time{}
	}
}

// startCooldown makes other backends be asked first for a while, although this one works.
func (s *trackedBackend) startCooldown() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cooldownUntil = time.Now().Add(failureCooldown)
}

func (s *trackedBackend) recordFailure(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	first := s.latestFault.FirstFailedAt
	if !s.isFailing {
		first = now
	}
	s.isFailing, s.cooldownUntil = true, now.Add(failureCooldown)
	s.latestFault = BackendFault{BackendName: s.String(), FirstFailedAt: first, LastFailedAt: now, Err: err}
}

// MarkCorrupt implements snapshot.BackendReplica.
func (s *trackedBackend) MarkCorrupt(name string, err error) {
	s.corruptObjects.Store(name, true)
	s.recordFailure(err)
}

// backendCall is one call of the backend. Its context ends when there is no progress for idleTimeout.
type backendCall struct {
	backend   *trackedBackend
	ctx       context.Context
	cancel    context.CancelFunc
	parentCtx context.Context
	idleTimer *time.Timer
}

func (s *trackedBackend) beginCall(parent context.Context) *backendCall {
	c := &backendCall{backend: s, parentCtx: parent}
	c.ctx, c.cancel = context.WithCancel(parent)
	c.idleTimer = time.AfterFunc(backendIdleTimeout, c.cancel)
	return c
}

// runWithIdleTimeout runs act until it returns or the context ends. It does not wait for a backend that ignores the
// end of its context.
func (c *backendCall) runWithIdleTimeout(operation func() error) error {
	if err := c.parentCtx.Err(); err != nil {
		return fmt.Errorf("%w: %w", snapshot.ErrUnavailable, err)
	}
	if c.backend.hasTooManyStuckCalls() {
		return c.finish(errTooSlow)
	}
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		err = operation()
	}()
	select {
	case <-done:
		c.idleTimer.Stop()
		return c.finish(err)
	case <-c.ctx.Done():
		c.backend.trackStuckCall(done)
		return c.finish(c.ctx.Err())
	}
}

// hasTooManyStuckCalls reports whether the backend holds so many calls that it gets no more.
func (s *trackedBackend) hasTooManyStuckCalls() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.stuckCallCount >= maxStuckCallsPerBackend
}

// trackStuckCall counts a call as stuck until it is done.
func (s *trackedBackend) trackStuckCall(done <-chan struct{}) {
	count := func(n int) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.stuckCallCount += n
	}
	count(1)
	go func() {
		<-done
		count(-1)
	}()
}

// finish returns the error of a call with the name of the backend, and remembers it.
func (c *backendCall) finish(err error) error {
	switch {
	case c.parentCtx.Err() != nil && err != nil: // says nothing about the backend
		return fmt.Errorf("%w: %w", snapshot.ErrUnavailable, c.parentCtx.Err())
	case c.ctx.Err() != nil && err != nil:
		err = fmt.Errorf("%w: no response within %s from the archive backend",
			snapshot.ErrUnavailable, backendIdleTimeout)
	}
	c.backend.recordResult(err)
	if err != nil {
		return fmt.Errorf("%s: %w", c.backend, err)
	}
	return nil
}

// Create implements snapshot.Bucket.
func (s *trackedBackend) Create(ctx context.Context, name string, size int64, content io.ReadSeeker) error {
	shared := &revocableBody{source: content}
	defer shared.close()
	return s.create(ctx, name, size, shared)
}

func (s *trackedBackend) create(ctx context.Context, name string, size int64, content *revocableBody) error {
	c := s.beginCall(ctx)
	defer c.cancel()
	err := c.runWithIdleTimeout(func() error {
		return s.Bucket.Create(c.ctx, s.path(name), size, io.NewSectionReader(progressReader{content, c}, 0, size))
	})
	switch {
	case err == nil:
		s.corruptObjects.Delete(name)
	case errors.Is(err, snapshot.ErrForbidden):
		s.recordFailure(err)
	}
	return err
}

// revocableBody is read by several backends at once, until it is closed. So no backend reads it after the call of
// Create for which it was given.
type revocableBody struct {
	mu     sync.Mutex // guards of; held while it is read
	source io.ReadSeeker
}

func (b *revocableBody) ReadAt(p []byte, offset int64) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.source == nil {
		return 0, errTooSlow
	}
	if _, err := b.source.Seek(offset, io.SeekStart); err != nil {
		return 0, err
	}
	n, err := io.ReadFull(b.source, p)
	if errors.Is(err, io.ErrUnexpectedEOF) {
		err = io.EOF
	}
	return n, err
}

func (b *revocableBody) close() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.source = nil
}

// progressReader is a body whose readers make progress in a call.
type progressReader struct {
	*revocableBody
	call *backendCall
}

func (w progressReader) ReadAt(p []byte, offset int64) (int, error) {
	if w.call.ctx.Err() == nil {
		w.call.idleTimer.Reset(backendIdleTimeout)
	}
	return w.revocableBody.ReadAt(p, offset)
}

// Open implements snapshot.Bucket.
func (s *trackedBackend) Open(ctx context.Context, name string) (io.ReadCloser, snapshot.Object, error) {
	type opened struct {
		io.ReadCloser
		snapshot.Object
	}
	c := s.beginCall(ctx)
	result := make(chan opened, 1)
	err := c.runWithIdleTimeout(func() error {
		r, o, err := s.Bucket.Open(c.ctx, s.path(name))
		result <- opened{r, o}
		return err
	})
	if err != nil {
		c.cancel()
		return nil, snapshot.Object{}, err
	}
	o := <-result
	o.Name = name
	return &idleTimeoutReader{o.ReadCloser, c}, o.Object, nil
}

// idleTimeoutReader reads an object. Each Read is given up after idleTimeout, if the backend respects its
// context.
type idleTimeoutReader struct {
	io.ReadCloser
	call *backendCall
}

func (r *idleTimeoutReader) Read(p []byte) (int, error) {
	r.call.idleTimer.Reset(backendIdleTimeout)
	n, err := r.ReadCloser.Read(p)
	r.call.idleTimer.Stop()
	if err != nil && !errors.Is(err, io.EOF) {
		err = r.call.finish(err)
	}
	return n, err
}

func (r *idleTimeoutReader) Close() error {
	r.call.cancel()
	return r.ReadCloser.Close()
}

// Delete implements snapshot.Bucket.
func (s *trackedBackend) Delete(ctx context.Context, name string) error {
	c := s.beginCall(ctx)
	defer c.cancel()
	return c.runWithIdleTimeout(func() error { return s.Bucket.Delete(c.ctx, s.path(name)) })
}

// checkExclusiveCreate is snapshot.ExclusiveCreator for the backend.
func (s *trackedBackend) checkExclusiveCreate(ctx context.Context, prefix string) error {
	c := s.beginCall(ctx)
	defer c.cancel()
	return c.runWithIdleTimeout(func() error {
		e, ok := s.Bucket.(snapshot.ExclusiveCreator)
		if !ok {
			return snapshot.ErrNoConditionalPut
		}
		return e.CheckExclusiveCreate(c.ctx, strings.Trim(s.Prefix+prefix, "/"))
	})
}

// List implements snapshot.Bucket.
func (s *trackedBackend) List(ctx context.Context, prefix, after string) iter.Seq2[snapshot.Object, error] {
	return mergeLists(ctx, []*trackedBackend{s}, 1, prefix, after)
}

// list is List without a time limit.
func (s *trackedBackend) list(ctx context.Context, prefix, after string) iter.Seq2[snapshot.Object, error] {
	return func(yield func(snapshot.Object, error) bool) {
		if after != "" {
			after = s.path(after)
		}
		for o, err := range s.Bucket.List(ctx, s.path(prefix), after) {
			o.Name = strings.TrimPrefix(o.Name, s.path(""))
			if _, altered := s.corruptObjects.Load(o.Name); altered && err == nil {
				continue
			}
			if !yield(o, err) {
				return
			}
		}
	}
}
