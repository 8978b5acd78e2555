// Package catalogbackup keeps a backup of the catalog in the stores, and restores the catalog from it.
//
// Each region lock has a stream of its own: two dumps and the changes since, in parts. The manifest lists the parts
// with their keys, and names the catalog. It is a secret in the Nexus cluster, so no store can hide, exchange or bring
// back a part.
//
// The package assumes that only gateways write the manifest. It guarantees:
//
//   - What was acknowledged some seconds ago survives the loss of the catalog and one provider, or there is an alarm.
//   - No part is replaced by one with fewer copies.
//   - The rows of a bucket reach only stores that its lock allows.
//   - A catalog that is empty, copied or replaced, or that has lost changes, never takes over by itself.
//   - It deletes no part. So a cluster that was restored with an older manifest still finds them.
package catalogbackup

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"maps"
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
		"If that is lost, use --restore: it rebuilds this catalog from its backup in the stores")
	ErrCatalogReplaced = errors.New(
		"this catalog is not the current one: it is a copy, or a restore has replaced it. " +
			"It may lack changes, so this gateway must not serve. Use the gateways of the current catalog. " +
			"If this one was moved, or is the one to keep, stop all gateways and run this one once with --adopt")
	ErrCatalogStale = errors.New("the catalog is older than its backup, perhaps after a restore from a copy or a " +
		"failover to a lagging standby. " +
		"Set this catalog aside, and start with --restore and another, empty --data-dir or database")
	ErrManifestMissing = errors.New("the Nexus cluster has no manifest of the catalog's backup, " +
		"although gateways have used this catalog or these stores. " +
		"Check --address and --prefix. If the manifest is lost, run the gateway with the intact catalog once with " +
		"--adopt")
)

const (
	changePollInterval = time.Second     // time between two looks for changes
	leaseDuration      = 3 * time.Second // time after which another gateway takes over the work
	// lagAlarmThreshold is the lag from which there is an alarm.
	lagAlarmThreshold = 30 * time.Second
	// copyCheckInterval is the time between two looks for missing copies, and between two attempts of a failing drill.
	copyCheckInterval    = 10 * time.Minute
	restoreDrillInterval = 24 * time.Hour
)

// Manager is the backup of one catalog. It is safe for concurrent use.
type Manager struct {
	Catalog   *catalog.Catalog
	Blobs     *blob.Store
	Manifests ManifestStore
	// RequireNoRunningGateway returns an error if another gateway runs.
	RequireNoRunningGateway func(context.Context) error
	ScratchDir              string // where a drill restores the catalog
	Log                     *slog.Logger

	shipMu, dumpMu sync.Mutex // held by ship and by dump, so that this gateway does not do their work twice

	mu                 sync.Mutex // guards the next fields
	lastManifest       manifest   // last manifest that was read; never changed
	awaitedChangeBatch int64
	laggingSince       time.Time        // time since which the backup lacks awaitedChangeBatch; zero if it has it
	lastErrorByTask    map[string]error // last error of each task that fails
}

// Open checks that the catalog is the current one, and begins the backup of a new installation. Errors:
// ErrCatalogEmpty, ErrCatalogReplaced, ErrCatalogStale, ErrManifestMissing.
func (b *Manager) Open(ctx context.Context) error {
	m, err := readManifest(ctx, b.Manifests)
	if err != nil {
		return err
	}
	needed, err := b.Catalog.BatchCoveringAllChanges(ctx)
	if err == nil && m.version == 0 && needed == 0 && !b.backendsHaveBackup(ctx) {
		err = newManifest(b.Catalog.ID()).write(ctx, b.Manifests)
	}
	if err != nil && secret.CodeOf(err) != secret.CodeConflict {
		return err
	}
	if _, err = b.verifyManifest(ctx); isFatalError(err) && needed == 0 { // --restore can fill it
		return ErrCatalogEmpty
	}
	return err
}

// backendsHaveBackup reports whether a store that answers has a part of any backup.
func (b *Manager) backendsHaveBackup(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	stores := b.Blobs.Backends()
	results := make(chan bool, len(stores))
	for _, store := range stores {
		go func() { results <- store.HasObjects(ctx, string(blob.BackupsFolder)+"/") }()
	}
	found := false
	for range stores {
		found = <-results || found
	}
	return found
}

