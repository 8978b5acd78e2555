package seal_test

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/seal"
)

// asked returns the number of requests to the Keepers for shares and for proofs.
func (ks keepers) asked() (fetches, proofs int) {
	for _, k := range ks {
		k.mu.Lock()
		fetches, proofs = fetches+k.fetches, proofs+k.proofs
		k.mu.Unlock()
	}
	return fetches, proofs
}

func inspect(t *testing.T, s *seal.Seal, w *world, want seal.KeeperHealth) {
	t.Helper()
	reports, err := s.InspectKeepers(t.Context(), w.now(), w.all())
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range reports {
		if r.Health != want {
			t.Errorf("%+v, want %s", r, want)
		}
	}
}

// Inspect moves no share. Unsealed, it gets proofs. Sealed, it only asks which shares the Keepers
// hold.
func TestInspectTransfersNoShare(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 5, 3)
	before, proved := w.asked() // during the initialization
	inspect(t, w.first, w, seal.HealthGood)
	if _, err := w.first.RefillKeepers(t.Context(), w.now(), w.all()); err != nil {
		t.Fatal(err)
	}
	if fetches, proofs := w.asked(); fetches != before || proofs != proved+10 {
		t.Errorf("%d shares were sent, %d proofs asked for", fetches-before, proofs-proved)
	}
	sealed := seal.New(seal.Config{Logger: quiet})
	inspect(t, sealed, w, seal.HealthUnverified)
	if fetches, proofs := w.asked(); fetches != before || proofs != proved+10 {
		t.Errorf("a sealed process had %d shares sent, and asked for %d proofs that it cannot check",
			fetches-before, proofs-proved-10)
	}
	for i, want := range []seal.KeeperHealth{seal.HealthNoShare, seal.HealthStaleShare, seal.HealthForeignKeeper} {
		w.keepers[i].restart()
		slot := seal.ShareRef{Cluster: w.now().Cluster, Set: [16]byte{9}, ShareIndex: 1}
		if want == seal.HealthForeignKeeper {
			slot.Cluster.ID[0]++
		}
		if want != seal.HealthNoShare {
			if err := w.keepers[i].PlaceShare(t.Context(), slot, make([]byte, 32)); err != nil {
				t.Fatal(err)
			}
		}
		reports, err := sealed.InspectKeepers(t.Context(), w.now(), w.all())
		if err != nil || reports[i].Health != want {
			t.Errorf("%+v, %v, want %s", reports[i], err, want)
		}
	}
}

// A proof answers only one challenge, of one Keeper with one share.
func TestProofMatchesOneChallenge(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		bytesOf := func(n int, name string) []byte { return rapid.SliceOfN(rapid.Byte(), n, n).Draw(t, name) }
		slot := seal.ShareRef{
			Cluster: seal.ClusterRef{
				ID:          [16]byte(bytesOf(16, "cluster")),
				Incarnation: rapid.Uint64().Draw(t, "incarnation"),
			},
			Set:        [16]byte(bytesOf(16, "set")),
			ShareIndex: rapid.IntRange(1, 255).Draw(t, "index"),
		}
		share, nonce, name := bytesOf(32,
			"share"), [32]byte(bytesOf(32, "nonce")), rapid.StringMatching(`[a-z0-9-]{0,12}`).Draw(t, "name")
		right := seal.ShareProof(share, slot, name, nonce)
		if right != seal.ShareProof(share, slot, name, nonce) {
			t.Fatal("two answers to one question")
		}
		if bytes.Equal(right[:], share) {
			t.Fatal("the proof is the share")
		}
		bit := func(b []byte) []byte {
			b = slices.Clone(b)
			at := rapid.IntRange(0, len(b)*8-1).Draw(t, "bit")
			b[at/8] ^= 1 << (at % 8)
			return b
		}
		for what, other := range map[string]func(s *seal.ShareRef, share *[]byte, nonce *[32]byte, name *string){
			"share": func(_ *seal.ShareRef, b *[]byte, _ *[32]byte, _ *string) { *b = bit(*b) },
			"nonce": func(_ *seal.ShareRef, _ *[]byte, n *[32]byte, _ *string) { *n = [32]byte(bit(n[:])) },
			"name":  func(_ *seal.ShareRef, _ *[]byte, _ *[32]byte, n *string) { *n += "x" },
			"cluster": func(s *seal.ShareRef, _ *[]byte, _ *[32]byte, _ *string) {
				s.Cluster.ID = [16]byte(bit(s.Cluster.ID[:]))
			},
			"incarnation": func(s *seal.ShareRef, _ *[]byte, _ *[32]byte, _ *string) { s.Cluster.Incarnation++ },
			"set": func(s *seal.ShareRef, _ *[]byte, _ *[32]byte, _ *string) {
				s.Set = [16]byte(bit(s.Set[:]))
			},
			"index": func(s *seal.ShareRef, _ *[]byte, _ *[32]byte, _ *string) { s.ShareIndex++ },
		} {
			s, b, n, k := slot, share, nonce, name
			other(&s, &b, &n, &k)
			if seal.ShareProof(b, s, k, n) == right {
				t.Fatalf("another %s has the same proof", what)
			}
		}
	})
}

