package seal_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"

	"github.com/spike-ha/spike-ha/seal"
)

func rekeying(id byte, ks keepers, n, t int) seal.RekeyOptions {
	return seal.RekeyOptions{
		ID:           [16]byte{id},
		SplitOptions: seal.SplitOptions{Keepers: ks.all(), ShareCount: n, Threshold: t},
	}
}

// secretOf returns a check that a record still decrypts. The record must decrypt after every rekey.
func secretOf(t *testing.T, s *seal.Seal) (opens func(*seal.Seal) error) {
	t.Helper()
	aad := seal.AAD{RecordKind: "value", Version: 1}
	sealed, err := s.Encrypt(seal.PurposeData, aad, []byte("kept"))
	if err != nil {
		t.Fatal(err)
	}
	return func(s *seal.Seal) error {
		got, err := s.Decrypt(seal.PurposeData, aad, sealed)
		if err == nil && string(got) != "kept" {
			err = fmt.Errorf("got %q", got)
		}
		return err
	}
}

// A rekey may change the numbers and the Keepers. Unsealed processes continue to serve and get the
// new root key later. Then they replace the keys that old shares can open.
func TestRekey(t *testing.T) {
	t.Parallel()
	ctx, w := t.Context(), newWorld(t, 3, 2)
	before, other, asleep := w.now(), w.peer(t), w.peer(t)
	opens := secretOf(t, other)
	shares, err := w.first.RecoveryShares(before)
	if err != nil {
		t.Fatal(err)
	}
	fresh := append(w.keepers[1:], newKeepers(5)[3:]...) // without keeper-1, and with two new ones
	if err := w.first.Rekey(ctx, w.ledger, rekeying(1, fresh, 4, 3)); err != nil {
		t.Fatal(err)
	}
	st := w.now()
	if st.PendingShareSet != nil || st.CommittedShareSet.ID == before.CommittedShareSet.ID ||
		st.CommittedShareSet.ShareCount != 4 ||
		st.CommittedShareSet.Threshold != 3 {
		t.Fatalf("%+v", st)
	}
	if set, ok := w.first.ShareSetInUse(); !ok || set != st.CommittedShareSet.ID || !w.first.HasKeysFromPreviousRoot() {
		t.Fatal("the process that rekeyed has not the new keys")
	}
	// Unsealed peers continue, before and after they have the new root key.
	for range 2 {
		if err := other.ReloadKeyring(st); err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(opens(other), secretOf(t, other)(w.first)); err != nil {
			t.Fatal(err)
		}
		if reports, err := other.Unseal(ctx, st, fresh.all()); err != nil {
			t.Fatal(err, reports)
		}
	}
	if set, _ := other.ShareSetInUse(); set != st.CommittedShareSet.ID {
		t.Fatal("unsealing left the old root key in use")
	}
	// The old shares no longer open the new state, neither from Keepers nor by hand.
	late := seal.New(seal.Config{Logger: quiet})
	defer late.DropKeys()
	if reports, err := late.Unseal(ctx, st, w.keepers[:1].all()); err == nil {
		t.Fatal("unsealed by an old share: ", reports)
	}
	collector := seal.NewShareCollector()
	for _, s := range shares {
		if _, err := collector.Add(st, s.Index, s.Bytes[:]); !errors.Is(err, seal.ErrWrongShare) {
			t.Fatalf("old share %d: %v", s.Index, err)
		}
	}
	if reports, err := late.Unseal(ctx, st, fresh.all()); err != nil {
		t.Fatal(err, reports)
	}
	if err := opens(late); err != nil {
		t.Fatal(err)
	}
	// After a rotation of some keys, the others are still inherited. After a rotation of all keys,
	// none is.
	for _, step := range []struct {
		purposes  []seal.KeyPurpose
		inherited bool
	}{{[]seal.KeyPurpose{seal.PurposeData}, true}, {seal.RotatablePurposes, false}} {
		if err := w.first.RotateKeys(ctx, w.ledger, step.purposes); err != nil {
			t.Fatal(err)
		}
		for _, s := range []*seal.Seal{w.first, other} {
			if err := s.ReloadKeyring(w.now()); err != nil || s.HasKeysFromPreviousRoot() != step.inherited {
				t.Fatal(err, s.HasKeysFromPreviousRoot())
			}
		}
	}
	// A process without the new root key can no longer follow, and returns an error.
	if err := asleep.ReloadKeyring(st); err != nil {
		t.Fatal(err)
	}
	if err := asleep.ReloadKeyring(w.now()); !errors.Is(err, seal.ErrStaleSealState) {
		t.Fatal(err)
	}
	if err := opens(other); err != nil {
		t.Fatal(err)
	}
}

