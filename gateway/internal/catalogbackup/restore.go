package catalogbackup

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
	"github.com/spike-ha/spike-ha/secret"
)

// RestoreReport says what a backup holds.
type RestoreReport struct {
	catalog.LoadResult
	Losses []string // what is missing, as sentences for an operator
}

// RestoreFunc is Manager.Restore or Manager.RestoreForRehearsal.
type RestoreFunc func(ctx context.Context, abandoned []placement.RegionLock) (RestoreReport, error)

// trimUnreadableParts cuts a stream down to what can be read: it drops the parts from the first unreadable change on,
// and the newest dumps as far as they are unreadable. It returns the first part that was lost, or nil.
func (b *Manager) trimUnreadableParts(ctx context.Context, s *regionBackupChain) (lost *backupPart) {
	isReadable := func(p backupPart) bool {
		return p.File.read(ctx, b.Blobs, func(r io.Reader) error {
			_, err := io.Copy(io.Discard, r)
			return err
		}) == nil
	}
	start := s.lastDumpBefore(len(s.Parts))
	for ; !isReadable(s.Parts[start]); start = s.lastDumpBefore(start) {
		if start == 0 {
			lost, s.Parts = &s.Parts[0], nil
			return lost
		}
	}
	kept := slices.Clone(s.Parts[:start+1])
	for _, p := range s.Parts[start+1:] {
		if p.IsDump && !p.FollowsLostChanges && p.ThroughChangeBatch <= s.LastChangeBatch { // the changes lead past it
			continue
		}
		if p.IsDump || !isReadable(p) {
			lost = &p
			break
		}
		kept = append(kept, p)
	}
	s.Parts = kept
	return lost
}

// loadReadableParts fills a catalog with as much of the backup as can be read, and cuts the manifest down to that.
func (b *Manager) loadReadableParts(
	ctx context.Context, m *manifest, into *catalog.Catalog, abandoned []placement.RegionLock,
) (report RestoreReport, err error) {
	for _, lock := range slices.Sorted(maps.Keys(m.ChainsByRegionLock)) {
		s := m.ChainsByRegionLock[lock]
		if slices.Contains(abandoned, lock) {
			report.Losses = append(report.Losses, describeRegionLockScope(lock)+" were abandoned")
			delete(m.ChainsByRegionLock, lock)
			continue
		}
		lost, reason := b.trimUnreadableParts(ctx, s), "no store accepted them"
		if lost != nil {
			reason = fmt.Sprint("their backup cannot be read from the stores ", lost.BackendSets)
		}
		switch {
		case ctx.Err() != nil:
			return report, ctx.Err()
		case lost != nil && !slices.ContainsFunc(s.Parts, func(p backupPart) bool { return p.Size > 0 }):
			return report, fmt.Errorf("%s cannot be restored, because %s; bring one of these stores back, and "+
				"check that its secret and the secret namespace are unchanged; see --abandon only if they are all lost",
				describeRegionLockScope(lock), reason)
		case lost != nil || s.LastChangeBatch < m.Checkpoint.ChangeBatch:
			report.Losses = append(report.Losses, fmt.Sprintf("%s lack their changes after %s, because %s",
				describeRegionLockScope(lock), s.Parts[len(s.Parts)-1].Created.Format(time.RFC3339), reason))
		}
	}
	report.LoadResult, err = into.Load(ctx, func(apply func(io.Reader) error) error {
		for lock, s := range m.ChainsByRegionLock {
			for _, p := range s.partsSinceLastDump() {
				if err := p.File.read(ctx, b.Blobs, apply); err != nil {
					return fmt.Errorf("loading the backup of %s: %w", describeRegionLockScope(lock), err)
				}
			}
		}
		return nil
	})
	for _, name := range report.RenamedBuckets {
		report.Losses = append(report.Losses, "a bucket whose name a later one has taken is now "+name)
	}
	if report.BrokenObjects > 0 {
		report.Losses = append(report.Losses, fmt.Sprintf(
			"%d objects or archived audit files lack rows that were abandoned, lost or dropped; "+
				"to list them, run: spikectl object store verify",
			report.BrokenObjects))
	}
	return report, err
}

