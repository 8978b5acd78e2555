package catalogbackup

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/gateway/internal/blob"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// CheckCopies looks for all copies of the current generation. With readAll it also hashes them. It records the damaged
// ones in the manifest, so that a dump follows, and returns their number by store. It also returns the stores that did
// not answer.
func (b *Manager) CheckCopies(
	ctx context.Context, readAll bool,
) (damagedCopies map[string]int64, unreachable map[string]bool, err error) {
	m, err := b.verifyManifest(ctx)
	if err != nil {
		return nil, nil, err
	}
	damagedCopies, unreachable = map[string]int64{}, map[string]bool{}
	damagedByPart := map[string][]string{} // stores, by the key of the part's file
	for _, s := range m.ChainsByRegionLock {
		for _, p := range s.partsSinceLastDump() {
			chain, _ := p.File.followIndirection(ctx, b.Blobs) // the check of an index that cannot be read shows why
			for _, f := range chain {
				for _, segment := range f.Segments {
					check, err := b.Blobs.CheckCopies(ctx, blob.BackupsFolder, segment.blob(), readAll)
					if err != nil {
						return nil, nil, err
					}
					for _, name := range check.BackendsWithDamage {
						damagedCopies[name]++
					}
					for _, name := range check.UnreachableBackends {
						unreachable[name] = true
					}
					damagedByPart[string(p.File.WrappingKey)] = append(damagedByPart[string(p.File.WrappingKey)],
						check.BackendsWithDamage...)
				}
			}
		}
	}
	return damagedCopies, unreachable, b.forgetDamagedCopies(ctx, damagedByPart)
}

// forgetDamagedCopies removes stores from the parts in the manifest. damagedByPart has them by the key of a part's
// file.
func (b *Manager) forgetDamagedCopies(ctx context.Context, damagedByPart map[string][]string) error {
	return b.updateManifest(ctx, func(m *manifest) error {
		for _, s := range m.ChainsByRegionLock {
			for _, p := range s.Parts {
				for i, names := range p.BackendSets {
					p.BackendSets[i] = slices.DeleteFunc(names, func(name string) bool {
						return slices.Contains(damagedByPart[string(p.File.WrappingKey)], name)
					})
				}
			}
		}
		return nil
	})
}

// RunRestoreDrill hashes all copies of the backup, restores it into a scratch file, and records the result in the
// manifest.
func (b *Manager) RunRestoreDrill(ctx context.Context) error {
	_, _, err := b.CheckCopies(ctx, true)
	if err == nil {
		err = b.restoreToScratch(ctx)
	}
	return errors.Join(err, b.updateManifest(ctx, func(m *manifest) error {
		if m.LastRestoreDrill, m.RestoreDrillError = wholeSecondNow(), ""; err != nil {
			m.RestoreDrillError = err.Error()
		}
		return nil
	}))
}

func (b *Manager) restoreToScratch(ctx context.Context) error {
	m, err := b.verifyManifest(ctx)
	if err != nil {
		return err
	}
	dir := filepath.Join(b.ScratchDir, "drill")
	if err := errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o700)); err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	scratch, err := catalog.OpenSQLite(ctx, filepath.Join(dir, "catalog.db"), &MemoryKeyWrapper{})
	if err != nil {
		return err
	}
	defer scratch.Close()
	report, err := b.loadReadableParts(ctx, &m, scratch, nil)
	if err == nil && len(report.Losses) > 0 {
		err = errors.New(strings.Join(report.Losses, "; "))
	}
	return err
}

// MemoryKeyWrapper keeps a catalog's key in memory only. So a scratch catalog is unreadable after its process.
type MemoryKeyWrapper struct{ key []byte }

// WrapKey implements catalog.KeyWrapper.
func (w *MemoryKeyWrapper) WrapKey(_ context.Context, key []byte) ([]byte, error) {
	w.key = bytes.Clone(key)
	return []byte("in memory"), nil
}

// UnwrapKey implements catalog.KeyWrapper.
func (w *MemoryKeyWrapper) UnwrapKey(context.Context, []byte) ([]byte, error) { return w.key, nil }
