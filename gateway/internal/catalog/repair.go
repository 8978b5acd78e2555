package catalog

import (
	"context"
	"slices"
	"time"
)

// A blob needs a repair if its column due is set, or if one of its stores is not active. Both follow
// from the rows themselves, so nothing can be forgotten between a table and a queue.

// The pause between two attempts to repair a blob grows by retryStep each time, up to retryMost.
const (
	retryStep = 10 * time.Second
	retryMost = 10 * time.Minute
)

// Suspect notes that a copy of a blob may be missing or altered.
func (c *Catalogue) Suspect(ctx context.Context, b Blob) error {
	return c.change(ctx, func(tx *transaction) error {
		return tx.write(b.Rule.Lock, "UPDATE blob SET due = $1 WHERE id = $2 AND due IS NULL", time.Now().UnixMilli(), b.ID[:])
	})
}

func (s session) needRepair(limit int) ([]Blob, error) {
	u, err := s.usage()
	if err != nil {
		return nil, err
	}
	// Half of the limit at most, so that blobs whose repair keeps failing do not hold up a drain.
	blobs, err := all(s, scanBlob, selectBlob+"WHERE b.due <= $1 ORDER BY b.due LIMIT $2", time.Now().UnixMilli(), limit/2)
	for _, p := range u.Placements {
		if err == nil && len(blobs) < limit && !u.Stores.AreActive(p.Stores) {
			var more []Blob
			more, err = all(s, scanBlob, selectBlob+"WHERE b.placement = $1 AND b.due IS NULL LIMIT $2", p.id, limit-len(blobs))
			blobs = append(blobs, more...)
		}
	}
	return blobs, err
}

// Claim returns blobs that need a repair. They are not returned again for a while, at any gateway.
func (c *Catalogue) Claim(ctx context.Context, limit int) (blobs []Blob, err error) {
	// Most calls find nothing, and need not wait for changes.
	if blobs, err = c.reader(ctx).needRepair(limit); err != nil || len(blobs) == 0 {
		return nil, err
	}
	err = c.change(ctx, func(tx *transaction) (err error) {
		blobs, err = tx.needRepair(limit)
		for _, b := range blobs {
			if err == nil { // a claim stays out of the backup
				_, err = tx.exec("UPDATE blob SET due = $1 + (attempts + 1) * $2, attempts = attempts + CASE WHEN attempts + 1 < $3 THEN 1 ELSE 0 END WHERE id = $4",
					time.Now().UnixMilli(), retryStep.Milliseconds(), int64(retryMost/retryStep), b.ID[:])
			}
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return blobs, nil
}

// Move replaces the copies of a blob. Its repair ends if all copies were verified, and meet its rule.
// Errors: ErrNoBlob, ErrCopies.
func (c *Catalogue) Move(ctx context.Context, from Blob, copies []Copy, verified bool) error {
	to := from
	to.Copies = copies
	return c.change(ctx, func(tx *transaction) error {
		stores, err := tx.stores()
		if err != nil {
			return err
		}
		due, err := stores.judge(to, from.Copies)
		if err != nil {
			return err
		}
		if !verified && slices.Equal(copies, from.Copies) {
			return nil
		}
		if !verified {
			due = time.Now().Add(retryStep).UnixMilli()
		}
		n, err := tx.count(to.Rule.Lock, "UPDATE blob SET placement = $1, tags = $2, due = $3, attempts = 0 WHERE id = $4 AND tags = $5",
			to.placementID(), to.packTags(), due, to.ID[:], from.packTags())
		if err != nil {
			return err
		}
		if n == 0 {
			return ErrNoBlob
		}
		if err := tx.place(to); err != nil {
			return err
		}
		return tx.unplace(from)
	})
}

// Backlog returns the number of blobs that need a repair, and of those whose repair keeps failing.
func (c *Catalogue) Backlog(ctx context.Context, u Usage) (due, failing int64, err error) {
	counts := map[int64]int64{} // by placement
	err = c.reader(ctx).each(func(scan scanner) error {
		var id, n, failed int64
		err := scan(&id, &n, &failed)
		counts[id], failing = n, failing+failed
		return err
	}, "SELECT placement, count(*), count(CASE WHEN attempts > 2 THEN 1 END) FROM blob WHERE due IS NOT NULL GROUP BY placement")
	for _, p := range u.Placements {
		if u.Stores.AreActive(p.Stores) {
			due += counts[p.id]
		} else {
			due += p.Blobs
		}
	}
	return due, failing, err
}
