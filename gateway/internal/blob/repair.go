package blob

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"slices"

	"github.com/spike-ha/spike-ha/gateway/internal/backend"
	"github.com/spike-ha/spike-ha/gateway/internal/catalog"
)

// Repair reads the copies of a blob, and makes new ones until those in active stores meet its rule. It
// needs no key, and deletes no copy that the blob had.
//
// An active store that does not answer may come back, so its copy still counts. verified is then false.
func (s *Store) Repair(ctx context.Context, b catalog.Blob) (copies []catalog.Copy, verified bool, err error) {
	if !s.CanSatisfy(b.Rule.WriteQuorumRule()) {
		return nil, false, catalog.ErrTooFewBackends
	}
	data, release, err := s.buffers.forRepair(ctx, b.Size)
	if err != nil {
		return nil, false, err
	}
	defer release()
	holders := s.replicasOf(ObjectsFolder, b)
	b.Copies, verified = nil, true
	loaded := false                              // whether data is the blob
	for _, h := range slices.Backward(holders) { // the best store last, so that its bytes stay in data
		if !h.AcceptsCopies {
			continue
		}
		err := h.readAndVerify(ctx, b, data)
		if err != nil && ctx.Err() == nil {
			s.log.Warn("blob repair found no intact copy in an S3 backend store that should have one",
				"store", h.Name, "name", h.objectName, "error", err)
		}
		if loaded = err == nil; !errors.Is(err, backend.ErrCorruptCopy) {
			b.Copies, verified = append(b.Copies, h.copy), verified && loaded
		}
	}
	if !loaded && !slices.ContainsFunc(holders, func(h replica) bool { return h.readAndVerify(ctx, b, data) == nil }) {
		return nil, false, ErrNoGoodCopy
	}
	copies, err = s.replicate(ctx, ObjectsFolder, b, b.Rule, bytes.NewReader(data))
	// Fewer copies than the class asks for are still better than before, unless a drain loses one by that.
	isDraining := slices.ContainsFunc(holders, func(h replica) bool { return !h.AcceptsCopies })
	fewer, least := b.Rule, max(b.Rule.WriteQuorumRule().Class.Copies, len(b.Copies)+1)
	for fewer.Class.Copies--; errors.Is(err, ErrTooFewCopies) && !isDraining &&
		fewer.Class.Copies >= least; fewer.Class.Copies-- {
		copies, err = s.replicate(ctx, ObjectsFolder, b, fewer, bytes.NewReader(data))
	}
	return copies, verified, err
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