// A cluster that was never rekeyed has no inherited keys.
func TestFullRotationClearsInheritedKeys(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	if w.first.HasKeysFromPreviousRoot() || w.peer(t).HasKeysFromPreviousRoot() ||
		seal.New(seal.Config{Logger: quiet}).HasKeysFromPreviousRoot() {
		t.Fatal("inherited")
	}
}

// After a failure at any step of a rekey, old or new shares unseal any process. The same rekey,
// repeated by another process, completes once.
func TestRekeyCrashesAnywhere(t *testing.T) {
	t.Parallel()
	lose := func() error { return errCrash }
	die := func(w *world) { w.beforeAbandon = lose } // the process ends here
	steps := map[string]func(*world){
		"before begin":       func(w *world) { w.beforeBegin = lose; die(w) },
		"begun, then dead":   func(w *world) { w.afterBegin = lose; die(w) },
		"begun, answer lost": func(w *world) { w.afterBegin = lose },
		"no Keeper takes its share": func(w *world) {
			each(w.keepers, func(k *memKeeper) { k.fault(faults{placeErr: errCrash}) })
		},
		"one takes none, then dead": func(w *world) { w.keepers[2].fault(faults{placeErr: errCrash}); die(w) },
		"share comes back altered":  func(w *world) { w.keepers[1].fault(faults{corrupt: true}) },
		"a Keeper restarts at once": func(w *world) { w.keepers[0].fault(faults{forgetful: true}); die(w) },
		"before commit, then dead":  func(w *world) { w.beforeCommit = lose; die(w) },
		"not committed":             func(w *world) { w.beforeCommit = lose },
		"committed, answer lost":    func(w *world) { w.afterCommit = lose },
		"committed, nobody is settled": func(w *world) {
			each(w.keepers, func(k *memKeeper) { k.fault(faults{settleErr: errCrash}) })
		},
		"committed, cannot look, dead": func(w *world) { w.afterCommit = func() error { panic(errCrash) } },
		"abandoned, answer lost":       func(w *world) { w.beforeCommit, w.afterAbandon = lose, lose },
	}
	for name, breakIt := range steps {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t, 3, 2)
			before, serving := w.now(), w.peer(t)
			opens := secretOf(t, serving)
			breakIt(w)
			func() {
				defer func() { _ = recover() }() // simulates the end of the process
				if err := w.first.Rekey(t.Context(), w.ledger,
					rekeying(1, w.keepers, 3,
						3)); (err == nil) == (w.now().CommittedShareSet.ID == before.CommittedShareSet.ID) {
					t.Errorf("%v, and committed is %x", err, w.now().CommittedShareSet.ID)
				}
			}()
			w.first.DropKeys()
			w.beforeBegin, w.afterBegin, w.beforeCommit, w.afterCommit, w.beforeAbandon, w.afterAbandon = nil, nil, nil,
				nil, nil, nil
			each(w.keepers, func(k *memKeeper) { k.fault(faults{}) })

			middle := w.now()
			unseals(t, w, opens)
			if err := serving.ReloadKeyring(middle); err != nil || opens(serving) != nil {
				t.Fatal("who was unsealed does not serve on: ", err)
			}
			if _, err := serving.Unseal(t.Context(), middle, w.all()); err != nil {
				t.Fatal(err)
			}
			if err := serving.Rekey(t.Context(), w.ledger, rekeying(1, w.keepers, 3, 3)); err != nil {
				t.Fatal(err)
			}
			st := w.now()
			if st.PendingShareSet != nil || st.CommittedShareSet.ID == before.CommittedShareSet.ID ||
				st.CommittedShareSet.Threshold != 3 {
				t.Fatalf("%+v", st)
			}
			if middle.CommittedShareSet.ID != before.CommittedShareSet.ID &&
				middle.CommittedShareSet.ID != st.CommittedShareSet.ID {
				t.Fatal("rekeyed twice")
			}
			each(w.keepers, func(k *memKeeper) {
				if len(k.settled) == 0 || k.settled[len(k.settled)-1] != st.CommittedShareSet.ID || len(k.shares) != 1 {
					t.Errorf("%s is not settled, or has %d shares", k.name, len(k.shares))
				}
			})
			unseals(t, w, opens)
		})
	}
}

