package keymanager

import (
	"context"
	"errors"
	"slices"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// Initialize creates the root key of a new cluster.
func (c *Manager) Initialize(ctx context.Context, q types.InitRequest) error {
	if !c.replica.View().IsBootstrapped() {
		return secret.Errorf(secret.CodeUnavailable, "the cluster is still forming: all peers must be running")
	}
	keepers := c.keeperMonitor.asSealKeepers()
	if q.Shares == 0 {
		q.Shares = len(keepers)
	}
	if q.Threshold == 0 {
		q.Threshold = q.Shares/2 + 1
	}
	if q.Shares != len(keepers) {
		return secret.Invalid("shares", "the number of shares must equal the number of Keepers configured on this peer")
	}
	if !q.AllowArchiveOfOtherCluster {
		if err := c.cfg.CheckInitAllowed(ctx); err != nil {
			return err
		}
	}
	err := c.seal.Initialize(ctx, c.sealStateLog(), seal.SplitOptions{
		Keepers:             keepers,
		ShareCount:          q.Shares,
		Threshold:           q.Threshold,
		AllowThresholdOfOne: q.AllowSingleShare,
	})
	if err != nil {
		return initializeError(err)
	}
	// The cluster is initialized now, even if this peer cannot serve yet.
	if err := c.startServing(ctx); err != nil {
		c.log.Warn("initialized the cluster, but this peer is not serving yet; retrying", "error", err)
	}
	return nil
}

func initializeError(err error) error {
	var placement *seal.SharePlacementError
	isForeign := func(r seal.KeeperReport) bool { return r.Health == seal.HealthForeignKeeper }
	switch {
	case errors.Is(err, seal.ErrAlreadyInitialized):
		return &secret.Error{
			Code:    secret.CodeConflict,
			Message: "the cluster already has a root key; nothing was changed",
			Cause:   err,
		}
	case errors.Is(err, seal.ErrKeyChangeSuperseded):
		return &secret.Error{
			Code:    secret.CodeConflict,
			Message: "another initialization finished first; see 'spikectl status'",
			Cause:   err,
		}
	case errors.Is(err, seal.ErrInvalidShareSet):
		return &secret.Error{Code: secret.CodeInvalid, Subject: "shares and threshold", Message: err.Error()}
	case errors.As(err, &placement) && slices.ContainsFunc(placement.Reports, isForeign):
		return &secret.Error{Code: secret.CodeConflict, Reason: "keepers_taken", Message: placement.Error(), Cause: err}
	case errors.As(err, &placement):
		return &secret.Error{Code: secret.CodeUnavailable, Message: placement.Error(), Cause: err}
	}
	return replica.WrapUnavailable(err)
}
