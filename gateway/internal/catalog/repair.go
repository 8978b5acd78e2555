package catalog

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/gateway/internal/sqldb"
)

// A blob needs a repair if its state says so, or if its stores do: see Usage.NeedsRepair. Both follow from the rows
// themselves, so nothing can be forgotten between a table and a queue.

// The pause between two attempts to repair a blob grows by repairBackoffStep each time, up to maxRepairBackoff.
const (
	repairBackoffStep = 10 * time.Second
	maxRepairBackoff  = 10 * time.Minute
)

// commitBlobChange stores what edit makes of a blob, unless its copies are no longer those of from. Error:
// ErrBlobChanged.
func (c *Catalog) commitBlobChange(ctx context.Context, from Blob, edit func(*blobRow, BackendMap) error) error {
	return c.commit(ctx, func(tx *transaction) error {
		var backends []*backendRow
		var found []*blobRow
		if err := tx.read(c.dialect.SharedLockStatement(backendsLockID), selectRows(c, &backends, nil, ""),
			c.selectBlob(&found, from.ID, c.dialect.ForUpdateClause)); err != nil || len(found) == 0 ||
			!slices.Equal(found[0].Copies, from.Copies) {
			return cmp.Or(err, ErrBlobChanged)
		}
		before, after := *found[0], found[0]
		if err := edit(after, newBackendMap(backends)); err != nil {
			return err
		}
		// A repair that fails in the same way again keeps its backoff.
		if after.State == BlobIntact || after.State != before.State || !slices.Equal(after.Copies, before.Copies) {
			tx.put(after)
			tx.counterDeltas.add(&before, -1)
			tx.counterDeltas.add(after, 1)
		}
		return nil
	})
}

// MarkForRepair notes that a copy of a blob may be missing or altered.
func (c *Catalog) MarkForRepair(ctx context.Context, b Blob) error {
	if b.State == BlobDamaged || b.State == BlobLost {
		return nil
	}
	if err := c.SetBlobState(ctx, b, BlobDamaged); err != ErrBlobChanged {
		return err
	}
	return nil // a repair was faster
}

// SetBlobState records the result of a repair that has made no copy. Error: ErrBlobChanged.
func (c *Catalog) SetBlobState(ctx context.Context, b Blob, state BlobState) error {
	return c.commitBlobChange(ctx, b, func(r *blobRow, _ BackendMap) error {
		r.State = state
		return nil
	})
}

// ReplaceCopies replaces the copies of a blob. Its repair ends if all copies were verified, and meet its rule.
// Errors: ErrBlobChanged, ErrTooFewCopies.
func (c *Catalog) ReplaceCopies(ctx context.Context, from Blob, copies []Copy, areVerified bool) error {
	return c.commitBlobChange(ctx, from, func(r *blobRow, stores BackendMap) error {
		r.Copies = copies
		switch places, err := stores.locateCopies(r.blob(), from.Copies); {
		case err != nil || len(places) == 0:
			return ErrTooFewCopies
		case !areVerified && r.State != BlobIntact && r.State != BlobIncomplete:
			r.State = BlobDamaged
		case !r.rule().WithProvidersRelaxedFor(stores.ActiveLocations()).IsSatisfiedBy(places):
			r.State = BlobIncomplete
		default:
			r.State = BlobIntact
		}
		return nil
	})
}

