package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/snapshot"
)

// AuditLogVerifyResult is the result of checking one peer's audit log in an archive.
type AuditLogVerifyResult struct {
	*audit.ArchiveVerifyResult
	Peer         string
	Incarnations []uint64 // incarnations that have a part of the log
	// ReachesNewestIncarnation reports whether the newest part of the log is of the newest incarnation in the
	// archive.
	ReachesNewestIncarnation bool
	// Anchor is the point of the log that the newest state in the archive confirms, or nil.
	Anchor *audit.ChainAnchor
}

// VerifyAudit checks the audit logs in an archive, or only that of one peer if peer is set. It
// checks that each object is authentic, that each chain is complete, and that it matches the anchor
// in the newest archived state. noState is the reason why that state could not be read; it does not
// concern the logs. VerifyAudit changes nothing.
func VerifyAudit(
	ctx context.Context, r ArchiveReadOptions, peer string,
) (logs []AuditLogVerifyResult, loadStateErr, err error) {
	o, err := r.openKeyring(ctx)
	if err != nil {
		return nil, nil, err
	}
	keys, list := o.keys, o.objects
	defer keys.DropKeys()
	a := &archivedState{
		seal:          keys,
		machine:       fsm.New(fsm.Options{}),
		sealState:     o.sealState,
		keyringHeader: o.keyringHeader,
	}
	if err := a.loadArchivedKeys(); err != nil {
		return nil, nil, err
	}
	plan, loadStateErr := snapshot.PlanRestore(list, 0, 0)
	var gap *snapshot.LogGapError
	if errors.As(loadStateErr, &gap) {
		plan, loadStateErr = snapshot.PlanRestore(list, 0, gap.LastContiguousIndex)
	}
	if loadStateErr == nil {
		_, _, loadStateErr = r.Archive.Replay(ctx, plan, sealCipher{keys}, replayTarget{a.machine, r.ClusterID},
			r.OnObjectRead)
	}
	if ctx.Err() != nil {
		return nil, nil, ctx.Err()
	}
	newest := snapshot.HighestIncarnationWithSnapshot(list)
	parts := map[string][]audit.ArchivedFile{}
	for _, i := range list {
		if i.Kind == snapshot.KindAuditFile && (peer == "" || peer == i.AuditPeerID) {
			parts[i.AuditPeerID] = append(parts[i.AuditPeerID], newArchivedAuditFile(ctx, r, sealCipher{keys}, i))
		}
	}
	for name, of := range parts {
		log := AuditLogVerifyResult{Peer: name}
		for _, p := range of { // sorted by name
			if !slices.Contains(log.Incarnations, p.Incarnation) {
				log.Incarnations = append(log.Incarnations, p.Incarnation)
			}
		}
		log.ReachesNewestIncarnation = slices.Max(log.Incarnations) >= newest
		if anchor, ok := a.machine.View().AuditAnchor(name); ok && loadStateErr == nil {
			log.Anchor = &audit.ChainAnchor{RecordCount: anchor.Count, HeadHash: [32]byte(anchor.Head)}
		}
		if log.ArchiveVerifyResult, err = audit.VerifyArchived(name, of, newest, log.Anchor); err != nil {
			return nil, nil, err
		}
		logs = append(logs, log)
	}
	slices.SortFunc(logs, func(x, y AuditLogVerifyResult) int { return cmp.Compare(x.Peer, y.Peer) })
	return logs, loadStateErr, nil
}

func newArchivedAuditFile(
	ctx context.Context, r ArchiveReadOptions, c snapshot.Cipher, i snapshot.ObjectInfo,
) audit.ArchivedFile {
	p := audit.ArchivedFile{
		Name:        i.Name,
		PeerID:      i.AuditPeerID,
		UploadedAt:  i.Modified,
		Incarnation: i.Incarnation,
		FirstSeq:    i.FirstIndex,
		LastSeq:     i.LastIndex,
	}
	p.WithContent = func(read func(io.Reader) error) error {
		if r.OnObjectRead != nil {
			r.OnObjectRead(i)
		}
		err := r.Archive.ReadAuditFile(ctx, i, c, read)
		switch {
		case errors.Is(err, snapshot.ErrCorrupt), errors.Is(err, snapshot.ErrFormat),
			errors.Is(err, snapshot.ErrHeaderMismatch):
			return fmt.Errorf("%w: %w", audit.ErrAltered, err)
		case errors.Is(err, snapshot.ErrNotFound):
			return fmt.Errorf("%w: %w", audit.ErrMissing, err)
		}
		return err
	}
	return p
}
