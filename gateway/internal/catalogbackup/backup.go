// Package catalogbackup keeps a backup of the catalog in the stores, and restores the catalog from it.
//
// The backup is a dump and the changes since, in parts. The manifest lists the parts with their keys, and
// names the catalog. It is a secret in the Nexus cluster, so no store can hide, exchange or bring
// back a part.
//
// The package assumes that only gateways write the manifest. It guarantees:
//
//   - What was acknowledged some seconds ago survives the loss of the catalog, or there is an alarm.
//   - The rows of a bucket reach only stores that its lock allows.
//   - A catalog that was replaced, or that has lost changes, never overwrites the backup.
//   - It deletes no part. So a cluster that was restored with an older manifest still finds them.
package catalogbackup

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// Reasons why a gateway must not use its catalog.
var (
	ErrCatalogEmpty = errors.New("objects already exist, but this catalog is empty. " +
		"Start the gateway with the --data-dir or the database that has them. " +
		"If that is lost, use --restore: it rebuilds this catalog from its backup in the stores, and stops the " +
		"gateways that use the previous catalog")
	ErrCatalogReplaced = errors.New("a restore has replaced this catalog with another one. " +
		"This gateway lacks the changes since then, so it must not serve. " +
		"Keep this catalog, and use the gateways of the new one")
	ErrCatalogStale = errors.New("the catalog is older than its backup, perhaps after a restore from a copy or a " +
		"failover to a lagging standby. " +
		"Keep it, and start with --restore and an empty --data-dir or database")
)

const (
	pollInterval  = time.Second     // time between two looks for changes
	leaseDuration = 3 * time.Second // time after which another gateway takes over the work
	// lagAlarmThreshold is the lag from which there is an alarm.
	lagAlarmThreshold = 30 * time.Second
)

// Manager is the backup of one catalog. It is safe for concurrent use.
type Manager struct {
	Catalog   *catalog.Catalog
	Blobs     *blob.Store
	Manifests ManifestStore
	TempDir   string // where parts are put together
	Log       *slog.Logger

	// Run owns the next two fields.
	lastDumpErr    error     // result of the last dump
	nextFullDumpAt time.Time // earliest time for the next one

	mu            sync.Mutex // guards the next fields
	lastManifest  manifest   // last manifest that was read
	laggingSince  time.Time  // time since which the backup lacks the change wanted; zero if it has it
	awaitedChange int64
	lastSaveErr   error // result of the last attempt to save
}

// Open begins the backup if there is none. Errors: ErrCatalogEmpty, ErrCatalogReplaced, ErrCatalogStale.
func (b *Manager) Open(ctx context.Context) error {
	h, err := readManifest(ctx, b.Manifests)
	if err == nil && h.version == 0 {
		err = manifest{Catalog: b.Catalog.ID()}.write(ctx, b.Manifests)
	}
	if err != nil && secret.CodeOf(err) != secret.CodeConflict {
		return err
	}
	if _, err = b.verifyManifest(ctx); isFatalError(err) {
		if last, failed := b.Catalog.LastChangeNumber(ctx); failed == nil && last == 0 {
			return ErrCatalogEmpty
		}
	}
	return err
}

func isFatalError(err error) bool {
	return errors.Is(err, ErrCatalogReplaced) || errors.Is(err, ErrCatalogStale)
}

