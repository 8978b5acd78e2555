package backup

import (
	"context"
	"errors"
	"io"
	"os"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// Snapshots on request of an operator, into the archive or into a file.

const rpcSaveSnapshot = "backup.save"

// SaveSnapshot asks the leader, which ships the log, to make a snapshot.
func (b *Service) SaveSnapshot(ctx context.Context, q types.JobRequest) (types.SnapshotResponse, error) {
	if b.cfg.ArchiveURL == "" {
		return types.SnapshotResponse{}, errNoArchive
	}
	if b.isRehearsal() {
		return types.SnapshotResponse{}, errRehearsalReadOnly
	}
	answer, err := rpc.Call[types.JobRequest, types.SnapshotResponse](ctx, b.cfg.Transport, rpc.ToLeader,
		rpcSaveSnapshot, q)
	// Asking again does no harm, so this error does not say that the outcome is unknown.
	if errors.Is(err, rpc.ErrNoResponse) {
		err = &secret.Error{
			Code:    secret.CodeUnavailable,
			Message: "the leader, which uploads snapshots to the archive, is not responding; retry",
			Cause:   err,
		}
	}
	return answer, err
}

// handleSaveSnapshot makes a snapshot on the peer that ships the log.
func (b *Service) handleSaveSnapshot(
	ctx context.Context, q types.JobRequest,
) (answer types.SnapshotResponse, err error) {
	id, err := types.ParseID(q.ID)
	if err != nil {
		return answer, err
	}
	s := b.shipper.Load()
	if s == nil {
		return answer, &secret.Error{
			Code:    secret.CodeUnavailable,
			Subject: "archive",
			Message: "no peer is uploading to the archive now: that requires an unsealed leader with --archive; " +
				"see 'spikectl status'",
		}
	}
	item, done, err := b.snapshotJob.startOrWait(ctx, id, b.wg.Go,
		func() (snapshot.ObjectInfo, error) { return s.SaveSnapshot(b.ctx) })
	if err != nil {
		return answer, wrapSnapshotSaveError(err)
	}
	return types.SnapshotResponse{Done: done, Name: item.Name, Index: item.LastIndex, Size: item.Size}, nil
}

// wrapSnapshotSaveError returns the error that callers get if a snapshot could not be stored.
func wrapSnapshotSaveError(err error) error {
	var known *secret.Error
	switch {
	case errors.As(err, &known):
		return known
	case errors.Is(err, snapshot.ErrForbidden):
		return &secret.Error{
			Code:    secret.CodeConflict,
			Subject: "archive",
			Reason:  "archive_forbidden",
			Message: err.Error(),
			Cause:   err,
		}
	}
	return &secret.Error{
		Code:    secret.CodeConflict,
		Subject: "archive",
		Reason:  "archive_failed",
		Message: err.Error(),
		Cause:   err,
	}
}

// ExportSnapshot writes the current state as a single-file archive. It includes everything that was
// acknowledged before the call.
func (b *Service) ExportSnapshot(ctx context.Context, openWriter func(size int64) (io.Writer, error)) error {
	if b.auditor.Sealed() {
		return &secret.Error{
			Code:    secret.CodeSealed,
			Message: "this peer is sealed: it has no keys to encrypt the snapshot",
		}
	}
	id, incarnation, ok := b.cfg.RaftLog.Identity()
	if !ok {
		return errClusterNotFormed
	}
	if _, err := b.replica.LinearizableView(ctx); err != nil {
		return err
	}
	if err := os.MkdirAll(b.cfg.SpoolDir, 0o700); err != nil {
		return err
	}
	cfg := snapshot.ShipperConfig{
		Source:             shipperSource{b},
		Cipher:             sealCipher{b.seal},
		ClusterID:          id,
		Incarnation:        incarnation,
		PeerID:             b.cfg.PeerID,
		Now:                b.now,
		IsClusterTimeKnown: b.cfg.IsClusterTimeKnown,
	}
	_, err := snapshot.Export(ctx, cfg, b.cfg.SpoolDir, openWriter)
	return err
}

var errClusterNotFormed = &secret.Error{Code: secret.CodeUnavailable, Message: "the cluster has not formed yet"}
