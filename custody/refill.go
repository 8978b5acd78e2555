package custody

import (
	"encoding/hex"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/internal/pause"
	"github.com/spike-ha/spike-ha/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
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
	told := rosters{}
	for pause.For(c.life, refillEvery) {
		st := replica.SealState(c.replica.View())
		if set, ok := c.seal.ShareSetInUse(); !ok || st.Sealed || st.Committed == nil || set != st.Committed.ID || !c.replica.Leads() && !c.leaderLacks(set) {
			clear(told) // another peer may tell the Keepers other members meanwhile
			continue
		}
		l, err := c.keepers.lookSince(c.life, c.now())
		if err == nil {
			c.keepers.watch(l)
			roster := c.cfg.Members.Roster()
			due := func(r seal.KeeperReport) bool { return r.Health.Refillable() || told.isStale(r, roster) }
			if c.now().Sub(last) >= c.cfg.KeeperInterval || slices.ContainsFunc(l.reports, due) {
				last = c.now()
				var reports []seal.KeeperReport
				reports, err = c.refill()
				told.note(reports, roster, c.cfg.Members.Roster())
			}
		}
		if err != nil && c.life.Err() == nil {
			c.log.Warn("the Keepers could not be looked after", "error", err)
		}
	}
}

// rosters holds the roster that each Keeper is known to have, by the Keeper's name. A roster without
// ids means that the members at the Keeper are not known.
type rosters map[string]keeper.Roster

// isStale reports whether the Keeper of r has its share, but may lack the current members.
func (told rosters) isStale(r seal.KeeperReport, current keeper.Roster) bool {
	return r.Health == seal.Good && !slices.Equal(told[r.Name].IDs, current.IDs)
}

// note records the result of a refill. before and after are this peer's rosters at its two ends.
func (told rosters) note(reports []seal.KeeperReport, before, after keeper.Roster) {
	for _, r := range reports {
		switch was := told[r.Name]; {
		case !slices.Equal(before.IDs, after.IDs): // the Keeper may have either list
			told[r.Name] = keeper.Roster{Index: before.Index}
		case r.Settled && before.Index > was.Index: // a Keeper ignores a roster that is not newer
			told[r.Name] = after
		case !slices.Equal(was.IDs, after.IDs):
			told[r.Name] = keeper.Roster{Index: was.Index}
		}
	}
}

// refill gives the Keepers that need it their shares. It uses the newest state, because an older
// one may have a share set that is no longer the cluster's.
func (c *Custody) refill() ([]seal.KeeperReport, error) {
	ctx, cancel := c.step()
	defer cancel()
	st, err := c.ledger().State(ctx)
	if err != nil {
		return nil, err
	}
	if st.Committed == nil || st.Sealed {
		return nil, nil
	}
	l := &look{began: c.now(), done: make(chan struct{}), set: *st.Committed, inUse: st.Committed.ID}
	if l.reports, l.err = c.seal.Refill(ctx, st, c.keepers.all()); l.err != nil {
		return nil, l.err
	}
	c.keepers.publish(l)
	c.keepers.watch(l)
	for _, r := range l.reports {
		if r.Refilled {
			c.log.Info("a Keeper was given its share again", "keeper", r.Name)
		}
	}
	return l.reports, nil
}

// leaderLacks reports whether the leader does not have the root key of the share set.
func (c *Custody) leaderLacks(set [16]byte) bool {
	leader, known := c.cfg.Members.Leader()
	return known && leader.ShareSet != hex.EncodeToString(set[:])
}
