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

// Step is about the longest time of one step.
const Step = time.Millisecond

// Turns gives turns to the steps of long requests. The zero value is ready, and safe for
// concurrent use.
type Turns struct{ lines Lines }

// Take runs one step when it is its turn. The step first waits for the other steps of the same
// identity, who. Then it waits for one step of each other identity. So an identity with many long
// requests takes no more turns than one with a single request.
//
// The error has the code CodeOverloaded. It means that ctx ended first, or that too many wait.
func (t *Turns) Take(ctx context.Context, who string, step func()) error {
	for _, line := range []string{"one " + who, "all"} {
		leave, err := t.lines.Enter(ctx, line)
		if err == nil {
			defer leave()
			err = ctx.Err()
		}
		if err != nil {
			return secret.Errorf(secret.CodeOverloaded, "too many long requests are under way at this peer; try again later or ask another peer")
		}
	}
	step()
	return nil
}

// Work calls some until it returns false. The calls make up steps that take turns, so each of them
// should be much shorter than a step.
func (t *Turns) Work(ctx context.Context, who string, some func() (more bool)) error {
	for more := true; more; {
		err := t.Take(ctx, who, func() {
			for begin := time.Now(); more && time.Since(begin) < Step; {
				more = some()
			}
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// Lines are named lines of waiting requests. In each line, one request at a time has its turn, in
// the order of their arrival. The zero value is ready, and safe for concurrent use.
type Lines struct {
	mu     sync.Mutex // guards the map and the counts in it
	byName map[string]*line
}

type line struct {
	turn  chan struct{} // holds a token while no request has the turn
	users int
}

// maxWaiting is the largest number of requests in one line.
const maxWaiting = 1024

// Enter waits for the turn in one line. The caller must call leave afterwards. An error means that
// ctx ended first, or that too many wait.
func (l *Lines) Enter(ctx context.Context, name string) (leave func(), err error) {
	l.mu.Lock()
	if l.byName == nil {
		l.byName = map[string]*line{}
	}
	mine := l.byName[name]
	if mine == nil {
		mine = &line{turn: make(chan struct{}, 1)}
		mine.turn <- struct{}{}
		l.byName[name] = mine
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
			delete(l.byName, name)
		}
		l.mu.Unlock()
	}
	select {
	case <-mine.turn:
		return func() { mine.turn <- struct{}{}; forget() }, nil
	case <-ctx.Done():
		forget()
		return nil, ctx.Err()
	}
}

// EnterAll waits for the turn in several lines. It takes them in the order of their names, so that
// no two requests wait for each other.
func (l *Lines) EnterAll(ctx context.Context, names []string) (leave func(), err error) {
	var entered []func()
	leave = func() {
		for _, f := range slices.Backward(entered) {
			f()
		}
	}
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		f, err := l.Enter(ctx, name)
		if err != nil {
			leave()
			return nil, err
		}
		entered = append(entered, f)
	}
	return leave, nil
}