func isFatalError(err error) bool {
	return errors.Is(err, ErrCatalogReplaced) || errors.Is(err, ErrCatalogStale)
}

// verifyManifest reads the manifest, and checks that the catalog continues it. The caller may change the result.
func (b *Manager) verifyManifest(ctx context.Context) (manifest, error) {
	m, err := b.readExistingManifest(ctx)
	if last := b.knownManifest(); errors.Is(err, ErrManifestMissing) && last.textAsRead != "" {
		b.Log.Warn("the manifest of the catalog's backup was purged in the Nexus cluster; writing it again")
		_ = b.Manifests.SetBackupManifest(ctx, last.textAsRead, 0) // the next read shows the result
		m, err = b.readExistingManifest(ctx)
	}
	if err != nil {
		return m, err
	}
	if m.CatalogID != b.Catalog.ID() {
		return m, ErrCatalogReplaced
	}
	if err = b.Catalog.VerifyCheckpoint(ctx, m.Checkpoint); errors.Is(err, catalog.ErrDivergedFromBackup) {
		return m, ErrCatalogStale
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.lastManifest, _ = parseManifest(m.textAsRead) // a copy
	return m, err
}

func (b *Manager) knownManifest() manifest {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.lastManifest
}

// updateManifest stores what edit makes of the manifest, by compare-and-set.
func (b *Manager) updateManifest(ctx context.Context, edit func(*manifest) error) error {
	for {
		m, err := b.verifyManifest(ctx)
		if err == nil {
			err = edit(&m)
		}
		if err == nil {
			err = m.write(ctx, b.Manifests)
		}
		if secret.CodeOf(err) != secret.CodeConflict {
			return err
		}
	}
}

// Run keeps the backup until ctx ends. Of several gateways, one does each task. Errors: ErrCatalogReplaced,
// ErrCatalogStale.
func (b *Manager) Run(ctx context.Context) error {
	var background sync.WaitGroup
	defer background.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	holder := rand.Text()
	background.Go(func() { b.runDumps(ctx, holder) })
	background.Go(func() { b.runCopyChecksAndDrills(ctx, holder) })
	tick := time.NewTicker(changePollInterval)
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
			err = b.shipIfBehind(ctx, holder)
		}
		if isFatalError(err) {
			return err
		}
		b.recordResult(ctx, "back up the catalog", err)
	}
}

func (b *Manager) shipIfBehind(ctx context.Context, holder string) error {
	needed, err := b.Catalog.BatchCoveringAllChanges(ctx)
	if err != nil || b.updateLag(needed) {
		return err
	}
	if _, err := b.verifyManifest(ctx); err != nil {
		return err
	}
	return b.withLease(ctx, "backup", holder, b.shipChanges)
}

func (b *Manager) runDumps(ctx context.Context, holder string) {
	for pause := changePollInterval; wait.Sleep(ctx, pause); {
		var err error
		begin := time.Now()
		if pause = changePollInterval; b.knownManifest().needsDump(b.Blobs.Backends()) {
			err = b.withLease(ctx, "dump", holder, b.uploadFullDump)
			pause = max(leaseDuration, 10*time.Since(begin)) // dumps take a tenth of the time at most
		}
		b.recordResult(ctx, "dump the catalog", err)
	}
}

func (b *Manager) runCopyChecksAndDrills(ctx context.Context, holder string) {
	for wait.Sleep(ctx, copyCheckInterval) {
		b.recordResult(ctx, "check the catalog's backup",
			b.withLease(ctx, "drill", holder, func(ctx context.Context) error {
				if m := b.knownManifest(); m.RestoreDrillError != "" ||
					time.Since(m.LastRestoreDrill) > restoreDrillInterval {
					return b.RunRestoreDrill(ctx)
				}
				_, _, err := b.CheckCopies(ctx, false)
				return err
			}))
	}
}

// withLease does a task, unless another gateway has its lease.
func (b *Manager) withLease(ctx context.Context, task, holder string, do func(context.Context) error) error {
	if ok, err := b.Catalog.AcquireLease(ctx, task, holder, leaseDuration); !ok {
		return err
	}
	working, stop := context.WithCancel(ctx)
	defer stop()
	go func() {
		for wait.Sleep(working, changePollInterval) {
			_, _ = b.Catalog.AcquireLease(ctx, task, holder, leaseDuration) // without it, work is only done twice
		}
	}()
	return do(ctx)
}

