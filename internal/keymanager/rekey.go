package keymanager

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// Rekey replaces the root key of the cluster. The peer that gets the request does it. It needs its
// keys, the Keepers and the log, but it need not be the leader.
func (c *Manager) Rekey(ctx context.Context, r types.RekeyRequest) error {
	id, err := types.ParseID(r.ID)
	if err != nil {
		return err
	}
	keepers, err := c.keepersByName(r.Keepers)
	if err != nil {
		return err
	}
	if r.Shares == 0 {
		r.Shares = len(keepers)
	}
	if r.Threshold == 0 {
		r.Threshold = r.Shares/2 + 1
	}
	st, err := c.sealStateLog().State(ctx)
	if err != nil {
		return replica.WrapUnavailable(err)
	}
	// This is a repeated request. Do not check the peers again, because one of them may have left
	// since.
	again := seal.IsRekeyCommitted(st, id)
	switch {
	case st.Sealed:
		return rekeyError(seal.ErrOperatorSealed)
	case st.CommittedShareSet == nil:
		return rekeyError(seal.ErrNotInitialized)
	case !again:
		if err := c.checkPeersKnowKeepers(keepers, r.Force); err != nil {
			return err
		}
	}
	err = c.seal.Rekey(ctx, c.sealStateLog(), seal.RekeyOptions{
		ID:          id,
		Incarnation: c.cfg.Incarnation(),
		SplitOptions: seal.SplitOptions{
			Keepers:             keepers,
			ShareCount:          r.Shares,
			Threshold:           r.Threshold,
			AllowThresholdOfOne: r.AllowSingleShare,
		},
	})
	if err != nil {
		return rekeyError(err)
	}
	// The rekey is committed now, even if this peer cannot finish its own part yet.
	if err := c.startServing(ctx); err != nil {
		c.log.Warn("the rekey is committed, but this peer does not have the new root key yet; retrying", "error", err)
	}
	if again {
		if _, err := c.seal.RefillKeepers(ctx, replica.SealState(c.replica.View()),
			c.keeperMonitor.asSealKeepers()); err != nil {
			c.log.Info("failed to give the Keepers their shares after the rekey; retrying", "reason", err)
		}
	}
	c.TriggerUnseal()
	return nil
}

// CancelRekey abandons a pending share set.
func (c *Manager) CancelRekey(ctx context.Context) (answer types.CancelRekeyResponse, err error) {
	set, err := seal.CancelPendingShareSet(ctx, c.sealStateLog())
	switch {
	case errors.Is(err, seal.ErrKeyChangeSuperseded):
		return answer, &secret.Error{
			Code:    secret.CodeConflict,
			Subject: "share set",
			Reason:  "share_set_moved",
			Cause:   err,
			Message: "the pending rekey was just committed, or another one was started; see 'spikectl key status'",
		}
	case err != nil:
		return answer, replica.WrapUnavailable(err)
	case set != [16]byte{}:
		answer.ShareSet = hex.EncodeToString(set[:])
	}
	return answer, nil
}

// keepersByName returns the Keepers with these names, in this order. Without names it returns all
// Keepers.
func (c *Manager) keepersByName(names []string) ([]seal.Keeper, error) {
	known := c.keeperMonitor.asSealKeepers()
	if len(names) == 0 {
		return known, nil
	}
	var list []seal.Keeper
	for _, name := range names {
		at := slices.IndexFunc(known, func(k seal.Keeper) bool { return k.Name() == name })
		if at < 0 {
			return nil, secret.Invalid("keepers",
				fmt.Sprintf("peer %s has no Keeper %q configured; add it to --keepers of every peer, restart them "+
					"one by one, and retry", c.cfg.PeerID, name))
		}
		list = append(list, known[at])
	}
	return list, nil
}

// checkPeersKnowKeepers returns an error if a peer does not know one of the Keepers. After the rekey that peer
// could not unseal.
func (c *Manager) checkPeersKnowKeepers(keepers []seal.Keeper, force bool) error {
	conflict := func(reason, message string) error {
		return &secret.Error{Code: secret.CodeConflict, Subject: "keepers", Message: message, Reason: reason}
	}
	for _, p := range c.cfg.Peers.KeyStatuses() {
		if p.IsUnreachable || p.IsClusterForming {
			if !force {
				return conflict("peer_unreachable",
					p.ID+" did not report its Keepers; start it, or, if it is permanently lost, remove it or pass "+
						"--force")
			}
			continue
		}
		for _, k := range keepers {
			if !slices.Contains(p.KnownKeeperNames, k.Name()) {
				return conflict("keeper_unknown",
					fmt.Sprintf("peer %s has no Keeper %q configured; add it to that peer's --keepers, restart the "+
						"peer, and retry", p.ID, k.Name()))
			}
		}
	}
	return nil
}

func rekeyError(err error) error {
	var placement *seal.SharePlacementError
	conflict := func(reason, message string) error {
		return &secret.Error{
			Code:    secret.CodeConflict,
			Subject: "root key",
			Message: message,
			Reason:  reason,
			Cause:   err,
		}
	}
	switch {
	case errors.As(err, &placement):
		return conflict("keepers_missing", placement.Error())
	case errors.Is(err, seal.ErrInvalidShareSet):
		return &secret.Error{
			Code:    secret.CodeInvalid,
			Subject: "shares, threshold and keepers",
			Message: err.Error(),
			Cause:   err,
		}
	case errors.Is(err, seal.ErrOperatorSealed):
		return conflict("sealed_by_operator",
			"an operator sealed the cluster, or restored it just now; nothing was changed: "+
				"unseal it if it is sealed, and retry")
	case errors.Is(err, seal.ErrKeyChangeSuperseded):
		return conflict("superseded", "this rekey was canceled, or another one came first; see 'spikectl key status'")
	case errors.Is(err, seal.ErrRekeyRolledBack):
		return &secret.Error{Code: secret.CodeUnavailable, Message: err.Error(), Cause: err}
	}
	return replica.TranslateKeyringError(err)
}