// LeaseBlobsForRepair returns blobs that need a repair. They are not returned again for a while, at any gateway.
func (c *Catalog) LeaseBlobsForRepair(ctx context.Context, limit int) (claimed []Blob, err error) {
	u, err := c.Usage(ctx)
	if err != nil {
		return nil, err
	}
	var rows []*blobRow
	now := time.Now().UnixMilli()
	// Half of the limit at most, so that blobs whose repair keeps failing do not hold up a drain.
	err = c.db.Query(ctx, selectRows(c, &rows, nil, "WHERE due <= $1 ORDER BY due LIMIT $2", now, limit/2))
	for _, p := range u.Placements {
		if err == nil && len(rows) < limit && p.State == BlobIntact && u.NeedsRepair(p) {
			err = c.db.Query(ctx, selectRows(c, &rows, nil, "WHERE placement = $1 AND due IS NULL LIMIT $2",
				hash64(p.counterLabel()), limit-len(rows)))
		}
	}
	if err != nil || len(rows) == 0 {
		return nil, err
	}
	blobs := convertAll(rows, (*blobRow).blob)
	slices.SortFunc(blobs, func(a, b Blob) int { return compareBlobIDs(a.ID, b.ID) })
	err = c.write(ctx, convertAll(blobs, func(b Blob) sqldb.Statement {
		claim := sqldb.NewStatement(`UPDATE blob SET due = $1 + (attempts + 1) * $2,
			attempts = attempts + CASE WHEN attempts + 1 < $3 THEN 1 ELSE 0 END
			WHERE id = $4 AND (due IS NULL OR due <= $1) RETURNING 1`,
			now, repairBackoffStep.Milliseconds(), int64(maxRepairBackoff/repairBackoffStep), b.ID[:])
		claim.OnRow = func(sqldb.RowScanner) error { claimed = append(claimed, b); return nil }
		return claim
	})...)
	if err != nil {
		return nil, err
	}
	return claimed, nil
}

// CountFailingRepairs returns the number of blobs whose repair has failed several times.
func (c *Catalog) CountFailingRepairs(ctx context.Context) (n int64, err error) {
	err = c.db.Query(ctx,
		sqldb.NewStatement("SELECT count(*) FROM blob WHERE due IS NOT NULL AND attempts > 2").ScanInto(&n))
	return n, err
}

// BlobScanProgress is how far a repeated pass over all blobs has come.
type BlobScanProgress struct {
	LastBlob BlobID    // last one that the current pass has checked
	Started  time.Time // beginning of the current or the last pass; zero before the first
	Finished time.Time // end of the last complete pass; zero if there was none
}

// BlobScanProgress returns the progress of the pass with a name.
func (c *Catalog) BlobScanProgress(ctx context.Context, name string) (p BlobScanProgress, err error) {
	var last []byte
	var started, finished int64
	err = c.db.Query(ctx,
		sqldb.NewStatement("SELECT last_blob, started, finished FROM scan WHERE name = $1", name).ScanInto(&last,
			&started,
			&finished))
	if copy(p.LastBlob[:], last); started > 0 {
		p.Started = time.UnixMilli(started)
	}
	if finished > 0 {
		p.Finished = time.UnixMilli(finished)
	}
	return p, err
}

// SaveBlobScanProgress stores the progress of the pass with a name.
func (c *Catalog) SaveBlobScanProgress(ctx context.Context, name string, p BlobScanProgress) error {
	return c.write(ctx, sqldb.NewStatement(`INSERT INTO scan VALUES ($1, $2, $3, $4)
		ON CONFLICT (name) DO UPDATE SET last_blob = $2, started = $3, finished = $4`,
		name, p.LastBlob[:], p.Started.UnixMilli(), p.Finished.UnixMilli()))
}

// FindUnreadableVersions reports for each version whether one of its blobs does not exist, or is lost.
func (c *Catalog) FindUnreadableVersions(
	ctx context.Context, versions []ObjectWithBucketID, isLost func(Blob) bool,
) ([]bool, error) {
	var ids []BlobID
	for _, v := range versions {
		ids = append(ids, BlobIDsOf(v.Segments)...)
	}
	blobs, err := c.Blobs(ctx, ids)
	isReadable := map[BlobID]bool{}
	for _, b := range blobs {
		isReadable[b.ID] = !isLost(b)
	}
	return convertAll(versions, func(v ObjectWithBucketID) bool {
		return slices.ContainsFunc(v.Segments, func(s Segment) bool { return !isReadable[s.Blob] })
	}), err
}
