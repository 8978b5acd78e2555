package keymanager

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
)

// AlarmAllowlistMismatch is on while a Keeper keeps another roster than the members of the cluster.
const AlarmAllowlistMismatch = "keeper-roster"

// allowlistMismatchesBeforeAlarm is the number of consecutive checks that must find the same difference before it is an
// alarm. The first check after a change of the members always finds one, and the refill after it ends that.
const allowlistMismatchesBeforeAlarm = 3

// peerAllowlistAlarm has the state of AlarmAllowlistMismatch.
type peerAllowlistAlarm struct {
	mu sync.Mutex // guards the fields below
	// number of consecutive checks that found a difference, by its description
	consecutiveChecksByMismatch map[string]int
	detail                      string // empty while the alarm is off
	raisedAt                    time.Time
}

// compareKeeperAllowlists describes each share of the cluster whose roster differs from the members, at the
// Keepers that answered the check l.
func (c *Manager) compareKeeperAllowlists(check *keeperHealthCheck, cluster [16]byte) (differences []string) {
	members := slices.Sorted(slices.Values(c.cfg.Peers.PeerAllowlist().IDs))
	for i, in := range c.keeperMonitor.fetchStatuses(check) {
		for _, held := range in.status.HeldShares {
			listed := slices.Sorted(slices.Values(held.AllowedPeerIDs))
			if held.Cluster.ID == cluster && len(members) > 0 && !slices.Equal(listed, members) {
				differences = append(differences,
					fmt.Sprintf("%s holds a share of set %x for %v, but the members are %v",
						check.reports[i].Name, held.Set[:4], listed, members))
				break
			}
		}
	}
	return differences
}

// updateAllowlistAlarm raises or clears the alarm after a check.
func (c *Manager) updateAllowlistAlarm(differences []string) {
	a := &c.peerAllowlistAlarm
	a.mu.Lock()
	defer a.mu.Unlock()
	checks := make(map[string]int, len(differences))
	for _, d := range differences {
		checks[d] = a.consecutiveChecksByMismatch[d] + 1
	}
	a.consecutiveChecksByMismatch = checks
	lasting := slices.DeleteFunc(slices.Sorted(maps.Keys(checks)), func(d string) bool {
		return checks[d] < allowlistMismatchesBeforeAlarm
	})
	was := a.detail
	if a.detail = ""; len(lasting) > 0 {
		advice := "A Nexus identity that is not a cluster member may have written to the Keeper; " +
			"the Keeper's log names it. Delete its " +
			"SPIRE entry, restart one such Keeper at a time while a peer is unsealed, and run 'spikectl key rekey'"
		if rehearsal.IsIncarnation(c.cfg.Incarnation()) {
			advice = "This rehearsal may be using the Keepers of production. " +
				"Do not change those, and give the rehearsal its own Keepers"
		}
		a.detail = strings.Join(lasting, "; ") + ". " + advice
	}
	switch {
	case was == "" && a.detail != "":
		a.raisedAt = c.now()
		c.log.Warn("alarm", "kind", AlarmAllowlistMismatch, "detail", a.detail)
	case was != "" && a.detail == "":
		c.log.Info("alarm cleared", "kind", AlarmAllowlistMismatch)
	}
}

// Alarms returns the alarms of this peer, from memory.
func (c *Manager) Alarms() []types.Alarm {
	a := &c.peerAllowlistAlarm
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.detail == "" {
		return nil
	}
	return []types.Alarm{{Kind: AlarmAllowlistMismatch, Detail: a.detail, Since: a.raisedAt}}
}
