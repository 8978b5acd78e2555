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
	// maxMergedSize is the size from which parts are not merged any more.
	maxMergedSize = 32 << 20
	// A dump is due after dumpInterval, after maxChangeParts, or when the changes are larger than both the last dump
	// and minChangeBytesForDump.
	dumpInterval          = 24 * time.Hour
	maxChangeParts        = 100
	minChangeBytesForDump = 128 << 20
)

var errOvertaken = errors.New("another gateway has stored changes of the catalog meanwhile")

// Save returns nil once the backup has all changes from before the call. So it also proves that this
// catalog is the current one. Errors: ErrCatalogReplaced, ErrCatalogStale.
func (b *Manager) Save(ctx context.Context) error {
	err := b.ship(ctx)
	if errors.Is(err, catalog.ErrChangesTrimmed) {
		if err = b.dump(ctx); err == nil {
			err = b.ship(ctx)
		}
	}
	return err
}

// ship stores the new changes of all region locks. A lock whose stores fail does not hold up the others.
func (b *Manager) ship(ctx context.Context) error {
	b.shipMu.Lock()
	defer b.shipMu.Unlock()
	for {
		if err := b.tryShip(ctx); !errors.Is(err, errOvertaken) {
			return err
		}
	}
}

func (b *Manager) tryShip(ctx context.Context) error {
	planned, err := b.verifyManifest(ctx)
	if err != nil {
		return err
	}
	begin := planned.Checkpoint
	end, err := b.Catalog.ClosePiece(ctx)
	if err != nil {
		return err
	}
	changed, err := b.changedLocks(ctx, planned)
	if err != nil {
		return err
	}
	planned.advance(end, changed)
	locks := slices.Sorted(maps.Keys(planned.Streams))
	parts, failures := make([]part, len(locks)), make([]error, len(locks))
	var writers sync.WaitGroup
	for i, lock := range locks {
		if s := planned.Streams[lock]; s.HasGap {
			failures[i] = catalog.ErrChangesTrimmed
		} else if s.Through < end.Piece {
			writers.Go(func() { parts[i], failures[i] = b.storeChanges(ctx, lock, s, end.Piece) })
		}
	}
	writers.Wait()
	err = b.updateManifest(ctx, func(m *manifest) error {
		if m.Checkpoint != begin {
			return errOvertaken
		}
		m.advance(end, changed)
		for i, lock := range locks {
			switch s := m.Streams[lock]; {
			case s == nil || s.Through != planned.Streams[lock].Through:
				return errOvertaken
			case failures[i] == nil && s.Through < end.Piece:
				s.addChanges(parts[i])
			case errors.Is(failures[i], catalog.ErrChangesTrimmed) || errors.Is(failures[i], catalog.ErrCorruptRow):
				s.HasGap = true
			}
		}
		return nil
	})
	for i, lock := range locks {
		if err == nil && failures[i] != nil {
			err = fmt.Errorf("storing the changes of %s: %w", describeBuckets(lock), failures[i])
		}
	}
	return err
}

// changedLocks returns the region locks that may have changes after the manifest's checkpoint.
func (b *Manager) changedLocks(ctx context.Context, m manifest) ([]placement.RegionLock, error) {
	locks, err := b.Catalog.ChangedLocks(ctx, m.Checkpoint.Piece)
	if !errors.Is(err, catalog.ErrChangesTrimmed) {
		return locks, err
	}
	usage, err := b.Catalog.Usage(ctx)
	for _, rule := range usage.Rules {
		locks = append(locks, rule.Lock)
	}
	return slices.AppendSeq(append(locks, ""), maps.Keys(m.Streams)), err
}

// addChanges adds a part in place of those that were merged into it.
func (s *stream) addChanges(p part) {
	if s.Through = p.Through; p.Size > 0 {
		s.Parts = slices.DeleteFunc(s.Parts, func(old part) bool { return !old.IsDump && old.Through > p.After })
		s.insert(p)
	}
}

