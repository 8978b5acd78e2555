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

// The leader looks after the archive. It runs drills when they are due, and applies retention after
// each successful one.

const (
	careEvery = time.Second / 2
	// drillEvery is the default time between two drills.
	drillEvery = 24 * time.Hour
	// drillAgain is the longest time before the next drill after a failed one.
	drillAgain = time.Hour
	// careAfter is the time for which a new leader leaves the archive alone.
	careAfter = time.Minute
	// careAgain is the time before the next attempt if a drill could not start. Only the audit log
	// records such an attempt.
	careAgain = time.Minute
)

// careOf returns the settings of the archive, with the defaults filled in.
func careOf(view *fsm.View) (snapshots, drills time.Duration, keep snapshot.Retention) {
	c := view.Settings().GetArchive()
	snapshots, drills = time.Duration(c.GetSnapshotSeconds())*time.Second, drillEvery
	if c != nil && c.DrillSeconds != nil {
		drills = time.Duration(*c.DrillSeconds) * time.Second
	}
	return snapshots, drills, snapshot.Retention{Hourly: int(c.GetHourly()), Daily: int(c.GetDaily()), Weekly: int(c.GetWeekly()), Monthly: int(c.GetMonthly()), Minimum: int(c.GetMinimum())}
}

// DrillEvery returns the time between two drills, or 0 if there are none.
func DrillEvery(view *fsm.View) time.Duration {
	_, every, _ := careOf(view)
	return every
}

// snapshotEvery returns the setting of the cluster, or 0 if each peer uses its own.
func (b *Backup) snapshotEvery() time.Duration {
	every, _, _ := careOf(b.replica.View())
	return every
}

// nextDrill returns the time of the next drill, or zero if there is none. It depends only on the
// state, so a new leader continues the schedule of the previous one.
func nextDrill(view *fsm.View, now time.Time) time.Time {
	_, every, _ := careOf(view)
	list := view.Drills()
	switch {
	case every == 0:
		return time.Time{}
	case len(list) == 0:
		return now
	}
	last := list[len(list)-1]
	if last.Reason != "" {
		every = min(every, drillAgain)
	}
	at := time.Unix(0, last.Time).UTC()
	if at.After(now.Add(time.Minute)) { // recorded by a wrong clock, which must not stop the drills
		return now
	}
	return at.Add(every)
}

// drillDue reports whether a drill should start now. failed is the time of the last drill that
// could not start.
func drillDue(view *fsm.View, now, failed time.Time) bool {
	at := nextDrill(view, now)
	return !at.IsZero() && !now.Before(at) && now.Sub(failed).Abs() >= careAgain
}

// runCare runs drills and applies retention while this peer leads and has keys.
func (b *Backup) runCare() {
	var since time.Time    // start of this peer's leadership
	var failed time.Time   // time of the last drill that could not start
	var prunedAfter uint64 // index of the last drill after which retention was applied
	var compared time.Time // time of the last comparison of the stores
	for wait.Sleep(b.life, careEvery) {
		if !b.cares() {
			since, prunedAfter, compared = time.Time{}, 0, time.Time{}
			b.pruned.Store(nil)
			continue
		}
		now, view := b.now(), b.replica.View()
		if since.IsZero() {
			since = now
		}
		s := b.shipper.Load()
		if now.Sub(since) < careAfter || s == nil || s.Status().Snapshot.Last == 0 {
			continue
		}
		ctx, cancel := b.while(b.life, b.cares)
		if drillDue(view, now, failed) {
			if !b.drillBySchedule(ctx) {
				failed = now
			}
		}
		if d := LastDrill(b.replica.View()); d != nil && d.Reason == "" && d.Index > prunedAfter && ctx.Err() == nil {
			prunedAfter = d.Index
			b.prune(ctx)
		}
		if b.compareDue(now.Sub(compared).Abs()) {
			compared = now
			if !b.compare(ctx) {
				compared = now.Add(compareAgain - compareEvery)
			}
		}
		cancel()
	}
}

// LastDrill returns the newest drill in the state, or nil.
func LastDrill(view *fsm.View) *fsmpb.Drill {
	list := view.Drills()
	if len(list) == 0 {
		return nil
	}
	return list[len(list)-1]
}

// cares reports whether this peer looks after the archive.
func (b *Backup) cares() bool { return b.replica.Leads() && !b.door.Sealed() }

// while returns a context that ends soon after holds returns false.
func (b *Backup) while(ctx context.Context, holds func() bool) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	b.work.Go(func() {
		for wait.Sleep(ctx, time.Second/4) && holds() {
		}
		cancel()
	})
	return ctx, cancel
}

// ownAccord is the request id of these actions in the audit log.
const ownAccord = "archive-care"

