package repair

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

const (
	// keep is how long unused blobs stay. Reads in flight still find them, and so does a catalogue that
	// is restored with an older head. It is well above catalog.MaxWrite.
	keep = day
	// sweepPatience is the longest time for one store, which could list names without end.
	sweepPatience = 12 * time.Hour
)

// Release deletes the blobs that nothing has used for a day.
func (w *Worker) Release(ctx context.Context, now time.Time) error {
	for {
		unused, err := w.Catalogue.Release(ctx, now.Add(-keep), 200)
		if err != nil || len(unused) == 0 {
			return err
		}
		if err := w.Backup.Save(ctx); err != nil {
			return err
		}
		var deletions errgroup.Group
		deletions.SetLimit(repairBatch)
		for _, b := range unused {
			deletions.Go(func() error {
				if ctx.Err() == nil {
					w.Stores.Delete(blob.Objects, b)
				}
				return ctx.Err()
			})
		}
		if err := deletions.Wait(); err != nil {
			return err
		}
	}
}

// Sweep deletes the copies that crashes, repairs and earlier backups have left in the stores.
func (w *Worker) Sweep(ctx context.Context, now time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, sweepPatience)
	defer cancel()
	var sweeps errgroup.Group
	for _, m := range w.Stores.Members() {
		sweeps.Go(func() error {
			err := errors.Join(w.sweep(ctx, m, blob.Backups, w.Backup.Obsolete()), w.sweep(ctx, m, blob.Objects, now.Add(-keep)))
			if err != nil {
				return fmt.Errorf("store %s: %w", m.Name, err)
			}
			return nil
		})
	}
	return sweeps.Wait()
}

// sweep deletes the stray copies in one folder of a store that were made before a time.
func (w *Worker) sweep(ctx context.Context, m blob.Member, folder blob.Folder, before time.Time) error {
	prefix := w.Stores.Prefix(folder)
	// A store that is drained keeps its copies, because an earlier head of the backup names them.
	for after := prefix; m.Active && w.Stores.Members()[m.Name] == m; {
		names, err := m.List(ctx, prefix, after)
		if err != nil || len(names) == 0 {
			return err
		}
		after = slices.Max(names)
		stray, err := w.findStray(ctx, names, prefix, before)
		if err == nil && len(stray) > 0 {
			err = w.Backup.Save(ctx)
		}
		for _, name := range stray {
			if err == nil && w.Stores.Members()[m.Name] == m {
				err = m.Delete(ctx, name)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// findStray returns the names of old copies that the catalogue does not have, in any store.
func (w *Worker) findStray(ctx context.Context, names []string, prefix string, before time.Time) (stray []string, err error) {
	for _, text := range names {
		name, ok := blob.ParseName(text)
		if !ok || !strings.HasPrefix(text, prefix) || !name.Tag.Time().Before(before) {
			continue
		}
		b, err := w.Catalogue.Blob(ctx, name.Blob)
		if err != nil && !errors.Is(err, catalog.ErrNoBlob) {
			return nil, err
		}
		if !slices.ContainsFunc(b.Copies, func(c catalog.Copy) bool { return c.Tag == name.Tag }) {
			stray = append(stray, text)
		}
	}
	return stray, nil
}
