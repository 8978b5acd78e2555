package custody_test

import (
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/client"
)

// A rekey ends while a check waits for a Keeper, which has dropped the previous share by then. That
// Keeper is good, and must not be reported otherwise.
func TestCheckThatARekeyOvertakesIsRepeated(t *testing.T) {
	t.Parallel()
	p := opened(t)
	p.world.keepers[0].beforeProof.Store(new(func() {
		if err := p.Rekey(ctx, client.RekeyRequest{ID: client.NewID(), Force: true}); err != nil {
			t.Error(err)
		}
	}))
	if answer, err := p.Keepers(ctx, true); err != nil || answer.Good != 3 {
		t.Errorf("%+v, %v", answer, err)
	}
}

func TestCallersShareTheStatusOfAKeeper(t *testing.T) {
	t.Parallel()
	p := opened(t)
	p.world.frozen.Store(new(time.Now().Add(time.Minute))) // so one check stays recent
	var callers sync.WaitGroup
	const many = 50
	for range many {
		callers.Go(func() {
			if answer, err := p.Keepers(ctx, false); err != nil || answer.Keepers[0].Version != "test" {
				t.Errorf("%+v, %v", answer, err)
			}
		})
	}
	callers.Wait()
	// A refill counts as a check, so there may be more than one.
	if asked := p.world.keepers[0].statuses.Load(); asked > many/2 {
		t.Errorf("%d callers caused %d requests", many, asked)
	}
}
