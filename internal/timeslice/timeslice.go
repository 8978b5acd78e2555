// Package timeslice keeps requests with much work from delaying the others.
//
// Such a request is done in short steps. The steps of all these requests take turns, so together
// they never need more than one processor. Other requests take no turns, and come in between.
package timeslice

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/secret"
)

// SliceDuration is about the longest time of one step.
const SliceDuration = time.Millisecond

// Scheduler gives turns to the steps of long requests. The zero value is ready, and safe for
// concurrent use.
type Scheduler struct{ locks KeyedMutex }

// RunSlice runs one step when it is its turn. The step first waits for the other steps of the same
// identity, who. Then it waits for one step of each other identity. So an identity with many long
// requests takes no more turns than one with a single request.
//
// The error has the code CodeOverloaded. It means that ctx ended first, or that too many wait.
func (t *Scheduler) RunSlice(ctx context.Context, who string, step func()) error {
	for _, line := range []string{"one " + who, "all"} {
		leave, err := t.locks.Lock(ctx, line)
		if err == nil {
			defer leave()
			err = ctx.Err()
		}
		if err != nil {
			return secret.Errorf(secret.CodeOverloaded, "too many long-running requests on this peer; retry later or use another peer")
		}
	}
	step()
	return nil
}

// RunInSlices calls some until it returns false. The calls make up steps that take turns, so each of them
// should be much shorter than a step.
func (t *Scheduler) RunInSlices(ctx context.Context, who string, some func() (more bool)) error {
	for more := true; more; {
		err := t.RunSlice(ctx, who, func() {
			for begin := time.Now(); more && time.Since(begin) < SliceDuration; {
				more = some()
			}
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// KeyedMutex are named lines of waiting requests. In each line, one request at a time has its turn, in
// the order of their arrival. The zero value is ready, and safe for concurrent use.
type KeyedMutex struct {
	mu    sync.Mutex // guards the map and the counts in it
	byKey map[string]*keyLock
}

type keyLock struct {
	token chan struct{} // holds a token while no request has the turn
	users int
}

// maxWaiting is the largest number of requests in one line.
const maxWaiting = 1024

// Lock waits for the turn in one line. The caller must call leave afterwards. An error means that
// ctx ended first, or that too many wait.
func (l *KeyedMutex) Lock(ctx context.Context, name string) (leave func(), err error) {
	l.mu.Lock()
	if l.byKey == nil {
		l.byKey = map[string]*keyLock{}
	}
	mine := l.byKey[name]
	if mine == nil {
		mine = &keyLock{token: make(chan struct{}, 1)}
		mine.token <- struct{}{}
		l.byKey[name] = mine
	}
	if mine.users >= maxWaiting {
		l.mu.Unlock()
		return nil, context.DeadlineExceeded
	}
	mine.users++
	l.mu.Unlock()
	forget := func() {
		l.mu.Lock()
		if mine.users--; mine.users == 0 {
			delete(l.byKey, name)
		}
		l.mu.Unlock()
	}
	select {
	case <-mine.token:
		return func() { mine.token <- struct{}{}; forget() }, nil
	case <-ctx.Done():
		forget()
		return nil, ctx.Err()
	}
}

// LockAll waits for the turn in several lines. It takes them in the order of their names, so that
// no two requests wait for each other.
func (l *KeyedMutex) LockAll(ctx context.Context, names []string) (leave func(), err error) {
	var entered []func()
	leave = func() {
		for _, f := range slices.Backward(entered) {
			f()
		}
	}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		f, err := l.Lock(ctx, name)
		if err != nil {
			leave()
			return nil, err
		}
		entered = append(entered, f)
	}
	return leave, nil
}