// liar is a Keeper that answers challenges with arbitrary data.
type liar struct {
	*memKeeper
	prove func(ctx context.Context, s seal.ShareRef, nonce [32]byte) ([32]byte, error)
}

func (l liar) ProveShare(ctx context.Context, s seal.ShareRef, nonce [32]byte) ([32]byte, error) {
	return l.prove(ctx, s, nonce)
}

// A Keeper may repeat a proof, let another Keeper prove for it, prove another share, or invent a
// proof. Each of these is found, and the Keeper gets its share again.
func TestLyingKeepers(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 5, 3)
	st := w.now()
	var first *[32]byte
	lies := map[string]func(ctx context.Context, s seal.ShareRef, nonce [32]byte) ([32]byte, error){
		"replayed": func(ctx context.Context, s seal.ShareRef, nonce [32]byte) ([32]byte, error) {
			if first == nil {
				proof, _ := w.keepers[0].ProveShare(ctx, s, nonce)
				first = &proof
			}
			return *first, nil
		},
		"by another": func(ctx context.Context, s seal.ShareRef, nonce [32]byte) ([32]byte, error) {
			s.ShareIndex = 2
			return w.keepers[1].ProveShare(ctx, s, nonce)
		},
		"in another's name": func(ctx context.Context, s seal.ShareRef, nonce [32]byte) ([32]byte, error) {
			share, err := w.keepers[0].FetchShare(ctx, s)
			return seal.ShareProof(share, s, "keeper-9", nonce), err
		},
		"nothing":   func(context.Context, seal.ShareRef, [32]byte) ([32]byte, error) { return [32]byte{}, nil },
		"the nonce": func(_ context.Context, _ seal.ShareRef, nonce [32]byte) ([32]byte, error) { return nonce, nil },
	}
	for name, lie := range lies {
		ks := w.all()
		ks[0] = liar{w.keepers[0], lie}
		if name == "replayed" { // its first proof is right
			if _, err := w.first.InspectKeepers(t.Context(), st, ks); err != nil {
				t.Fatal(err)
			}
		}
		reports, err := w.first.InspectKeepers(t.Context(), st, ks)
		if err != nil || reports[0].Health != seal.HealthWrongShare || seal.CountHealthyKeepers(reports) != 4 {
			t.Errorf("%s: %+v, %v", name, reports, err)
		}
	}
}

// A Keeper that refuses because it was asked too often does not count as empty or wrong. It gets no
// share.
func TestThrottledKeepersAreLeftAlone(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	for _, k := range w.keepers {
		k.fault(faults{fetchErr: seal.ErrThrottled, placeErr: errors.New("it was given a share")})
	}
	reports, err := w.first.RefillKeepers(t.Context(), w.now(), w.all())
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range reports {
		if r.Health != seal.HealthUnreachable || r.ShareRefilled || r.Detail != seal.ErrThrottled.Error() {
			t.Errorf("%+v", r)
		}
	}
}

// together is a Keeper that accepts a share only after another Keeper was offered its own.
type together struct {
	*memKeeper
	offered chan<- struct{}
	other   <-chan struct{}
}

