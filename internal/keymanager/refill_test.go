package keymanager_test

import (
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

// setMembers changes the members of the cluster. index is the commit index.
func (w *fixture) setMembers(index uint64, ids ...string) {
	w.roster.Store(&keeper.PeerAllowlist{IDs: ids, Incarnation: 1, LogIndex: index})
}

// awaitMembers waits until the Keeper has these members.
func (p *testPeer) awaitMembers(k *fakeKeeper, ids ...string) {
	p.t.Helper()
	p.eventually(k.name+" knows the members", func() bool {
		k.mu.Lock()
		defer k.mu.Unlock()
		return slices.Equal(k.roster.IDs, ids)
	})
}

func (m *fakeKeeper) replaceSettle(instead func() (keeper.PeerAllowlist, error)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.onSettle = instead
}

// A Keeper that missed a change of the members learns it with a later check. It does not have to wait
// for ShareRefillInterval, which is an hour here.
func TestKeepersLearnMissedMembers(t *testing.T) {
	t.Parallel()
	t.Run("the Keeper was cut off", func(t *testing.T) {
		t.Parallel()
		p := newUnsealedPeer(t)
		k := p.world.keepers[0]
		k.down.Store(true)
		p.world.setMembers(5, "nexus-1")
		p.awaitMembers(p.world.keepers[1], "nexus-1")
		k.down.Store(false)
		p.awaitMembers(k, "nexus-1")
	})
	t.Run("the request was lost", func(t *testing.T) {
		t.Parallel()
		p := newUnsealedPeer(t)
		k := p.world.keepers[0]
		k.replaceSettle(func() (keeper.PeerAllowlist, error) { return keeper.PeerAllowlist{}, errDown })
		p.world.setMembers(5, "nexus-1")
		p.awaitMembers(k, "nexus-1")
	})
	t.Run("the change was not committed yet", func(t *testing.T) {
		t.Parallel()
		p := newUnsealedPeer(t)
		k, late := p.world.keepers[0], p.world.keepers[1]
		// The second Keeper needs a second refill. So the first refill has ended when it knows the members.
		late.replaceSettle(func() (keeper.PeerAllowlist, error) { return keeper.PeerAllowlist{}, errDown })
		p.world.setMembers(5, "nexus-1")
		p.awaitMembers(late, "nexus-1")
		var ignored atomic.Bool
		k.replaceSettle(func() (keeper.PeerAllowlist, error) { ignored.Store(true); return k.roster, nil })
		p.world.setMembers(5, "nexus-1", "nexus-2")
		p.eventually("the Keeper has ignored the change", ignored.Load)
		p.world.setMembers(6, "nexus-1", "nexus-2")
		p.awaitMembers(k, "nexus-1", "nexus-2")
	})
}

// A Keeper that keeps another roster, although it was told the members, is an alarm until it takes them.
func TestPersistentRosterMismatchRaisesAlarm(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	k := p.world.keepers[0]
	plant := func(r keeper.PeerAllowlist) {
		k.mu.Lock()
		defer k.mu.Unlock()
		k.roster = r
	}
	plant(keeper.PeerAllowlist{IDs: []string{"nexus-1", "evil"}, Incarnation: 1, LogIndex: 1 << 62})
	p.world.setMembers(5, "nexus-1")
	p.eventually("the alarm names the Keeper and the stranger", func() bool {
		a := p.Alarms()
		return len(a) == 1 && a[0].Kind == keymanager.AlarmAllowlistMismatch &&
			strings.Contains(a[0].Detail, k.name) && strings.Contains(a[0].Detail, "evil")
	})
	plant(keeper.PeerAllowlist{})
	p.eventually("the alarm is over", func() bool { return len(p.Alarms()) == 0 })
}
