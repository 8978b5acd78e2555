package backup

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// A drill restores the newest archived state into memory with the keys of this peer, and then
// discards it. The log records the result.

// RunRestoreDrill runs a drill on this peer, once for each id. It waits for the result until ctx ends.
func (b *Service) RunRestoreDrill(ctx context.Context, q types.JobRequest) (types.DrillResponse, error) {
	id, err := types.ParseID(q.ID)
	switch {
	case err != nil:
		return types.DrillResponse{}, err
	case b.cfg.ArchiveURL == "":
		return types.DrillResponse{}, errNoArchive
	case b.isRehearsal():
		return types.DrillResponse{}, errRehearsalReadOnly
	}
	if d := b.findRecordedRestoreDrill(id); d != nil {
		return toRestoreDrillResponse(d), nil
	}
	d, done, err := b.restoreDrillJob.startOrWait(ctx, id, b.wg.Go, func() (*fsmpb.Drill, error) {
		return b.runRestoreDrillJob(b.ctx, id)
	})
	switch {
	case err != nil:
		return types.DrillResponse{}, err
	case !done:
		return types.DrillResponse{ID: q.ID}, nil
	}
	return toRestoreDrillResponse(d), nil
}

func (b *Service) findRecordedRestoreDrill(id [16]byte) *fsmpb.Drill {
	for _, d := range b.replica.View().RestoreDrills() {
		if string(d.Id) == string(id[:]) {
			return d
		}
	}
	return nil
}

// runRestoreDrillJob restores the newest archived state into memory, with copies of this peer's keys, and
// records the result. An error means that there is no record, because the cause was not the
// archive. For example, this peer was sealed, stops, or lost its leadership.
func (b *Service) runRestoreDrillJob(ctx context.Context, id [16]byte) (*fsmpb.Drill, error) {
	began := b.now()
	report, err := b.restoreInMemory(ctx)
	var ours *secret.Error
	switch {
	case ctx.Err() != nil:
		return nil, &secret.Error{
			Code:    secret.CodeUnavailable,
			Message: "the restore drill was canceled, because this peer is stopping or is no longer the leader",
			Cause:   err,
		}
	case errors.As(err, &ours):
		return nil, ours
	}
	d := &fsmpb.Drill{
		Id:           id[:],
		Peer:         b.cfg.PeerID,
		Object:       report.SnapshotName,
		Incarnation:  report.Incarnation,
		Snapshot:     report.SnapshotHeader.LastIndex,
		Last:         report.Index,
		Secrets:      uint64(report.SecretCount),
		Versions:     uint64(report.SecretVersionCount),
		Policies:     uint64(report.PolicyCount),
		Entries:      uint64(report.ReplayedEntryCount),
		Milliseconds: uint64(max(b.now().Sub(began), 0).Milliseconds()),
	}
	if err == nil {
		d.DataHash = report.DataHash[:]
	} else {
		d.Last, d.Reason = max(d.Last, d.Snapshot), truncatedErrorText(err)
		b.log.Error("the restore drill failed: find the cause, and take a new snapshot ('spikectl snapshot save')",
			"error", err)
	}
	for {
		step, cancel := context.WithTimeout(ctx, loopStepTimeout)
		result, err := b.replica.ProposeCommand(step, &fsmpb.Command{
			Op: &fsmpb.Command_RecordDrill{RecordDrill: &fsmpb.RecordDrill{Drill: d}},
		})
		cancel()
		switch {
		// Repeating is safe, because the state machine stores each id once.
		case err != nil && wait.Sleep(ctx, time.Second):
			continue
		case err != nil:
			return nil, replica.WrapUnavailable(err)
		case result.Code == fsmpb.Code_SEALED:
			return nil, errSealedDuringRestoreDrill
		case result.Code != fsmpb.Code_OK && result.Code != fsmpb.Code_CONFLICT:
			return nil, fmt.Errorf("the state machine rejected the restore drill's result: %s %s",
				result.Code, result.Reason)
		}
		d.Index, d.Time = result.Index, b.now().UnixNano()
		if recorded := b.findRecordedRestoreDrill(id); recorded != nil {
			d = recorded
		}
		return d, nil
	}
}

var errSealedDuringRestoreDrill = &secret.Error{
	Code:    secret.CodeSealed,
	Message: "this peer was sealed during the restore drill; no result was recorded",
}

