package backup

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// Second half of a restore into the running cluster: the archived records are staged on all peers,
// and then replace the current ones.

const (
	// restoreChunkBytes is the size of a chunk. With its frame it still fits into one entry.
	restoreChunkBytes = 250 << 10
	// maxRestoreCommitAttempts bounds the attempts to commit. An attempt fails if the keyring has changed.
	maxRestoreCommitAttempts = 5
	// stagingStallTimeout is the time for which the log may accept nothing.
	stagingStallTimeout = 30 * time.Second
	// archiveStallTimeout is the time for which the archive may accept nothing while a restore waits for
	// it.
	archiveStallTimeout = 20 * time.Second
)

// execute stages the archived records and then replaces the current ones.
func (r *liveRestore) execute(ctx context.Context) (err error) {
	view := r.archivedState.machine.View()
	begin := view.BeginRestoreCommand(r.attemptID, [16]byte(r.planCodeHash))
	defer func() {
		if err != nil {
			err = r.abandonRestore(ctx, err)
		}
	}()
	opened, err := r.proposeWithRetry(ctx, &fsmpb.Command{
		Basis: replica.SealPrecondition(r.sealState.SealGeneration),
		Op:    &fsmpb.Command_BeginRestore{BeginRestore: begin},
	})
	if err != nil {
		return err
	}
	r.stagingBeginIndex = opened.Index
	failpoint.Hit(failpoint.AfterLiveRestoreBegin)
	if err := r.stageRecords(ctx, view, begin); err != nil {
		if secret.CodeOf(err) == secret.CodeInternal {
			return restoreAbortedError(err)
		}
		return err
	}
	if ctx.Err() != nil {
		return restoreAbortedError(ctx.Err())
	}
	failpoint.Hit(failpoint.BeforeLiveRestoreCommit)
	// From here on the restore continues even if the caller leaves, because its outcome must become
	// known.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*stagingStallTimeout)
	defer cancel()
	r.commitMayHaveBeenSent = true
	return r.commitStaged(ctx, begin)
}

// abandonRestore abandons a restore that failed with cause, even if the caller has left. An abandoned
// restore can never be committed, so its outcome is certain then. abort returns nil if the plan
// was carried out after all, by this attempt or by another one with the same code.
func (r *liveRestore) abandonRestore(ctx context.Context, cause error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), loopStepTimeout)
	defer cancel()
	_, err := r.proposeWithRetry(ctx, &fsmpb.Command{
		Op: &fsmpb.Command_AbandonRestore{AbandonRestore: &fsmpb.AbandonRestore{Id: r.attemptID[:]}},
	})
	done, unread := r.checkCommitted(ctx)
	switch {
	case done:
		return nil
	case err == nil && secret.CodeOf(cause) == secret.CodeOutcomeUnknown:
		return restoreAbortedError(cause)
	case err != nil && unread != nil && (r.commitMayHaveBeenSent || secret.CodeOf(cause) == secret.CodeConflict):
		return &secret.Error{
			Code:    secret.CodeOutcomeUnknown,
			Message: "the outcome of the restore is unknown: retry with the same plan code to find out",
			Cause:   errors.Join(cause, unread),
		}
	case err != nil && secret.CodeOf(err) != secret.CodeConflict:
		r.service.log.Warn(
			"failed to discard the staged data of a failed restore; the leader will discard it in a few minutes",
			"error", err)
	}
	return cause
}

func restoreAbortedError(cause error) error {
	return &secret.Error{
		Code:    secret.CodeUnavailable,
		Message: "the restore was aborted; nothing was changed",
		Cause:   cause,
	}
}

// restoreCommitIndex returns the index at which v was restored with this code, or 0.
func (r *liveRestore) restoreCommitIndex(v *fsm.View) uint64 {
	if last := v.LastRestore(); last != nil && subtle.ConstantTimeCompare(last.Request, r.planCodeHash) == 1 {
		return last.Index
	}
	return 0
}

