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

// probe tries a store, and returns its capabilities.
func (f *Fleet) probe(ctx context.Context, store *backend.Store) ([]string, error) {
	config := store.Config()
	for name, other := range f.Secrets.Stores() {
		if name != config.Name && other.Endpoint == config.Endpoint && other.Bucket == config.Bucket {
			return nil, secret.Errorf(secret.CodeConflict, "store %s has the same endpoint and bucket, so both would fail together; use another bucket", name)
		}
	}
	capabilities, err := store.Probe(ctx)
	if err != nil {
		return nil, secret.Errorf(secret.CodeInvalid, "store %s failed its probe (%s), and is not used: %.600v", store.Name, store.Health(), err)
	}
	return capabilities, nil
}

// Add probes a store, and makes it active. It can be repeated.
func (f *Fleet) Add(ctx context.Context, r objects.AddRequest) error {
	config, err := f.Secrets.Describe(r)
	if err != nil {
		return secret.Invalid("store", err.Error())
	}
	u, err := f.Catalogue.Usage(ctx)
	if err != nil {
		return err
	}
	if err := u.Stores.CheckPlace(config.Store, config.Bucket); err != nil {
		return err
	}
	// The copies of a store are in its bucket. A new, empty one would hide a wrong endpoint.
	probed, held := config, holdingsOf(u, r.Name)
	probed.Create = config.Create && held.blobs == 0
	store := backend.Open(probed)
	defer store.Close()
	capabilities, err := f.probe(ctx, store)
	if err != nil {
		return err
	}
	if err := f.Secrets.PutStore(ctx, r); err != nil {
		return err
	}
	if err := f.Catalogue.Register(ctx, config.Store, config.Bucket, capabilities); err != nil {
		return err
	}
	if err := f.Catalogue.SetState(ctx, r.Name, catalog.Active, func(catalog.State, catalog.Usage) error { return nil }); err != nil {
		return err
	}
	return f.await(ctx, r.Name, config)
}

// await gives the watch some time to bring a secret, so that the next status shows it.
func (f *Fleet) await(ctx context.Context, name string, want backend.Config) error {
	waitCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	for f.Secrets.Stores()[name] != want && wait.Sleep(waitCtx, 10*time.Millisecond) {
	}
	return f.Refresh(ctx)
}

// Drain begins or cancels the move of all copies away from a store.
func (f *Fleet) Drain(ctx context.Context, r objects.DrainRequest) error {
	state := catalog.Draining
	if r.Cancel {
		state = catalog.Active
	}
	err := f.Catalogue.SetState(ctx, r.Name, state, func(was catalog.State, after catalog.Usage) error {
		switch {
		case was == catalog.Removed:
			return secret.Errorf(secret.CodeConflict, "store %s was removed; to use it again, run: spikectl object store add", r.Name)
		case r.Cancel:
			return nil
		}
		return checkDispensable(after, r.Name)
	})
	if err != nil {
		return err
	}
	return f.Refresh(ctx)
}

// checkDispensable returns an error if the active stores cannot stand in for one.
func checkDispensable(u catalog.Usage, name string) error {
	var unmet []string
	for _, rule := range u.Rules {
		if rule.Allows(u.Stores[name].Store) && !u.Stores.CanMeet(rule) {
			unmet = append(unmet, rule.String())
		}
	}
	if !u.Stores.CanMeet(placement.Rule{}) {
		unmet = append(unmet, "the backup of the catalogue")
	}
	if len(unmet) > 0 {
		return secret.Errorf(secret.CodeConflict, "without %s there are too few stores for %s; add another store first: spikectl object store add",
			name, strings.Join(unmet, ", and for "))
	}
	return nil
}

// Remove ends the use of a store, and deletes its secret. It deletes nothing in the store.
func (f *Fleet) Remove(ctx context.Context, r objects.RemoveRequest) error {
	err := f.Catalogue.SetState(ctx, r.Name, catalog.Removed, func(was catalog.State, after catalog.Usage) error {
		switch held := holdingsOf(after, r.Name); {
		case r.Force || was == catalog.Removed:
			return nil
		case was == catalog.Active || held.blobs > 0 || f.Backup.Uses(r.Name):
			return secret.Errorf(secret.CodeConflict, "store %s is not drained: it has copies of %d blobs, and the only copy of %d; "+
				"run first, even if the store is lost: spikectl object store drain %[1]s --wait", r.Name, held.blobs, held.only)
		}
		return checkDispensable(after, r.Name)
	})
	_, hasSecret := f.Secrets.Stores()[r.Name]
	if isProbing := hasSecret && secret.CodeOf(err) == secret.CodeNotFound; err != nil && !isProbing {
		return err
	}
	if err := f.Secrets.DeleteStore(ctx, r.Name); err != nil {
		return err
	}
	return f.await(ctx, r.Name, backend.Config{})
}

// holdings are the copies in one store.
type holdings struct {
	blobs, bytes int64
	only         int64 // blobs whose other stores were all removed
}

func holdingsOf(u catalog.Usage, name string) (h holdings) {
	for _, p := range u.Placements {
		if !slices.Contains(p.Stores, name) {
			continue
		}
		h.blobs, h.bytes = h.blobs+p.Blobs, h.bytes+p.Bytes
		if !slices.ContainsFunc(p.Stores, func(other string) bool { return other != name && u.Stores[other].State != catalog.Removed }) {
			h.only += p.Blobs
		}
	}
	return h
}
