package catalogbackup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

// fullPartSize is the size from which a part is not joined with others any more.
const fullPartSize = 4 << 20

// Save returns nil once the backup has all changes from before the call. So it also proves that this
// catalog is the current one. Errors: ErrCatalogReplaced, ErrCatalogStale.
func (b *Manager) Save(ctx context.Context) error {
	last, err := b.Catalog.LastChangeNumber(ctx)
	for err == nil || secret.CodeOf(err) == secret.CodeConflict {
		var h manifest
		if h, err = b.verifyManifest(ctx); err != nil {
			return err
		}
		switch missing := h.lastPart().missingRegionLocks(); {
		case h.lastPart().Number < last:
			if err = b.appendChanges(ctx, h); errors.Is(err, catalog.ErrChangesTrimmed) {
				err = b.writeFullDump(ctx)
			}
		case len(missing) > 0:
			return fmt.Errorf(
				"no S3 backend store accepts the catalog backup of %s; that part of the catalog is not backed up",
				describeLockedBuckets(missing[0]))
		default:
			return nil
		}
	}
	return err
}

// appendChanges adds one part with changes. A lock whose stores all fail is left out, so that it does not hold
// up the others.
func (b *Manager) appendChanges(ctx context.Context, h manifest) error {
	if len(h.Parts) == 0 {
		return catalog.ErrChangesTrimmed
	}
	statements, end, err := b.Catalog.ChangesAfter(ctx, h.lastPart().Number, fullPartSize)
	if err != nil {
		return err
	}
	without := h.lastPart().missingRegionLocks()
	shorter, changes := b.mergeSmallParts(ctx, h, statements, end)
	for err = b.appendPart(ctx, shorter, without, changes); ; err = b.appendPart(ctx, h, without,
		sliceProducer(statements, end)) {
		failed, ok := errors.AsType[residencyWriteError](err)
		if !ok || failed.regionLock == "" || ctx.Err() != nil {
			return err
		}
		if slices.ContainsFunc(statements, func(s catalog.Statement) bool {
			return s.RegionLock == failed.regionLock
		}) {
			without = append(without, failed.regionLock)
		}
	}
}

// mergeSmallParts takes the last parts off a manifest, as long as they are not larger than what follows them. It
// returns their changes with the new ones. So there are few parts, and each change is sent only a few times.
func (b *Manager) mergeSmallParts(
	ctx context.Context, h manifest, statements []catalog.Statement, end catalog.Checkpoint,
) (manifest, statementProducer) {
	keep := len(h.Parts)
	for count := len(statements); keep > 1; keep-- {
		p := h.Parts[keep-1]
		if p.Statements > count || p.Size >= fullPartSize ||
			len(p.missingRegionLocks()) != len(h.lastPart().missingRegionLocks()) {
			break
		}
		count += p.Statements
	}
	if keep < len(h.Parts) {
		joined, further, err := b.Catalog.ChangesAfter(ctx, h.Parts[keep-1].Number, 4*fullPartSize)
		if err == nil && further.Number >= end.Number {
			h.Parts, statements, end = h.Parts[:keep], joined, further
		}
	}
	return h, sliceProducer(statements, end)
}

func sliceProducer(statements []catalog.Statement, end catalog.Checkpoint) statementProducer {
	return func(emit func(catalog.Statement) error) (catalog.Checkpoint, error) {
		for _, s := range statements {
			if err := emit(s); err != nil {
				return end, err
			}
		}
		return end, nil
	}
}

// appendPart stores a part with changes, and appends it to the manifest.
func (b *Manager) appendPart(
	ctx context.Context, h manifest, skippedLocks []placement.RegionLock, changes statementProducer,
) error {
	p, err := writePart(ctx, b.Blobs, b.TempDir, false, skippedLocks, changes)
	if err != nil {
		return err
	}
	h.Parts = append(slices.Clip(h.Parts), p)
	return h.write(ctx, b.Manifests)
}

// writeFullDump replaces all parts by one.
func (b *Manager) writeFullDump(ctx context.Context) error {
	p, err := writePart(ctx, b.Blobs, b.TempDir, true,
		nil, func(emit func(catalog.Statement) error) (catalog.Checkpoint, error) {
			return b.Catalog.Dump(ctx, emit)
		})
	for next := (manifest{Catalog: b.Catalog.ID(), Parts: []backupPart{p}}); err == nil ||
		secret.CodeOf(err) == secret.CodeConflict; {
		var current manifest
		if current, err = b.verifyManifest(ctx); err != nil {
			return err
		}
		// Changes may have been saved meanwhile, and the backup must not lose them.
		if err := b.appendPartsThrough(ctx, &next, current.lastPart().Number); err != nil {
			return err
		}
		next.version = current.version
		if err = next.write(ctx, b.Manifests); err == nil {
			return b.Catalog.TrimChanges(ctx, p.Number)
		}
	}
	return err
}

// appendPartsThrough adds parts to a manifest that is not written yet, until it has the change with a number.
func (b *Manager) appendPartsThrough(ctx context.Context, h *manifest, changeNumber int64) error {
	for h.lastPart().Number < changeNumber {
		statements, end, err := b.Catalog.ChangesAfter(ctx, h.lastPart().Number, fullPartSize)
		if err != nil {
			return err
		}
		p, err := writePart(ctx, b.Blobs, b.TempDir, false, nil, sliceProducer(statements, end))
		if err != nil {
			return err
		}
		h.Parts = append(h.Parts, p)
	}
	return nil
}
