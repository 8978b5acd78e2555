package backup

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// A restore into the running cluster has these steps:
//
//  1. The peer that gets the request reads an archived state with the cluster's own keys into a
//     temporary state machine, and verifies it.
//  2. The peer sends the records through the log to a staging area on all peers.
//  3. One more entry replaces the current records by the staged ones.
//
// Nothing changes before that entry. It takes effect on all peers at the same index, also on peers
// that join or return later.

// liveRestore is one restore, or one plan for a restore.
type liveRestore struct {
	service        *Service
	reportProgress func(types.RestoreProgress)
	archive        *snapshot.Archive
	archivedState  *archivedState
	liveView       *fsm.View  // current state, which the restore would replace
	sealState      seal.State // state of the seal as last read, with the generation of live
	plan           types.RestorePlan
	planCodeHash   []byte   // hash of the plan's code; nil while planning
	attemptID      [16]byte // id of this attempt

	commitMayHaveBeenSent  bool   // a commit may have been sent
	stagingBeginIndex      uint64 // index at which the staging area was opened
	lastChunkIndex         uint64 // log index of the newest staged chunk
	bytesSinceThrottleMark int    // bytes sent since marked was set
	throttleMarkIndex      uint64 // value of sent at that time
}

// Restore plans a restore of the whole state. With the code of a plan, it carries that plan out.
func (b *Service) Restore(
	ctx context.Context, q types.RestoreArchiveRequest, progress func(types.RestoreProgress),
) (plan types.RestorePlan, err error) {
	r, done, err := b.newRestore(ctx, progress)
	if err != nil {
		return plan, err
	}
	defer done()
	if q.Confirm == "" {
		err = r.planFullRestore(ctx, q)
	} else {
		err = r.runConfirmed(ctx, q)
	}
	return r.plan, err
}

// runConfirmed carries out the plan with the code in q.
func (r *liveRestore) runConfirmed(ctx context.Context, q types.RestoreArchiveRequest) error {
	incarnation, index, err := parsePlanCode(q.Confirm)
	if err != nil {
		return err
	}
	r.planCodeHash = hashPlanCode(q.Confirm)
	if at := r.restoreCommitIndex(r.liveView); at != 0 {
		r.plan = types.RestorePlan{Code: q.Confirm, Incarnation: incarnation, Index: index, RestoredAtIndex: at}
		return nil
	}
	if q, err = restorePointFromPlanCode(q); err != nil {
		return err
	}
	before, _ := r.liveView.StagedRestore()
	if err := r.planFullRestore(ctx, q); err != nil {
		return err
	}
	// Another peer may have carried out the same plan in the meantime.
	if done, err := r.checkCommitted(ctx); err != nil || done {
		return replica.WrapUnavailable(err)
	}
	if subtle.ConstantTimeCompare([]byte(r.plan.Code), []byte(q.Confirm)) != 1 {
		return errPlanOutdated
	}
	if now, ok := r.service.replica.View().StagedRestore(); ok && now != before {
		return restoreConflictError("restore_running", "another restore is in progress; nothing was changed")
	}
	return r.execute(ctx)
}

var errPlanOutdated = restoreConflictError("plan_outdated", "the restore plan code is out of date: "+
	"the cluster was sealed or restored since, the archive holds another snapshot, or the plan "+
	"had another --path or --prefix; nothing was changed: request a new plan")

// restorePointFromPlanCode returns q with the state that its code names, unless q names a state itself.
func restorePointFromPlanCode(q types.RestoreArchiveRequest) (types.RestoreArchiveRequest, error) {
	incarnation, index, err := parsePlanCode(q.Confirm)
	if q.Index == 0 && q.Time.IsZero() {
		q.Index = index
	}
	q.Incarnation = cmp.Or(q.Incarnation, incarnation)
	return q, err
}