// restoreInMemory reads the newest state of this cluster's archive and decrypts all of it. A
// *secret.Error means that this peer could not even try. After other errors the report covers the
// part that was read.
func (b *Service) restoreInMemory(ctx context.Context) (report ArchiveReport, err error) {
	id, incarnation, ok := b.cfg.RaftLog.Identity()
	if !ok {
		return report, errClusterNotFormed
	}
	archive, err := b.openArchive()
	if err != nil {
		return report, err
	}
	if err := b.checkSoleWriter(ctx, archive); err != nil {
		return report, err
	}
	list, err := b.listAuthenticObjects(ctx, archive)
	if err != nil {
		return report, err
	}
	plan, err := snapshot.PlanRestore(list, incarnation, 0)
	if errors.As(err, new(*snapshot.LogGapError)) {
		// Segments that arrive during a listing may leave a gap in it: the list misses one and has the
		// next. So list again.
		if list, err = b.listAuthenticObjects(ctx, archive); err == nil {
			plan, err = snapshot.PlanRestore(list, incarnation, 0)
		}
	}
	if report = reportFromPlan(id, plan); err != nil {
		return report, err
	}
	// Read the state after the list, so that it has the keys of all listed objects.
	st, err := b.readSealState(ctx)
	if err != nil {
		return report, replica.WrapUnavailable(err)
	}
	keys, state, err := b.seal.WithArchivedKeys(st)
	if err != nil {
		return report, keysUnavailableError(err)
	}
	defer keys.DropKeys()
	// The copies are locked together with this peer's keys.
	ctx, cancel := b.contextWhile(ctx, func() bool { return !keys.IsSealed() })
	defer cancel()
	a := &archivedState{
		seal:      keys,
		sealState: state,
		machine:   fsm.New(fsm.Options{InternSecretsFrom: b.replica.View()}),
	}
	if err = a.replay(ctx, ArchiveReadOptions{Archive: archive, ClusterID: id}, plan); keys.IsSealed() {
		err = errSealedDuringRestoreDrill
	}
	return a.report, err
}

// keysUnavailableError returns the reason why this peer cannot read archives now.
func keysUnavailableError(err error) error {
	if e := replica.TranslateSealError(err); secret.CodeOf(e) == secret.CodeSealed {
		return e
	}
	return &secret.Error{
		Code:    secret.CodeUnavailable,
		Message: "this peer does not have the newest root key yet; retry, or use another peer",
		Cause:   err,
	}
}

// truncatedErrorText shortens the text of an error to fit into the record.
func truncatedErrorText(err error) string {
	text := strings.ToValidUTF8(err.Error(), "?")
	if len(text) <= fsm.MaxDrillReasonBytes {
		return text
	}
	text = text[:fsm.MaxDrillReasonBytes-3]
	for !utf8.ValidString(text) {
		text = text[:len(text)-1]
	}
	return text + "…"
}

func toRestoreDrillResponse(d *fsmpb.Drill) types.DrillResponse {
	return types.DrillResponse{
		Done:            true,
		ID:              hex.EncodeToString(d.Id),
		OK:              d.Reason == "",
		Reason:          d.Reason,
		Peer:            d.Peer,
		Object:          d.Object,
		Incarnation:     d.Incarnation,
		SnapshotIndex:   d.Snapshot,
		Index:           d.Last,
		DataHash:        hex.EncodeToString(d.DataHash),
		Secrets:         d.Secrets,
		Versions:        d.Versions,
		Policies:        d.Policies,
		ReplayedEntries: d.Entries,
		DurationSeconds: float64(d.Milliseconds) / 1000,
		Time:            time.Unix(0, d.Time).UTC(),
	}
}

// alarmRestoreDrillFailed is on while the last drill is a failed one.
const alarmRestoreDrillFailed = "archive-drill-failed"

// AddRestoreDrillStatus adds the last drill and the last successful one to a status.
func AddRestoreDrillStatus(view *fsm.View, out *types.Status) {
	if d := LastRestoreDrill(view); d != nil {
		answer := toRestoreDrillResponse(d)
		out.LastDrill = &answer
		if !answer.OK {
			out.Alarms = append(out.Alarms, types.Alarm{
				Kind:  alarmRestoreDrillFailed,
				Since: answer.Time,
				Detail: "the archive could not be restored in a drill on " + d.Peer + ": " + d.Reason +
					"; find the cause, take a new snapshot ('spikectl snapshot save'), and run the drill again " +
					"('spikectl snapshot drill')",
			})
		}
	}
	if d := fsm.LastGoodRestoreDrill(view.RestoreDrills()); d != nil {
		answer := toRestoreDrillResponse(d)
		out.LastSuccessfulDrill = &answer
	}
}
