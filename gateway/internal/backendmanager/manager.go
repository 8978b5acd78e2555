// Package backendmanager looks after the stores as they come, fail and go.
//
// The credentials of a store are in the Nexus cluster, and its state is in the catalog. The package
// follows both, and tells package blob which stores to use. It guarantees:
//
//   - A store gets no blob before it has passed a probe.
//   - A store gets no blob while its secret names another location than the catalog does.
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
	// stateRefreshInterval is the time between two looks at the states in the catalog.
	stateRefreshInterval = time.Second
	// Times between two checks of a good store, and of any other.
	healthyCheckInterval   = time.Minute
	unhealthyCheckInterval = 3 * time.Second
)

// CredentialStore keeps the credentials of the stores.
type CredentialStore interface {
	Backends() map[string]backend.Config
	BackendsChanged() <-chan struct{}
	BackendConfigFor(objects.AddRequest) (backend.Config, error)
	PutBackend(context.Context, objects.AddRequest) error
	DeleteBackend(ctx context.Context, name string) error
}

// Manager is safe for concurrent use.
type Manager struct {
	Credentials   CredentialStore
	Catalog       *catalog.Catalog
	Blobs         *blob.Store
	CatalogBackup interface{ UsesBackend(store string) bool }
	Log           *slog.Logger
	// IsReadOnly keeps every store from taking copies. The caller must then use only RefreshStates and Status.
	IsReadOnly bool

	refreshMu sync.Mutex // held by RefreshStates, so that older states never replace newer ones

	mu              sync.Mutex // guards the next fields, and those of the members
	catalogBackends catalog.BackendMap
	backendsByName  map[string]*trackedBackend
}

// trackedBackend is a store that has a secret.
type trackedBackend struct {
	client           *backend.Client
	isCheckingHealth bool
	lastChecked      time.Time
	lastErr          error          // result of the last check or probe
	loggedHealth     backend.Health // health that the log has last named
}

// RefreshStates reads the states of the stores, and applies them.
func (f *Manager) RefreshStates(ctx context.Context) error {
	f.refreshMu.Lock()
	defer f.refreshMu.Unlock()
	states, err := f.Catalog.Backends(ctx)
	if err != nil {
		return err
	}
	f.mu.Lock()
	f.catalogBackends = states
	f.mu.Unlock()
	f.updateBlobStoreBackends()
	return nil
}

// updateBlobStoreBackends gives the current secrets and the last known states to package blob.
func (f *Manager) updateBlobStoreBackends() {
	f.mu.Lock()
	defer f.mu.Unlock()
	members, usable := map[string]*trackedBackend{}, map[string]blob.Backend{}
	for name, config := range f.Credentials.Backends() {
		m, config := f.backendsByName[name], withCatalogBucketName(config, f.catalogBackends)
		if m == nil || m.client.Config() != config {
			m = &trackedBackend{client: backend.NewClient(config)}
		}
		active := !f.IsReadOnly && f.catalogBackends[name].State == catalog.BackendActive &&
			f.catalogBackends.CheckLocationUnchanged(config.BackendLocation, config.Bucket) == nil
		members[name], usable[name] = m, blob.Backend{Client: m.client, AcceptsCopies: active}
	}
	f.Blobs.SetBackends(usable)
	for name, m := range f.backendsByName {
		if members[name] != m {
			m.client.Close()
		}
	}
	f.backendsByName = members
}

// withCatalogBucketName gives a store whose secret names no bucket the one that it has had so far. So the loss of the
// key for hashed names loses no copy.
func withCatalogBucketName(config backend.Config, records catalog.BackendMap) backend.Config {
	if record, ok := records[config.Name]; ok && config.CreateBucket {
		config.Bucket = record.Bucket
	}
	return config
}

// ProbeNewBackends probes the stores that the catalog does not know yet, and waits for the results.
func (f *Manager) ProbeNewBackends(ctx context.Context) {
	var probes sync.WaitGroup
	f.startHealthChecks(ctx, &probes, true)
	probes.Wait()
}

// Run follows the stores and checks their health, until ctx ends.
func (f *Manager) Run(ctx context.Context) {
	var work sync.WaitGroup
	defer work.Wait()
	work.Go(func() { // apart from the loop below, so that a database that hangs delays no revocation
		for wait.Sleep(ctx, stateRefreshInterval) {
			_ = f.RefreshStates(ctx) // requests and the backup report a database that fails
			f.startHealthChecks(ctx, &work, false)
		}
	})
	for {
		select {
		case <-ctx.Done():
			return
		case <-f.Credentials.BackendsChanged():
			f.updateBlobStoreBackends()
		}
	}
}

// startHealthChecks starts the checks and probes that are due.
func (f *Manager) startHealthChecks(ctx context.Context, work *sync.WaitGroup, onlyNew bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for name, m := range f.backendsByName {
		state, known := f.catalogBackends[name]
		health, interval := m.client.Health(), unhealthyCheckInterval
		if known && (health == backend.HealthGood || health == backend.HealthCorrupting && m.lastErr == nil) {
			interval = healthyCheckInterval
		}
		if health != m.loggedHealth {
			f.Log.Warn("the health of an S3 backend store has changed",
				"store", name, "health", health.String(), "previous", m.loggedHealth.String())
			m.loggedHealth = health
		}
		if m.isCheckingHealth || time.Since(m.lastChecked) < interval || state.State == catalog.BackendRemoved ||
			known && onlyNew {
			continue
		}
		m.isCheckingHealth = true
		work.Go(func() { f.checkHealth(ctx, m, known) })
	}
}

func (f *Manager) checkHealth(ctx context.Context, m *trackedBackend, known bool) {
	var err error
	if known {
		err = m.client.CheckHealth(ctx)
	} else {
		err = f.probeAndRegister(ctx, m.client)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if err != nil && m.lastErr == nil && ctx.Err() == nil {
		f.Log.Warn("a store failed its health check; retrying in 3 s", "store", m.client.Name, "error", err)
	}
	m.isCheckingHealth, m.lastChecked, m.lastErr = false, time.Now(), err
}

// probeAndRegister probes a store that has only a secret so far, and records it.
func (f *Manager) probeAndRegister(ctx context.Context, store *backend.Client) error {
	capabilities, err := f.probeBackend(ctx, store)
	if err != nil {
		return err
	}
	if err := f.Catalog.RegisterBackend(ctx, store.BackendLocation, store.Config().Bucket, capabilities); err != nil {
		return err
	}
	return f.RefreshStates(ctx)
}
