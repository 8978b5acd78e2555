package keymanager

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/recoveryfile"
	"github.com/spike-ha/spike-ha/secret"
)

// Emergency recovery: an operator exports all shares, encrypted for people. If no Keeper and no
// peer has the keys any more, enough of these shares unseal the cluster.

// RecoveryShares returns the shares unencrypted, if the settings of the cluster allow it.
func (c *Manager) RecoveryShares(ctx context.Context) ([]seal.RecoveryShare, error) {
	st, err := c.readInitializedSealState(ctx)
	if err != nil {
		return nil, err
	}
	// Read the settings after the read index, so that a recent change counts.
	if !c.replica.View().Settings().WireRecovery {
		return nil, secret.Errorf(secret.CodeDenied, "plaintext recovery shares are disabled in this cluster")
	}
	shares, err := c.seal.RecoveryShares(st)
	return shares, replica.TranslateKeyringError(err)
}

// readInitializedSealState returns the newest state, or an error if the cluster has no shares yet.
func (c *Manager) readInitializedSealState(ctx context.Context) (seal.State, error) {
	st, err := c.sealStateLog().State(ctx)
	switch {
	case err != nil:
		err = replica.WrapUnavailable(err)
	case st.CommittedShareSet == nil:
		err = secret.Errorf(secret.CodeUnavailable,
			"the cluster was never initialized; it has no recovery shares to give")
	}
	return st, err
}

// RecoveryFiles encrypts the shares to the recipients in turn.
func (c *Manager) RecoveryFiles(ctx context.Context, q types.RecoverRequest) (answer types.RecoverResponse, err error) {
	recipients := q.Recipients
	to := make([]recoveryfile.Recipient, len(recipients))
	for i, text := range recipients {
		if to[i], err = recoveryfile.ParseRecipient(text); err != nil {
			return answer, secret.Invalid("recipients", fmt.Sprintf("number %d: %v", i+1, err))
		}
	}
	st, err := c.readInitializedSealState(ctx)
	if err != nil {
		return answer, err
	}
	held := make(map[string]int)
	for i := range st.CommittedShareSet.ShareCount {
		held[recipients[i%len(recipients)]]++
	}
	for _, n := range held {
		if n >= st.CommittedShareSet.Threshold && st.CommittedShareSet.Threshold > 1 && !q.AllowSingleHolder {
			return answer, &secret.Error{
				Code:    secret.CodeInvalid,
				Subject: "recipients",
				Reason:  "one_holder",
				Message: fmt.Sprintf("one recipient would hold %d of %d shares, and %d are enough for the root key; "+
					"add more recipients, or allow one holder (--one-holder)", n, st.CommittedShareSet.ShareCount,
					st.CommittedShareSet.Threshold),
			}
		}
	}
	if len(recipients) > st.CommittedShareSet.ShareCount {
		return answer, secret.Invalid("recipients",
			fmt.Sprintf("there are more recipients than the %d shares", st.CommittedShareSet.ShareCount))
	}
	shares, err := c.seal.RecoveryShares(st)
	if err != nil {
		return answer, replica.TranslateKeyringError(err)
	}
	answer.Files = make([]types.RecoveryFile, len(shares))
	for i := range shares {
		h := recoveryfile.Header{
			Cluster:    st.Cluster,
			ShareSetID: st.CommittedShareSet.ID,
			ShareIndex: shares[i].Index,
			ShareCount: st.CommittedShareSet.ShareCount,
			Threshold:  st.CommittedShareSet.Threshold,
			Created:    c.now(),
		}
		recipient := to[i%len(to)]
		content, writeErr := recoveryfile.Encode(h, shares[i].Bytes[:], recipient)
		shares[i].Wipe()
		err = errors.Join(err, writeErr)
		answer.Files[i] = types.RecoveryFile{
			Share:     h.ShareIndex,
			Name:      h.FileName(),
			Recipient: recipient.String(),
			Content:   string(content),
		}
	}
	if err != nil {
		return types.RecoverResponse{}, &secret.Error{
			Code:    secret.CodeInternal,
			Message: "the shares could not be encrypted",
			Cause:   err,
		}
	}
	return answer, nil
}

