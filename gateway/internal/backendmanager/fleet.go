// Package backendmanager looks after the stores as they come, fail and go.
//
// The credentials of a store are in the Nexus cluster, and its state is in the catalogue. The package
// follows both, and tells package blob which stores to use. It guarantees:
//
//   - A store gets no blob before it has passed a probe.
//   - A store gets no blob while its secret names another place than the catalogue does.
//   - A store whose secret is deleted gets no new request.
//   - Unless it is forced, no drain or removal leaves a bucket or a blob below its class.
package backendmanager

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/wait"
)

const (
	// refreshEvery is the time between two looks at the states in the catalogue.
	refreshEvery = time.Second
	// Times between two checks of a good store, and of any other.
	checkGood  = time.Minute
	checkOther = 3 * time.Second
)

// Secrets keeps the credentials of the stores.
type Secrets interface {
	Stores() map[string]backend.Config
	StoresChanged() <-chan struct{}
	Describe(objects.AddRequest) (backend.Config, error)
	PutStore(context.Context, objects.AddRequest) error
	DeleteStore(ctx context.Context, name string) error
}

// Fleet is safe for concurrent use.
type Fleet struct {
	Secrets   Secrets
	Catalogue *catalog.Catalogue
	Stores    *blob.Stores
	Backup    interface{ Uses(store string) bool }
	Log       *slog.Logger

	refreshing sync.Mutex // held by Refresh, so that older states never replace newer ones

	mu      sync.Mutex // guards the next fields, and those of the members
	states  catalog.Stores
	members map[string]*member
}

// member is a store that has a secret.
type member struct {
	store    *backend.Store
	checking bool
	checked  time.Time
	failure  error          // result of the last check or probe
	logged   backend.Health // health that the log has last named
}

// Refresh reads the states of the stores, and applies them.
func (f *Fleet) Refresh(ctx context.Context) error {
	f.refreshing.Lock()
	defer f.refreshing.Unlock()
	states, err := f.Catalogue.Stores(ctx)
	if err != nil {
		return err
	}
	f.mu.Lock()
	f.states = states
	f.mu.Unlock()
	f.apply()
	return nil
}

// apply gives the current secrets and the last known states to package blob.
func (f *Fleet) apply() {
	f.mu.Lock()
	defer f.mu.Unlock()
	members, usable := map[string]*member{}, map[string]blob.Member{}
	for name, config := range f.Secrets.Stores() {
		m := f.members[name]
		if m == nil || m.store.Config() != config {
			m = &member{store: backend.Open(config)}
		}
		active := f.states[name].State == catalog.Active && f.states.CheckPlace(config.Store, config.Bucket) == nil
		members[name], usable[name] = m, blob.Member{Store: m.store, Active: active}
	}
	f.Stores.Use(usable)
	for name, m := range f.members {
		if members[name] != m {
			m.store.Close()
		}
	}
	f.members = members
}

// ProbeNew probes the stores that the catalogue does not know yet, and waits for the results.
func (f *Fleet) ProbeNew(ctx context.Context) {
	var probes sync.WaitGroup
	f.startChecks(ctx, &probes, true)
	probes.Wait()
}

// Run follows the stores and checks their health, until ctx ends.
func (f *Fleet) Run(ctx context.Context) {
	var work sync.WaitGroup
	defer work.Wait()
	work.Go(func() { // apart from the loop below, so that a database that hangs delays no revocation
		for wait.Sleep(ctx, refreshEvery) {
			_ = f.Refresh(ctx) // requests and the backup report a database that fails
			f.startChecks(ctx, &work, false)
		}
	})
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.Secrets.StoresChanged():
			f.apply()
		}
	}
}

// startChecks starts the checks and probes that are due.
func (f *Fleet) startChecks(ctx context.Context, work *sync.WaitGroup, onlyNew bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for name, m := range f.members {
		state, known := f.states[name]
		health, interval := m.store.Health(), checkOther
		if known && (health == backend.Good || health == backend.Lying && m.failure == nil) {
			interval = checkGood
		}
		if health != m.logged {
			f.Log.Warn("the health of a store has changed", "store", name, "health", health.String(), "previous", m.logged.String())
			m.logged = health
		}
		if m.checking || time.Since(m.checked) < interval || state.State == catalog.Removed || known && onlyNew {
			continue
		}
		m.checking = true
		work.Go(func() { f.check(ctx, m, known) })
	}
}

func (f *Fleet) check(ctx context.Context, m *member, known bool) {
	var err error
	if known {
		err = m.store.Check(ctx)
	} else {
		err = f.admit(ctx, m.store)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if err != nil && m.failure == nil && ctx.Err() == nil {
		f.Log.Warn("a store failed its check; retrying in 3 s", "store", m.store.Name, "error", err)
	}
	m.checking, m.checked, m.failure = false, time.Now(), err
}

// admit probes a store that has only a secret so far, and records it.
func (f *Fleet) admit(ctx context.Context, store *backend.Store) error {
	capabilities, err := f.probe(ctx, store)
	if err != nil {
		return err
	}
	if err := f.Catalogue.Register(ctx, store.Store, store.Config().Bucket, capabilities); err != nil {
		return err
	}
	return f.Refresh(ctx)
}