// newRestore checks whether the cluster allows a restore now.
func (b *Service) newRestore(
	ctx context.Context, progress func(types.RestoreProgress),
) (r *liveRestore, done func(), err error) {
	if b.cfg.ArchiveURL == "" {
		return nil, nil, restoreConflictError("no_archive",
			"no archive is configured on this peer: set --archive on all peers")
	}
	if !b.restoreMu.TryLock() {
		return nil, nil, restoreConflictError("restore_running",
			"this peer is already planning or running a restore; retry when it has finished")
	}
	r = &liveRestore{service: b, reportProgress: progress}
	defer func() {
		if err != nil {
			b.restoreMu.Unlock()
		}
	}()
	if r.sealState, err = b.readSealState(ctx); err != nil {
		return nil, nil, replica.WrapUnavailable(err)
	}
	r.liveView = b.replica.View()
	r.sealState = replica.SealState(r.liveView)
	switch {
	case r.sealState.Sealed:
		return nil, nil, replica.TranslateSealError(seal.ErrOperatorSealed)
	case r.sealState.PendingShareSet != nil:
		return nil, nil, replica.TranslateKeyringError(seal.ErrShareSetPending)
	}
	rand.Read(r.attemptID[:])
	if r.archive, err = b.openArchive(); err != nil {
		return nil, nil, translateArchiveError(err)
	}
	return r, func() {
		if r.archivedState != nil {
			r.archivedState.seal.DropKeys()
		}
		b.restoreMu.Unlock()
	}, nil
}

// loadRestorePoint reads the target from the archive, verifies it, and describes it in the plan.
func (r *liveRestore) loadRestorePoint(ctx context.Context, target types.RestoreArchiveRequest) error {
	id := r.sealState.Cluster.ID
	list, err := r.service.listAuthenticObjects(ctx, r.archive)
	if err != nil {
		return translateArchiveError(err)
	}
	if target.Incarnation == 0 {
		if target.Incarnation, err = r.defaultIncarnation(ctx, list); err != nil {
			return translateArchiveError(err)
		}
	}
	// Read the keyring after the list, so that it has the keys of all listed objects.
	keys, state, err := r.loadKeys(ctx)
	if err != nil {
		return err
	}
	r.archivedState = &archivedState{
		seal:      keys,
		sealState: state,
		machine:   fsm.New(fsm.Options{InternSecretsFrom: r.liveView}),
	}
	if !target.Time.IsZero() {
		at, err := r.archive.LogIndexAtTime(ctx, list, target.Incarnation, target.Time)
		if err != nil {
			return translateArchiveError(err)
		}
		if target.Index != 0 && target.Index != at {
			return secret.Invalid("index", "specify an index or a time, not both")
		}
		target.Index = at
	}
	way, err := snapshot.PlanRestore(list, target.Incarnation, target.Index)
	if err != nil {
		return translateArchiveError(err)
	}
	total := uint64(len(way.Segments) + 1)
	read := uint64(0)
	r.reportProgress(types.RestoreProgress{Step: "reading", Total: total})
	err = r.archivedState.replay(ctx, ArchiveReadOptions{
		Archive:   r.archive,
		ClusterID: id,
		OnObjectRead: func(snapshot.ObjectInfo) {
			read++
			r.reportProgress(types.RestoreProgress{Step: "reading", Done: read, Total: total})
		},
	}, way)
	if err != nil {
		return translateArchiveError(err)
	}
	last := way.Snapshot
	if len(way.Segments) > 0 {
		last = way.Segments[len(way.Segments)-1]
	}
	head, err := r.archive.ReadHeader(ctx, last)
	if err != nil {
		return translateArchiveError(err)
	}
	r.initPlanFromArchive(head.Created)
	return nil
}

// defaultIncarnation returns the cluster's own incarnation. If that has no snapshot, as in a rehearsal,
// it returns the newest one.
func (r *liveRestore) defaultIncarnation(ctx context.Context, list []snapshot.ObjectInfo) (uint64, error) {
	_, own, _ := r.service.cfg.RaftLog.Identity()
	isOwn := func(i snapshot.ObjectInfo) bool { return i.Kind == snapshot.KindSnapshot && i.Incarnation == own }
	if slices.ContainsFunc(list, isOwn) {
		return own, nil
	}
	return snapshot.HighestIncarnationWithSnapshot(list), r.service.checkArchiveFork(ctx, r.archive)
}

// loadKeys reads the current keyring, and returns its keys together with the archived ones.
func (r *liveRestore) loadKeys(ctx context.Context) (*seal.Seal, seal.State, error) {
	st, err := r.service.readSealState(ctx)
	if err != nil {
		return nil, st, replica.WrapUnavailable(err)
	}
	st.SealGeneration = r.sealState.SealGeneration
	r.sealState = st
	keys, state, err := r.service.seal.WithArchivedKeys(st)
	return keys, state, replica.TranslateKeyringError(err)
}

