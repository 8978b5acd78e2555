package keymanager

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// dropKeys seals this peer. It wipes the collected recovery shares, drops the keys, and closes the store.
// In this order, the shares cannot bring the keys back, and the keys cannot open the store again.
func (c *Manager) dropKeys() {
	c.shareCollector.Close()
	c.seal.DropKeys()
	c.store.Close()
}

// reloadKeyringFromLocalView starts to use the keyring of the newest view, without any request to others. If the root
// key does not open the keyring, reloadKeyringFromLocalView drops the keys, and the peer asks the Keepers.
func (c *Manager) reloadKeyringFromLocalView() error {
	c.keyringMu.Lock()
	err := c.seal.ReloadKeyring(replica.SealState(c.replica.View()))
	c.keyringMu.Unlock()
	if err != nil {
		c.log.Warn("this peer's root key cannot decrypt the cluster's new keyring; sealing until it gets the new key",
			"error", err)
		c.dropKeys()
	}
	return err
}

// runUnseal gets the keys whenever this peer lacks keys that it should have, and follows changes of
// the keyring. It first asks the cluster whether an operator sealed it. So without a leader nothing
// is unsealed.
func (c *Manager) runUnseal() {
	delays := backoff.ExponentialBackOff{
		InitialInterval: 200 * time.Millisecond,
		MaxInterval:     maxUnsealBackoff,
		Multiplier:      2,
	}
	for {
		err := c.unseal()
		c.recordUnsealResult(err)
		var retry <-chan time.Time // nil means: wait until something changes
		if err != nil {
			retry = time.After(delays.NextBackOff())
		} else {
			delays.Reset()
		}
		select {
		case <-c.ctx.Done():
			return
		case <-c.wakeUnsealLoop:
			delays.Reset()
		case <-retry:
		}
	}
}

// recordUnsealResult stores the reason why this peer lacks the keys that it should have, and logs a new
// reason.
func (c *Manager) recordUnsealResult(err error) {
	if err == nil || errors.Is(err, seal.ErrNotInitialized) { // a new cluster has no keys to lack
		c.setMissingKeysReason("")
		return
	}
	reason, sealed := secret.InternalCause(err).Error(), c.store.Sealed()
	if !sealed { // mostly after a rekey: the keys are the same, under another root key
		reason = "this peer serves with its current keys, but failed to get newer ones: " + reason
	}
	if c.setMissingKeysReason(reason) {
		c.log.Warn("failed to get this peer's keys to unseal it; retrying", "sealed", sealed, "reason", reason)
	}
}

// unseal returns nil if this peer has the keys that the state requires.
func (c *Manager) unseal() error {
	ctx, cancel := c.loopStepContext()
	defer cancel()
	if _, err := c.seal.UnsealFromLatestState(ctx, c.readSealStateForUnseal,
		c.keeperMonitor.asSealKeepers()); err != nil {
		return err
	}
	return c.startServing(ctx)
}

// readSealStateForUnseal returns the current state if this peer may have keys. If it may not, it drops them.
func (c *Manager) readSealStateForUnseal(ctx context.Context) (seal.State, error) {
	if err := cmp.Or(c.cfg.CheckMayUnseal(), c.CheckPeerNotSealed()); err != nil {
		c.dropKeys()
		return seal.State{}, err
	}
	st, err := c.sealStateLog().State(ctx)
	if err == nil && st.Sealed {
		c.dropKeys()
		return st, seal.ErrOperatorSealed
	}
	return st, err
}

// startServing opens the store after keys have arrived. The unsealing loop repeats it until it succeeds.
func (c *Manager) startServing(ctx context.Context) error {
	if err := c.reloadKeyringFromLocalView(); err != nil { // the keyring may have changed while the keys were fetched
		return err
	}
	if err := c.cfg.BeforeStoreOpens(ctx); err != nil {
		return err
	}
	was := c.store.Sealed()
	if c.isPeerSealedByOperator.Load() { // an operator sealed this peer while the keys were fetched
		c.dropKeys()
		return c.peerSealedError()
	}
	if err := c.store.Open(); err != nil {
		// An operator sealed the cluster while the keys were fetched.
		c.dropKeys()
		c.TriggerUnseal()
		return err
	}
	if was {
		c.log.Info("this peer is unsealed")
	}
	return nil
}

// UnsealFromArchive opens a keyring from an archive, before there is a cluster. It uses the shares that
// CollectColdStartShare stored, or else the shares of the Keepers.
func (c *Manager) UnsealFromArchive(ctx context.Context, st seal.State) error {
	err := c.seal.UnsealWithRecoveryShares(st, c.shareCollector)
	var few *seal.NotEnoughSharesError
	if !errors.As(err, &few) && !errors.Is(err, seal.ErrForeignShare) {
		return err
	}
	given := 0
	if few != nil {
		given = few.GoodShares
	}
	if _, err = c.seal.Unseal(ctx, st, c.keeperMonitor.asSealKeepers()); errors.As(err, &few) {
		return fmt.Errorf("the Keepers do not have enough shares to open the archive (%w): "+
			"bring them back, or give %d recovery shares to this peer, %s, with "+
			"'spikectl operator restore FILE --identity KEY' (%d given)",
			err, st.CommittedShareSet.Threshold, c.cfg.PeerID, given)
	}
	return err
}
