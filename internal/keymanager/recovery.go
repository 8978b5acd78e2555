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
func (c *Custody) RecoveryShares(ctx context.Context) ([]seal.RecoveryShare, error) {
	st, err := c.initialised(ctx)
	if err != nil {
		return nil, err
	}
	// Read the settings after the read index, so that a recent change counts.
	if !c.replica.View().Settings().WireRecovery {
		return nil, secret.Errorf(secret.CodeDenied, "this cluster does not give out plaintext recovery shares")
	}
	shares, err := c.seal.Recovery(st)
	return shares, replica.KeyringError(err)
}

// initialised returns the newest state, or an error if the cluster has no shares yet.
func (c *Custody) initialised(ctx context.Context) (seal.State, error) {
	st, err := c.ledger().State(ctx)
	switch {
	case err != nil:
		err = replica.Unavailable(err)
	case st.Committed == nil:
		err = secret.Errorf(secret.CodeUnavailable, "the cluster was never initialised; it has no shares to give")
	}
	return st, err
}

// RecoveryFiles encrypts the shares to the recipients in turn.
func (c *Custody) RecoveryFiles(ctx context.Context, q types.RecoverRequest) (answer types.RecoverAnswer, err error) {
	recipients := q.Recipients
	to := make([]recoveryfile.Recipient, len(recipients))
	for i, text := range recipients {
		if to[i], err = recoveryfile.ParseRecipient(text); err != nil {
			return answer, secret.Invalid("recipients", fmt.Sprintf("number %d: %v", i+1, err))
		}
	}
	st, err := c.initialised(ctx)
	if err != nil {
		return answer, err
	}
	held := make(map[string]int)
	for i := range st.Committed.Shares {
		held[recipients[i%len(recipients)]]++
	}
	for _, n := range held {
		if n >= st.Committed.Threshold && st.Committed.Threshold > 1 && !q.OneHolder {
			return answer, &secret.Error{Code: secret.CodeInvalid, Subject: "recipients", Reason: "one_holder",
				Message: fmt.Sprintf("one of them would hold %d of %d shares, and %d are enough for the root key; name more recipients, or allow one holder (--one-holder)", n, st.Committed.Shares, st.Committed.Threshold)}
		}
	}
	if len(recipients) > st.Committed.Shares {
		return answer, secret.Invalid("recipients", fmt.Sprintf("there are %d shares, and more recipients than that", st.Committed.Shares))
	}
	shares, err := c.seal.Recovery(st)
	if err != nil {
		return answer, replica.KeyringError(err)
	}
	answer.Files = make([]types.RecoveryFile, len(shares))
	for i := range shares {
		h := recoveryfile.Header{Cluster: st.Cluster, Set: st.Committed.ID, Index: shares[i].Index,
			Shares: st.Committed.Shares, Threshold: st.Committed.Threshold, Created: c.now()}
		recipient := to[i%len(to)]
		content, writeErr := recoveryfile.Write(h, shares[i].Bytes[:], recipient)
		shares[i].Wipe()
		err = errors.Join(err, writeErr)
		answer.Files[i] = types.RecoveryFile{Share: h.Index, Name: h.Name(), For: recipient.String(), Content: string(content)}
	}
	if err != nil {
		return types.RecoverAnswer{}, &secret.Error{Code: secret.CodeInternal, Message: "the shares could not be encrypted", Cause: err}
	}
	return answer, nil
}

// RecoveryWritten records that recovery shares of the set were written. The caller had the shares,
// and knows only that each one is on a disk, encrypted. The cluster cannot know whether people keep
// the files.
func (c *Custody) RecoveryWritten(ctx context.Context, q types.RecoveryWrittenRequest) error {
	set, err := types.ParseID(q.ShareSet)
	if err != nil {
		return err
	}
	result, err := c.replica.Command(ctx, &fsmpb.Command{Op: &fsmpb.Command_RecordRecovery{RecordRecovery: &fsmpb.RecordRecovery{Committed: set[:]}}})
	switch {
	case err != nil:
		return replica.Unavailable(err)
	case result.Code == fsmpb.Code_SUPERSEDED:
		return &secret.Error{Code: secret.CodeConflict, Reason: "superseded", Message: "the shares are of another share set than the cluster's: a rekey came first, and they no longer open the cluster; write new ones"}
	case result.Code != fsmpb.Code_OK:
		return secret.Errorf(secret.CodeInternal, "the state machine refused it: %s", result.Code)
	}
	return nil
}

const callShare = "custody.share"

// Restore checks the share against its fingerprint, and then sends it to the leader, which collects
// shares. This is the only request that a peer forwards for a caller.
func (c *Custody) Restore(ctx context.Context, share types.RestoreRequest) (types.RestoreAnswer, error) {
	st, err := c.ledger().State(ctx)
	if err != nil {
		return types.RestoreAnswer{}, replica.Unavailable(err)
	}
	if err := Restorable(st, share); err != nil {
		return types.RestoreAnswer{}, err
	}
	check := seal.NewCollector()
	defer check.Close()
	if _, err := check.Add(st, share.Index, share.Share); err != nil {
		return types.RestoreAnswer{}, ShareError(err)
	}
	return rpc.Ask[types.RestoreRequest, types.RestoreAnswer](ctx, c.cfg.Link, rpc.Leader, callShare, share)
}