// verifyManifest reads the manifest, and checks that the catalog continues it.
func (b *Manager) verifyManifest(ctx context.Context) (manifest, error) {
	h, err := readManifest(ctx, b.Manifests)
	if err != nil {
		return h, err
	}
	if h.version == 0 {
		return h, errors.New(
			"the secret with the manifest of the catalog backup is missing; restart the gateway to start a new backup")
	}
	if h.Catalog != b.Catalog.ID() {
		return h, ErrCatalogReplaced
	}
	if err = b.Catalog.VerifyCheckpoint(ctx, h.lastPart().Checkpoint); errors.Is(err, catalog.ErrDiverged) {
		return h, ErrCatalogStale
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lastManifest = h
	return h, err
}

// Run saves changes until ctx ends. Of several gateways, one does that. Errors: ErrCatalogReplaced, ErrCatalogStale.
func (b *Manager) Run(ctx context.Context) error {
	tick, holder := time.NewTicker(pollInterval), rand.Text()
	defer tick.Stop()
	for {
		var err error
		select {
		case <-ctx.Done():
			return nil
		case <-b.Manifests.BackupManifestChanged():
			if _, err = b.verifyManifest(ctx); err == nil {
				continue
			}
		case <-tick.C:
			err = b.saveIfLeaseHolder(ctx, holder)
		}
		if isFatalError(err) {
			return err
		}
		if ctx.Err() == nil {
			b.recordSaveResult(err)
		}
	}
}

// saveIfLeaseHolder saves what is missing, unless another gateway has the lease.
func (b *Manager) saveIfLeaseHolder(ctx context.Context, holder string) error {
	last, err := b.Catalog.LastChangeNumber(ctx)
	if err != nil || b.updateLag(last) {
		return err
	}
	if _, err := b.verifyManifest(ctx); err != nil {
		return err
	}
	if ok, err := b.Catalog.AcquireLease(ctx, "backup", holder, leaseDuration); !ok {
		return err
	}
	defer b.startLeaseRenewal(ctx, holder)()
	saved := b.Save(ctx)
	h, err := b.verifyManifest(ctx)
	switch begin := time.Now(); {
	case err != nil:
		return err
	case !h.needsFullDump(b.Blobs):
		b.lastDumpErr = nil
	case begin.After(b.nextFullDumpAt):
		// No change is saved during a dump, so dumps take a tenth of the time at most.
		b.lastDumpErr = b.writeFullDump(ctx)
		b.nextFullDumpAt = begin.Add(10 * time.Since(begin))
	}
	return cmp.Or(saved, b.lastDumpErr)
}

// startLeaseRenewal renews the lease until stop is called.
func (b *Manager) startLeaseRenewal(ctx context.Context, holder string) (stop func()) {
	working, stop := context.WithCancel(ctx)
	go func() {
		for wait.Sleep(working, pollInterval) {
			_, _ = b.Catalog.AcquireLease(ctx, "backup", holder, leaseDuration) // without it, work is only done twice
		}
	}()
	return stop
}

// updateLag notes the last change of the catalog, and reports whether there is nothing to do.
func (b *Manager) updateLag(last int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	saved := b.lastManifest.lastPart().Number
	if saved >= b.awaitedChange {
		b.awaitedChange, b.laggingSince = last, time.Now()
	}
	if saved >= last {
		b.laggingSince = time.Time{}
	}
	return saved == last && b.lastSaveErr == nil && !b.lastManifest.needsFullDump(b.Blobs)
}

func (b *Manager) recordSaveResult(err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if err != nil && b.lastSaveErr == nil {
		b.Log.Error("failed to back up the catalog; retrying every second", "error", err)
	} else if err == nil && b.lastSaveErr != nil {
		b.Log.Info("the catalog backup is working again")
	}
	b.lastSaveErr = err
}

// UsesBackend reports whether the backup has a copy in a store.
func (b *Manager) UsesBackend(store string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.ContainsFunc(b.lastManifest.Parts, func(p backupPart) bool {
		return slices.Contains(p.Backends, store)
	})
}

// ObsoleteBefore returns the time before which no manifest of the last day has a part.
func (b *Manager) ObsoleteBefore() time.Time {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.lastManifest.Parts) == 0 {
		return time.Time{}
	}
	return b.lastManifest.Parts[0].Created.Add(-fullDumpInterval - 25*time.Hour)
}

// Lag returns the age of the oldest change that the backup lacks.
func (b *Manager) Lag() time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.laggingSince.IsZero() {
		return 0
	}
	return time.Since(b.laggingSince)
}

// Alarms says what an operator has to mend.
func (b *Manager) Alarms() (alarms []string) {
	if lag := b.Lag(); lag > lagAlarmThreshold {
		alarms = append(alarms,
			fmt.Sprintf(
				"the backup of the catalog lacks the changes of the last %s; a loss of the catalog would lose them",
				lag.Round(time.Second)))
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.lastSaveErr != nil {
		alarms = append(alarms, fmt.Sprintf("failed to back up the catalog; retrying: %v", b.lastSaveErr))
	}
	for _, p := range b.lastManifest.Parts {
		for lock, copies := range p.UnderReplicated {
			if copies < 2 {
				alarms = append(alarms,
					fmt.Sprintf(
						"a part of the backup for %s has %s; bring the stores of these buckets back, or add a store",
						describeLockedBuckets(lock), [...]string{"no copy", "only one copy"}[copies]))
			}
		}
	}
	slices.Sort(alarms)
	return slices.Compact(alarms)
}
