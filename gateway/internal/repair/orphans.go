package repair

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
)

// maxTrackedOrphans bounds the memory of an orphanTracker, and so the number of deletions in a day.
const maxTrackedOrphans = 200_000

// orphanTracker remembers when copies were first found that the catalog does not name. They stay for a day from then.
// So a database that drops a row does not at once destroy what a restore could still bring back.
type orphanTracker struct {
	mu              sync.Mutex // guards the next fields
	firstSeenByCopy map[storedCopy]time.Time
	lastPrunedAt    time.Time
}

type storedCopy struct {
	backendName string
	objectName  blob.CopyObjectName
}

// trackAndReturnOlder notes the orphans of a store, and returns those that it had noted before a time.
func (t *orphanTracker) trackAndReturnOlder(
	store string, orphans map[blob.CopyObjectName]int64, before, now time.Time,
) (old []blob.CopyObjectName) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.firstSeenByCopy == nil {
		t.firstSeenByCopy = map[storedCopy]time.Time{}
	}
	if now.Sub(t.lastPrunedAt) > time.Hour { // these are deleted by now, or were uploads in flight
		maps.DeleteFunc(t.firstSeenByCopy, func(_ storedCopy, seen time.Time) bool { return now.Sub(seen) > 3*day })
		t.lastPrunedAt = now
	}
	for name := range orphans {
		switch seen, ok := t.firstSeenByCopy[storedCopy{store, name}]; {
		case ok && seen.Before(before):
			old = append(old, name)
		case !ok && len(t.firstSeenByCopy) < maxTrackedOrphans:
			t.firstSeenByCopy[storedCopy{store, name}] = now
		}
	}
	return old
}

// deleteOrphans deletes those of some unneeded copies that were made for this catalog before a time.
func (w *Worker) deleteOrphans(
	ctx context.Context, store blob.Backend, unneeded []blob.CopyObjectName, before time.Time,
) error {
	unneeded = slices.DeleteFunc(unneeded, func(name blob.CopyObjectName) bool {
		return name.Tag.OriginCatalog != w.Catalog.CopyTagOrigin() || !name.Tag.Time().Before(before)
	})
	// A store that is drained keeps its copies, because an earlier manifest of the backup names them.
	if len(unneeded) == 0 || !store.AcceptsCopies {
		return nil
	}
	if err := w.CatalogBackup.Save(ctx); err != nil {
		w.Log.Warn("unneeded copies stay until the catalog's backup has caught up", "store", store.Name, "error", err)
		return ctx.Err()
	}
	for _, name := range unneeded {
		// A failure shows in the store's health, and must not end the checks of other stores.
		if w.Blobs.Backends()[store.Name] != store || store.Delete(ctx, name.String()) != nil {
			break
		}
	}
	return ctx.Err()
}

// DeleteObsoleteBackups deletes the parts of the catalog's backup that no manifest of the last day names.
func (w *Worker) DeleteObsoleteBackups(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, day/2) // a store could list names without end
	defer cancel()
	before := w.CatalogBackup.PartRetentionCutoff()
	var stores errgroup.Group
	for _, store := range w.Blobs.Backends() {
		stores.Go(func() error {
			for marker := ""; store.AcceptsCopies; {
				entries, err := store.List(ctx, string(blob.BackupsFolder)+"/", marker)
				if err != nil || len(entries) == 0 {
					return err
				}
				var names []blob.CopyObjectName
				for _, e := range entries {
					marker = max(marker, e.Name)
					if name, ok := blob.ParseCopyObjectName(e.Name); ok && name.Folder == blob.BackupsFolder {
						names = append(names, name)
					}
				}
				if err := w.deleteOrphans(ctx, store, names, before); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return stores.Wait()
}
