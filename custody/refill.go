package custody

import (
	"encoding/hex"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/internal/pause"
	"github.com/spike-ha/spike-ha/replica"
	"github.com/spike-ha/spike-ha/seal"
)

// refillEvery is the time between two checks by the peer that looks after the Keepers. A check
// costs each Keeper one proof. A restarted Keeper gets its share again within about this time.
const refillEvery = 2 * time.Second

// runRefill keeps the Keepers supplied with their shares, and tells them the members of the cluster.
// It does both every KeeperInterval, and at once when a check finds a Keeper without its share or
// without the current members.
//
// The peer needs the committed root key for this. Normally the leader does it. If the leader lacks
// that key, for example because it is sealed or after a rekey, every peer that has the key does it.
// Concurrent refills do no harm, because they place the same shares.
func (c *Custody) runRefill() {
	last := c.now()
	for pause.For(c.life, refillEvery) {
		st := replica.SealState(c.replica.View())
		if set, ok := c.seal.ShareSetInUse(); !ok || st.Sealed || st.Committed == nil || set != st.Committed.ID || !c.replica.Leads() && !c.leaderLacks(set) {
			c.noteRosters(nil) // another peer looks after the Keepers
			continue
		}
		l, err := c.keepers.lookSince(c.life, c.now())
		if err == nil {
			c.keepers.watch(l)
			differences := c.compareRosters(l, st.Cluster.ID)
			c.noteRosters(differences)
			isRefillable := func(r seal.KeeperReport) bool { return r.Health.Refillable() }
			if c.now().Sub(last) >= c.cfg.KeeperInterval || len(differences) > 0 || slices.ContainsFunc(l.reports, isRefillable) {
				last = c.now()
				err = c.refill()
			}
		}
		if err != nil && c.life.Err() == nil {
			c.log.Warn("the Keepers could not be looked after", "error", err)
		}
	}
}

// refill gives the Keepers that need it their shares. It uses the newest state, because an older
// one may have a share set that is no longer the cluster's.
func (c *Custody) refill() error {
	ctx, cancel := c.step()
	defer cancel()
	st, err := c.ledger().State(ctx)
	if err != nil {
		return err
	}
	if st.Committed == nil || st.Sealed {
		return nil
	}
	l := &look{began: c.now(), done: make(chan struct{}), set: *st.Committed, inUse: st.Committed.ID}
	if l.reports, l.err = c.seal.Refill(ctx, st, c.keepers.all()); l.err != nil {
		return l.err
	}
	c.keepers.publish(l)
	c.keepers.watch(l)
	for _, r := range l.reports {
		if r.Refilled {
			c.log.Info("a Keeper was given its share again", "keeper", r.Name)
		}
	}
	return nil
}

// leaderLacks reports whether the leader does not have the root key of the share set.
func (c *Custody) leaderLacks(set [16]byte) bool {
	leader, known := c.cfg.Members.Leader()
	return known && leader.ShareSet != hex.EncodeToString(set[:])
}
