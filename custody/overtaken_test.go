package custody_test

import (
	"context"
	"errors"
	"maps"
	"testing"

	"github.com/spike-ha/spike-ha/api/client"
	"github.com/spike-ha/spike-ha/replica"
	"github.com/spike-ha/spike-ha/seal"
)

// An unsealing has read the state, and then this peer makes a rekey. The Keepers still have the
// previous shares. The unsealing must not replace the new root key by the previous one.
func TestUnsealingThatARekeyOvertakesKeepsTheNewKey(t *testing.T) {
	t.Parallel()
	p := opened(t)
	state := func() seal.State { return replica.SealState(p.world.log.machine.View()) }
	var previous []seal.Keeper
	for _, k := range p.world.keepers {
		previous = append(previous, k.frozenCopy())
	}
	_, err := p.seal.UnsealCurrent(ctx, func(context.Context) (seal.State, error) {
		read := state()
		return read, p.Rekey(ctx, client.RekeyRequest{ID: client.NewID(), Force: true})
	}, previous)
	if inUse, _ := p.seal.ShareSetInUse(); inUse != state().Committed.ID || !errors.Is(err, seal.ErrStaleState) {
		t.Errorf("the peer uses set %x instead of %x: %v", inUse, state().Committed.ID, err)
	}
}

// frozenCopy returns a Keeper that keeps the shares that m has now.
func (m *memory) frozenCopy() *memory {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &memory{world: m.world, name: m.name, shares: maps.Clone(m.shares)}
}