// storeChanges stores the changes that a stream lacks. It merges them with the last parts, like the digits of a binary
// counter. So there are few parts, and each change is sent only a few times. The merged part must not be weaker than
// any that it replaces.
func (b *Manager) storeChanges(
	ctx context.Context, lock placement.RegionLock, s *stream, through int64,
) (part, error) {
	store := func(after int64, shipments int, classes []placement.StorageClass) (part, error) {
		w := b.newPartWriter(lock, classes)
		w.part.After, w.part.Through, w.part.Shipments = after, through, shipments
		return w.finish(ctx, b.Catalog.ReadChanges(ctx, lock, after, through, func(images []byte) error {
			return w.write(ctx, images)
		}))
	}
	stores, generation := storeView(b.Blobs.Backends()), s.currentGeneration()
	best, after, shipments, size := stores.bestWeakness(lock), s.Through, 1, int64(0)
	for _, p := range slices.Backward(generation[1:]) {
		if size += p.Size; p.Shipments == 0 || p.Shipments > shipments || size > maxMergedSize ||
			p.After < generation[0].Through || stores.weakness(p) < best {
			break
		}
		after, shipments = p.After, shipments+p.Shipments
	}
	if shipments > 1 && best < len(classesByStrength) {
		if merged, err := store(after, shipments, classesByStrength[best:best+1]); err == nil {
			return merged, nil
		}
		best = storeView(b.Blobs.Backends()).bestWeakness(lock)
	}
	return store(s.Through, 1, classesByStrength[best:])
}

// needsDump reports whether a new generation should begin, and could.
func (m manifest) needsDump(stores storeView) bool {
	for lock, s := range m.Streams {
		best, generation := stores.bestWeakness(lock), s.currentGeneration()
		var changeBytes int64
		isDue := s.HasGap || time.Since(generation[0].Created) > dumpInterval || len(generation) > maxChangeParts
		for _, p := range generation {
			changeBytes += p.Size
			isDue = isDue || stores.weakness(p) > best ||
				p.usesBackend(func(name string) bool { return !stores[name].AcceptsCopies })
		}
		changeBytes -= generation[0].Size
		if (isDue || changeBytes > max(generation[0].Size, minChangeBytesForDump)) && best < len(classesByStrength) {
			return true
		}
	}
	return false
}

// dump begins a new generation in each stream whose stores answer. Changes are shipped meanwhile.
func (b *Manager) dump(ctx context.Context) error {
	b.dumpMu.Lock()
	defer b.dumpMu.Unlock()
	began := wholeSecondNow()
	writers := map[placement.RegionLock]*partWriter{}
	end, err := b.Catalog.Dump(ctx, func(lock placement.RegionLock, images []byte) error {
		if writers[lock] == nil {
			writers[lock] = b.newPartWriter(lock, classesByStrength[storeView(b.Blobs.Backends()).bestWeakness(lock):])
		}
		_ = writers[lock].write(ctx, images) // finish returns the error
		return nil
	})
	dumps, failures := map[placement.RegionLock]part{}, map[placement.RegionLock]error{}
	for lock, w := range writers {
		dumps[lock], failures[lock] = w.finish(ctx, err)
	}
	if err != nil {
		return err
	}
	shipErr := b.ship(ctx) // so that the manifest's checkpoint covers the dump
	var trimThrough int64
	if err := b.updateManifest(ctx, func(m *manifest) error {
		if trimThrough = end.Piece; m.Checkpoint.Piece < end.Piece {
			return errors.Join(errors.New("the catalog's backup has not reached the dump"), shipErr)
		}
		for lock, s := range m.Streams {
			p := dumps[lock]
			if p.IsDump, p.Through, p.Created = true, end.Piece, began; failures[lock] == nil &&
				s.currentGeneration()[0].Through <= end.Piece {
				s.addDump(p, b.Blobs.Backends())
			}
			trimThrough = min(trimThrough, s.Through, s.currentGeneration()[0].Through)
			if s.Through == m.Checkpoint.Piece &&
				!slices.ContainsFunc(s.Parts, func(p part) bool { return p.Size > 0 }) {
				delete(m.Streams, lock)
			}
		}
		return nil
	}); err != nil {
		return err
	}
	for lock, err := range failures {
		if err != nil {
			return fmt.Errorf("storing the dump of %s: %w", describeBuckets(lock), err)
		}
	}
	return b.Catalog.TrimChanges(ctx, trimThrough)
}

func describeBuckets(lock placement.RegionLock) string {
	if lock == "" {
		return "the buckets without a region lock"
	}
	return "the buckets with the region lock " + string(lock)
}