// Restorable returns an error if this share cannot be used with the given state.
func Restorable(st seal.State, share types.RestoreRequest) error {
	switch {
	case st.Committed == nil:
		return ShareError(seal.ErrNotInitialised)
	case st.Sealed:
		return badShare("operator_sealed", "an operator sealed the cluster; 'spikectl operator unseal' first, then give the shares if the Keepers have none")
	case len(share.Cluster) > 0 && !bytes.Equal(share.Cluster, st.Cluster.ID[:]):
		return badShare("share_foreign_cluster", fmt.Sprintf("it is of the cluster %x, and this is %x", share.Cluster, st.Cluster.ID))
	case len(share.Set) > 0 && !bytes.Equal(share.Set, st.Committed.ID[:]):
		return badShare("share_foreign", fmt.Sprintf("it is of the share set %x, and the present one is %x: a rekey ended the older ones, or is not finished", share.Set, st.Committed.ID))
	}
	return nil
}

// Collect stores a share for UnsealFrom, before there is a cluster.
func (c *Custody) Collect(st seal.State, share types.RestoreRequest) (types.RestoreAnswer, error) {
	if err := Restorable(st, share); err != nil {
		return types.RestoreAnswer{}, err
	}
	p, err := c.collector.Add(st, share.Index, share.Share)
	if err != nil {
		return types.RestoreAnswer{}, ShareError(err)
	}
	return types.RestoreAnswer{Collected: p.Collected, Remaining: p.Remaining, Given: p.Given}, nil
}

// collectHere collects shares on the leader. The share that completes the threshold unseals the
// leader. Then the leader refills the Keepers, and the other peers unseal from them.
func (c *Custody) collectHere(ctx context.Context, share types.RestoreRequest) (answer types.RestoreAnswer, err error) {
	defer share.Wipe()
	st, err := c.ledger().State(ctx)
	if err != nil {
		return answer, replica.Unavailable(err)
	}
	switch {
	case !c.seal.Sealed():
		return answer, badShare("not_sealed", "the cluster is unsealed; there is nothing to restore")
	case c.peerSealed.Load():
		return answer, badShare("leader_sealed", "an operator sealed the peer that leads, which collects the shares: 'spikectl operator unseal --peer "+c.cfg.ID+"', or have another lead with 'spikectl cluster transfer'")
	}
	if answer, err = c.Collect(st, share); err != nil {
		return answer, err
	}
	// The seal or the leader changed in the meantime. This share may have come after the others
	// were dropped.
	if c.peerSealed.Load() || c.replica.View().Seal().Sealed || !c.replica.Leads() {
		c.collector.Close()
		return types.RestoreAnswer{}, badShare("sealed_or_deposed", "the cluster or its leader was sealed, or another leads, in this moment; see 'spikectl status' and give the shares again")
	}
	if answer.Remaining > 0 {
		return answer, nil
	}
	failpoint.Hit(failpoint.SealRestoreCollected)
	if err := c.seal.UnsealWith(st, c.collector); err != nil {
		return answer, replica.KeyError(err)
	}
	failpoint.Hit(failpoint.SealRestoreUnsealed)
	c.collector.Close()
	if err := c.open(ctx); err != nil {
		return answer, err
	}
	if _, err := c.seal.Refill(ctx, st, c.keepers.all()); err != nil {
		c.log.Warn("the Keepers could not all be refilled after the restore; it is tried again", "error", err)
	}
	c.wakeOthers()
	answer.Restored = true
	return answer, nil
}

const callWake = "custody.wake"

// wakeOthers makes the other peers try at once to get their keys. Otherwise they try within
// unsealRetry.
func (c *Custody) wakeOthers() {
	for _, id := range c.cfg.Members.Others() {
		go func() {
			ctx, cancel := c.step()
			defer cancel()
			_, _ = rpc.Ask[struct{}, struct{}](ctx, c.cfg.Link, id, callWake, struct{}{})
		}()
	}
}

// badShare returns an error about a share, with a reason for programs. The protocol of SPIKE has
// one status and one code for all of these errors.
func badShare(reason, message string) error {
	return &secret.Error{Code: secret.CodeInvalid, Subject: "share", Message: message, Reason: reason}
}

// ShareError returns the error that callers get for an error of package seal about a share.
func ShareError(err error) error {
	switch {
	case errors.Is(err, seal.ErrNotInitialised):
		return &secret.Error{Code: secret.CodeUnavailable, Message: "the cluster was never initialised; there is nothing to restore"}
	case errors.Is(err, seal.ErrDuplicateShare):
		return badShare("share_given_already", "the share of this index was given already")
	case errors.Is(err, seal.ErrShareIndex):
		return badShare("share_index_unknown", "no share has this index")
	case errors.Is(err, seal.ErrForeignShare):
		return badShare("share_foreign", "it belongs to another share set")
	case errors.Is(err, seal.ErrWrongShare):
		return badShare("share_wrong", "it is not the share of this index; it was refused and the others still count")
	}
	return err
}
