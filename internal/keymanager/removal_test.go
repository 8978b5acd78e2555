package keymanager_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/secret"
)

// Only two peers have the root key. While one of them is being removed, the other one has to stay.
func TestTwoRemovalsAtOnce(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	keys, err := p.KeyStatus(ctx)
	if err != nil {
		t.Fatal(err)
	}
	p.setMembers(keymanager.PeerKeyStatus{ID: "nexus-2", IsServing: true, ShareSetID: keys.ShareSet.ID})
	for _, k := range p.world.keepers {
		k.down.Store(true)
	}
	second := func(when string, allowed bool) {
		t.Helper()
		removed := false
		err := p.RemovePeerSafely(ctx, "nexus-2", func(context.Context) error { removed = true; return nil })
		if removed != allowed || !allowed && errorReason(err) != "last_keys" {
			t.Errorf("%s: removed %t, %v", when, removed, err)
		}
	}
	first := func(outcome error) {
		t.Helper()
		err := p.RemovePeerSafely(ctx, "nexus-1", func(context.Context) error {
			second("during the first removal", false)
			return outcome
		})
		if !errors.Is(err, outcome) {
			t.Fatal(err)
		}
	}
	first(secret.Errorf(secret.CodeConflict, "refused"))
	second("after the first removal was refused", true)
	first(secret.Errorf(secret.CodeOutcomeUnknown, "no answer"))
	second("while the first removal may still happen", false)
	p.world.ahead.Add(int64(time.Minute))
	second("long after the first removal was lost", true)
}
