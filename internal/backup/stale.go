package backup

import (
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// StaleAfter is the time without progress after which the leader clears a staging area.
const StaleAfter = 5 * time.Minute

// runTidy clears the staging area if the peer that ran the restore has died. Only the leader does
// so.
func (b *Backup) runTidy() {
	var s Staging
	for wait.Sleep(b.life, stepTimeout) {
		if err := b.Tidy(&s, time.Now()); err != nil {
			b.log.Info("the staging area of a restore that does not go on could not be cleared; it is tried again", "reason", err)
		}
	}
}

// Staging is a staging area as it was last seen, and the time since which it has not changed.
type Staging struct {
	seen  fsm.Staged
	since time.Time
}

// Tidy clears the staging area on the leader if it has not changed for StaleAfter. Otherwise it
// updates s.
func (b *Backup) Tidy(s *Staging, now time.Time) error {
	staged, ok := b.replica.View().Staged()
	if !ok || !b.replica.Leads() || staged != s.seen || s.since.IsZero() {
		s.seen, s.since = staged, now
		return nil
	}
	if now.Sub(s.since) < StaleAfter {
		return nil
	}
	ctx, cancel := b.step()
	defer cancel()
	result, err := b.replica.Command(ctx, &fsmpb.Command{Op: &fsmpb.Command_AbandonRestore{AbandonRestore: &fsmpb.AbandonRestore{Id: staged.ID[:]}}})
	if err == nil && result.Code == fsmpb.Code_OK {
		b.log.Warn("a restore into the cluster did not go on; what was staged of it is given up", "records", staged.Records, "of", staged.Expected)
	}
	return err
}