// checkCommitted reports whether the last committed restore is the one with this code.
func (r *liveRestore) checkCommitted(ctx context.Context) (bool, error) {
	if _, err := r.service.replica.WaitRead(ctx); err != nil {
		return false, err
	}
	at := r.restoreCommitIndex(r.service.replica.View())
	if at == 0 {
		return false, nil
	}
	r.plan.RestoredAtIndex = at
	r.service.log.Info("restored the cluster's state from the archive",
		"incarnation", r.plan.Incarnation, "index", r.plan.Index, "at", r.plan.RestoredAtIndex)
	return true, nil
}

// stageRecords sends the records, one chunk at a time. Concurrent chunks would overtake one another. The
// state machine refuses such a chunk only after all peers have stored it.
func (r *liveRestore) stageRecords(ctx context.Context, view *fsm.View, begin *fsmpb.BeginRestore) error {
	step := types.RestoreProgress{Step: "staging", Total: begin.Secrets + begin.Policies}
	r.reportProgress(step)
	for c := range view.RestoreChunks(r.attemptID, restoreChunkBytes) {
		if err := cmp.Or(r.throttleForShipper(ctx), context.Cause(ctx)); err != nil {
			return err
		}
		result, err := r.proposeWithRetry(ctx, &fsmpb.Command{Op: &fsmpb.Command_RestoreChunk{RestoreChunk: c}})
		if err != nil {
			return err
		}
		r.lastChunkIndex = result.Index
		failpoint.Hit(failpoint.AfterRestoreChunkStaged)
		step.Done += uint64(len(c.Secrets) + len(c.Policies))
		r.reportProgress(step)
	}
	return r.waitUntilArchived(ctx, r.stagingBeginIndex)
}

// throttleForShipper waits until the archive has most of the log entries that the restore wrote. If the log were
// compacted before it is shipped, the archive would miss a part. Then the state that the restore
// replaces could not be restored.
func (r *liveRestore) throttleForShipper(ctx context.Context) error {
	if r.bytesSinceThrottleMark += restoreChunkBytes; r.bytesSinceThrottleMark <
		int(r.service.cfg.RaftCompactionThresholdBytes)*3/8 {
		return nil
	}
	mark := r.throttleMarkIndex
	r.bytesSinceThrottleMark, r.throttleMarkIndex = 0, r.lastChunkIndex
	return r.waitUntilArchived(ctx, mark)
}

// waitUntilArchived waits until the archive has the log up to index.
func (r *liveRestore) waitUntilArchived(ctx context.Context, index uint64) error {
	if r.service.isRehearsal() { // it archives nothing
		return nil
	}
	shipped, since := uint64(0), time.Now()
	for {
		now := uint64(0)
		if _, a := r.service.cfg.LeaderArchiveStatus(); a != nil {
			now = a.ShippedIndex
		}
		switch {
		case now >= index:
			return nil
		case now > shipped:
			shipped, since = now, time.Now()
		case time.Since(since) > archiveStallTimeout:
			return restoreConflictError("archive_behind",
				"uploads to the archive are stalled, so the data that this restore replaces would not be backed up; "+
					"nothing was changed: see 'spikectl status'")
		}
		if !wait.Sleep(ctx, 20*time.Millisecond) {
			return context.Cause(ctx)
		}
	}
}

// commitStaged replaces the current records by the staged ones, with a keyring made from the current one.
// If the keyring has changed in the meantime, commit verifies everything again with the new one,
// because keys may have been pruned.
func (r *liveRestore) commitStaged(ctx context.Context, begin *fsmpb.BeginRestore) error {
	for try := 1; ; try++ {
		if err := r.waitForRootKey(); err != nil {
			return err
		}
		replaces := sha256.Sum256(r.sealState.EncryptedKeyring)
		set := r.sealState.CommittedShareSet.ID
		result, err := r.proposeWithRetry(ctx, &fsmpb.Command{
			Basis: replica.SealPrecondition(r.sealState.SealGeneration),
			Op: &fsmpb.Command_CommitRestore{CommitRestore: &fsmpb.CommitRestore{
				Id: r.attemptID[:], DataHash: begin.DataHash,
				Keyring: &fsmpb.ReplaceKeyring{
					Committed: set[:],
					Replaces:  replaces[:],
					Keyring:   r.archivedState.sealState.EncryptedKeyring,
					Epochs:    replica.EpochsToProto(r.archivedState.sealState.CurrentEpochs),
				},
			}},
		})
		if err == nil {
			failpoint.Hit(failpoint.AfterLiveRestoreCommit)
			r.plan.RestoredAtIndex = result.Index
			// Wait until this peer has applied it, so that the caller's next read shows it.
			_, _ = r.checkCommitted(ctx)
			return nil
		}
		if result.GetCode() != fsmpb.Code_CONFLICT || try == maxRestoreCommitAttempts {
			return err
		}
		if len(result.GetCurrent().GetPendingSet()) > 0 && !wait.Sleep(r.service.ctx, time.Second) {
			return err
		}
		if err := r.reloadKeys(ctx); err != nil {
			return err
		}
	}
}