// unseals starts a process with shares from the Keepers.
func unseals(t *testing.T, w *world, opens func(*seal.Seal) error) {
	t.Helper()
	s := seal.New(seal.Config{Logger: quiet})
	defer s.DropKeys()
	if reports, err := s.Unseal(t.Context(), w.now(), w.all()); err != nil {
		t.Fatal(err, reports)
	}
	if err := opens(s); err != nil {
		t.Fatal(err)
	}
}

// The committed keyring includes a rotation that came just before the set was begun.
func TestRekeyTakesTheNewestKeyring(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	other := w.peer(t)
	w.beforeBegin = func() error {
		w.beforeBegin = nil
		return other.RotateKeys(t.Context(), w.ledger, []seal.KeyPurpose{seal.PurposeData})
	}
	if err := w.first.Rekey(t.Context(), w.ledger, rekeying(1, w.keepers, 3, 2)); err != nil {
		t.Fatal(err)
	}
	if got := statuses(t, w.first, w.now(), seal.PurposeData); len(got) != 2 {
		t.Fatal("a rotation was lost: ", got)
	}
}

// Of two concurrent rekeys exactly one succeeds, in any order of their steps.
func TestTwoRekeysAtOnce(t *testing.T) {
	t.Parallel()
	for range 20 {
		w := newWorld(t, 3, 2)
		opens := secretOf(t, w.first)
		peers := []*seal.Seal{w.first, w.peer(t)}
		errs := make([]error, 2)
		var wg sync.WaitGroup
		for i, s := range peers {
			wg.Go(func() { errs[i] = s.Rekey(context.Background(), w.ledger, rekeying(byte(i), w.keepers, 3, 2+i)) })
		}
		wg.Wait()
		done := 0
		for _, err := range errs {
			switch {
			case err == nil:
				done++
			case !errors.Is(err, seal.ErrKeyChangeSuperseded) && !errors.Is(err, seal.ErrStaleSealState):
				t.Fatal(err)
			}
		}
		if done == 0 || w.now().PendingShareSet != nil {
			t.Fatal(errs, w.now().PendingShareSet)
		}
		unseals(t, w, opens)
	}
}

