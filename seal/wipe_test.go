package seal_test

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// Shares from Keepers are wiped after use, including a share that arrives after the threshold was
// reached.
func TestSharesAreWipedAfterUnsealing(t *testing.T) {
	w := newWorld(t, 3, 2)
	var shares [][]byte
	for _, k := range w.keepers {
		k.mu.Lock()
		for _, share := range k.shares {
			shares = append(shares, share)
		}
		k.mu.Unlock()
	}
	watch := locked.NewWipeCounter(shares...)
	defer watch.Stop()
	wiped := func(what string, want int64) {
		t.Helper()
		got := int64(0)
		for range 2000 {
			if got += watch.WipedCopies(); got >= want {
				break
			}
			time.Sleep(time.Millisecond)
		}
		if got != want {
			t.Errorf("%s: %d copies were wiped, want %d", what, got, want)
		}
	}
	late := &gatedKeeper{Keeper: w.keepers[2], asked: make(chan struct{}), go_: make(chan struct{})}
	s := seal.New(seal.Config{Logger: quiet})
	defer s.DropKeys()
	if _, err := s.Unseal(context.Background(), w.now(), []seal.Keeper{w.keepers[0], w.keepers[1], late}); err != nil {
		t.Fatal(err)
	}
	<-late.asked
	wiped("those that unseal", 8)
	close(late.go_)
	wiped("the late one", 1)
}

// Each operation wipes its copies of the root key, of the keyring and of a share. A change that adds
// a copy must update the numbers here. After a rekey, the previous keys stay for a while.
func TestOperationsWipeTheirCopies(t *testing.T) {
	ctx := t.Context()
	for name, c := range map[string]struct {
		wiped [3]int64 // root key, keyring, share
		do    func(*world) error
	}{
		"rotate": {[3]int64{0, 7, 0}, func(w *world) error {
			return w.first.RotateKeys(ctx, w.ledger, seal.RotatablePurposes)
		}},
		"list keys": {[3]int64{0, 3, 0}, func(w *world) error { _, err := w.first.Epochs(w.now()); return err }},
		"reinstate": {[3]int64{0, 7, 0}, func(w *world) error {
			_, _, err := w.first.ReactivateArchivedKeys(w.now())
			return err
		}},
		"rekey": {[3]int64{0, 7, 0}, func(w *world) error {
			return w.first.Rekey(ctx, w.ledger, rekeying(1, w.keepers, 3, 2))
		}},
		"lock": {[3]int64{1, 1, 0}, func(w *world) error { w.first.DropKeys(); return nil }},
		"recovery": {[3]int64{0, 0, 2}, func(w *world) error {
			_, err := w.first.RecoveryShares(w.now())
			return err
		}},
		"refill": {[3]int64{0, 0, 4}, func(w *world) error {
			w.keepers[0].restart()
			_, err := w.first.RefillKeepers(ctx, w.now(), w.all())
			return err
		}},
		"unseal with a share that does not fit": {[3]int64{0, 0, 1}, func(w *world) error {
			w.keepers[0].fault(faults{corrupt: true})
			if _, err := seal.New(seal.Config{Logger: quiet}).Unseal(ctx, w.now(), w.all()[:2]); err == nil {
				return errors.New("unsealed")
			}
			return nil
		}},
	} {
		var wiped [3]int64
		for i := range wiped {
			w := newWorld(t, 3, 2)
			root, path := w.first.RootAndPathKey()
			share := w.keepers[0].shares[seal.ShareRef{
				Cluster:    w.now().Cluster,
				Set:        w.now().CommittedShareSet.ID,
				ShareIndex: 1,
			}]
			watch := locked.NewWipeCounter([][]byte{root, path, share[8:]}[i]) // a corrupt Keeper alters byte 7
			if err := c.do(w); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			wiped[i] = watch.WipedCopies()
			watch.Stop()
		}
		if wiped != c.wiped {
			t.Errorf("%s: %v copies were wiped, want %v", name, wiped, c.wiped)
		}
	}
}

