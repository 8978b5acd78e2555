package catalogbackup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

const (
	// maxMergedPartBytes is the size from which parts are not merged any more.
	maxMergedPartBytes = 32 << 20
	// A dump is due after dumpInterval, after maxIncrementalParts, or when the changes are larger than both the last
	// dump and minChangeBytesForDump.
	dumpInterval          = 24 * time.Hour
	maxIncrementalParts   = 100
	minChangeBytesForDump = 128 << 20
)

var errConcurrentBackup = errors.New("another gateway has stored changes of the catalog meanwhile")

// Save returns nil once the backup has all changes from before the call. So it also proves that this
// catalog is the current one. Errors: ErrCatalogReplaced, ErrCatalogStale.
func (b *Manager) Save(ctx context.Context) error {
	err := b.shipChanges(ctx)
	if errors.Is(err, catalog.ErrChangesTrimmed) {
		if err = b.uploadFullDump(ctx); err == nil {
			err = b.shipChanges(ctx)
		}
	}
	return err
}

// shipChanges stores the new changes of all region locks. A lock whose stores fail does not hold up the others.
func (b *Manager) shipChanges(ctx context.Context) error {
	b.shipMu.Lock()
	defer b.shipMu.Unlock()
	for {
		if err := b.tryShipChanges(ctx); !errors.Is(err, errConcurrentBackup) {
			return err
		}
	}
}

func (b *Manager) tryShipChanges(ctx context.Context) error {
	planned, err := b.verifyManifest(ctx)
	if err != nil {
		return err
	}
	begin := planned.Checkpoint
	end, err := b.Catalog.CloseChangeBatch(ctx)
	if err != nil {
		return err
	}
	changed, err := b.regionLocksWithChanges(ctx, planned)
	if err != nil {
		return err
	}
	planned.advanceCheckpoint(end, changed)
	locks := slices.Sorted(maps.Keys(planned.ChainsByRegionLock))
	parts, failures := make([]backupPart, len(locks)), make([]error, len(locks))
	var writers sync.WaitGroup
	for i, lock := range locks {
		if s := planned.ChainsByRegionLock[lock]; s.HasLostChanges {
			failures[i] = catalog.ErrChangesTrimmed
		} else if s.LastChangeBatch < end.ChangeBatch {
			writers.Go(func() { parts[i], failures[i] = b.uploadChanges(ctx, lock, s, end.ChangeBatch) })
		}
	}
	writers.Wait()
	err = b.updateManifest(ctx, func(m *manifest) error {
		if m.Checkpoint != begin {
			return errConcurrentBackup
		}
		m.advanceCheckpoint(end, changed)
		for i, lock := range locks {
			switch s := m.ChainsByRegionLock[lock]; {
			case s == nil || s.LastChangeBatch != planned.ChainsByRegionLock[lock].LastChangeBatch:
				return errConcurrentBackup
			case failures[i] == nil && s.LastChangeBatch < end.ChangeBatch:
				s.addChanges(parts[i])
			case errors.Is(failures[i], catalog.ErrChangesTrimmed) || errors.Is(failures[i], catalog.ErrCorruptRow):
				s.HasLostChanges = true
			}
		}
		return nil
	})
	for i, lock := range locks {
		if err == nil && failures[i] != nil {
			err = fmt.Errorf("storing the changes of %s: %w", describeRegionLockScope(lock), failures[i])
		}
	}
	return err
}

// regionLocksWithChanges returns the region locks that may have changes after the manifest's checkpoint.
func (b *Manager) regionLocksWithChanges(ctx context.Context, m manifest) ([]placement.RegionLock, error) {
	locks, err := b.Catalog.RegionLocksWithChanges(ctx, m.Checkpoint.ChangeBatch)
	if !errors.Is(err, catalog.ErrChangesTrimmed) {
		return locks, err
	}
	usage, err := b.Catalog.Usage(ctx)
	for _, rule := range usage.PlacementRules {
		locks = append(locks, rule.RegionLock)
	}
	return slices.AppendSeq(append(locks, ""), maps.Keys(m.ChainsByRegionLock)), err
}

// addChanges adds a part in place of those that were merged into it.
func (s *regionBackupChain) addChanges(p backupPart) {
	if s.LastChangeBatch = p.ThroughChangeBatch; p.Size > 0 {
		s.Parts = slices.DeleteFunc(s.Parts, func(old backupPart) bool {
			return !old.IsDump && old.ThroughChangeBatch > p.AfterChangeBatch
		})
		s.insert(p)
	}
}

