package backup

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/snapshot"
)

const (
	auditShipInterval   = time.Second
	auditShipMaxBackoff = 30 * time.Second // longest delay after an error, before jitter
)

// runAuditShipper copies the closed files of this peer's audit log into the archive, while this peer
// has keys. It closes the current file once in Config.AuditRotateInterval, unless older files still wait. Audit
// logging does not depend on it, and it deletes no file.
func (b *Service) runAuditShipper() {
	s := &auditShipper{service: b}
	rotated := time.Now()
	retry := backoff.ExponentialBackOff{
		InitialInterval:     2 * auditShipInterval,
		MaxInterval:         auditShipMaxBackoff,
		Multiplier:          2,
		RandomizationFactor: 0.25,
	}
	for delay := auditShipInterval; wait.Sleep(b.ctx, delay); {
		if b.auditor.Sealed() {
			continue
		}
		if s.unshippedFileCount == 0 && time.Since(rotated) >= b.cfg.AuditRotateInterval {
			rotated = time.Now()
			_ = b.cfg.RotateAudit() // the status of the audit log shows its errors
		}
		err := s.shipClosedFiles(b.ctx)
		// Losing the keys in the meantime is not an error.
		if b.ctx.Err() != nil || b.auditor.Sealed() {
			continue
		}
		s.updateStatus(err)
		if err == nil {
			retry.Reset()
			delay = auditShipInterval
			continue
		}
		delay = retry.NextBackOff()
	}
}

// auditShipper belongs to the goroutine of runAuditShipper. It lists the archived objects once and
// then remembers them. If the list was stale, it tries to store an object again, and learns that it
// exists.
type auditShipper struct {
	service            *Service
	archive            *snapshot.Archive
	incarnation        uint64
	archivedSeqRanges  map[recordSeqRange]bool   // archived parts of the log
	seqRangeByFilePath map[string]recordSeqRange // by path
	unshippedFileCount int
	shippedKeyringHash [32]byte // SHA-256 of the keyring that is in the archive
}

// recordSeqRange is the first and the last record of a file.
type recordSeqRange [2]uint64

// shipClosedFiles ships the closed files that are not archived yet. If one fails, it continues with the
// others.
func (s *auditShipper) shipClosedFiles(ctx context.Context) error {
	id, incarnation, ok := s.service.cfg.RaftLog.Identity()
	if !ok {
		return errors.New("the cluster has not formed yet")
	}
	if s.archive == nil || s.incarnation != incarnation {
		if err := s.loadArchivedRanges(ctx, id, incarnation); err != nil {
			return err
		}
	}
	files, err := audit.ListClosedFiles(s.service.cfg.AuditDir)
	if err != nil {
		return err
	}
	var waiting []string
	for _, path := range files {
		if !s.archivedSeqRanges[s.seqRangeByFilePath[path]] {
			waiting = append(waiting, path)
		}
	}
	s.unshippedFileCount = len(waiting)
	for _, path := range waiting {
		if s.service.auditor.Sealed() {
			return nil
		}
		h := snapshot.Header{
			ClusterID:    id,
			Incarnation:  incarnation,
			WriterPeerID: s.service.cfg.PeerID,
			Created:      s.service.now(),
		}
		e := s.shipFile(ctx, h, path)
		if e == nil {
			s.unshippedFileCount--
		}
		err = errors.Join(err, e)
		// The backend would not accept the next file either.
		if errors.Is(e, snapshot.ErrUnavailable) || ctx.Err() != nil {
			break
		}
	}
	return err
}

// loadArchivedRanges lists the objects that the archive already has.
func (s *auditShipper) loadArchivedRanges(ctx context.Context, id [16]byte, incarnation uint64) error {
	archive, err := s.service.openArchive()
	if err != nil {
		return err
	}
	list, err := archive.ListAuditFiles(ctx, id, incarnation, s.service.cfg.PeerID)
	if err != nil {
		return err
	}
	ours, _, err := snapshot.VerifyObjectNames(list, sealCipher{s.service.seal}, incarnation,
		snapshot.UnknownCommitIndex)
	if err != nil {
		return err
	}
	s.archive, s.incarnation, s.archivedSeqRanges, s.seqRangeByFilePath = archive, incarnation,
		map[recordSeqRange]bool{},
		map[string]recordSeqRange{}
	for _, i := range ours {
		s.archivedSeqRanges[recordSeqRange{i.FirstIndex, i.LastIndex}] = true
	}
	return nil
}

// shipFile ships one file, unless the archive already has it.
func (s *auditShipper) shipFile(ctx context.Context, h snapshot.Header, path string) (err error) {
	if h.FirstIndex, h.LastIndex, err = audit.SeqRangeOfFile(path); err != nil {
		return err
	}
	records := recordSeqRange{h.FirstIndex, h.LastIndex}
	if !s.archivedSeqRanges[records] {
		_, err = s.archive.PutAuditFile(ctx, h, sealCipher{s.service.seal}, func(w io.Writer) error {
			file, err := os.Open(path)
			if err != nil {
				return err
			}
			defer file.Close()
			_, err = io.Copy(w, file)
			return err
		}, func(ctx context.Context) error { return s.shipKeyring(ctx, h) })
		if err != nil && !errors.Is(err, snapshot.ErrExists) {
			return fmt.Errorf("%s: %w", filepath.Base(path), err)
		}
		s.archivedSeqRanges[records] = true
	}
	s.seqRangeByFilePath[path] = records
	return nil
}

// shipKeyring makes sure that the archive has the keyring before it has an object under its keys.
// It cannot rely on the leader for this, because this peer may not be the one that ships the log.
func (s *auditShipper) shipKeyring(ctx context.Context, h snapshot.Header) error {
	state, index := shipperSource{s.service}.Keyring()
	sum := sha256.Sum256(state)
	if sum == s.shippedKeyringHash {
		return nil
	}
	h.FirstIndex, h.LastIndex = 0, index
	if _, err := s.archive.PutKeyring(ctx, h, sealCipher{s.service.seal}, state); err != nil &&
		!errors.Is(err, snapshot.ErrExists) {
		return err
	}
	s.shippedKeyringHash = sum
	return nil
}

// updateStatus updates the status, and logs the first error after a success.
func (s *auditShipper) updateStatus(err error) {
	before := s.service.auditArchiveStatus.Load()
	now := &types.AuditArchiveStatus{PendingFiles: s.unshippedFileCount}
	if before != nil {
		now.LastSuccess = before.LastSuccess
	}
	if err == nil {
		now.LastSuccess = s.service.now()
	} else {
		now.Error = err.Error()
		if s.archive == nil {
			files, _ := audit.ListClosedFiles(s.service.cfg.AuditDir)
			now.PendingFiles = len(files) // the archive was not read yet, so count all files
		}
		if before == nil || before.Error == "" {
			s.service.log.Warn(
				"failed to upload a closed audit file to the archive; retrying, local audit logging continues",
				"error", err)
		}
	}
	s.service.auditArchiveStatus.Store(now)
}
