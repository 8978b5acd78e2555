package cluster

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// futureTracker counts the requests that the Raft library still has to answer. The library answers all
// requests while it runs, but may forget some when it shuts down. So a peer that stops waits for
// the answers first. Safe for concurrent use.
type futureTracker struct {
	lifecycle *lifecycle
	wg        sync.WaitGroup // requests in flight

	mu     sync.Mutex // guards closed
	closed bool
}

// tryAdd reports whether a new request may start, and counts it. It returns false once the peer
// stops. After true, the caller must call wg.Done when the request has ended.
func (f *futureTracker) tryAdd() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.closed {
		return false
	}
	f.wg.Add(1)
	return true
}

// await returns the library's answer. It returns ErrRaftShutdown when the library has shut down
// without an answer.
func (f *futureTracker) await(request raft.Future) error {
	answer := make(chan error, 1)
	go func() { answer <- request.Error() }()
	select {
	case err := <-answer:
		return err
	case <-f.lifecycle.raftStopped:
	}
	select {
	case err := <-answer:
		return err
	default:
		return raft.ErrRaftShutdown
	}
}

// drain refuses new requests. It waits at most limit for those in flight.
func (f *futureTracker) drain(timeout time.Duration) {
	f.mu.Lock()
	f.closed = true
	f.mu.Unlock()
	done := make(chan struct{})
	go func() {
		f.wg.Wait()
		close(done)
	}()
	t := time.NewTimer(timeout)
	defer t.Stop()
	select {
	case <-done:
	case <-f.lifecycle.raftHung: // they will never be answered
	case <-t.C:
		f.lifecycle.log.Warn("shutting down with proposals still in flight; their outcome is unknown")
	}
}