// updateLag notes the piece that the backup needs, and reports whether there is nothing to do.
func (b *Manager) updateLag(needed int64) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	saved := b.lastManifest.lastBackedUpBatch()
	if saved >= b.awaitedChangeBatch {
		b.awaitedChangeBatch, b.laggingSince = needed, time.Now()
	}
	if saved >= needed {
		b.laggingSince = time.Time{}
	}
	return saved == needed && len(b.lastErrorByTask) == 0
}

func (b *Manager) recordResult(ctx context.Context, task string, err error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	switch _, wasFailing := b.lastErrorByTask[task]; {
	case ctx.Err() != nil:
	case err != nil:
		if !wasFailing {
			b.Log.Error("failed to "+task+"; retrying", "error", err)
		}
		if b.lastErrorByTask == nil {
			b.lastErrorByTask = map[string]error{}
		}
		b.lastErrorByTask[task] = err
	case wasFailing:
		b.Log.Info("the gateway can " + task + " again")
		delete(b.lastErrorByTask, task)
	}
}

// UsesBackend reports whether the current generation of the backup has a copy in a store.
func (b *Manager) UsesBackend(store string) bool {
	for _, s := range b.knownManifest().ChainsByRegionLock {
		for _, p := range s.partsSinceLastDump() {
			if p.usesBackend(func(name string) bool { return name == store }) {
				return true
			}
		}
	}
	return false
}

// PartRetentionCutoff returns the time before which no manifest of the last day has a part.
func (b *Manager) PartRetentionCutoff() time.Time {
	oldest := time.Now()
	for _, s := range b.knownManifest().ChainsByRegionLock {
		for _, p := range s.Parts {
			if p.Created.Before(oldest) {
				oldest = p.Created
			}
		}
	}
	return oldest.Add(-dumpInterval - 2*time.Hour)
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

// Status is the state of the backup.
type Status struct {
	IsCurrent        bool      // whether it has every change so far
	LastRestoreDrill time.Time // time of the last drill, or of the backup's beginning
	Alarms           []string  // what an operator has to mend
}

// Status reads the manifest, and returns the state of the backup.
func (b *Manager) Status(ctx context.Context) (s Status, err error) {
	needed, err := b.Catalog.BatchCoveringAllChanges(ctx)
	if err != nil {
		return s, err
	}
	if _, err := b.verifyManifest(ctx); err != nil {
		s.Alarms = append(s.Alarms, fmt.Sprintf("failed to read the manifest of the catalog's backup: %v", err))
	}
	m, stores := b.knownManifest(), backendsByName(b.Blobs.Backends())
	s.IsCurrent, s.LastRestoreDrill = m.lastBackedUpBatch() >= needed, m.LastRestoreDrill
	if lag := b.Lag(); lag > lagAlarmThreshold && !s.IsCurrent {
		s.Alarms = append(s.Alarms, fmt.Sprintf(
			"the backup of the catalog lacks the changes of the last %s; a loss of the catalog would lose them",
			lag.Round(time.Second)))
	}
	if m.RestoreDrillError != "" {
		s.Alarms = append(s.Alarms,
			"the last drill of the catalog's backup failed; keep the catalog safe: "+m.RestoreDrillError)
	}
	for _, lock := range slices.Sorted(maps.Keys(m.ChainsByRegionLock)) {
		if slices.ContainsFunc(m.ChainsByRegionLock[lock].partsSinceLastDump(), func(p backupPart) bool {
			return stores.redundancyShortfall(p) >= firstSingleProviderClassIndex
		}) {
			s.Alarms = append(s.Alarms,
				fmt.Sprintf("a part of the catalog's backup for %s is at one provider at most; "+
					"bring their other stores back, or add a store of another provider", describeRegionLockScope(lock)))
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, task := range slices.Sorted(maps.Keys(b.lastErrorByTask)) {
		s.Alarms = append(s.Alarms, fmt.Sprintf("failed to %s; retrying: %v", task, b.lastErrorByTask[task]))
	}
	return s, nil
}
