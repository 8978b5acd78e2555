package backup

import (
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// AbandonedRestoreTimeout is the time without progress after which the leader clears a staging area.
const AbandonedRestoreTimeout = 5 * time.Minute

// runAbandonedRestoreCleanup clears the staging area if the peer that ran the restore has died. Only the leader does
// so.
func (b *Service) runAbandonedRestoreCleanup() {
	var s StagedRestoreProgress
	for wait.Sleep(b.ctx, loopStepTimeout) {
		if err := b.ClearAbandonedRestore(&s, time.Now()); err != nil {
			b.log.Info("failed to discard the staged data of an abandoned restore; retrying", "reason", err)
		}
	}
}

// StagedRestoreProgress is a staging area as it was last seen, and the time since which it has not changed.
type StagedRestoreProgress struct {
	lastSeen       fsm.StagedRestore
	unchangedSince time.Time
}

// ClearAbandonedRestore clears the staging area on the leader if it has not changed for AbandonedRestoreTimeout.
// Otherwise it updates s.
func (b *Service) ClearAbandonedRestore(s *StagedRestoreProgress, now time.Time) error {
	staged, ok := b.replica.View().StagedRestore()
	if !ok || !b.replica.IsLeader() || staged != s.lastSeen || s.unchangedSince.IsZero() {
		s.lastSeen, s.unchangedSince = staged, now
		return nil
	}
	if now.Sub(s.unchangedSince) < AbandonedRestoreTimeout {
		return nil
	}
	ctx, cancel := b.loopStepContext()
	defer cancel()
	result, err := b.replica.ProposeCommand(ctx, &fsmpb.Command{
		Op: &fsmpb.Command_AbandonRestore{AbandonRestore: &fsmpb.AbandonRestore{Id: staged.ID[:]}},
	})
	if err == nil && result.Code == fsmpb.Code_OK {
		b.log.Warn("a restore stopped making progress; discarded its staged data",
			"records", staged.StagedRecords, "of", staged.ExpectedRecords)
	}
	return err
}