// MarkRecoverySharesWritten records that recovery shares of the set were written. The caller had the shares,
// and knows only that each one is on a disk, encrypted. The cluster cannot know whether people keep
// the files.
func (c *Manager) MarkRecoverySharesWritten(ctx context.Context, q types.RecoveryWrittenRequest) error {
	set, err := types.ParseID(q.ShareSet)
	if err != nil {
		return err
	}
	result, err := c.replica.ProposeCommand(ctx, &fsmpb.Command{
		Op: &fsmpb.Command_RecordRecovery{RecordRecovery: &fsmpb.RecordRecovery{Committed: set[:]}},
	})
	switch {
	case err != nil:
		return replica.WrapUnavailable(err)
	case result.Code == fsmpb.Code_SUPERSEDED:
		return &secret.Error{
			Code:   secret.CodeConflict,
			Reason: "superseded",
			Message: "these recovery shares belong to an older share set: " +
				"after a rekey they no longer unseal the cluster; write new ones",
		}
	case result.Code != fsmpb.Code_OK:
		return secret.Errorf(secret.CodeInternal, "the state machine rejected the command: %s", result.Code)
	}
	return nil
}

const rpcSubmitShare = "custody.share"

// SubmitRecoveryShare checks the share against its fingerprint, and then sends it to the leader, which collects
// shares. This is the only request that a peer forwards for a caller.
func (c *Manager) SubmitRecoveryShare(
	ctx context.Context, share types.SubmitShareRequest,
) (types.SubmitShareResponse, error) {
	st, err := c.sealStateLog().State(ctx)
	if err != nil {
		return types.SubmitShareResponse{}, replica.WrapUnavailable(err)
	}
	if err := ValidateShare(st, share); err != nil {
		return types.SubmitShareResponse{}, err
	}
	check := seal.NewShareCollector()
	defer check.Close()
	if _, err := check.Add(st, share.Index, share.Share); err != nil {
		return types.SubmitShareResponse{}, TranslateShareError(err)
	}
	return rpc.Call[types.SubmitShareRequest, types.SubmitShareResponse](ctx, c.cfg.Transport, rpc.ToLeader,
		rpcSubmitShare, share)
}

// ValidateShare returns an error if this share cannot be used with the given state.
func ValidateShare(st seal.State, share types.SubmitShareRequest) error {
	switch {
	case st.CommittedShareSet == nil:
		return TranslateShareError(seal.ErrNotInitialized)
	case st.Sealed:
		return invalidShareError("operator_sealed",
			"an operator sealed the cluster; 'spikectl operator unseal' first, then give the shares if the Keepers "+
				"have none")
	case len(share.Cluster) > 0 && !bytes.Equal(share.Cluster, st.Cluster.ID[:]):
		return invalidShareError("share_foreign_cluster",
			fmt.Sprintf("the share belongs to cluster %x, but this is cluster %x", share.Cluster, st.Cluster.ID))
	case len(share.Set) > 0 && !bytes.Equal(share.Set, st.CommittedShareSet.ID[:]):
		return invalidShareError("share_foreign",
			fmt.Sprintf("the share belongs to share set %x, but the current one is %x: "+
				"a rekey replaced that set, or has not finished", share.Set, st.CommittedShareSet.ID))
	}
	return nil
}

// CollectColdStartShare stores a share for UnsealFromArchive, before there is a cluster.
func (c *Manager) CollectColdStartShare(
	st seal.State, share types.SubmitShareRequest,
) (types.SubmitShareResponse, error) {
	if err := ValidateShare(st, share); err != nil {
		return types.SubmitShareResponse{}, err
	}
	p, err := c.shareCollector.Add(st, share.Index, share.Share)
	if err != nil {
		return types.SubmitShareResponse{}, TranslateShareError(err)
	}
	return types.SubmitShareResponse{
		Collected: p.CollectedShares,
		Remaining: p.MissingShares,
		Submitted: p.SubmittedIndexes,
	}, nil
}

