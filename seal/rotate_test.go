package seal_test

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/seal"
)

// peer returns another unsealed process of the cluster.
func (w *world) peer(t *testing.T) *seal.Seal {
	t.Helper()
	s := seal.New(seal.Config{Logger: quiet})
	if _, err := s.Unseal(context.Background(), w.now(), w.all()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.DropKeys)
	return s
}

func statuses(t *testing.T, s *seal.Seal, st seal.State, p seal.KeyPurpose) (list []seal.KeyEpochStatus) {
	t.Helper()
	epochs, err := s.Epochs(st)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range epochs {
		if e.Purpose == p {
			list = append(list, e.Status)
		}
	}
	return list
}

func TestRotateAndArchive(t *testing.T) {
	t.Parallel()
	ctx, w := t.Context(), newWorld(t, 3, 2)
	other := w.peer(t)
	aad := seal.AAD{RecordKind: "value", Version: 1}
	old, err := w.first.Encrypt(seal.PurposeData, aad, []byte("x"))
	if err != nil {
		t.Fatal(err)
	}
	token, _, _ := w.first.LookupToken("k", "n")
	hashed, _ := other.HashPath("n")
	if err := w.first.RotateKeys(ctx, w.ledger, seal.RotatablePurposes); err != nil {
		t.Fatal(err)
	}
	for _, s := range []*seal.Seal{w.first, other} {
		if err := s.ReloadKeyring(w.now()); err != nil {
			t.Fatal(err)
		}
	}
	fresh, err := other.Encrypt(seal.PurposeData, aad, []byte("y"))
	if err != nil || bytes.Equal(seal.CiphertextEpochID(fresh), seal.CiphertextEpochID(old)) {
		t.Fatal("the new key is not used: ", err)
	}
	for _, s := range []*seal.Seal{w.first, other, w.peer(t)} {
		for _, record := range [][]byte{old, fresh} {
			if _, err := s.Decrypt(seal.PurposeData, aad, record); err != nil {
				t.Fatal(err)
			}
		}
	}
	if again, _, _ := other.LookupToken("k", "n"); again != token {
		t.Fatal("tokens changed")
	}
	if again, err := other.HashPath("n"); err != nil || again == hashed {
		t.Fatal("the hash of a name is still that of the previous key: ", err)
	}
	retired, err := w.first.RetiredEpochs(seal.PurposeData)
	if err != nil || len(retired) != 1 || !bytes.Equal(retired[0], seal.CiphertextEpochID(old)) {
		t.Fatal(retired, err)
	}

	if err := w.first.MarkKeysArchived(ctx, w.ledger, seal.PurposeData, [][]byte{seal.CiphertextEpochID(fresh)},
		w.now().SealGeneration); !errors.Is(err, seal.ErrNoKeyForPurpose) {
		t.Fatal("the current key can be archived: ", err)
	}
	for range 2 { // the second call finds nothing to do
		if err := w.first.MarkKeysArchived(ctx, w.ledger, seal.PurposeData, retired,
			w.now().SealGeneration); err != nil {
			t.Fatal(err)
		}
	}
	if err := other.ReloadKeyring(w.now()); err != nil {
		t.Fatal(err)
	}
	if got := statuses(t, other, w.now(), seal.PurposeData); len(got) != 2 || got[0] != seal.EpochCurrent ||
		got[1] != seal.EpochArchived {
		t.Fatal(got)
	}
	if got := statuses(t, other, w.now(), seal.PurposeCipherAPI); len(got) != 2 || got[1] != seal.EpochRetired {
		t.Fatal(got)
	}
	if left, _ := other.RetiredEpochs(seal.PurposeData); len(left) != 0 {
		t.Fatal(left)
	}
	// A process that had the record before still decrypts it. A process that starts now does not.
	if _, err := other.Decrypt(seal.PurposeData, aad, old); err != nil {
		t.Fatal(err)
	}
	late := w.peer(t)
	if _, err := late.Decrypt(seal.PurposeData, aad, old); !errors.Is(err, seal.ErrDecrypt) {
		t.Fatal("an archived key is live: ", err)
	}
	if _, err := late.Decrypt(seal.PurposeData, aad, fresh); err != nil {
		t.Fatal(err)
	}
	other.DropKeys()
	if _, err := other.Decrypt(seal.PurposeData, aad, old); !errors.Is(err, seal.ErrSealed) {
		t.Fatal(err)
	}
}

