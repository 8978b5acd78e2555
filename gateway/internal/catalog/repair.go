package catalog

import (
	"context"
	"slices"
	"time"
)

// A blob needs a repair if its column due is set, or if one of its stores is not active. Both follow
// from the rows themselves, so nothing can be forgotten between a table and a queue.

// The pause between two attempts to repair a blob grows by repairBackoffStep each time, up to maxRepairBackoff.
const (
	repairBackoffStep = 10 * time.Second
	maxRepairBackoff  = 10 * time.Minute
)

// MarkForRepair notes that a copy of a blob may be missing or altered.
func (c *Catalog) MarkForRepair(ctx context.Context, b Blob) error {
	return c.commitChange(ctx, func(tx *transaction) error {
		return tx.execLogged(b.Rule.Lock, "UPDATE blob SET due = $1 WHERE id = $2 AND due IS NULL",
			time.Now().UnixMilli(), b.ID[:])
	})
}

func (s querier) blobsNeedingRepair(limit int) ([]Blob, error) {
	u, err := s.queryUsage()
	if err != nil {
		return nil, err
	}
	// Half of the limit at most, so that blobs whose repair keeps failing do not hold up a drain.
	blobs, err := queryAll(s, scanBlob, selectBlobSQL+"WHERE b.due <= $1 ORDER BY b.due LIMIT $2",
		time.Now().UnixMilli(),
		limit/2)
	for _, p := range u.Placements {
		if err == nil && len(blobs) < limit && !u.Backends.AreActive(p.Backends) {
			var more []Blob
			more, err = queryAll(s, scanBlob, selectBlobSQL+"WHERE b.placement = $1 AND b.due IS NULL LIMIT $2", p.id,
				limit-len(blobs))
			blobs = append(blobs, more...)
		}
	}
	return blobs, err
}

// ClaimRepairs returns blobs that need a repair. They are not returned again for a while, at any gateway.
func (c *Catalog) ClaimRepairs(ctx context.Context, limit int) (blobs []Blob, err error) {
	// Most calls find nothing, and need not wait for changes.
	if blobs, err = c.reader(ctx).blobsNeedingRepair(limit); err != nil || len(blobs) == 0 {
		return nil, err
	}
	err = c.commitChange(ctx, func(tx *transaction) (err error) {
		blobs, err = tx.blobsNeedingRepair(limit)
		for _, b := range blobs {
			if err == nil { // a claim stays out of the backup
				_, err = tx.exec("UPDATE blob SET due = $1 + (attempts + 1) * $2, attempts = attempts + CASE WHEN "+
					"attempts + 1 < $3 THEN 1 ELSE 0 END WHERE id = $4",
					time.Now().UnixMilli(), repairBackoffStep.Milliseconds(), int64(maxRepairBackoff/repairBackoffStep),
					b.ID[:])
			}
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return blobs, nil
}

// ReplaceCopies replaces the copies of a blob. Its repair ends if all copies were verified, and meet its rule.
// Errors: ErrBlobChanged, ErrTooFewCopies.
func (c *Catalog) ReplaceCopies(ctx context.Context, from Blob, copies []Copy, verified bool) error {
	to := from
	to.Copies = copies
	return c.commitChange(ctx, func(tx *transaction) error {
		stores, err := tx.queryBackends()
		if err != nil {
			return err
		}
		due, err := stores.validateCopies(to, from.Copies)
		if err != nil {
			return err
		}
		if !verified && slices.Equal(copies, from.Copies) {
			return nil
		}
		if !verified {
			due = time.Now().Add(repairBackoffStep).UnixMilli()
		}
		n, err := tx.execLoggedCount(to.Rule.Lock,
			"UPDATE blob SET placement = $1, tags = $2, due = $3, attempts = 0 WHERE id = $4 AND tags = $5",
			to.placementID(), to.packTags(), due, to.ID[:], from.packTags())
		if err != nil {
			return err
		}
		if n == 0 {
			return ErrBlobChanged
		}
		if err := tx.addToPlacement(to); err != nil {
			return err
		}
		return tx.removeFromPlacement(from)
	})
}

// RepairBacklog returns the number of blobs that need a repair, and of those whose repair keeps failing.
func (c *Catalog) RepairBacklog(ctx context.Context, u Usage) (due, failing int64, err error) {
	counts := map[int64]int64{} // by placement
	err = c.reader(ctx).forEachRow(func(scan rowScanner) error {
		var id, n, failed int64
		err := scan(&id, &n, &failed)
		counts[id], failing = n, failing+failed
		return err
	}, "SELECT placement, count(*), count(CASE WHEN attempts > 2 THEN 1 END) FROM blob WHERE due IS NOT NULL GROUP "+
		"BY placement")
	for _, p := range u.Placements {
		if u.Backends.AreActive(p.Backends) {
			due += counts[p.id]
		} else {
			due += p.Blobs
		}
	}
	return due, failing, err
}
