// Package follow keeps something up to date that is made from secrets, such as an environment or files.
//
// It learns which secrets matter from those that an update reads. It guarantees that an update begins after each
// change of one of them, also of a change during an outage. Several changes may share one update.
package follow

import (
	"context"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// retryInterval is the time between attempts of an update or a watch that fails.
const retryInterval = 5 * time.Second

// SecretReader returns the current values of a secret. During one update, it returns one version of each secret.
type SecretReader = func(path string) (secret.Values, error)

// Follower runs updates. It is not safe for concurrent use.
type Follower struct {
	Client *client.Client
	// UpdateTimeout limits all reads of one update together.
	UpdateTimeout time.Duration

	lastReadPaths map[string]bool // the secrets that the last update has asked for
}

// UpdateOnce runs update once, and returns its error.
func (f *Follower) UpdateOnce(ctx context.Context, update func(SecretReader) error) error {
	ctx, cancel := context.WithTimeout(ctx, f.UpdateTimeout)
	defer cancel()
	f.lastReadPaths = map[string]bool{}
	known := map[string]secret.Values{}
	return update(func(path string) (secret.Values, error) {
		if values, ok := known[path]; ok {
			return values, nil
		}
		f.lastReadPaths[path] = true
		values, _, err := f.Client.GetValues(ctx, path, 0)
		if err == nil {
			known[path] = values
		}
		return values, err
	})
}

// Run runs update after each change, until ctx ends. The caller must have called UpdateOnce. Run also updates when
// nothing may have changed, and retries an update that fails. It reports each new error, and nil for the success after
// one.
func (f *Follower) Run(ctx context.Context, update func(SecretReader) error, report func(error)) {
	changed := make(chan struct{}, 1)
	watches := map[string]context.CancelFunc{}
	var retry <-chan time.Time
	var reported string
	for {
		f.adjustWatches(ctx, watches, changed)
		select {
		case <-changed:
		case <-retry:
		case <-ctx.Done():
			return
		}
		err := f.UpdateOnce(ctx, update)
		if ctx.Err() != nil {
			return
		}
		var message string
		if retry = nil; err != nil {
			retry, message = time.After(retryInterval), err.Error()
		}
		if message != reported {
			reported = message
			report(err)
		}
	}
}

// adjustWatches makes watches those of the secrets that the last update has asked for.
func (f *Follower) adjustWatches(ctx context.Context, watches map[string]context.CancelFunc, changed chan<- struct{}) {
	for path, cancel := range watches {
		if !f.lastReadPaths[path] {
			cancel()
			delete(watches, path)
		}
	}
	for path := range f.lastReadPaths {
		if watches[path] == nil {
			ctx, cancel := context.WithCancel(ctx)
			watches[path] = cancel
			go f.runWatch(ctx, path, changed)
		}
	}
}

// runWatch asks for an update after each change of a secret. It also asks when a watch begins, because earlier
// changes are unknown. And it asks when a watch fails, so that the update reports an outage or a revoked right.
func (f *Follower) runWatch(ctx context.Context, path string, changed chan<- struct{}) {
	notify := func() {
		select {
		case changed <- struct{}{}:
		default: // an update is due already
		}
	}
	for {
		w, err := f.Client.Watch(ctx, client.WatchOptions{Path: path})
		for err == nil {
			notify()
			_, err = w.Next(ctx)
		}
		notify()
		if !wait.Sleep(ctx, retryInterval) {
			return
		}
	}
}