func (k together) PlaceShare(ctx context.Context, s seal.ShareRef, share []byte) error {
	close(k.offered)
	select {
	case <-k.other:
		return k.memKeeper.PlaceShare(ctx, s, share)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Refill gives shares to all Keepers that need them at the same time. It gives none to a good
// Keeper, and activates all good ones.
func TestRefillTouchesNoGoodKeeper(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 5, 3)
	w.keepers[0].restart()
	w.keepers[1].restart()
	w.keepers[4].fault(faults{fetchErr: errors.New("no route to host")})
	ks, one, two := w.all(), make(chan struct{}), make(chan struct{})
	ks[0], ks[1] = together{w.keepers[0], one, two}, together{w.keepers[1], two, one}
	reports, err := w.first.RefillKeepers(t.Context(), w.now(), ks)
	if err != nil || !reports[0].ShareRefilled || !reports[1].ShareRefilled ||
		reports[4].Health != seal.HealthUnreachable {
		t.Fatalf("%+v, %v", reports, err)
	}
	counts := func() (placed, settled [5]int) { // one each from the initialization
		for i, k := range w.keepers {
			placed[i], settled[i] = k.placed, len(k.settled)
		}
		return placed, settled
	}
	if placed, settled := counts(); placed != [5]int{2, 2, 1, 1, 1} || settled != [5]int{2, 2, 2, 2, 1} {
		t.Errorf("placed %v, settled %v", placed, settled)
	}
	w.keepers[4].fault(faults{})
	if _, err := w.first.RefillKeepers(t.Context(), w.now(), w.all()); err != nil {
		t.Fatal(err)
	}
	if placed, settled := counts(); placed != [5]int{2, 2, 1, 1, 1} || settled != [5]int{3, 3, 3, 3, 2} {
		t.Errorf("all are good: placed %v, settled %v", placed, settled)
	}
}

// For an impossible share set, RefillKeepers and InspectKeepers send nothing to any Keeper.
func TestRefillRefusesABadShareSet(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	for _, k := range w.keepers {
		k.restart()
	}
	st := w.now()
	bad := *st.CommittedShareSet
	bad.Threshold = 0
	for want, set := range map[error]*seal.ShareSet{seal.ErrInvalidShareSet: &bad, seal.ErrNotInitialized: nil} {
		st.CommittedShareSet = set
		if _, err := w.first.RefillKeepers(t.Context(), st, w.all()); !errors.Is(err, want) {
			t.Errorf("%v, want %v", err, want)
		}
		if _, err := w.first.InspectKeepers(t.Context(), st, w.all()); !errors.Is(err, want) {
			t.Errorf("inspect: %v, want %v", err, want)
		}
	}
	for _, k := range w.keepers {
		if k.placed > 1 {
			t.Errorf("%s got a share", k.name)
		}
	}
}

func TestRefillReportsWhatEachKeeperDid(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 1, 1)
	for i, c := range []struct {
		faults
		want   seal.KeeperReport
		placed int
	}{
		{faults{}, seal.KeeperReport{Health: seal.HealthGood}, 0},
		{faults{settleErr: errCrash}, seal.KeeperReport{Health: seal.HealthGood}, 0},
		{
			faults{fetchErr: seal.ErrPeerNotAllowed},
			seal.KeeperReport{Health: seal.HealthRefusesPeer, Detail: seal.ErrPeerNotAllowed.Error()},
			1,
		},
		{
			faults{fetchErr: seal.ErrOtherCluster},
			seal.KeeperReport{Health: seal.HealthForeignKeeper, Detail: seal.ErrOtherCluster.Error()},
			0,
		},
		{faults{fetchErr: context.DeadlineExceeded}, seal.KeeperReport{
			Health: seal.HealthUnreachable,
			Detail: "the request to the Keeper timed out",
		}, 0},
		{faults{corrupt: true}, seal.KeeperReport{
			Health: seal.HealthWrongShare,
			Detail: "the Keeper cannot prove that it stored the share",
		}, 1},
	} {
		k := w.keepers[0]
		k.faults, k.placed = c.faults, 0
		c.want.Name, c.want.ShareIndex = k.name, 1
		got, err := w.first.RefillKeepers(t.Context(), w.now(), w.all())
		if !slices.Equal(got, []seal.KeeperReport{c.want}) || k.placed != c.placed {
			t.Errorf("%d: %+v, %v; %d shares placed", i, got, err, k.placed)
		}
	}
}

// A sealed process does not take a Keeper that it cannot ask for an empty one.
func TestSealedInspectionOfAbsentKeepers(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	w.first.DropKeys()
	w.keepers[1].fault(faults{silent: true})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	got, err := w.first.InspectKeepers(ctx, withSet(w.now(), func(s *seal.ShareSet) { s.KeeperNames[2] = "" }),
		w.all()[1:])
	want := []seal.KeeperHealth{seal.HealthUnreachable, seal.HealthUnreachable, seal.HealthForeignKeeper}
	if !slices.EqualFunc(got, want, func(r seal.KeeperReport, h seal.KeeperHealth) bool { return r.Health == h }) {
		t.Errorf("%+v, %v", got, err)
	}
}

// A recorded proof is useless, because no challenge repeats.
func TestEachPlacementHasANewChallenge(t *testing.T) {
	t.Parallel()
	w, nonces := newWorld(t, 1, 1), map[[32]byte]bool{}
	k := liar{w.keepers[0], func(_ context.Context, _ seal.ShareRef, nonce [32]byte) ([32]byte, error) {
		nonces[nonce] = true
		return nonce, nil
	}}
	for range 2 {
		_, err := w.first.RefillKeepers(t.Context(), w.now(), []seal.Keeper{k})
		noError(t, err)
	}
	if len(nonces) != 4 {
		t.Errorf("%d nonces in 4 challenges", len(nonces))
	}
}
