package api

import (
	"context"
	"net/http"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/store"
)

// Watches spend their time waiting, so they have separate places and never take those of other
// requests.
var watchLimits = limits{all: 1024, each: 256}

// watchBodyLimit has room for the longest path with every byte escaped. It is small because
// many watches wait for a long time, each with its request body in memory.
const watchBodyLimit = 8 << 10

// watches bounds the running watches, and can end all of them at once.
type watches struct {
	admission *admission

	mu  sync.Mutex // guards the fields below
	all context.Context
	end context.CancelCauseFunc // ends the context all
}

func newWatches(l limits) *watches {
	w := &watches{admission: newAdmission(l)}
	w.all, w.end = context.WithCancelCause(context.Background())
	return w
}

// begin returns the context of one watch. The caller must call done when the watch ends.
func (w *watches) begin(ctx context.Context) (_ context.Context, done func()) {
	w.mu.Lock()
	all := w.all
	w.mu.Unlock()
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(all, func() { cancel(context.Cause(all)) })
	return ctx, func() { stop(); cancel(nil) }
}

// close ends all watches permanently.
func (w *watches) close() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.end(errDraining)
}

// EndWatches ends all watches with an error that sends their clients to another peer. While
// this peer is draining, the server also refuses new watches.
func (s *Server) EndWatches() {
	w := s.watches
	w.mu.Lock()
	defer w.mu.Unlock()
	w.end(errDraining)
	w.all, w.end = context.WithCancelCause(context.Background())
}

// Watches returns the number of running watches.
func (s *Server) Watches() int {
	running, _ := s.watches.admission.load()
	return running
}

// watch returns the handler of watches, which are long polls. It answers with the next changes,
// or with none when the wait is over. It keeps nothing between two requests, so the next one
// may go to any peer.
func (s *Server) watch() http.HandlerFunc {
	return postUpTo(s, watchBodyLimit, func(ctx context.Context, r store.Request, q types.WatchRequest) (types.WatchResponse, error) {
		ctx, done := s.watches.begin(ctx)
		defer done()
		// Check after begin: either EndWatches ends this watch, or this check does.
		if leaving, _ := s.draining(); leaving {
			return types.WatchResponse{}, errDraining
		}
		batch, err := s.cfg.Store.Watch(ctx, r, store.WatchQuery{Path: q.Path, Prefix: q.Prefix, After: q.After, Incarnation: q.Incarnation,
			Wait: time.Duration(q.WaitSeconds) * time.Second})
		answer := types.WatchResponse{Events: make([]types.Event, len(batch.Events)), Index: batch.Index, Incarnation: batch.Incarnation}
		for i, e := range batch.Events {
			answer.Events[i] = types.Event{Index: e.Index, Time: e.Time, Kind: string(e.Kind), Path: string(e.Path), Versions: e.Versions}
		}
		return answer, err
	})
}