// initPlanFromArchive begins the plan with the archived state and the current one.
func (r *liveRestore) initPlanFromArchive(storedAt time.Time) {
	report := r.archivedState.report
	r.plan = types.RestorePlan{
		Incarnation:   report.Incarnation,
		Index:         report.Index,
		ArchivedAt:    &storedAt,
		Snapshot:      report.SnapshotName,
		SnapshotIndex: report.SnapshotHeader.LastIndex,
		Entries:       report.ReplayedEntryCount,
		Secrets:       report.SecretCount,
		Versions:      report.SecretVersionCount,
		Policies:      report.PolicyCount,
		DataHash:      hex.EncodeToString(report.DataHash[:]),
		LiveIndex:     r.liveView.Index(),
		LiveSecrets:   r.liveView.SecretCount(),
		LivePolicies:  r.liveView.PolicyCount(),
	}
}

// planFullRestore reads the target, and plans to put it in the place of the whole current state.
func (r *liveRestore) planFullRestore(ctx context.Context, target types.RestoreArchiveRequest) error {
	if err := r.loadRestorePoint(ctx, target); err != nil {
		return err
	}
	view := r.archivedState.machine.View()
	d := r.liveView.DiffTo(view)
	r.plan.SecretChanges, r.plan.PolicyChanges = types.RecordChanges(d.Secrets), types.RecordChanges(d.Policies)
	secrets, policies := r.liveView.ChangedTokensTo(view)
	r.plan.SecretNames, r.plan.PolicyNames = r.decryptRecordNames(secrets,
		r.decryptSecretName), r.decryptRecordNames(policies, r.decryptPolicyName)
	if d.NewestChangeTime != 0 {
		newest := time.Unix(0, d.NewestChangeTime).UTC()
		r.plan.NewestLiveChange = &newest
	}
	r.plan.Code = computePlanCode(r.plan, r.sealState, "")
	size, _ := view.SizeBytes()
	if _, limit := r.liveView.SizeBytes(); size > limit {
		return &secret.Error{
			Code: secret.CodeStateFull,
			Message: fmt.Sprintf("the archived state (%d bytes) exceeds this cluster's state limit (%d bytes): "+
				"raise state_limit_bytes first; nothing was changed", size, limit),
		}
	}
	return nil
}

// computePlanCode returns the code of a plan. The code includes the generation of the seal, which
// changes with each restore and each seal. So a code is valid only until then. selection is empty
// for a restore of everything. Otherwise it describes the selected secrets and their current versions,
// so that the code confirms no other writes than the planned ones.
func computePlanCode(p types.RestorePlan, st seal.State, selection string) string {
	h := sha256.New()
	fmt.Fprintf(h, "spike-ha restore 1\n%x %d %d\n%d %d %s\n%s %d %d %d\n",
		st.Cluster.ID, st.Cluster.Incarnation, st.SealGeneration,
		p.Incarnation, p.Index, p.Snapshot, p.DataHash, p.Secrets, p.Versions, p.Policies)
	h.Write([]byte(selection))
	return fmt.Sprintf("%d-%d-%x", p.Incarnation, p.Index, h.Sum(nil)[:10])
}

// parsePlanCode returns the incarnation and the index in a code.
func parsePlanCode(code string) (incarnation, index uint64, err error) {
	parts := strings.Split(code, "-")
	if len(parts) == 3 {
		incarnation, err = strconv.ParseUint(parts[0], 10, 64)
		var failed error
		index, failed = strconv.ParseUint(parts[1], 10, 64)
		_, hexed := hex.DecodeString(parts[2])
		if err = errors.Join(err, failed, hexed); err == nil && incarnation > 0 && index > 0 {
			return incarnation, index, nil
		}
	}
	return 0, 0, secret.Invalid("confirm", "not a valid restore plan code")
}

// hashPlanCode returns the hash of a code that the state stores.
func hashPlanCode(code string) []byte {
	h := sha256.Sum256([]byte("spike-ha restore request 1\n" + code))
	return h[:16]
}
