package backup

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/snapshot"
)

// The leader maintains the archive. It runs drills when they are due, and applies retention after
// each successful one.

const (
	maintenancePollInterval = time.Second / 2
	// defaultRestoreDrillInterval is the default time between two drills.
	defaultRestoreDrillInterval = 24 * time.Hour
	// failedDrillRetryInterval is the longest time before the next drill after a failed one.
	failedDrillRetryInterval = time.Hour
	// maintenanceStartDelay is the time for which a new leader leaves the archive alone.
	maintenanceStartDelay = time.Minute
	// drillStartRetryInterval is the time before the next attempt if a drill could not start. Only the audit log
	// records such an attempt.
	drillStartRetryInterval = time.Minute
)

// archiveSettings returns the settings of the archive, with the defaults filled in.
func archiveSettings(view *fsm.View) (snapshots, drills time.Duration, keep snapshot.Retention) {
	c := view.Settings().GetArchive()
	snapshots, drills = time.Duration(c.GetSnapshotSeconds())*time.Second, defaultRestoreDrillInterval
	if c != nil && c.DrillSeconds != nil {
		drills = time.Duration(*c.DrillSeconds) * time.Second
	}
	return snapshots, drills, snapshot.Retention{
		Hourly:             int(c.GetHourly()),
		Daily:              int(c.GetDaily()),
		Weekly:             int(c.GetWeekly()),
		Monthly:            int(c.GetMonthly()),
		MinNewestSnapshots: int(c.GetMinimum()),
	}
}

// RestoreDrillInterval returns the time between two drills, or 0 if there are none.
func RestoreDrillInterval(view *fsm.View) time.Duration {
	_, every, _ := archiveSettings(view)
	return every
}

// snapshotInterval returns the setting of the cluster, or 0 if each peer uses its own.
func (b *Service) snapshotInterval() time.Duration {
	every, _, _ := archiveSettings(b.replica.View())
	return every
}

// nextRestoreDrillTime returns the time of the next drill, or zero if there is none. It depends only on the
// state, so a new leader continues the schedule of the previous one.
func nextRestoreDrillTime(view *fsm.View, now time.Time) time.Time {
	_, every, _ := archiveSettings(view)
	list := view.RestoreDrills()
	switch {
	case every == 0:
		return time.Time{}
	case len(list) == 0:
		return now
	}
	last := list[len(list)-1]
	if last.Reason != "" {
		every = min(every, failedDrillRetryInterval)
	}
	at := time.Unix(0, last.Time).UTC()
	if at.After(now.Add(time.Minute)) { // recorded by a wrong clock, which must not stop the drills
		return now
	}
	return at.Add(every)
}

// isRestoreDrillDue reports whether a drill should start now. failed is the time of the last drill that
// could not start.
func isRestoreDrillDue(view *fsm.View, now, lastFailedAt time.Time) bool {
	at := nextRestoreDrillTime(view, now)
	return !at.IsZero() && !now.Before(at) && now.Sub(lastFailedAt).Abs() >= drillStartRetryInterval
}

// runDrillsAndRetention runs drills and applies retention while this peer leads and has keys.
func (b *Service) runDrillsAndRetention() {
	var since time.Time    // start of this peer's leadership
	var failed time.Time   // time of the last drill that could not start
	var prunedAfter uint64 // index of the last drill after which retention was applied
	var compared time.Time // time of the last comparison of the backends
	for wait.Sleep(b.ctx, maintenancePollInterval) {
		if !b.isUnsealedLeader() {
			since, prunedAfter, compared = time.Time{}, 0, time.Time{}
			b.lastPruneResult.Store(nil)
			continue
		}
		now, view := b.now(), b.replica.View()
		if since.IsZero() {
			since = now
		}
		s := b.shipper.Load()
		if now.Sub(since) < maintenanceStartDelay || s == nil || s.Status().NewestSnapshot.LastIndex == 0 {
			continue
		}
		ctx, cancel := b.contextWhile(b.ctx, b.isUnsealedLeader)
		if isRestoreDrillDue(view, now, failed) {
			if !b.runScheduledRestoreDrill(ctx) {
				failed = now
			}
		}
		if d := LastRestoreDrill(b.replica.View()); d != nil && d.Reason == "" && d.Index > prunedAfter &&
			ctx.Err() == nil {
			prunedAfter = d.Index
			b.applyRetention(ctx)
		}
		if b.isRepairDue(now.Sub(compared).Abs()) {
			compared = now
			if !b.repairBackends(ctx) {
				compared = now.Add(backendRepairRetryInterval - backendRepairInterval)
			}
		}
		cancel()
	}
}

// LastRestoreDrill returns the newest drill in the state, or nil.
func LastRestoreDrill(view *fsm.View) *fsmpb.Drill {
	list := view.RestoreDrills()
	if len(list) == 0 {
		return nil
	}
	return list[len(list)-1]
}

// isUnsealedLeader reports whether this peer maintains the archive.
func (b *Service) isUnsealedLeader() bool { return b.replica.IsLeader() && !b.auditor.Sealed() }

// contextWhile returns a context that ends soon after holds returns false.
func (b *Service) contextWhile(ctx context.Context, condition func() bool) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	b.wg.Go(func() {
		for wait.Sleep(ctx, time.Second/4) && condition() {
		}
		cancel()
	})
	return ctx, cancel
}

// maintenanceRequestID is the request id of these actions in the audit log.
const maintenanceRequestID = "archive-care"

