package keymanager

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// drop seals this peer. It wipes the collected recovery shares, drops the keys, and closes the door.
// In this order, the shares cannot bring the keys back, and the keys cannot open the door again.
func (c *Custody) drop() {
	c.collector.Close()
	c.seal.Lock()
	c.door.Close()
}

// follow starts to use the keyring of the newest view, without any request to others. If the root
// key does not open the keyring, follow drops the keys, and the peer asks the Keepers.
func (c *Custody) follow() error {
	c.keyring.Lock()
	err := c.seal.Follow(replica.SealState(c.replica.View()))
	c.keyring.Unlock()
	if err != nil {
		c.log.Warn("the keys here do not open the cluster's new keyring; they are dropped", "error", err)
		c.drop()
	}
	return err
}

// runUnseal gets the keys whenever this peer lacks keys that it should have, and follows changes of
// the keyring. It first asks the cluster whether an operator sealed it. So without a leader nothing
// is unsealed.
func (c *Custody) runUnseal() {
	const least = 100 * time.Millisecond
	pause := least
	for {
		err := c.unseal()
		c.explain(err)
		var retry <-chan time.Time // nil means: wait until something changes
		if err != nil {
			pause = min(pause*2, unsealRetry)
			retry = time.After(pause)
		} else {
			pause = least
		}
		select {
		case <-c.life.Done():
			return
		case <-c.wake:
			pause = least
		case <-retry:
		}
	}
}

// explain stores the reason why this peer lacks the keys that it should have, and logs a new
// reason.
func (c *Custody) explain(err error) {
	if err == nil || errors.Is(err, seal.ErrNotInitialised) { // a new cluster has no keys to lack
		c.setReason("")
		return
	}
	reason, sealed := secret.Reveal(err).Error(), c.door.Sealed()
	if !sealed { // mostly after a rekey: the keys are the same, under another root key
		reason = "it serves with the keys that it has, and could not get newer ones: " + reason
	}
	if c.setReason(reason) {
		c.log.Warn("this peer lacks keys that it should have; retrying", "sealed", sealed, "reason", reason)
	}
}

// unseal returns nil if this peer has the keys that the state requires.
func (c *Custody) unseal() error {
	ctx, cancel := c.step()
	defer cancel()
	if _, err := c.seal.UnsealCurrent(ctx, c.stateToOpen, c.keepers.all()); err != nil {
		return err
	}
	return c.open(ctx)
}

// stateToOpen returns the current state if this peer may have keys. If it may not, it drops them.
func (c *Custody) stateToOpen(ctx context.Context) (seal.State, error) {
	if err := cmp.Or(c.cfg.Barred(), c.PeerSealed()); err != nil {
		c.drop()
		return seal.State{}, err
	}
	st, err := c.ledger().State(ctx)
	if err == nil && st.Sealed {
		c.drop()
		return st, seal.ErrOperatorSealed
	}
	return st, err
}

// open opens the door after keys have arrived. The unsealing loop repeats it until it succeeds.
func (c *Custody) open(ctx context.Context) error {
	if err := c.follow(); err != nil { // the keyring may have changed while the keys were fetched
		return err
	}
	if err := c.cfg.BeforeOpening(ctx); err != nil {
		return err
	}
	was := c.door.Sealed()
	if c.peerSealed.Load() { // an operator sealed this peer while the keys were fetched
		c.drop()
		return c.errPeerSealed()
	}
	if err := c.door.Open(); err != nil {
		// An operator sealed the cluster while the keys were fetched.
		c.drop()
		c.Wake()
		return err
	}
	if was {
		c.log.Info("this peer is unsealed")
	}
	return nil
}

// UnsealFrom opens a keyring from an archive, before there is a cluster. It uses the shares that
// Collect stored, or else the shares of the Keepers.
func (c *Custody) UnsealFrom(ctx context.Context, st seal.State) error {
	err := c.seal.UnsealWith(st, c.collector)
	var few *seal.NotEnoughError
	if !errors.As(err, &few) && !errors.Is(err, seal.ErrForeignShare) {
		return err
	}
	given := 0
	if few != nil {
		given = few.Good
	}
	if _, err = c.seal.Unseal(ctx, st, c.keepers.all()); errors.As(err, &few) {
		return fmt.Errorf("the Keepers have not the shares that open the archive (%w): bring them back, or give %d recovery shares to this peer, %s, with 'spikectl operator restore FILE --identity KEY' (%d given)",
			err, st.Committed.Threshold, c.cfg.ID, given)
	}
	return err
}