func TestRotateRefuses(t *testing.T) {
	t.Parallel()
	ctx, w := t.Context(), newWorld(t, 3, 2)
	before := w.now()
	refused := func(want error, s *seal.Seal, purposes ...seal.KeyPurpose) {
		t.Helper()
		if err := s.RotateKeys(ctx, w.ledger, purposes); !errors.Is(err, want) {
			t.Fatalf("%v, want %v", err, want)
		}
	}
	refused(seal.ErrNoKeyForPurpose, w.first, seal.PurposeData, seal.PurposePath)
	refused(seal.ErrNoKeyForPurpose, w.first, seal.PurposeFingerprintMAC)
	refused(seal.ErrNoKeyForPurpose, w.first, "nonsense")
	refused(seal.ErrSealed, seal.New(seal.Config{Logger: quiet}), seal.PurposeData)
	w.state.Sealed = true
	refused(seal.ErrOperatorSealed, w.first, seal.PurposeData)
	w.state.Sealed = false
	pending := *before.CommittedShareSet
	pending.ID[0]++
	w.state.PendingShareSet = &pending
	refused(seal.ErrShareSetPending, w.first, seal.PurposeData)
	w.state.PendingShareSet = nil
	w.beforeCommit = func() error { return seal.ErrKeyChangeSuperseded } // overtakes every attempt
	refused(seal.ErrKeyChangeSuperseded, w.first, seal.PurposeData)
	w.beforeCommit = func() error {
		w.state.Sealed, w.state.SealGeneration = true, w.state.SealGeneration+1
		return nil
	}
	refused(seal.ErrOperatorSealed, w.first, seal.PurposeData)
	if !bytes.Equal(w.now().EncryptedKeyring, before.EncryptedKeyring) {
		t.Fatal("a refused rotation changed the keyring")
	}
}

// overtake runs another change just before the next one reaches the ledger.
func (w *world) overtake(other func() error) {
	w.beforeCommit = func() error {
		w.beforeCommit = nil
		return other()
	}
}

// When one change of the keyring overtakes another, both take effect. Only the archiving of keys
// must give way to a restore.
func TestConcurrentKeyringUpdatesAreRetried(t *testing.T) {
	t.Parallel()
	rotation := func(w *world) error {
		return w.first.RotateKeys(t.Context(), w.ledger, []seal.KeyPurpose{seal.PurposeData})
	}
	archiving := func(w *world) error {
		retired, err := w.first.RetiredEpochs(seal.PurposeData)
		return errors.Join(err,
			w.first.MarkKeysArchived(t.Context(), w.ledger, seal.PurposeData, retired, w.now().SealGeneration))
	}
	restore := func(w *world) error { w.state.SealGeneration++; return nil }
	const current, retired, archived = seal.EpochCurrent, seal.EpochRetired, seal.EpochArchived
	for name, c := range map[string]struct {
		slow, fast func(*world) error
		err        error
		want       []seal.KeyEpochStatus
	}{
		"rotation by archiving": {rotation, archiving, nil, []seal.KeyEpochStatus{current, retired, archived}},
		"rotation by rotation":  {rotation, rotation, nil, []seal.KeyEpochStatus{current, retired, retired, retired}},
		"rotation by restore":   {rotation, restore, nil, []seal.KeyEpochStatus{current, retired, retired}},
		"archiving by rotation": {archiving, rotation, nil, []seal.KeyEpochStatus{current, retired, archived}},
		"archiving by restore": {
			archiving, restore, seal.ErrKeyChangeSuperseded, []seal.KeyEpochStatus{current, retired},
		},
	} {
		w := newWorld(t, 3, 2)
		if err := rotate(w.first, w.ledger); err != nil {
			t.Fatal(err)
		}
		w.overtake(func() error { return c.fast(w) })
		err := c.slow(w)
		if got := statuses(t, w.first, w.now(), seal.PurposeData); !errors.Is(err, c.err) ||
			!slices.Equal(got, c.want) {
			t.Errorf("%s: %v, %v; want %v, %v", name, got, err, c.want, c.err)
		}
	}
}

// If a change returns an error but reached the ledger, it took effect once.
func TestRotateFailedButPersisted(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	w.afterCommit = func() error { return errors.New("the answer was lost") }
	if err := w.first.RotateKeys(t.Context(), w.ledger, []seal.KeyPurpose{seal.PurposeData}); err != nil {
		t.Fatal(err)
	}
	if got := statuses(t, w.first, w.now(), seal.PurposeData); len(got) != 2 {
		t.Fatal(got)
	}
	w.beforeCommit = func() error { return errors.New("no leader") }
	if err := w.first.RotateKeys(t.Context(), w.ledger, []seal.KeyPurpose{seal.PurposeData}); err == nil {
		t.Fatal("made, as it seems")
	}
	if got := statuses(t, w.first, w.now(), seal.PurposeData); len(got) != 2 {
		t.Fatal(got)
	}
}

