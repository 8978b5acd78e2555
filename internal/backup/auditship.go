package backup

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/snapshot"
)

const (
	auditShipEvery = time.Second
	auditShipMax   = 30 * time.Second // bounds the pause after an error, before a random part
)

// runShipAudit copies the closed files of this peer's audit log into the archive, while this peer
// has keys. It closes the current file once in Config.AuditEvery, unless older files still wait. Audit
// logging does not depend on it, and it deletes no file.
func (b *Backup) runShipAudit() {
	s := &auditShipper{b: b}
	rotated := time.Now()
	for delay := auditShipEvery; wait.Sleep(b.life, delay); {
		if b.door.Sealed() {
			continue
		}
		if s.waiting == 0 && time.Since(rotated) >= b.cfg.AuditEvery {
			rotated = time.Now()
			_ = b.cfg.RotateAudit() // the status of the audit log shows its errors
		}
		err := s.ship(b.life)
		// Losing the keys in the meantime is not an error.
		if b.life.Err() != nil || b.door.Sealed() {
			continue
		}
		s.note(err)
		if err == nil {
			delay = auditShipEvery
			continue
		}
		delay = min(2*delay, auditShipMax)
		delay += rand.N(delay/2 + 1)
	}
}

// auditShipper belongs to the goroutine of runShipAudit. It lists the archived objects once and
// then remembers them. If the list was stale, it tries to store an object again, and learns that it
// exists.
type auditShipper struct {
	b           *Backup
	archive     *snapshot.Archive
	incarnation uint64
	there       map[span]bool   // archived parts of the log
	spans       map[string]span // by path
	waiting     int
	keyring     [32]byte // SHA-256 of the keyring that is in the archive
}

// span is the first and the last record of a file.
type span [2]uint64

// ship ships the closed files that are not archived yet. If one fails, it continues with the
// others.
func (s *auditShipper) ship(ctx context.Context) error {
	id, incarnation, ok := s.b.cfg.Log.Identity()
	if !ok {
		return errors.New("the cluster has not formed yet")
	}
	if s.archive == nil || s.incarnation != incarnation {
		if err := s.begin(ctx, id, incarnation); err != nil {
			return err
		}
	}
	files, err := audit.Closed(s.b.cfg.AuditDir)
	if err != nil {
		return err
	}
	var waiting []string
	for _, path := range files {
		if !s.there[s.spans[path]] {
			waiting = append(waiting, path)
		}
	}
	s.waiting = len(waiting)
	for _, path := range waiting {
		if s.b.door.Sealed() {
			return nil
		}
		h := snapshot.Header{Cluster: id, Incarnation: incarnation, Peer: s.b.cfg.ID, Created: s.b.now()}
		e := s.file(ctx, h, path)
		if e == nil {
			s.waiting--
		}
		err = errors.Join(err, e)
		// The store would not accept the next file either.
		if errors.Is(e, snapshot.ErrUnavailable) || ctx.Err() != nil {
			break
		}
	}
	return err
}

// begin lists the objects that the archive already has.
func (s *auditShipper) begin(ctx context.Context, id [16]byte, incarnation uint64) error {
	archive, err := s.b.open()
	if err != nil {
		return err
	}
	list, err := archive.ListAudit(ctx, id, incarnation, s.b.cfg.ID)
	if err != nil {
		return err
	}
	ours, _, err := snapshot.Examine(list, cipher{s.b.seal}, incarnation, snapshot.AnyIndex)
	if err != nil {
		return err
	}
	s.archive, s.incarnation, s.there, s.spans = archive, incarnation, map[span]bool{}, map[string]span{}
	for _, i := range ours {
		s.there[span{i.First, i.Last}] = true
	}
	return nil
}

// file ships one file, unless the archive already has it.
func (s *auditShipper) file(ctx context.Context, h snapshot.Header, path string) (err error) {
	if h.First, h.Last, err = audit.Span(path); err != nil {
		return err
	}
	records := span{h.First, h.Last}
	if !s.there[records] {
		_, err = s.archive.PutAudit(ctx, h, cipher{s.b.seal}, func(w io.Writer) error {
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
		s.there[records] = true
	}
	s.spans[path] = records
	return nil
}

// shipKeyring makes sure that the archive has the keyring before it has an object under its keys.
// It cannot rely on the leader for this, because this peer may not be the one that ships the log.
func (s *auditShipper) shipKeyring(ctx context.Context, h snapshot.Header) error {
	state, index := source{s.b}.Keyring()
	sum := sha256.Sum256(state)
	if sum == s.keyring {
		return nil
	}
	h.First, h.Last = 0, index
	if _, err := s.archive.PutKeyring(ctx, h, cipher{s.b.seal}, state); err != nil && !errors.Is(err, snapshot.ErrExists) {
		return err
	}
	s.keyring = sum
	return nil
}

// note updates the status, and logs the first error after a success.
func (s *auditShipper) note(err error) {
	before := s.b.audit.Load()
	now := &types.AuditArchive{Waiting: s.waiting}
	if before != nil {
		now.Since = before.Since
	}
	if err == nil {
		now.Since = s.b.now()
	} else {
		now.Error = err.Error()
		if s.archive == nil {
			files, _ := audit.Closed(s.b.cfg.AuditDir)
			now.Waiting = len(files) // the archive was not read yet, so count all files
		}
		if before == nil || before.Error == "" {
			s.b.log.Warn("a closed file of the audit log could not be stored in the archive; the next try follows, and this peer goes on logging", "error", err)
		}
	}
	s.b.audit.Store(now)
}
