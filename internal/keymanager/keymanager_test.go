package keymanager_test

import (
	"context"
	"errors"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/durable/durabletest"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/secret"
)

func errorReason(err error) string {
	var e *secret.Error
	if errors.As(err, &e) {
		return e.Reason
	}
	return ""
}

// The status prints every reason. Waiting for the bootstrap is no problem.
func TestPeerOfANewClusterLacksNoKeys(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := newFixture(t).start(t, t.TempDir())
		synctest.Wait()
		if reason := p.MissingKeysReason(); reason != "" {
			t.Error(reason)
		}
	})
}

// A starting peer gets its keys from the Keepers, and a Keeper that lost its share gets it back.
func TestPeerUnsealsAndRefillsKeepers(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	p.stop()
	again := p.world.start(t, p.dir)
	again.eventually("it serves", func() bool { return !again.store.Sealed() })
	k := p.world.keepers[0]
	k.restart()
	again.eventually("the Keeper has its share", func() bool { slots, _ := k.ListShares(ctx); return len(slots) == 1 })
}

// When the entry that seals the cluster is applied, the keys are dropped and the store is closed.
// After an operator unseals the cluster, both return.
func TestSealOfTheCluster(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	if err := p.SetSealed(ctx, true, types.SealRequest{}); err != nil {
		t.Fatal(err)
	}
	if !p.seal.IsSealed() || !p.store.Sealed() {
		t.Fatal("it was acknowledged, and keys are here")
	}
	if err := p.SetSealed(ctx, false, types.SealRequest{}); err != nil {
		t.Fatal(err)
	}
	p.eventually("it serves", func() bool { return !p.store.Sealed() })
}

// The seal of one peer outlasts a restart, until an operator removes it.
func TestSealOfOnePeerOutlastsTheProcess(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	if err := p.SetSealed(ctx, true, types.SealRequest{Peer: "nexus-1"}); err != nil || !p.seal.IsSealed() {
		t.Fatal(err)
	}
	p.stop()
	again := p.world.start(t, p.dir)
	again.eventually("it says why", func() bool {
		return strings.Contains(again.MissingKeysReason(), "an operator sealed this peer")
	})
	if !again.store.Sealed() || again.CheckPeerNotSealed() == nil {
		t.Fatal("a restart opened it")
	}
	if err := again.SetSealed(ctx, false, types.SealRequest{Peer: "nexus-1"}); err != nil {
		t.Fatal(err)
	}
	again.eventually("it serves", func() bool { return !again.store.Sealed() })
}

// The seal of a peer and its end are acknowledged only when they are on the disk.
func TestSealOfOnePeerIsDurable(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	for on, synced := range map[bool][]string{true: {".new-*", "."}, false: {"."}} {
		durabletest.CheckFsyncs(t, func(dir string) func() error {
			p.stop()
			p = p.world.start(t, dir)
			request := types.SealRequest{Peer: "nexus-1", Force: true}
			if err := p.SetSealed(ctx, !on, request); err != nil {
				t.Fatal(err)
			}
			return func() error { return p.SetSealed(ctx, on, request) }
		}, synced...)
	}
}

// An operator seals a peer while it asks the cluster whether it may have keys. It gets none, not
// even for a moment.
func TestNoKeysAfterASeal(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	p.stop()
	asks, sealed := make(chan struct{}), make(chan struct{})
	p.world.log.beforeRead.Store(new(func() { close(asks); <-sealed }))
	p = p.world.start(t, p.dir)
	<-asks
	err := p.SetSealed(ctx, true, types.SealRequest{Peer: "nexus-1", Force: true})
	p.noKeys.Store(true)
	close(sealed)
	if err != nil {
		t.Fatal(err)
	}
	p.eventually("it says why", func() bool {
		return strings.Contains(p.MissingKeysReason(), "an operator sealed this peer")
	})
}

// After a rekey, operators write new recovery shares. A peer that lacks the new root key sends them
// to another one.
func TestRecoverySharesOfAPeerThatIsBehind(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	other := p.world.start(t, t.TempDir())
	other.eventually("it serves", func() bool { return !other.store.Sealed() })
	other.halt()
	p.setMembers(keymanager.PeerKeyStatus{
		ID:               "nexus-2",
		IsServing:        true,
		ShareSetID:       "previous",
		KnownKeeperNames: []string{"keeper-1", "keeper-2", "keeper-3"},
	})
	if err := p.Rekey(ctx, types.RekeyRequest{ID: types.NewID()}); err != nil {
		t.Fatal(err)
	}
	if _, err := other.RecoveryShares(ctx); secret.CodeOf(err) != secret.CodeUnavailable {
		t.Errorf("%v, want a refusal that the client retries", err)
	}
}

