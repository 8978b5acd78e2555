package keymanager_test

import (
	"context"
	"errors"
	"maps"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
)

// An unsealing has read the state, and then this peer makes a rekey. The Keepers still have the
// previous shares. The unsealing must not replace the new root key by the previous one.
func TestUnsealDuringRekeyKeepsNewKey(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	state := func() seal.State { return replica.SealState(p.world.log.machine.View()) }
	var previous []seal.Keeper
	for _, k := range p.world.keepers {
		previous = append(previous, k.frozenCopy())
	}
	_, err := p.seal.UnsealFromLatestState(ctx, func(context.Context) (seal.State, error) {
		read := state()
		return read, p.Rekey(ctx, types.RekeyRequest{ID: types.NewID(), Force: true})
	}, previous)
	if inUse, _ := p.seal.ShareSetInUse(); inUse != state().CommittedShareSet.ID ||
		!errors.Is(err, seal.ErrStaleSealState) {
		t.Errorf("the peer uses set %x instead of %x: %v", inUse, state().CommittedShareSet.ID, err)
	}
}

// A slow Keeper delays the end of a bootstrap or a rekey. Meanwhile the peer gets the new root key
// from the Keepers, and makes another rekey. The first one must not bring its own key back.
func TestLateEndOfAShareSetKeepsTheNewerKey(t *testing.T) {
	t.Parallel()
	rekey := func(p *testPeer) error { return p.Rekey(ctx, types.RekeyRequest{ID: types.NewID(), Force: true}) }
	for name, c := range map[string]struct {
		start func(*testing.T) *testPeer
		first func(*testPeer) error
	}{
		"bootstrap": {
			func(t *testing.T) *testPeer { return newFixture(t).start(t, t.TempDir()) },
			func(p *testPeer) error { return p.Initialize(ctx, types.InitRequest{}) },
		},
		"rekey": {newUnsealedPeer, rekey},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := c.start(t)
			state := func() seal.State { return replica.SealState(p.world.log.machine.View()) }
			var keepers []seal.Keeper
			for _, k := range p.world.keepers {
				keepers = append(keepers, k)
			}
			p.world.keepers[0].beforeSettle.Store(new(func() {
				if _, err := p.seal.Unseal(ctx, state(), keepers); err != nil {
					t.Error(err)
				}
				if err := rekey(p); err != nil {
					t.Error(err)
				}
				p.world.noRefill.Store(true) // now this peer has the only copy
				p.world.restartKeepers()
			}))
			err := c.first(p)
			if inUse, _ := p.seal.ShareSetInUse(); inUse != state().CommittedShareSet.ID || err != nil {
				t.Errorf("the peer uses set %x instead of %x: %v", inUse, state().CommittedShareSet.ID, err)
			}
		})
	}
}

// frozenCopy returns a Keeper that keeps the shares that m has now.
func (m *fakeKeeper) frozenCopy() *fakeKeeper {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &fakeKeeper{world: m.world, name: m.name, shares: maps.Clone(m.shares)}
}