// Between unsealing and DropKeys, a process wipes each copy of a key that it derives.
func TestDerivedKeysAreWiped(t *testing.T) {
	w := newWorld(t, 2, 2)
	st, stream := w.now(), sealStream(t, w.first, nil)
	record, err := w.first.Encrypt(seal.PurposeData, aSecret, nil)
	noError(t, err)
	shares, err := w.first.RecoveryShares(st)
	noError(t, err)
	keys := map[string][]byte{}
	seal.Needles(t, st, map[int][]byte{1: shares[0].Bytes[:], 2: shares[1].Bytes[:]}, [][16]byte{seal.Process(record)},
		[][]byte{stream},
		func(name string, key []byte) { keys[name] = bytes.Clone(key) })
	for name, want := range map[string]int64{
		"share 1": 5, "coefficient 1": 2, "proof key 1": 3, "keyring key": 1, "key of stream 0": 1,
		"path epoch 0 MAC key": 2, "data epoch 0 record key of process 0": 1,
	} {
		s, c := seal.New(seal.Config{Logger: quiet}), w.collected(t)
		watch := locked.NewWipeCounter(keys[name])
		noError(t, s.UnsealWithRecoveryShares(st, c))
		noError(t, second(s.Decrypt(seal.PurposeData, aSecret, record)))
		noError(t, second(openStream(s, stream)))
		inspect(t, s, w, seal.HealthGood)
		s.DropKeys()
		if got := watch.WipedCopies(); got != want {
			t.Errorf("%s: %d copies were wiped, want %d", name, got, want)
		}
		watch.Stop()
	}
}

func TestFailedUnsealingWipesTheRootKey(t *testing.T) {
	w := newWorld(t, 3, 2)
	s, c, damaged := seal.New(seal.Config{Logger: quiet}), w.collected(t), w.now()
	damaged.EncryptedKeyring = nil
	forged := withSet(w.now(), func(s *seal.ShareSet) { s.ShareFingerprints[2][0]++ })
	locking := func(context.Context) (seal.State, error) { s.DropKeys(); return w.now(), nil }
	root, _ := w.first.RootAndPathKey()
	watch := locked.NewWipeCounter(root)
	defer watch.Stop()
	for want, unseal := range map[error]func() error{
		seal.ErrKeyringDecrypt:  func() error { return s.UnsealWithRecoveryShares(damaged, c) },
		seal.ErrRootKeyMismatch: func() error { return s.UnsealWithRecoveryShares(forged, c) },
		seal.ErrSealed: func() error {
			_, err := s.UnsealFromLatestState(t.Context(), locking, w.all())
			return err
		},
	} {
		if err, wiped := unseal(), watch.WipedCopies(); !errors.Is(err, want) || wiped != 2 {
			t.Errorf("%v, want %v; %d of 2 copies were wiped", err, want, wiped)
		}
	}
}

// A single share equals its root key. So a failed proposal has two copies to wipe.
func TestFailedProposalsAreWiped(t *testing.T) {
	w, l := newWorld(t, 1, 1), newLedger()
	l.beforeCommit = func() error { return errCrash }
	w.beforeCommit = l.beforeCommit
	for name, propose := range map[string]func(seal.SplitOptions) error{
		"initialize": func(s seal.SplitOptions) error { return w.first.Initialize(t.Context(), l, s) },
		"rekey": func(s seal.SplitOptions) error {
			return w.first.Rekey(t.Context(), w.ledger, seal.RekeyOptions{SplitOptions: s})
		},
	} {
		for step, f := range map[string]faults{"proof": {fetchErr: errCrash}, "commit": {}} {
			var watch *locked.WipeCounter
			k := newKeepers(1)[0]
			k.fault(f)
			err := propose(seal.SplitOptions{ShareCount: 1, Threshold: 1, Keepers: []seal.Keeper{overtaking{k, func() {
				for _, share := range k.shares {
					watch = locked.NewWipeCounter(share)
				}
			}}}})
			if wiped := watch.WipedCopies(); err == nil || wiped != 2 {
				t.Errorf("%s fails at the %s: %v; %d copies were wiped", name, step, err, wiped)
			}
			watch.Stop()
		}
	}
}

func TestPreviousKeysExpireWithoutALock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 1, 1)
		opens := secretOf(t, w.first)
		w.retire(t)
		noError(t, w.first.ReloadKeyring(w.now()))
		root, _ := w.first.RootAndPathKey()
		watch := locked.NewWipeCounter(root)
		defer watch.Stop()
		time.Sleep(30 * time.Second)
		noError(t, opens(w.first))
		time.Sleep(time.Hour)
		synctest.Wait()
		if err, wiped := opens(w.first), watch.WipedCopies(); !errors.Is(err, seal.ErrDecrypt) || wiped != 2 {
			t.Errorf("%v; %d of 2 previous keyrings were wiped", err, wiped)
		}
	})
}
