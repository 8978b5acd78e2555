package backup

import (
	"context"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// Only one incarnation of a cluster should write to its archive. A rehearsal never does. The leader
// of any other cluster watches for a second writer.

var errRehearsalReadOnly = &secret.Error{
	Code:    secret.CodeConflict,
	Subject: "archive",
	Reason:  "rehearsal",
	Message: "this cluster is a restore rehearsal (--rehearsal): it has no objects in the archive, and never " +
		"writes there",
}

// isRehearsal reports whether this peer belongs to a rehearsal.
func (b *Service) isRehearsal() bool {
	_, incarnation, _ := b.cfg.RaftLog.Identity()
	return b.cfg.IsRestoreRehearsal || rehearsal.IsIncarnation(incarnation)
}

// checkArchiveWritable guards every backend that this peer opens.
func (b *Service) checkArchiveWritable() error {
	if b.isRehearsal() {
		return errRehearsalReadOnly
	}
	return nil
}

// waitForClusterID waits until this peer knows its incarnation. It returns false if the peer stops first.
func (b *Service) waitForClusterID() bool {
	for {
		if _, _, ok := b.cfg.RaftLog.Identity(); ok {
			return true
		}
		if !wait.Sleep(b.ctx, 50*time.Millisecond) {
			return false
		}
	}
}

// AlarmIncarnationSuperseded is on while the archive has a higher incarnation than the cluster that ships.
const AlarmIncarnationSuperseded = "archive-superseded"

// supersededCheckInterval is the time between two checks for a higher incarnation. Each is one short listing.
const supersededCheckInterval = 10 * time.Second

// supersedingIncarnation is a higher incarnation in the archive.
type supersedingIncarnation struct {
	number      uint64
	firstSeenAt time.Time // time at which this peer first saw it
}

// runSupersededCheck checks for a higher incarnation while this peer ships the log.
func (b *Service) runSupersededCheck() {
	var archive *snapshot.Archive
	recorded := false // a drill has recorded the current finding
	for wait.Sleep(b.ctx, supersededCheckInterval) {
		if b.shipper.Load() == nil {
			b.newerIncarnation.Store(nil)
			continue
		}
		if archive == nil {
			if archive, _ = b.openArchive(); archive == nil {
				continue // runLogShipper reports it
			}
		}
		ctx, cancel := b.contextWhile(b.ctx, b.isUnsealedLeader)
		// The shipper reports a backend that fails. The last finding stays meanwhile.
		if higher, err := b.findNewerIncarnation(ctx, archive); err == nil {
			// The failed drill shows on all peers. Its record also reaches the archive, so that a
			// restore can tell that this cluster was alive, even if no client writes.
			recorded = higher != 0 && (recorded || b.runScheduledRestoreDrill(ctx))
		}
		cancel()
	}
}

// findNewerIncarnation returns a higher incarnation that has written to the archive, or 0. It updates the alarm.
func (b *Service) findNewerIncarnation(ctx context.Context, archive *snapshot.Archive) (uint64, error) {
	id, incarnation, _ := b.cfg.RaftLog.Identity()
	higher, err := archive.FindIncarnationAbove(ctx, id, incarnation, sealCipher{b.seal})
	switch known := b.newerIncarnation.Load(); {
	case err != nil:
	case higher == 0:
		b.newerIncarnation.Store(nil)
	case known == nil || known.number != higher:
		b.newerIncarnation.Store(&supersedingIncarnation{number: higher, firstSeenAt: b.now()})
		b.log.Error("another cluster with a higher incarnation has written to the archive", "incarnation", higher)
	}
	return higher, err
}

// checkSoleWriter returns an error if a restore from the archive would not choose this cluster.
func (b *Service) checkSoleWriter(ctx context.Context, archive *snapshot.Archive) error {
	higher, err := b.findNewerIncarnation(ctx, archive)
	switch {
	case err != nil:
		return err
	case higher != 0:
		return fmt.Errorf("another cluster has written to the archive, as the higher incarnation %d", higher)
	}
	return b.checkArchiveFork(ctx, archive)
}

// checkArchiveFork returns a *snapshot.IncarnationForkError if two incarnations wrote to the archive side by side.
func (b *Service) checkArchiveFork(ctx context.Context, archive *snapshot.Archive) error {
	id, _, _ := b.cfg.RaftLog.Identity()
	list, err := archive.List(ctx, id)
	if err != nil {
		return err
	}
	ours, findings, err := snapshot.VerifyObjectNames(list, sealCipher{b.seal}, 0, snapshot.UnknownCommitIndex)
	if err != nil {
		return err
	}
	return archive.CheckIncarnationFork(ctx, ours, findings.Forged)
}

func (b *Service) supersededAlarm(a *types.ArchiveStatus) types.Alarm {
	id, own, _ := b.cfg.RaftLog.Identity()
	alarm := types.Alarm{
		Kind: AlarmIncarnationSuperseded,
		Detail: fmt.Sprintf("another cluster was restored from the archive "+
			"and has written to it as incarnation %d; this one is incarnation %d. A restore needs --incarnation now, "+
			"and nothing is pruned. Find out which cluster the applications use, and stop the other. "+
			"If this one stays, "+
			"move v1/%x/%020d/ out of the archive, or give the peers a new --archive (docs/recovery.md)",
			a.SupersededByIncarnation, own, id, a.SupersededByIncarnation),
	}
	if s := b.newerIncarnation.Load(); s != nil {
		alarm.Since = s.firstSeenAt
	}
	return alarm
}