// RestoreForRehearsal fills the empty catalog from the backup. It writes neither to the manifest nor to a store.
func (b *Manager) RestoreForRehearsal(ctx context.Context, abandoned []placement.RegionLock) (RestoreReport, error) {
	m, err := b.readExistingManifest(ctx)
	if err != nil {
		return RestoreReport{}, err
	}
	return b.loadReadableParts(ctx, &m, b.Catalog, abandoned)
}

func (b *Manager) readExistingManifest(ctx context.Context) (manifest, error) {
	m, err := readManifest(ctx, b.Manifests)
	if err == nil && m.version == 0 {
		err = ErrManifestMissing
	}
	return m, err
}

// Restore fills the empty catalog from the backup, and makes it the current one. It leaves out the buckets with the
// abandoned locks. It loads and checks first, and changes nothing else while a gateway runs. It can be repeated.
func (b *Manager) Restore(ctx context.Context, abandoned []placement.RegionLock) (report RestoreReport, err error) {
	m, err := b.readExistingManifest(ctx)
	if err != nil {
		return report, err
	}
	if report, err = b.loadReadableParts(ctx, &m, b.Catalog, abandoned); err != nil {
		return report, fmt.Errorf("%w; nothing was changed", err)
	}
	m.Checkpoint = catalog.OutboxCheckpoint{ChangeBatch: m.Checkpoint.ChangeBatch + 1, Nonce: rand.Text()}
	for _, s := range m.ChainsByRegionLock {
		s.LastChangeBatch, s.HasLostChanges = m.Checkpoint.ChangeBatch, false
		for i := range s.Parts {
			s.Parts[i].MergedPartCount = 0 // the new outbox does not have their changes
		}
	}
	if err := b.takeOverManifest(ctx, m); err != nil {
		return report, err
	}
	if err := b.Catalog.ResetOutboxTo(ctx, m.Checkpoint); err != nil {
		return report, err
	}
	return report, b.Open(ctx)
}

// AdoptCatalog makes an intact catalog the current one again, and backs it up. The changes that only the backup has are
// lost. It changes nothing while a gateway runs. It can be repeated.
func (b *Manager) AdoptCatalog(ctx context.Context) error {
	m, err := readManifest(ctx, b.Manifests)
	if err != nil && !errors.Is(err, errBadManifest) {
		return err
	}
	needed, err := b.Catalog.BatchCoveringAllChanges(ctx)
	switch {
	case err != nil:
		return err
	case needed == 0 && m.version > 0:
		return ErrCatalogEmpty
	case m.ChainsByRegionLock == nil:
		version := m.version
		m = newManifest("")
		m.version = version
	}
	// A piece that no other catalog has sets this one apart from its copies.
	next := catalog.OutboxCheckpoint{ChangeBatch: max(needed, m.Checkpoint.ChangeBatch) + 1, Nonce: rand.Text()}
	usage, err := b.Catalog.Usage(ctx)
	if err != nil {
		return err
	}
	locks := slices.AppendSeq([]placement.RegionLock{""}, maps.Keys(m.ChainsByRegionLock))
	for _, rule := range usage.PlacementRules {
		locks = append(locks, rule.RegionLock)
	}
	m.advanceCheckpoint(next, locks)
	if err := b.takeOverManifest(ctx, m); err != nil {
		return err
	}
	if err := b.Catalog.ResetOutboxTo(ctx, next); err != nil {
		return err
	}
	return b.Save(ctx)
}

// takeOverManifest writes a manifest that names this catalog, unless a gateway of another one lives.
func (b *Manager) takeOverManifest(ctx context.Context, m manifest) error {
	if err := b.RequireNoRunningGateway(ctx); err != nil {
		return err
	}
	if m.textAsRead != "" {
		if err := b.Manifests.KeepReplacedManifest(ctx, m.textAsRead); err != nil {
			return err
		}
	}
	m.CatalogID = b.Catalog.ID()
	err := m.write(ctx, b.Manifests)
	if secret.CodeOf(err) == secret.CodeConflict {
		return errors.New("a gateway has changed the catalog's backup meanwhile; nothing was changed; " +
			"make sure that all gateways are stopped, and try again")
	}
	return err
}
