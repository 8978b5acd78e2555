package api

import (
	"context"
	"sync"
)

// longRequestCanceler can end all watches and restores at once.
type longRequestCanceler struct {
	mu     sync.Mutex // guards the fields below
	ctx    context.Context
	cancel context.CancelCauseFunc
}

func newLongRequestCanceler() *longRequestCanceler {
	l := &longRequestCanceler{}
	l.ctx, l.cancel = context.WithCancelCause(context.Background())
	return l
}

// begin returns the context of one request. The caller must call done when the request ends.
func (l *longRequestCanceler) begin(ctx context.Context) (_ context.Context, done func()) {
	l.mu.Lock()
	all := l.ctx
	l.mu.Unlock()
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(all, func() { cancel(context.Cause(all)) })
	return ctx, func() { stop(); cancel(nil) }
}

// close ends all requests, also later ones.
func (l *longRequestCanceler) close() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.cancel(errDraining)
}

// EndWatches ends all watches and restores with an error that sends their clients to another peer.
func (s *Server) EndWatches() {
	l := s.longRequests
	l.mu.Lock()
	defer l.mu.Unlock()
	l.cancel(errDraining)
	l.ctx, l.cancel = context.WithCancelCause(context.Background())
}

// WatchCount returns the number of running watches.
func (s *Server) WatchCount() int {
	running, _ := s.limiterByClass[ClassWatch].requestCounts()
	return running
}
