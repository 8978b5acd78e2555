package blob

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"slices"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
	"github.com/spike-ha/spike-ha/gateway/internal/placement"
)

// CopyCheckResult says what the stores have of one blob. A copy whose store is not in use any more does not count.
type CopyCheckResult struct {
	IntactCopies        int      // number of good copies
	BackendsWithDamage  []string // stores whose copy is missing or altered
	UnreachableBackends []string // stores that did not answer
}

// IsLost reports whether no store can still have a good copy.
func (c CopyCheckResult) IsLost() bool { return c.IntactCopies == 0 && len(c.UnreachableBackends) == 0 }

func (s *Store) recordCopyCheck(c *CopyCheckResult, h replica, err error) {
	switch {
	case err == nil:
		c.IntactCopies++
	case errors.Is(err, backend.ErrCorruptCopy):
		s.log.Warn("a blob copy is missing or corrupt in an S3 backend store", "store", h.Name, "name", h.objectName)
		c.BackendsWithDamage = append(c.BackendsWithDamage, h.Name)
	default:
		c.UnreachableBackends = append(c.UnreachableBackends, h.Name)
	}
}

// CheckCopies asks each store for the last byte of its copy. With readAll it reads and hashes the whole copy.
func (s *Store) CheckCopies(
	ctx context.Context, folder Folder, b catalog.Blob, readAll bool,
) (c CopyCheckResult, err error) {
	read := func(h replica) error { return h.ReadFullAt(ctx, h.objectName, b.Size-1, make([]byte, 1)) }
	if readAll {
		data, release, err := s.buffers.forRepair(ctx, b.Size)
		if err != nil {
			return c, err
		}
		defer release()
		read = func(h replica) error { return h.readAndVerify(ctx, b, data) }
	}
	for _, h := range s.replicasOf(folder, b) {
		if h.Health() >= backend.HealthClockSkewed { // each attempt would wait for a timeout
			c.UnreachableBackends = append(c.UnreachableBackends, h.Name)
			continue
		}
		s.recordCopyCheck(&c, h, read(h))
	}
	return c, ctx.Err()
}

// Repair reads the copies of a blob, and makes new ones until those in active stores meet its rule. It
// needs no key, and deletes no copy that the blob had. An active store that does not answer may come back, so its
// copy still counts.
//
// It returns the copies that the blob should have on record now, or nil if the record must stay as it is. It can
// return both copies and an error, if they are too few.
func (s *Store) Repair(ctx context.Context, b catalog.Blob) (copies []catalog.Copy, check CopyCheckResult, err error) {
	data, release, err := s.buffers.forRepair(ctx, b.Size)
	if err != nil {
		return nil, CopyCheckResult{UnreachableBackends: b.BackendNames()}, err
	}
	defer release()
	recorded := b.Copies
	holders := s.replicasOf(ObjectsFolder, b)
	if b.Copies, check, err = s.loadIntactCopy(ctx, b, holders, data); err != nil {
		return nil, check, err
	}
	rule, body := b.PlacementRule.WithProvidersRelaxedFor(s.ActiveLocations()), bytes.NewReader(data)
	copies, err = s.replicate(ctx, ObjectsFolder, b, rule, b.BackendNames(), body)
	if slices.ContainsFunc(holders, func(h replica) bool { return !h.AcceptsCopies }) {
		return copies, check, err
	}
	// Fewer copies than the class asks for are still better than before, unless a drain loses one by that.
	for n := rule.Class.Copies - 1; errors.Is(err, ErrTooFewCopies) && n > len(b.Copies); n-- {
		rule.Class = placement.StorageClass{Copies: n, SingleCountry: rule.Class.SingleCountry}
		copies, err = s.replicate(ctx, ObjectsFolder, b, rule, b.BackendNames(), body)
	}
	if err != nil && len(b.Copies) == len(recorded) {
		copies = recorded
	}
	return copies, check, err
}

// loadIntactCopy checks the copies in active stores, and returns those that are not damaged. It fills data with the
// blob, if need be from a store that is drained. Error: ErrNoGoodCopy.
func (s *Store) loadIntactCopy(
	ctx context.Context, b catalog.Blob, holders []replica, data []byte,
) (remaining []catalog.Copy, check CopyCheckResult, err error) {
	isLoaded := false
	for _, h := range slices.Backward(holders) { // the best store last, so that its bytes stay in data
		if h.AcceptsCopies {
			err := h.readAndVerify(ctx, b, data)
			s.recordCopyCheck(&check, h, err)
			if isLoaded = err == nil; !errors.Is(err, backend.ErrCorruptCopy) {
				remaining = append(remaining, h.copy)
			}
		}
	}
	var second CopyCheckResult
	for i := 0; !isLoaded && i < len(holders); i++ {
		err := holders[i].readAndVerify(ctx, b, data)
		s.recordCopyCheck(&second, holders[i], err)
		isLoaded = err == nil
	}
	if !isLoaded {
		return nil, second, ErrNoGoodCopy
	}
	check.IntactCopies = max(check.IntactCopies, 1)
	return remaining, check, nil
}

// readAndVerify fills data with the replica's copy, and checks it.
func (h replica) readAndVerify(ctx context.Context, b catalog.Blob, data []byte) error {
	err := h.ReadFullAt(ctx, h.objectName, 0, data)
	if err == nil && sha256.Sum256(data) != b.SHA256 {
		h.ReportHealth(backend.HealthCorrupting)
		return backend.ErrCorruptCopy
	}
	return err
}
