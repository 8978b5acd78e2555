package catalogbackup

import (
	"context"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

// Restore fills an empty catalogue from the backup, and ends the gateways of the previous catalogue.
// It leaves out the buckets with the abandoned locks. After an error it can be repeated.
func (b *Backup) Restore(ctx context.Context, abandoned []placement.Lock) error {
	h, err := readHead(ctx, b.Heads)
	if err != nil {
		return err
	}
	load := func(apply func(catalog.Statement) error) error {
		for i, p := range h.Pieces {
			if err := p.read(ctx, b.Stores, abandoned, apply); err != nil {
				return fmt.Errorf("restoring piece %d of the catalogue's backup: %w", i+1, err)
			}
		}
		return nil
	}
	// A backup that cannot be read must not end a catalogue that may still be good.
	if err := load(func(catalog.Statement) error { return nil }); err != nil {
		return fmt.Errorf("%w; nothing was changed; bring one of these stores back, or see docs/gateway.md if they are all lost", err)
	}
	for taken := false; !taken; taken = err == nil {
		if h, err = readHead(ctx, b.Heads); err == nil {
			h.Catalogue = b.Catalogue.ID()
			if len(abandoned) > 0 && len(h.Pieces) > 0 {
				h.Pieces[0].Made = time.Now().Add(-dumpEvery) // so that a dump without them follows
			}
			err = h.write(ctx, b.Heads)
		}
		if err != nil && secret.CodeOf(err) != secret.CodeConflict {
			return err
		}
	}
	if err := b.Catalogue.Restore(ctx, h.last().Number, load); err != nil {
		return err
	}
	for _, lock := range h.last().missing() {
		b.Log.Warn("some buckets are restored to the time before their stores failed", "region_lock", lock)
	}
	return b.Open(ctx)
}
