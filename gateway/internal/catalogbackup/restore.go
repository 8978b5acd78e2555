package catalogbackup

import (
	"context"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

// Restore fills an empty catalog from the backup, and ends the gateways of the previous catalog.
// It leaves out the buckets with the abandoned locks. After an error it can be repeated.
func (b *Manager) Restore(ctx context.Context, abandoned []placement.RegionLock) error {
	h, err := readManifest(ctx, b.Manifests)
	if err != nil {
		return err
	}
	load := func(apply func(catalog.Statement) error) error {
		for i, p := range h.Parts {
			if err := p.readStatements(ctx, b.Blobs, abandoned, apply); err != nil {
				return fmt.Errorf("restoring part %d of the catalog's backup: %w", i+1, err)
			}
		}
		return nil
	}
	// A backup that cannot be read must not end a catalog that may still be good.
	if err := load(func(catalog.Statement) error { return nil }); err != nil {
		return fmt.Errorf(
			"%w; nothing was changed; bring one of these stores back, or see docs/gateway.md if they are all lost", err)
	}
	for taken := false; !taken; taken = err == nil {
		if h, err = readManifest(ctx, b.Manifests); err == nil {
			h.Catalog = b.Catalog.ID()
			if len(abandoned) > 0 && len(h.Parts) > 0 {
				h.Parts[0].Created = time.Now().Add(-fullDumpInterval) // so that a dump without them follows
			}
			err = h.write(ctx, b.Manifests)
		}
		if err != nil && secret.CodeOf(err) != secret.CodeConflict {
			return err
		}
	}
	if err := b.Catalog.Restore(ctx, h.lastPart().Number, load); err != nil {
		return err
	}
	for _, lock := range h.lastPart().missingRegionLocks() {
		b.Log.Warn("some buckets were restored only up to the time when the S3 backend stores with their catalog "+
			"backup failed", "region_lock", lock)
	}
	return b.Open(ctx)
}