// runScheduledRestoreDrill runs a drill and reports whether its outcome was recorded.
func (b *Service) runScheduledRestoreDrill(ctx context.Context) bool {
	var id [16]byte
	rand.Read(id[:])
	err := b.auditor.RunSystemOp(maintenanceRequestID, "snapshot.drill", "setting archive drills",
		"drill "+hex.EncodeToString(id[:]), func() error {
			// The work ends with ctx, and so does this wait.
			_, _, err := b.restoreDrillJob.startOrWait(b.ctx, id, b.wg.Go, func() (*fsmpb.Drill, error) {
				return b.runRestoreDrillJob(ctx, id)
			})
			return err
		})
	if err != nil && ctx.Err() == nil {
		b.log.Warn("failed to run the restore drill; retrying", "error", err)
	}
	return err == nil
}

// applyRetention applies the retention settings. Recorded drills show which snapshots are proven. The result
// is for the status. After an error, retention is applied again after the next successful drill.
func (b *Service) applyRetention(ctx context.Context) {
	view := b.replica.View()
	_, _, keep := archiveSettings(view)
	if keep == (snapshot.Retention{}) {
		b.lastPruneResult.Store(nil)
		return
	}
	result := types.PruneResult{Time: b.now()}
	err := b.pruneArchive(ctx, view, &result)
	if result.DeleteForbidden = errors.Is(err, snapshot.ErrForbidden); err != nil && ctx.Err() == nil {
		result.Error = err.Error()
		if result.DeleteForbidden {
			b.log.Info("the archive backend forbids deletes; old snapshots must be removed by the backend's own rules",
				"error", err)
		} else {
			b.log.Warn("failed to prune old snapshots; retrying after the next restore drill", "error", err)
		}
	}
	b.lastPruneResult.Store(&result)
}

// planRetention divides the objects of the archive into those that the retention settings keep, and the
// others. Without such settings, all are kept.
func (b *Service) planRetention(
	ctx context.Context, archive *snapshot.Archive, view *fsm.View,
) (stay, drop []snapshot.ObjectInfo, err error) {
	list, err := b.listAuthenticObjects(ctx, archive)
	_, _, keep := archiveSettings(view)
	if err != nil || keep == (snapshot.Retention{}) {
		return list, nil, err
	}
	verified := make(map[string]bool)
	for _, d := range view.RestoreDrills() {
		if d.Reason == "" {
			verified[d.Object] = true
		}
	}
	return archive.SplitByRetention(ctx, list, keep, verified)
}

func (b *Service) pruneArchive(ctx context.Context, view *fsm.View, result *types.PruneResult) error {
	archive, err := b.openArchive()
	if err != nil {
		return err
	}
	stay, drop, err := b.planRetention(ctx, archive, view)
	if err != nil {
		return err
	}
	if result.Kept = len(stay); len(drop) == 0 {
		return nil
	}
	if err := b.checkSoleWriter(ctx, archive); err != nil {
		return err
	}
	return b.auditor.RunSystemOp(maintenanceRequestID, "snapshot.prune", "setting archive retention",
		fmt.Sprintf("objects %d", len(drop)), func() error {
			done, err := archive.Prune(ctx, drop)
			result.Deleted, result.RetentionLocked = done.DeletedCount, len(done.RetentionLockedObjects)
			return err
		})
}

// ScheduleStatus returns the settings of the archive, the last results and the next steps. It uses the status
// of the leader, which ships the log.
func (b *Service) ScheduleStatus(ctx context.Context) (answer types.SnapshotsResponse, err error) {
	view, err := b.replica.LinearizableView(ctx)
	if err != nil {
		return answer, err
	}
	snapshots, drills, keep := archiveSettings(view)
	every := b.cfg.SnapshotInterval
	if snapshots > 0 {
		every = snapshots
	}
	answer = types.SnapshotsResponse{
		Archive:                 b.RedactedArchiveURL(),
		SnapshotIntervalSeconds: every.Seconds(),
		SnapshotIntervalSetting: snapshots.Seconds(),
		DrillIntervalSeconds:    drills.Seconds(),
		Drills:                  []types.DrillResponse{},
		Retention: types.Retention{
			Hourly:  uint32(keep.Hourly),
			Daily:   uint32(keep.Daily),
			Weekly:  uint32(keep.Weekly),
			Monthly: uint32(keep.Monthly),
			Minimum: uint32(keep.MinNewestSnapshots),
		},
	}
	for _, d := range slices.Backward(view.RestoreDrills()) {
		answer.Drills = append(answer.Drills, toRestoreDrillResponse(d))
	}
	if b.cfg.ArchiveURL == "" || b.isRehearsal() {
		return answer, nil
	}
	if at := nextRestoreDrillTime(view, b.now()); !at.IsZero() {
		answer.NextDrill = &at
	}
	leader, a := b.cfg.LeaderArchiveStatus()
	if a == nil || !a.IsShipping {
		return answer, nil
	}
	answer.ShippingPeer, answer.LastPrune = leader, a.LastPrune
	if a.SnapshotIntervalSeconds > 0 {
		answer.SnapshotIntervalSeconds = a.SnapshotIntervalSeconds
	}
	if a.SnapshotIndex > 0 {
		last, next := a.SnapshotTime,
			a.SnapshotTime.Add(time.Duration(answer.SnapshotIntervalSeconds*float64(time.Second)))
		answer.LastSnapshot, answer.SnapshotIndex, answer.NextSnapshot = &last, a.SnapshotIndex, &next
	}
	return answer, nil
}
