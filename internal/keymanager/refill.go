package keymanager

import (
	"encoding/hex"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/seal"
)

// keeperCheckInterval is the time between two checks by the peer that checks the Keepers. A check
// costs each Keeper one proof. A restarted Keeper gets its share again within about this time.
const keeperCheckInterval = 2 * time.Second

// runKeeperRefill keeps the Keepers supplied with their shares, and tells them the members of the cluster.
// It does both every ShareRefillInterval, and at once when a check finds a Keeper without its share or
// without the current members.
//
// A refill needs the committed root key. Normally the leader does it. If the leader lacks that key, for
// example because it is sealed or after a rekey, every peer that has the key does it. Concurrent
// refills do no harm, because they place the same shares. Telling the members needs no key, so the
// leader always does that: a removal must reach the Keepers of a sealed cluster, too.
func (c *Manager) runKeeperRefill() {
	last := c.now()
	for wait.Sleep(c.ctx, keeperCheckInterval) {
		st := replica.SealState(c.replica.View())
		set, hasKeys := c.seal.ShareSetInUse()
		canRefill := hasKeys && !st.Sealed && st.CommittedShareSet != nil && set == st.CommittedShareSet.ID
		if st.CommittedShareSet == nil || !c.replica.IsLeader() && !(canRefill && c.isLeaderMissingRootKey(set)) {
			c.updateAllowlistAlarm(nil) // another peer checks the Keepers
			continue
		}
		l, err := c.keeperMonitor.healthCheckNoOlderThan(c.ctx, c.now())
		if err == nil {
			differences := c.compareKeeperAllowlists(l, st.Cluster.ID)
			c.updateAllowlistAlarm(differences)
			if canRefill {
				c.keeperMonitor.setLastRefillCheck(l)
			}
			isRefillable := func(r seal.KeeperReport) bool { return r.Health.NeedsRefill() }
			isDue := c.now().Sub(last) >= c.cfg.ShareRefillInterval || slices.ContainsFunc(l.reports, isRefillable)
			switch {
			case canRefill && (isDue || len(differences) > 0):
				last = c.now()
				err = c.refillKeepers()
			case len(differences) > 0:
				err = c.sendAllowlistToKeepers()
			}
		}
		if err != nil && c.ctx.Err() == nil {
			c.log.Warn("failed to check or refill the Keepers with their shares of the root key", "error", err)
		}
	}
}

// sendAllowlistToKeepers sends the Keepers the current members, without a key.
func (c *Manager) sendAllowlistToKeepers() error {
	ctx, cancel := c.loopStepContext()
	defer cancel()
	st, err := c.sealStateLog().State(ctx)
	if err == nil {
		c.seal.ActivateShares(ctx, st, c.keeperMonitor.asSealKeepers())
	}
	return err
}

// refillKeepers gives the Keepers that need it their shares. It uses the newest state, because an older
// one may have a share set that is no longer the cluster's.
func (c *Manager) refillKeepers() error {
	ctx, cancel := c.loopStepContext()
	defer cancel()
	st, err := c.sealStateLog().State(ctx)
	if err != nil {
		return err
	}
	if st.CommittedShareSet == nil || st.Sealed {
		return nil
	}
	l := &keeperHealthCheck{
		startedAt:          c.now(),
		done:               make(chan struct{}),
		shareSet:           *st.CommittedShareSet,
		unsealedShareSetID: st.CommittedShareSet.ID,
	}
	if l.reports, l.err = c.seal.RefillKeepers(ctx, st, c.keeperMonitor.asSealKeepers()); l.err != nil {
		return l.err
	}
	c.keeperMonitor.recordCheck(l)
	c.keeperMonitor.setLastRefillCheck(l)
	for _, r := range l.reports {
		if r.ShareRefilled {
			c.log.Info("restored a Keeper's share", "keeper", r.Name)
		}
	}
	return nil
}

// isLeaderMissingRootKey reports whether the leader does not have the root key of the share set.
func (c *Manager) isLeaderMissingRootKey(shareSetID [16]byte) bool {
	leader, known := c.cfg.Peers.LeaderKeyStatus()
	return known && leader.ShareSetID != hex.EncodeToString(shareSetID[:])
}
