package backup

import (
	"context"
	"sync"

	"github.com/spike-ha/spike-ha/secret"
)

// backgroundJob is work that may outlast the requests for it. It continues when a request ends. Another
// request with the same id waits for the same result. Only one job runs at a time.
type backgroundJob[R any] struct {
	mu     sync.Mutex
	id     [16]byte
	done   chan struct{} // closed when the last job ended; nil if there was none
	result R             // valid when done is closed
	err    error
}

// startOrWait starts work with start, unless work with this id was already started. It waits for the result
// until ctx ends. finished is false if the work continues.
func (e *backgroundJob[R]) startOrWait(
	ctx context.Context, id [16]byte, spawn func(func()), work func() (R, error),
) (result R, finished bool, err error) {
	done, err := e.startOnce(id, spawn, work)
	if err != nil {
		return result, false, err
	}
	select {
	case <-done:
		e.mu.Lock()
		defer e.mu.Unlock()
		if e.id != id { // this job ended, and the next one has started
			return result, false, nil
		}
		return e.result, true, e.err
	case <-ctx.Done():
		return result, false, nil
	}
}

func (e *backgroundJob[R]) startOnce(
	id [16]byte, spawn func(func()), work func() (R, error),
) (done chan struct{}, err error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	running := false
	if e.done != nil {
		select {
		case <-e.done:
		default:
			running = true
		}
	}
	switch {
	case e.done != nil && e.id == id:
		return e.done, nil
	case running:
		return nil, &secret.Error{
			Code:    secret.CodeConflict,
			Reason:  "under_way",
			Message: "a snapshot or drill of this kind is already running on this peer; retry when it has finished",
		}
	}
	done = make(chan struct{})
	e.id, e.done = id, done
	spawn(func() {
		result, err := work()
		e.mu.Lock()
		e.result, e.err = result, err
		e.mu.Unlock()
		close(done)
	})
	return done, nil
}