func TestRekeyRefuses(t *testing.T) {
	t.Parallel()
	ctx, w := t.Context(), newWorld(t, 3, 2)
	before, opens := w.now(), secretOf(t, w.first)
	refused := func(name string, want error, s *seal.Seal, r seal.RekeyOptions) {
		t.Helper()
		err := s.Rekey(ctx, w.ledger, r)
		if now := w.now(); !errors.Is(err, want) || now.PendingShareSet != nil ||
			now.CommittedShareSet.ID != before.CommittedShareSet.ID ||
			!bytes.Equal(now.EncryptedKeyring, before.EncryptedKeyring) {
			t.Errorf("%s: %v, want %v; pending %v", name, err, want, now.PendingShareSet)
		}
	}
	ks := w.keepers
	strict := seal.New(seal.Config{Logger: quiet})
	defer strict.DropKeys()
	if _, err := strict.Unseal(ctx, before, w.all()); err != nil {
		t.Fatal(err)
	}
	refused("threshold above n", seal.ErrInvalidShareSet, strict, rekeying(1, ks, 3, 4))
	refused("threshold 0", seal.ErrInvalidShareSet, strict, rekeying(1, ks, 3, 0))
	refused("256 shares", seal.ErrInvalidShareSet, strict, rekeying(1, newKeepers(256), 256, 3))
	refused("too few Keepers", seal.ErrInvalidShareSet, strict, rekeying(1, ks[:2], 3, 2))
	refused("a Keeper twice", seal.ErrInvalidShareSet, strict, rekeying(1, keepers{ks[0], ks[1], ks[1]}, 3, 2))
	refused("threshold 1, unasked", seal.ErrInvalidShareSet, strict, rekeying(1, ks, 3, 1))
	refused("sealed", seal.ErrSealed, seal.New(seal.Config{Logger: quiet}), rekeying(1, ks, 3, 2))
	var placement *seal.SharePlacementError
	ks[1].fault(faults{placeErr: errCrash})
	if err := strict.Rekey(ctx, w.ledger, rekeying(1, ks, 3, 2)); !errors.As(err, &placement) ||
		health(placement.Reports)["keeper-2"] != seal.HealthUnreachable {
		t.Errorf("a Keeper is down: %v", err)
	}
	if w.now().PendingShareSet != nil {
		t.Error("a rekey that failed is still pending")
	}
	ks[1].fault(faults{})
	w.state.Sealed = true
	refused("sealed by an operator", seal.ErrOperatorSealed, strict, rekeying(1, ks, 3, 2))
	w.state.Sealed = false

	// An operator seals the cluster at any time before the commit.
	operate := func() error { w.state.SealGeneration++; return nil }
	for name, hook := range map[string]*func() error{
		"before begin":  &w.beforeBegin,
		"after begin":   &w.afterBegin,
		"before commit": &w.beforeCommit,
	} {
		*hook = operate
		refused("an operator seals "+name, seal.ErrOperatorSealed, strict, rekeying(1, ks, 3, 2))
		*hook = nil
	}
	// A rotation or a cancellation comes in between.
	w.beforeCommit = func() error {
		if err := strict.RotateKeys(ctx, w.ledger, seal.RotatablePurposes); !errors.Is(err, seal.ErrShareSetPending) {
			t.Errorf("a rotation during a rekey: %v", err)
		}
		_, err := seal.CancelPendingShareSet(ctx, w.ledger)
		return err
	}
	refused("canceled", seal.ErrKeyChangeSuperseded, strict, rekeying(1, ks, 3, 2))
	// A rekey that was canceled before it reads the keyring does not try to commit.
	w.afterBegin = func() error { _, err := seal.CancelPendingShareSet(ctx, w.ledger); return err }
	w.beforeCommit = func() error { t.Error("a canceled rekey tries to commit"); return nil }
	refused("canceled early", seal.ErrKeyChangeSuperseded, strict, rekeying(1, ks, 3, 2))
	w.afterBegin, w.beforeCommit = nil, nil
	if set, err := seal.CancelPendingShareSet(ctx, w.ledger); err != nil || set != [16]byte{} {
		t.Errorf("nothing to cancel: %x, %v", set, err)
	}
	unseals(t, w, opens)

	// After all this, a rekey with a threshold of 1 succeeds if that is allowed. Its id belongs to
	// it alone.
	single := rekeying(7, ks, 3, 1)
	single.AllowThresholdOfOne = true
	for range 2 {
		if err := strict.Rekey(ctx, w.ledger, single); err != nil {
			t.Fatal(err)
		}
	}
	if err := strict.Rekey(ctx, w.ledger, rekeying(7, ks, 3, 2)); !errors.Is(err, seal.ErrInvalidShareSet) {
		t.Errorf("another rekey under the same id: %v", err)
	}
	unseals(t, w, opens)
}