// handleSubmitShare collects shares on the leader. The share that completes the threshold unseals the
// leader. Then the leader refills the Keepers, and the other peers unseal from them.
func (c *Manager) handleSubmitShare(
	ctx context.Context, share types.SubmitShareRequest,
) (answer types.SubmitShareResponse, err error) {
	defer share.Wipe()
	st, err := c.sealStateLog().State(ctx)
	if err != nil {
		return answer, replica.WrapUnavailable(err)
	}
	switch {
	case !c.seal.IsSealed():
		return answer, invalidShareError("not_sealed", "the cluster is unsealed; there is nothing to restore")
	case c.isPeerSealedByOperator.Load():
		return answer, invalidShareError("leader_sealed",
			"an operator sealed the leader, which collects the shares: run 'spikectl operator unseal --peer "+
				c.cfg.PeerID+"', or move leadership with 'spikectl cluster transfer'")
	}
	if answer, err = c.CollectColdStartShare(st, share); err != nil {
		return answer, err
	}
	// The seal or the leader changed in the meantime. This share may have come after the others
	// were dropped.
	if c.isPeerSealedByOperator.Load() || c.replica.View().Seal().Sealed || !c.replica.IsLeader() {
		c.shareCollector.Close()
		return types.SubmitShareResponse{}, invalidShareError("sealed_or_deposed",
			"the cluster or its leader was sealed, or the leader changed, during this request; "+
				"see 'spikectl status' and give the shares again")
	}
	if answer.Remaining > 0 {
		return answer, nil
	}
	failpoint.Hit(failpoint.AfterRecoverySharesCollected)
	if err := c.seal.UnsealWithRecoveryShares(st, c.shareCollector); err != nil {
		return answer, replica.TranslateSealError(err)
	}
	failpoint.Hit(failpoint.AfterRecoveryUnseal)
	c.shareCollector.Close()
	if err := c.startServing(ctx); err != nil {
		return answer, err
	}
	if _, err := c.seal.RefillKeepers(ctx, st, c.keeperMonitor.asSealKeepers()); err != nil {
		c.log.Warn("failed to give all Keepers their shares after the restore; retrying", "error", err)
	}
	c.triggerUnsealOnPeers()
	answer.Restored = true
	return answer, nil
}

const rpcTriggerUnseal = "custody.wake"

// triggerUnsealOnPeers makes the other peers try at once to get their keys. Otherwise they try within
// maxUnsealBackoff.
func (c *Manager) triggerUnsealOnPeers() {
	for _, id := range c.cfg.Peers.OtherPeerIDs() {
		go func() {
			ctx, cancel := c.loopStepContext()
			defer cancel()
			_, _ = rpc.Call[struct{}, struct{}](ctx, c.cfg.Transport, id, rpcTriggerUnseal, struct{}{})
		}()
	}
}

// invalidShareError returns an error about a share, with a reason for programs. The protocol of SPIKE has
// one status and one code for all of these errors.
func invalidShareError(reason, message string) error {
	return &secret.Error{Code: secret.CodeInvalid, Subject: "share", Message: message, Reason: reason}
}

// TranslateShareError returns the error that callers get for an error of package seal about a share.
func TranslateShareError(err error) error {
	switch {
	case errors.Is(err, seal.ErrNotInitialized):
		return &secret.Error{
			Code:    secret.CodeUnavailable,
			Message: "the cluster was never initialized; there is nothing to restore",
		}
	case errors.Is(err, seal.ErrDuplicateShare):
		return invalidShareError("share_given_already", "the share with this index was already submitted")
	case errors.Is(err, seal.ErrInvalidShareIndex):
		return invalidShareError("share_index_unknown", "no share has this index")
	case errors.Is(err, seal.ErrForeignShare):
		return invalidShareError("share_foreign", "the share belongs to another share set")
	case errors.Is(err, seal.ErrWrongShare):
		return invalidShareError("share_wrong",
			"the share does not match its index and was rejected; the shares submitted earlier still count")
	}
	return err
}