// drillBySchedule runs a drill and reports whether its outcome was recorded.
func (b *Backup) drillBySchedule(ctx context.Context) bool {
	var id [16]byte
	rand.Read(id[:])
	err := b.door.OfOwnAccord(ownAccord, "snapshot.drill", "setting archive drills", "drill "+hex.EncodeToString(id[:]), func() error {
		// The work ends with ctx, and so does this wait.
		_, _, err := b.drills.do(b.life, id, b.work.Go, func() (*fsmpb.Drill, error) { return b.drill(ctx, id) })
		return err
	})
	if err != nil && ctx.Err() == nil {
		b.log.Warn("the archive could not be drilled; it is tried again", "error", err)
	}
	return err == nil
}

// prune applies the retention settings. Recorded drills show which snapshots are proven. The result
// is for the status. After an error, retention is applied again after the next successful drill.
func (b *Backup) prune(ctx context.Context) {
	view := b.replica.View()
	_, _, keep := careOf(view)
	if keep == (snapshot.Retention{}) {
		b.pruned.Store(nil)
		return
	}
	result := types.Pruned{Time: b.now()}
	err := b.pruneTo(ctx, view, &result)
	if result.Forbidden = errors.Is(err, snapshot.ErrForbidden); err != nil && ctx.Err() == nil {
		result.Error = err.Error()
		if result.Forbidden {
			b.log.Info("the store lets this peer delete nothing from the archive; retention is up to the store then", "error", err)
		} else {
			b.log.Warn("retention did not come to its end; the next drill has it done again", "error", err)
		}
	}
	b.pruned.Store(&result)
}

// retained divides the objects of the archive into those that the retention settings keep, and the
// others. Without such settings, all are kept.
func (b *Backup) retained(ctx context.Context, archive *snapshot.Archive, view *fsm.View) (stay, drop []snapshot.Item, err error) {
	list, err := b.objects(ctx, archive)
	_, _, keep := careOf(view)
	if err != nil || keep == (snapshot.Retention{}) {
		return list, nil, err
	}
	verified := make(map[string]bool)
	for _, d := range view.Drills() {
		if d.Reason == "" {
			verified[d.Object] = true
		}
	}
	return archive.Retain(ctx, list, keep, verified)
}

func (b *Backup) pruneTo(ctx context.Context, view *fsm.View, result *types.Pruned) error {
	archive, err := b.open()
	if err != nil {
		return err
	}
	stay, drop, err := b.retained(ctx, archive, view)
	if err != nil {
		return err
	}
	if result.Kept = len(stay); len(drop) == 0 {
		return nil
	}
	if err := b.checkSoleWriter(ctx, archive); err != nil {
		return err
	}
	return b.door.OfOwnAccord(ownAccord, "snapshot.prune", "setting archive retention", fmt.Sprintf("objects %d", len(drop)), func() error {
		done, err := archive.Prune(ctx, drop)
		result.Deleted, result.Retained = done.Deleted, len(done.Retained)
		return err
	})
}

// Care returns the settings of the archive, the last results and the next steps. It uses the status
// of the leader, which ships the log.
func (b *Backup) Care(ctx context.Context) (answer types.SnapshotsAnswer, err error) {
	view, err := b.replica.Fresh(ctx)
	if err != nil {
		return answer, err
	}
	snapshots, drills, keep := careOf(view)
	every := b.cfg.SnapshotEvery
	if snapshots > 0 {
		every = snapshots
	}
	answer = types.SnapshotsAnswer{Archive: b.Name(), SnapshotSeconds: every.Seconds(), SnapshotSetting: snapshots.Seconds(), DrillSeconds: drills.Seconds(), Drills: []types.DrillAnswer{},
		Retention: types.Retention{Hourly: uint32(keep.Hourly), Daily: uint32(keep.Daily), Weekly: uint32(keep.Weekly), Monthly: uint32(keep.Monthly), Minimum: uint32(keep.Minimum)}}
	for _, d := range slices.Backward(view.Drills()) {
		answer.Drills = append(answer.Drills, drillOf(d))
	}
	if b.cfg.Archive == "" || b.isRehearsal() {
		return answer, nil
	}
	if at := nextDrill(view, b.now()); !at.IsZero() {
		answer.NextDrill = &at
	}
	leader, a := b.cfg.Leader()
	if a == nil || !a.Active {
		return answer, nil
	}
	answer.Shipper, answer.Pruned = leader, a.Pruned
	if a.SnapshotSeconds > 0 {
		answer.SnapshotSeconds = a.SnapshotSeconds
	}
	if a.Snapshot > 0 {
		last, next := a.SnapshotTime, a.SnapshotTime.Add(time.Duration(answer.SnapshotSeconds*float64(time.Second)))
		answer.LastSnapshot, answer.SnapshotIndex, answer.NextSnapshot = &last, a.Snapshot, &next
	}
	return answer, nil
}