// waitForRootKey waits briefly until every serving peer can open the keyring of the commit. After a
// rekey, that usually takes a moment.
func (r *liveRestore) waitForRootKey() error {
	for try := 1; ; try++ {
		err := r.service.cfg.CheckKeyChangeAllowed()
		if err == nil || try == maxRestoreCommitAttempts || !wait.Sleep(r.service.ctx, time.Second) {
			return err
		}
	}
}

// reloadKeys reads the current keyring, and verifies the staged records with it.
func (r *liveRestore) reloadKeys(ctx context.Context) error {
	keys, state, err := r.loadKeys(ctx)
	if err != nil {
		return err
	}
	r.archivedState.seal.DropKeys()
	r.archivedState.seal, r.archivedState.sealState = keys, state
	return translateArchiveError(r.archivedState.decryptAllRecords(ctx))
}

// proposeWithRetry sends a command of the restore until it gets an answer. Each of these commands may be
// repeated. A refusal is returned as both a result and an error.
func (r *liveRestore) proposeWithRetry(ctx context.Context, command *fsmpb.Command) (*fsmpb.Result, error) {
	began := time.Now()
	_, commits := command.Op.(*fsmpb.Command_CommitRestore)
	unknown := false
	for {
		attempt, cancel := context.WithTimeout(ctx, loopStepTimeout)
		result, err := r.service.replica.ProposeCommand(attempt, command)
		cancel()
		if err == nil {
			return result, restoreResultError(result)
		}
		code := secret.CodeOf(err)
		unknown = unknown || code == secret.CodeOutcomeUnknown
		if code == secret.CodeTooLarge || r.service.ctx.Err() != nil || ctx.Err() != nil ||
			time.Since(began) > stagingStallTimeout {
			if commits && unknown {
				return nil, &secret.Error{
					Code: secret.CodeOutcomeUnknown,
					Message: "the outcome is unknown: the restore may or may not have been applied; " +
						"retry with the same plan code to find out",
					Cause: err,
				}
			}
			return nil, restoreAbortedError(err)
		}
		wait.Sleep(ctx, 50*time.Millisecond)
	}
}

func restoreResultError(result *fsmpb.Result) error {
	switch result.Code {
	case fsmpb.Code_OK:
		return nil
	case fsmpb.Code_SEALED:
		return replica.TranslateSealError(seal.ErrOperatorSealed)
	case fsmpb.Code_BASIS_MOVED:
		return restoreConflictError("plan_outdated",
			"the cluster was sealed or restored since the plan was made; this request changed nothing: "+
				"request a new plan")
	case fsmpb.Code_SUPERSEDED:
		return restoreConflictError("superseded",
			"another restore replaced this one, or it was aborted for lack of progress; this request changed nothing")
	case fsmpb.Code_CONFLICT:
		return restoreConflictError("keyring_moved",
			"a key rotation or rekey is in progress; nothing was changed: retry when it has finished")
	case fsmpb.Code_STATE_FULL:
		return secret.Errorf(secret.CodeStateFull,
			"the archived state exceeds this cluster's state limit; raise state_limit_bytes first; nothing was changed")
	}
	return &secret.Error{
		Code:    secret.CodeInternal,
		Message: "the restore was refused by the state machine; nothing was changed",
		Reason:  result.Code.String(),
		Cause:   errors.New(result.Reason),
	}
}

func restoreConflictError(reason, message string) error {
	return &secret.Error{Code: secret.CodeConflict, Subject: "restore", Message: message, Reason: reason}
}
