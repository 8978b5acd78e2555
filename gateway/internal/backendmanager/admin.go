package backendmanager

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/client/objects"
	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// probeBackend tries a store, and returns its capabilities.
func (f *Manager) probeBackend(ctx context.Context, store *backend.Client) ([]string, error) {
	config := store.Config()
	for name, other := range f.Credentials.Backends() {
		if name != config.Name && isSameServer(other.Endpoint, config.Endpoint) && other.Bucket == config.Bucket {
			return nil, secret.Errorf(secret.CodeConflict,
				"store %s has the same endpoint and bucket, so both would fail together; use another bucket", name)
		}
		if name != config.Name && isSameServer(other.Endpoint, config.Endpoint) &&
			!other.HasSameProvider(config.BackendLocation) {
			return nil, secret.Errorf(secret.CodeConflict,
				"store %s has the same endpoint, so both would fail together; declare its provider %s",
				name, other.Provider)
		}
	}
	capabilities, err := store.ProbeCapabilities(ctx)
	if err != nil {
		return nil, secret.Errorf(secret.CodeInvalid, "store %s failed its probe (%s), and is not used: %.600v",
			store.Name, store.Health(), err)
	}
	return capabilities, nil
}

// isSameServer reports whether two endpoints differ only in their spelling.
func isSameServer(a, b string) bool {
	normalize := func(endpoint string) string { return strings.TrimSuffix(strings.TrimRight(endpoint, "/"), ":443") }
	return strings.EqualFold(normalize(a), normalize(b))
}

// Add probes a store, and makes it active. It can be repeated.
func (f *Manager) Add(ctx context.Context, r objects.AddRequest) error {
	wanted, err := f.Credentials.BackendConfigFor(r)
	if err != nil {
		return secret.Invalid("store", err.Error())
	}
	u, err := f.Catalog.Usage(ctx)
	if err != nil {
		return err
	}
	config := withCatalogBucketName(wanted, u.Backends)
	if err := u.Backends.CheckLocationUnchanged(config.BackendLocation, config.Bucket); err != nil {
		return err
	}
	// The copies of a store are in its bucket. A new, empty one would hide a wrong endpoint.
	probed, held := config, usageOfBackend(u, r.Name)
	probed.CreateBucket = config.CreateBucket && held.blobCount == 0
	store := backend.NewClient(probed)
	defer store.Close()
	capabilities, err := f.probeBackend(ctx, store)
	if err != nil {
		return err
	}
	if err := f.Credentials.PutBackend(ctx, r); err != nil {
		return err
	}
	if err := f.Catalog.RegisterBackend(ctx, config.BackendLocation, config.Bucket, capabilities); err != nil {
		return err
	}
	if err := f.Catalog.SetBackendState(ctx, r.Name, catalog.BackendActive,
		func(catalog.BackendState, catalog.BackendUsage) error { return nil }); err != nil {
		return err
	}
	return f.awaitBackendSecret(ctx, r.Name, wanted)
}

// awaitBackendSecret gives the watch some time to bring a secret, so that the next status shows it.
func (f *Manager) awaitBackendSecret(ctx context.Context, name string, want backend.Config) error {
	waitCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	for f.Credentials.Backends()[name] != want && wait.Sleep(waitCtx, 10*time.Millisecond) {
	}
	return f.RefreshStates(ctx)
}

// Drain begins or cancels the move of all copies away from a store.
func (f *Manager) Drain(ctx context.Context, r objects.DrainRequest) error {
	state := catalog.BackendDraining
	if r.Cancel {
		state = catalog.BackendActive
	}
	err := f.Catalog.SetBackendState(ctx, r.Name,
		state, func(was catalog.BackendState, after catalog.BackendUsage) error {
			switch {
			case was == catalog.BackendRemoved:
				return secret.Errorf(secret.CodeConflict,
					"store %s was removed; to use it again, run: spikectl object store add", r.Name)
			case r.Cancel:
				return nil
			}
			return checkOthersCanReplaceBackend(after, r.Name)
		})
	if err != nil {
		return err
	}
	return f.RefreshStates(ctx)
}

// checkOthersCanReplaceBackend returns an error if the active stores cannot stand in for one.
func checkOthersCanReplaceBackend(u catalog.BackendUsage, name string) error {
	var unmet []string
	for _, rule := range u.PlacementRules {
		// The rule as it applied with this store: its other stores may all be at one provider.
		active, place := u.Backends.ActiveLocations(), u.Backends[name].BackendLocation
		if rule.AllowsLocation(place) && !rule.WithProvidersRelaxedFor(append(active, place)).IsPossibleAmong(active) {
			unmet = append(unmet, rule.String())
		}
	}
	if !u.Backends.CanSatisfy(placement.Rule{}) {
		unmet = append(unmet, "the backup of the catalog")
	}
	if len(unmet) > 0 {
		return secret.Errorf(secret.CodeConflict,
			"without %s there are too few stores for %s; add another store first: spikectl object store add",
			name, strings.Join(unmet, ", and for "))
	}
	return nil
}

// Remove ends the use of a store, and deletes its secret. It deletes nothing in the store.
func (f *Manager) Remove(ctx context.Context, r objects.RemoveRequest) error {
	err := f.Catalog.SetBackendState(ctx, r.Name,
		catalog.BackendRemoved, func(was catalog.BackendState, after catalog.BackendUsage) error {
			switch held := usageOfBackend(after, r.Name); {
			case r.Force || was == catalog.BackendRemoved:
				return nil
			case was == catalog.BackendActive || held.blobCount > 0 || f.CatalogBackup.UsesBackend(r.Name):
				return secret.Errorf(secret.CodeConflict,
					"store %s is not drained: it has copies of %d blobs, and the only copy of %d; "+
						"run first, even if the store is lost: spikectl object store drain %[1]s --wait", r.Name,
					held.blobCount,
					held.blobsStoredOnlyHere)
			}
			return checkOthersCanReplaceBackend(after, r.Name)
		})
	_, hasSecret := f.Credentials.Backends()[r.Name]
	if isProbing := hasSecret && secret.CodeOf(err) == secret.CodeNotFound; err != nil && !isProbing {
		return err
	}
	if err := f.Credentials.DeleteBackend(ctx, r.Name); err != nil {
		return err
	}
	return f.awaitBackendSecret(ctx, r.Name, backend.Config{})
}

// backendUsage are the copies in one store.
type backendUsage struct {
	blobCount, bytes    int64
	blobsStoredOnlyHere int64 // blobs whose other stores were all removed
}

func usageOfBackend(u catalog.BackendUsage, name string) (h backendUsage) {
	for _, p := range u.Placements {
		if !slices.Contains(p.Backends, name) {
			continue
		}
		h.blobCount, h.bytes = h.blobCount+p.Blobs, h.bytes+p.Bytes
		if !slices.ContainsFunc(p.Backends, func(other string) bool {
			return other != name && u.Backends[other].State != catalog.BackendRemoved
		}) {
			h.blobsStoredOnlyHere += p.Blobs
		}
	}
	return h
}
