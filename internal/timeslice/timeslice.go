// Package timeslice keeps requests with much work from delaying the others.
//
// Such a request is done in short time slices. The slices of all these requests run one at a time, so together
// they never need more than one processor. Other requests need no slice, and run in between.
package timeslice

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// SliceDuration is about the longest time of one slice.
const SliceDuration = time.Millisecond

// Scheduler gives time slices to long requests. The zero value is ready, and safe for
// concurrent use.
type Scheduler struct{ callerLocks KeyedMutex }

// RunSlice runs step in one time slice. The slice first waits for the other slices of the same
// identity, who. Then it waits for one slice of each other identity. So an identity with many long
// requests gets no more slices than one with a single request.
//
// The error has the code CodeOverloaded. It means that ctx ended first, or that too many wait.
func (t *Scheduler) RunSlice(ctx context.Context, callerID string, step func()) error {
	for _, key := range []string{"one " + callerID, "all"} {
		unlock, err := t.callerLocks.Lock(ctx, key)
		if err == nil {
			defer unlock()
			err = ctx.Err()
		}
		if err != nil {
			return secret.Errorf(secret.CodeOverloaded,
				"too many long-running requests on this peer; retry later or use another peer")
		}
	}
	step()
	return nil
}

// RunInSlices calls some until it returns false. The calls are grouped into time slices, so each of them
// should be much shorter than a slice.
func (t *Scheduler) RunInSlices(ctx context.Context, callerID string, step func() (more bool)) error {
	for more := true; more; {
		err := t.RunSlice(ctx, callerID, func() {
			for begin := time.Now(); more && time.Since(begin) < SliceDuration; {
				more = step()
			}
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// KeyedMutex is a set of locks, one for each key. Requests get a lock in
// the order of their arrival. The zero value is ready, and safe for concurrent use.
type KeyedMutex struct {
	mu    sync.Mutex // guards the map and the counts in it
	byKey map[string]*keyLock
}

type keyLock struct {
	semaphore chan struct{} // holds a token while no request holds the lock
	refCount  int
}

// maxWaitersPerKey is the largest number of requests that hold or wait for one lock.
const maxWaitersPerKey = 1024

// Lock waits for the lock of one key. The caller must call unlock afterwards. An error means that
// ctx ended first, or that too many wait.
func (l *KeyedMutex) Lock(ctx context.Context, name string) (unlock func(), err error) {
	l.mu.Lock()
	if l.byKey == nil {
		l.byKey = map[string]*keyLock{}
	}
	mine := l.byKey[name]
	if mine == nil {
		mine = &keyLock{semaphore: make(chan struct{}, 1)}
		mine.semaphore <- struct{}{}
		l.byKey[name] = mine
	}
	if mine.refCount >= maxWaitersPerKey {
		l.mu.Unlock()
		return nil, context.DeadlineExceeded
	}
	mine.refCount++
	l.mu.Unlock()
	forget := func() {
		l.mu.Lock()
		if mine.refCount--; mine.refCount == 0 {
			delete(l.byKey, name)
		}
		l.mu.Unlock()
	}
	select {
	case <-mine.semaphore:
		return func() { mine.semaphore <- struct{}{}; forget() }, nil
	case <-ctx.Done():
		forget()
		return nil, ctx.Err()
	}
}

// LockAll waits for the locks of several keys. It takes them in the order of their names, so that
// no two requests wait for each other.
func (l *KeyedMutex) LockAll(ctx context.Context, names []string) (unlock func(), err error) {
	var unlocks []func()
	unlock = func() {
		for _, f := range slices.Backward(unlocks) {
			f()
		}
	}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		f, err := l.Lock(ctx, name)
		if err != nil {
			unlock()
			return nil, err
		}
		unlocks = append(unlocks, f)
	}
	return unlock, nil
}