// Each set id belongs to one root key, even if a request is repeated. Otherwise the commit of one
// attempt could be mistaken for that of another.
func TestAttemptsHaveSetsOfTheirOwn(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	seen := map[[16]byte]bool{}
	w.beforeCommit = func() error { seen[w.now().PendingShareSet.ID] = true; return errCrash }
	for range 5 {
		if err := w.first.Rekey(t.Context(), w.ledger, rekeying(1, w.keepers, 3, 2)); !errors.Is(err,
			seal.ErrRekeyRolledBack) {
			t.Fatal(err)
		}
	}
	if len(seen) != 5 {
		t.Fatalf("%d sets in 5 attempts", len(seen))
	}
}

// After a recovery from a lost majority, the cluster's incarnation is higher than that of its keys.
// A rekey makes them equal.
func TestRekeyMovesTheIncarnation(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	opens, serving := secretOf(t, w.first), w.peer(t)
	r := rekeying(1, w.keepers, 3, 2)
	r.Incarnation = 7
	if err := w.first.Rekey(t.Context(), w.ledger, r); err != nil {
		t.Fatal(err)
	}
	if got := w.now().Cluster.Incarnation; got != 7 {
		t.Fatal(got)
	}
	if err := serving.ReloadKeyring(w.now()); err != nil || opens(serving) != nil {
		t.Fatal(err)
	}
	r.ID, r.Incarnation = [16]byte{2}, 3 // from a peer that is behind
	if err := w.first.Rekey(t.Context(), w.ledger, r); err != nil || w.now().Cluster.Incarnation != 7 {
		t.Fatal(err, w.now().Cluster)
	}
	unseals(t, w, opens)
}

// After the commit, the Keepers learn of it even if the caller has left. A DropKeys still wins.
func TestInterruptedAfterTheCommit(t *testing.T) {
	t.Parallel()
	l, ks, s := newLedger(), newKeepers(1), seal.New(seal.Config{Logger: quiet})
	l.state.SealGeneration = 2
	r := rekeying(1, ks, 1, 1)
	for i, c := range []struct {
		do   func(context.Context) error
		want error
	}{
		{func(ctx context.Context) error { return s.Initialize(ctx, canceled{l}, r.SplitOptions) }, seal.ErrSealed},
		{func(ctx context.Context) error { return s.Rekey(ctx, canceled{l}, r) }, nil},
	} {
		ctx, cancel := context.WithCancel(t.Context())
		l.afterCommit = func() error { cancel(); s.DropKeys(); return nil }
		err := c.do(ctx)
		if _, unsealed := s.ShareSetInUse(); !errors.Is(err, c.want) || unsealed || len(ks[0].settled) != i+1 {
			t.Errorf("%d: %v, unsealed %t, settled %d times", i, err, unsealed, len(ks[0].settled))
		}
		_, err = s.Unseal(t.Context(), l.now(), ks.all())
		noError(t, err)
	}
	defer s.DropKeys()
	if err := s.Rekey(t.Context(), l, rekeying(1, newKeepers(2)[1:], 1, 1)); !errors.Is(err, seal.ErrInvalidShareSet) {
		t.Error("the same id with another Keeper:", err)
	}
}

// A rekey says that nothing changed only if its set can no longer be committed.
func TestFailedRekeyClaimsOnlyWhatItKnows(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 1)
	w.afterBegin = func() error { return errCrash }
	for i, c := range []struct {
		abandon error
		reads   int
		want    error
	}{
		{nil, 1, seal.ErrRekeyRolledBack},
		{seal.ErrKeyChangeSuperseded, 2, seal.ErrRekeyRolledBack},
		{seal.ErrKeyChangeSuperseded, 1, errCrash},
		{errUnreadable, 2, errCrash},
	} {
		w.beforeAbandon = func() error { return c.abandon }
		err := w.first.Rekey(t.Context(), &unreadable{w.ledger, c.reads}, rekeying(1, w.keepers, 1, 1))
		if !errors.Is(err, c.want) {
			t.Errorf("%d: %v, want %v", i, err, c.want)
		}
	}
	if set, err := seal.CancelPendingShareSet(t.Context(), w.ledger); !errors.Is(err, errUnreadable) ||
		set != w.now().PendingShareSet.ID {
		t.Errorf("canceled %x, %v", set, err)
	}
}