// uploadChanges stores the changes that a stream lacks. It merges them with the last parts, like the digits of a binary
// counter. So there are few parts, and each change is sent only a few times. The merged part must not be weaker than
// any that it replaces.
func (b *Manager) uploadChanges(
	ctx context.Context, lock placement.RegionLock, s *regionBackupChain, through int64,
) (backupPart, error) {
	store := func(after int64, shipments int, classes []placement.StorageClass) (backupPart, error) {
		w := b.newBackupPartWriter(lock, classes)
		w.part.AfterChangeBatch, w.part.ThroughChangeBatch, w.part.MergedPartCount = after, through, shipments
		return w.finish(ctx, b.Catalog.ReadChanges(ctx, lock, after, through, func(images []byte) error {
			return w.write(ctx, images)
		}))
	}
	stores, generation := backendsByName(b.Blobs.Backends()), s.partsSinceLastDump()
	best, after, shipments, size := stores.minRedundancyShortfall(lock), s.LastChangeBatch, 1, int64(0)
	for _, p := range slices.Backward(generation[1:]) {
		if size += p.Size; p.MergedPartCount == 0 || p.MergedPartCount > shipments || size > maxMergedPartBytes ||
			p.AfterChangeBatch < generation[0].ThroughChangeBatch || stores.redundancyShortfall(p) < best {
			break
		}
		after, shipments = p.AfterChangeBatch, shipments+p.MergedPartCount
	}
	if shipments > 1 && best < len(classesByStrength) {
		if merged, err := store(after, shipments, classesByStrength[best:best+1]); err == nil {
			return merged, nil
		}
		best = backendsByName(b.Blobs.Backends()).minRedundancyShortfall(lock)
	}
	return store(s.LastChangeBatch, 1, classesByStrength[best:])
}

// needsDump reports whether a new generation should begin, and could.
func (m manifest) needsDump(stores backendsByName) bool {
	for lock, s := range m.ChainsByRegionLock {
		best, generation := stores.minRedundancyShortfall(lock), s.partsSinceLastDump()
		var changeBytes int64
		isDue := s.HasLostChanges || time.Since(generation[0].Created) > dumpInterval ||
			len(generation) > maxIncrementalParts
		for _, p := range generation {
			changeBytes += p.Size
			isDue = isDue || stores.redundancyShortfall(p) > best ||
				p.usesBackend(func(name string) bool { return !stores[name].AcceptsCopies })
		}
		changeBytes -= generation[0].Size
		if (isDue || changeBytes > max(generation[0].Size, minChangeBytesForDump)) && best < len(classesByStrength) {
			return true
		}
	}
	return false
}

// uploadFullDump begins a new generation in each stream whose stores answer. Changes are shipped meanwhile.
func (b *Manager) uploadFullDump(ctx context.Context) error {
	b.dumpMu.Lock()
	defer b.dumpMu.Unlock()
	began := wholeSecondNow()
	writers := map[placement.RegionLock]*backupPartWriter{}
	end, err := b.Catalog.Dump(ctx, func(lock placement.RegionLock, images []byte) error {
		if writers[lock] == nil {
			writers[lock] = b.newBackupPartWriter(lock,
				classesByStrength[backendsByName(b.Blobs.Backends()).minRedundancyShortfall(lock):])
		}
		_ = writers[lock].write(ctx, images) // finish returns the error
		return nil
	})
	dumps, failures := map[placement.RegionLock]backupPart{}, map[placement.RegionLock]error{}
	for lock, w := range writers {
		dumps[lock], failures[lock] = w.finish(ctx, err)
	}
	if err != nil {
		return err
	}
	shipErr := b.shipChanges(ctx) // so that the manifest's checkpoint covers the dump
	var trimThrough int64
	if err := b.updateManifest(ctx, func(m *manifest) error {
		if trimThrough = end.ChangeBatch; m.Checkpoint.ChangeBatch < end.ChangeBatch {
			return errors.Join(errors.New("the catalog's backup has not reached the dump"), shipErr)
		}
		for lock, s := range m.ChainsByRegionLock {
			p := dumps[lock]
			if p.IsDump, p.ThroughChangeBatch, p.Created = true, end.ChangeBatch, began; failures[lock] == nil &&
				s.partsSinceLastDump()[0].ThroughChangeBatch <= end.ChangeBatch {
				s.addDump(p, b.Blobs.Backends())
			}
			trimThrough = min(trimThrough, s.LastChangeBatch, s.partsSinceLastDump()[0].ThroughChangeBatch)
			if s.LastChangeBatch == m.Checkpoint.ChangeBatch &&
				!slices.ContainsFunc(s.Parts, func(p backupPart) bool { return p.Size > 0 }) {
				delete(m.ChainsByRegionLock, lock)
			}
		}
		return nil
	}); err != nil {
		return err
	}
	for lock, err := range failures {
		if err != nil {
			return fmt.Errorf("storing the dump of %s: %w", describeRegionLockScope(lock), err)
		}
	}
	return b.Catalog.TrimChanges(ctx, trimThrough)
}

func describeRegionLockScope(lock placement.RegionLock) string {
	if lock == "" {
		return "the buckets without a region lock"
	}
	return "the buckets with the region lock " + string(lock)
}
