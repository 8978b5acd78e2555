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
	// unusedBlobRetention is how long unused blobs stay. Reads in flight still find them, and so does a catalog that
	// is restored with an older manifest. It is well above catalog.MaxUncommittedCopyAge.
	unusedBlobRetention = day
	// sweepTimeout is the longest time for one store, which could list names without end.
	sweepTimeout = 12 * time.Hour
)

// DeleteUnusedBlobs deletes the blobs that nothing has used for a day.
func (w *Worker) DeleteUnusedBlobs(ctx context.Context, now time.Time) error {
	for {
		unused, err := w.Catalog.RemoveUnusedBlobs(ctx, now.Add(-unusedBlobRetention), 200)
		if err != nil || len(unused) == 0 {
			return err
		}
		if err := w.Backup.Save(ctx); err != nil {
			return err
		}
		var deletions errgroup.Group
		deletions.SetLimit(repairBatchSize)
		for _, b := range unused {
			deletions.Go(func() error {
				if ctx.Err() == nil {
					w.Blobs.Delete(blob.ObjectsFolder, b)
				}
				return ctx.Err()
			})
		}
		if err := deletions.Wait(); err != nil {
			return err
		}
	}
}

// DeleteOrphanedCopies deletes the copies that crashes, repairs and earlier backups have left in the stores.
func (w *Worker) DeleteOrphanedCopies(ctx context.Context, now time.Time) error {
	ctx, cancel := context.WithTimeout(ctx, sweepTimeout)
	defer cancel()
	var sweeps errgroup.Group
	for _, m := range w.Blobs.Backends() {
		sweeps.Go(func() error {
			err := errors.Join(w.deleteOrphansInFolder(ctx, m, blob.BackupsFolder, w.Backup.ObsoleteBefore()),
				w.deleteOrphansInFolder(ctx, m, blob.ObjectsFolder, now.Add(-unusedBlobRetention)))
			if err != nil {
				return fmt.Errorf("store %s: %w", m.Name, err)
			}
			return nil
		})
	}
	return sweeps.Wait()
}

// deleteOrphansInFolder deletes the stray copies in one folder of a store that were made before a time.
func (w *Worker) deleteOrphansInFolder(
	ctx context.Context, m blob.Backend, folder blob.Folder, before time.Time,
) error {
	prefix := w.Blobs.CopyNamePrefix(folder)
	// A store that is drained keeps its copies, because an earlier manifest of the backup names them.
	for after := prefix; m.AcceptsCopies && w.Blobs.Backends()[m.Name] == m; {
		names, err := m.List(ctx, prefix, after)
		if err != nil || len(names) == 0 {
			return err
		}
		after = slices.Max(names)
		stray, err := w.findOrphans(ctx, names, prefix, before)
		if err == nil && len(stray) > 0 {
			err = w.Backup.Save(ctx)
		}
		for _, name := range stray {
			if err == nil && w.Blobs.Backends()[m.Name] == m {
				err = m.Delete(ctx, name)
			}
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// findOrphans returns the names of old copies that the catalog does not have, in any store.
func (w *Worker) findOrphans(
	ctx context.Context, names []string, prefix string, before time.Time,
) (stray []string, err error) {
	for _, text := range names {
		name, ok := blob.ParseCopyName(text)
		if !ok || !strings.HasPrefix(text, prefix) || !name.Tag.Time().Before(before) {
			continue
		}
		b, err := w.Catalog.Blob(ctx, name.Blob)
		if err != nil && !errors.Is(err, catalog.ErrBlobChanged) {
			return nil, err
		}
		if !slices.ContainsFunc(b.Copies, func(c catalog.Copy) bool { return c.Tag == name.Tag }) {
			stray = append(stray, text)
		}
	}
	return stray, nil
}
