package seal_test

import (
	"context"
	"errors"
	"testing"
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
	watch := locked.NewWatch(shares...)
	defer watch.Stop()
	wiped := func(what string, want int64) {
		t.Helper()
		got := int64(0)
		for range 2000 {
			if got += watch.Wiped(); got >= want {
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
	defer s.Lock()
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
		"rotate":    {[3]int64{0, 7, 0}, func(w *world) error { return w.first.Rotate(ctx, w.ledger, seal.Rotatable) }},
		"list keys": {[3]int64{0, 3, 0}, func(w *world) error { _, err := w.first.Epochs(w.now()); return err }},
		"reinstate": {[3]int64{0, 7, 0}, func(w *world) error { _, _, err := w.first.Reinstate(w.now()); return err }},
		"rekey":     {[3]int64{0, 7, 0}, func(w *world) error { return w.first.Rekey(ctx, w.ledger, rekeying(1, w.keepers, 3, 2)) }},
		"lock":      {[3]int64{1, 1, 0}, func(w *world) error { w.first.Lock(); return nil }},
		"recovery":  {[3]int64{0, 0, 2}, func(w *world) error { _, err := w.first.Recovery(w.now()); return err }},
		"refill": {[3]int64{0, 0, 4}, func(w *world) error {
			w.keepers[0].restart()
			_, err := w.first.Refill(ctx, w.now(), w.all())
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
			share := w.keepers[0].shares[seal.Slot{Cluster: w.now().Cluster, Set: w.now().Committed.ID, Index: 1}]
			watch := locked.NewWatch([][]byte{root, path, share[8:]}[i]) // a corrupt Keeper alters byte 7
			if err := c.do(w); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			wiped[i] = watch.Wiped()
			watch.Stop()
		}
		if wiped != c.wiped {
			t.Errorf("%s: %v copies were wiped, want %v", name, wiped, c.wiped)
		}
	}
}