// Keys of another share set stay usable while the state has the same keys. They are refused after a
// rotation, and after a restore, whose records may need archived keys.
func TestFollowOfAnotherShareSet(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	st := w.now()
	st.SealGeneration += 2 // a snapshot hid a seal and its end
	if err := w.first.ReloadKeyring(st); err != nil {
		t.Fatal(err)
	}
	set := *st.CommittedShareSet
	set.ID[0]++
	st.CommittedShareSet, st.EncryptedKeyring = &set, []byte("under a root key that is not here")
	if err := w.first.ReloadKeyring(st); err != nil {
		t.Fatal(err)
	}
	restored := st
	restored.SealGeneration++
	if err := w.first.ReloadKeyring(restored); !errors.Is(err, seal.ErrStaleSealState) {
		t.Fatal("after a restore:", err)
	}
	st.CurrentEpochs = append([]seal.KeyEpochRef{{Purpose: seal.PurposeData, ID: []byte("new one!")}},
		st.CurrentEpochs...)
	if err := w.first.ReloadKeyring(st); !errors.Is(err, seal.ErrStaleSealState) {
		t.Fatal(err)
	}
	st.CurrentEpochs = nil // says nothing about the keys
	if err := w.first.ReloadKeyring(st); !errors.Is(err, seal.ErrStaleSealState) {
		t.Fatal(err)
	}
}

// Prune removes only the archived keys that were archived before the given time.
func TestPrune(t *testing.T) {
	t.Parallel()
	ctx, w := t.Context(), newWorld(t, 3, 2)
	if n, err := w.first.PruneKeys(ctx, w.ledger, time.Now().Add(time.Hour)); n != 0 || err != nil {
		t.Fatal("with nothing archived:", n, err)
	}
	var between time.Time
	for i := range 2 {
		if i == 1 {
			between = time.Now()
		}
		w.retire(t)
		if err := w.first.ReloadKeyring(w.now()); err != nil {
			t.Fatal(err)
		}
	}
	want := func(n int) {
		t.Helper()
		if got := statuses(t, w.first, w.now(), seal.PurposeData); len(got) != 1+n {
			t.Fatalf("%v, want %d archived", got, n)
		}
		if got := statuses(t, w.first, w.now(), seal.PurposeCipherAPI); len(got) != 3 || got[2] != seal.EpochRetired {
			t.Fatal("retired keys are gone:", got)
		}
	}
	want(2)
	before := w.now().EncryptedKeyring
	for _, year := range []int{1, 1026, 1600, 1970} { // Unix nanoseconds begin in 1678
		n, err := w.first.PruneKeys(ctx, w.ledger, time.Date(year, 1, 31, 0, 0, 0, 0, time.UTC))
		if n != 0 || err != nil || !bytes.Equal(w.now().EncryptedKeyring, before) {
			t.Fatalf("before the year %d: %d, %v", year, n, err)
		}
	}
	if n, err := w.first.PruneKeys(ctx, w.ledger, between); n != 1 || err != nil {
		t.Fatal(n, err)
	}
	want(1)
	if n, err := w.first.PruneKeys(ctx, w.ledger, time.Now().Add(time.Hour)); n != 1 || err != nil {
		t.Fatal(n, err)
	}
	want(0)
	w.peer(t) // must succeed
}

// Keys keep their order, in whatever order they are archived.
func TestKeysAreListedNewestFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const p = seal.PurposeAuditPath
		ctx, w := t.Context(), newWorld(t, 1, 1)
		var ids [][]byte
		var hashes []string
		for i := range 5 {
			if i > 0 {
				time.Sleep(time.Second)
				noError(t, rotate(w.first, w.ledger))
			}
			id, err := w.first.CurrentEpochID(p)
			noError(t, err)
			hash, err := w.first.HashPath("n")
			noError(t, err)
			ids, hashes = slices.Insert(ids, 0, id), append(hashes, hash)
		}
		slices.Sort(hashes)
		if got, err := w.first.HashPaths("n"); !slices.Equal(got, hashes) {
			t.Errorf("hashes %v, %v; want %v", got, err, hashes)
		}
		listed := func(st seal.State, want ...[]byte) {
			t.Helper()
			got, err := w.first.Epochs(st)
			got = slices.DeleteFunc(got, func(e seal.KeyEpochInfo) bool { return e.Purpose != p })
			if !slices.EqualFunc(got, want, func(e seal.KeyEpochInfo, id []byte) bool {
				return bytes.Equal(e.ID, id)
			}) {
				t.Errorf("%v, %v; want %v", got, err, want)
			}
		}
		noError(t, w.first.MarkKeysArchived(ctx, w.ledger, p, [][]byte{ids[3], ids[1]}, 0))
		st := w.now()
		listed(st, ids[0], ids[2], ids[4], ids[1], ids[3])
		var err error
		st.EncryptedKeyring, _, err = w.first.ReactivateArchivedKeys(st)
		noError(t, err)
		listed(st, ids...)
		for after, want := range []int{0, 2} {
			if n, err := w.first.PruneKeys(ctx, w.ledger, time.Now().Add(time.Duration(after))); n != want ||
				err != nil {
				t.Errorf("%d ns after archiving: %d pruned, %v", after, n, err)
			}
		}
	})
}
