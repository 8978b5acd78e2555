package keymanager_test

import (
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// A rekey ends while a check waits for a Keeper, which has dropped the previous share by then. That
// Keeper is good, and must not be reported otherwise.
func TestHealthCheckIsRepeatedAfterConcurrentRekey(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	p.world.keepers[0].beforeProof.Store(new(func() {
		if err := p.Rekey(ctx, types.RekeyRequest{ID: types.NewID(), Force: true}); err != nil {
			t.Error(err)
		}
	}))
	if answer, err := p.ListKeepers(ctx, true); err != nil || answer.VerifiedKeepers != 3 {
		t.Errorf("%+v, %v", answer, err)
	}
}

// A rekey is committed before the peer uses the new root key. Between the two, the peer cannot verify
// proofs, and must not take that for a fault of the Keepers.
func TestCheckBeforeTheNewKeyIsInUseBlamesNoKeeper(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	p.world.frozen.Store(new(time.Now().Add(time.Minute))) // so one check stays recent
	p.world.keepers[0].beforeSettle.Store(new(func() {
		// The peer may already have fetched the new key from the Keepers.
		if answer, err := p.ListKeepers(ctx, true); answer.VerifiedKeepers != 3 &&
			secret.CodeOf(err) != secret.CodeUnavailable {
			t.Errorf("during the rekey: %d are good, %v", answer.VerifiedKeepers, err)
		}
	}))
	if err := p.Rekey(ctx, types.RekeyRequest{ID: types.NewID(), Force: true}); err != nil {
		t.Fatal(err)
	}
	if answer, err := p.ListKeepers(ctx, false); err != nil || answer.VerifiedKeepers != 3 {
		t.Errorf("after the rekey: %d are good, %v", answer.VerifiedKeepers, err)
	}
}

// The Keepers lose their shares before this peer uses the new root key. A restart could now destroy
// the last copy of that key, and the alarm must say so.
func TestPeerBehindARekeyWarnsOfRestarts(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	var alarms []types.Alarm
	p.world.keepers[0].beforeSettle.Store(new(func() {
		p.world.noRefill.Store(true)
		p.world.restartKeepers()
		p.world.ahead.Add(int64(time.Minute)) // so no earlier check is recent
		_, alarms = p.KeeperStatus(ctx)
	}))
	if err := p.Rekey(ctx, types.RekeyRequest{ID: types.NewID(), Force: true}); err != nil {
		t.Fatal(err)
	}
	if len(alarms) != 1 || !strings.Contains(alarms[0].Detail, "do not restart any peer") {
		t.Errorf("%+v", alarms)
	}
}

func TestCallersShareTheStatusOfAKeeper(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	p.world.frozen.Store(new(time.Now().Add(time.Minute))) // so one check stays recent
	var callers sync.WaitGroup
	const many = 50
	for range many {
		callers.Go(func() {
			if answer, err := p.ListKeepers(ctx, false); err != nil || answer.Keepers[0].Version != "test" {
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