// The status of the keys counts all records, in time slices, alternating with other long requests.
func TestKeyStatusIsTimeSliced(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	err := p.scheduler.RunSlice(ctx, "another", func() {
		short, cancel := context.WithTimeout(ctx, 10*time.Millisecond)
		defer cancel()
		if keys, err := p.KeyStatus(short); err == nil {
			t.Errorf("it ran without a time slice: %+v", keys)
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := p.KeyStatus(ctx); err != nil {
		t.Error(err)
	}
}

// A seal must not destroy the last copy of the root key. It is allowed if the Keepers have their
// shares, if another peer has keys, or if recovery shares were written.
func TestLastCopyOfKeysIsProtected(t *testing.T) {
	t.Parallel()
	ofPeer := types.SealRequest{Peer: "nexus-1"}
	for name, c := range map[string]struct {
		prepare func(*testPeer, string)
		allowed bool
	}{
		"nothing is left": {func(*testPeer, string) {}, false},
		"another peer has keys": {func(p *testPeer, set string) {
			p.setMembers(keymanager.PeerKeyStatus{ID: "nexus-2", IsServing: true, ShareSetID: set})
		}, true},
		"it has others": {func(p *testPeer, set string) {
			p.setMembers(keymanager.PeerKeyStatus{ID: "nexus-2", IsServing: true, ShareSetID: "other"})
		}, false},
		"people have shares": {func(p *testPeer, set string) {
			if err := p.MarkRecoverySharesWritten(ctx, types.RecoveryWrittenRequest{ShareSet: set}); err != nil {
				p.t.Fatal(err)
			}
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			p := newUnsealedPeer(t)
			p.t = t
			keys, err := p.KeyStatus(ctx)
			if err != nil {
				t.Fatal(err)
			}
			c.prepare(p, keys.ShareSet.ID)
			p.world.noRefill.Store(true)
			p.world.restartKeepers()
			err = p.SetSealed(ctx, true, ofPeer)
			if c.allowed && err != nil || !c.allowed && (errorReason(err) != "last_keys" || p.seal.IsSealed()) {
				t.Errorf("%v; sealed: %t", err, p.seal.IsSealed())
			}
		})
	}
}

// A learner gets a vote when it has the keys that others have. In a cluster without keys it needs none.
func TestLearnersNeedKeysForAVote(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	keys, err := p.KeyStatus(ctx)
	if err != nil {
		t.Fatal(err)
	}
	set := keys.ShareSet.ID
	p.stop() // so only the other members can have keys
	for name, c := range map[string]struct {
		learner, other keymanager.PeerKeyStatus
		allowed        bool
	}{
		"it has none": {keymanager.PeerKeyStatus{}, keymanager.PeerKeyStatus{ShareSetID: set}, false},
		"it has the last ones": {
			keymanager.PeerKeyStatus{ShareSetID: "other"}, keymanager.PeerKeyStatus{ShareSetID: set}, false,
		},
		"it has them": {
			keymanager.PeerKeyStatus{ShareSetID: set}, keymanager.PeerKeyStatus{ShareSetID: set}, true,
		},
		"nobody has any": {keymanager.PeerKeyStatus{}, keymanager.PeerKeyStatus{}, true},
		"it has a vote already": {
			keymanager.PeerKeyStatus{IsVoter: true}, keymanager.PeerKeyStatus{ShareSetID: set}, true,
		},
	} {
		c.learner.ID, c.other.ID = "nexus-2", "nexus-3"
		p.setMembers(c.learner, c.other)
		if err := p.CheckPeerMayBecomeVoter("nexus-2"); c.allowed && err != nil ||
			!c.allowed && errorReason(err) != types.ReasonNotCaughtUp {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// If the Keepers are empty and no peer has keys, recovery shares unseal the cluster. Then the
// Keepers get their shares again.
func TestRecoveryShares(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	shares, err := p.RecoveryShares(ctx)
	if err != nil {
		t.Fatal(err)
	}
	p.stop()
	p.world.restartKeepers()
	again := p.world.start(t, p.dir)
	wrong := types.SubmitShareRequest{Index: 1, Share: make([]byte, 32)}
	if _, err := again.SubmitRecoveryShare(ctx, wrong); errorReason(err) != "share_wrong" {
		t.Fatal(err)
	}
	for i, s := range shares[:2] {
		answer, err := again.SubmitRecoveryShare(ctx, types.SubmitShareRequest{Index: s.Index, Share: s.Bytes[:]})
		if err != nil || answer.Restored != (i == 1) {
			t.Fatalf("share %d: %+v, %v", s.Index, answer, err)
		}
	}
	if again.store.Sealed() {
		t.Fatal("the shares were taken, and it does not serve")
	}
	for _, k := range p.world.keepers {
		if slots, _ := k.ListShares(ctx); len(slots) != 1 {
			t.Errorf("%s holds %d shares", k.name, len(slots))
		}
	}
}

// Each refusal names its reason, and leaves the keys as they are.
func TestInvalidRequestsAreRejected(t *testing.T) {
	t.Parallel()
	early := newFixture(t).start(t, t.TempDir())
	if err := early.SetSealed(ctx, true, types.SealRequest{}); errorReason(err) != "not_initialised" {
		t.Errorf("a seal without keys: %v", err)
	}
	if shares, err := early.RecoveryShares(ctx); secret.CodeOf(err) != secret.CodeUnavailable || len(shares) > 0 {
		t.Errorf("shares without keys: %v", err)
	}

	p := newUnsealedPeer(t)
	shares, err := p.RecoveryShares(ctx)
	if err != nil {
		t.Fatal(err)
	}
	give := func(change func(*types.SubmitShareRequest)) error {
		r := types.SubmitShareRequest{Index: shares[0].Index, Share: append([]byte(nil), shares[0].Bytes[:]...)}
		change(&r)
		_, err := p.SubmitRecoveryShare(ctx, r)
		return err
	}
	rekey := func(r types.RekeyRequest) error {
		r.ID = strings.Repeat("0a", 16)
		return p.Rekey(ctx, r)
	}
	keys, err := p.KeyStatus(ctx)
	if err != nil {
		t.Fatal(err)
	}
	for want, do := range map[string]func() error{
		"not_sealed": func() error { return give(func(*types.SubmitShareRequest) {}) },
		"share_foreign_cluster": func() error {
			return give(func(r *types.SubmitShareRequest) { r.Cluster = make([]byte, 16) })
		},
		"share_foreign": func() error {
			return give(func(r *types.SubmitShareRequest) { r.Set = make([]byte, 16) })
		},
		"share_index_unknown": func() error { return give(func(r *types.SubmitShareRequest) { r.Index = 9 }) },
		"keeper_unknown": func() error {
			p.setMembers(keymanager.PeerKeyStatus{ID: "nexus-1", KnownKeeperNames: []string{"keeper-1"}})
			return rekey(types.RekeyRequest{Force: true})
		},
		"superseded": func() error {
			return p.MarkRecoverySharesWritten(ctx, types.RecoveryWrittenRequest{ShareSet: strings.Repeat("0a", 16)})
		},
	} {
		if err := do(); errorReason(err) != want {
			t.Errorf("%v, want %s", err, want)
		}
	}
	if err := rekey(types.RekeyRequest{Keepers: []string{"keeper-1", "keeper-9"}}); secret.CodeOf(err) !=
		secret.CodeInvalid {
		t.Errorf("a Keeper that it does not know: %v", err)
	}
	if now, err := p.KeyStatus(ctx); err != nil || now.ShareSet.ID != keys.ShareSet.ID || now.PendingShareSet != nil ||
		p.store.Sealed() {
		t.Errorf("something was changed: %+v, %v", now, err)
	}
	if err := p.SetSealed(ctx, true, types.SealRequest{}); err != nil {
		t.Fatal(err)
	}
	if err := give(func(*types.SubmitShareRequest) {}); errorReason(err) != "operator_sealed" {
		t.Errorf("a share for a sealed cluster: %v", err)
	}
}

// A peer is sealed only if its disk has the mark. Otherwise a restart would open it.
func TestSealOfOnePeerNeedsItsDisk(t *testing.T) {
	t.Parallel()
	p := newUnsealedPeer(t)
	if err := os.RemoveAll(p.dir); err != nil {
		t.Fatal(err)
	}
	if err := p.SetSealed(ctx, true,
		types.SealRequest{Peer: "nexus-1"}); secret.CodeOf(err) != secret.CodeUnavailable ||
		p.CheckPeerNotSealed() != nil {
		t.Errorf("%v, %v", err, p.CheckPeerNotSealed())
	}
}
