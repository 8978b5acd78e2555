package seal_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/seal"
)

// errCrash simulates the end of the process at that point.
var errCrash = errors.New("crash")

// After a failure at any step of an initialization, a second run on a new process completes it.
// Then any process can unseal.
func TestInitializeCrashesAnywhere(t *testing.T) {
	t.Parallel()
	lose := func() error { return errCrash }
	steps := map[string]func(*ledger, keepers){
		"before begin":       func(l *ledger, _ keepers) { l.beforeBegin = lose },
		"begun, answer lost": func(l *ledger, _ keepers) { l.afterBegin = lose },
		"no Keeper takes its share": func(_ *ledger, k keepers) {
			each(k, func(k *memKeeper) { k.fault(faults{placeErr: errCrash}) })
		},
		"one Keeper takes no share": func(_ *ledger, k keepers) { k[2].fault(faults{placeErr: errCrash}) },
		"share placed, answer lost": func(_ *ledger, k keepers) { k[1].fault(faults{fetchErr: errCrash}) },
		"share comes back altered":  func(_ *ledger, k keepers) { k[1].fault(faults{corrupt: true}) },
		"a Keeper restarts at once": func(_ *ledger, k keepers) { k[0].fault(faults{forgetful: true}) },
		"before commit":             func(l *ledger, _ keepers) { l.beforeCommit = lose },
		"committed, answer lost":    func(l *ledger, _ keepers) { l.afterCommit = lose },
		"committed, nobody is settled": func(_ *ledger, k keepers) {
			each(k, func(k *memKeeper) { k.fault(faults{settleErr: errCrash}) })
		},
	}
	for name, breakIt := range steps {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			l, ks := newLedger(), newKeepers(3)
			breakIt(l, ks)
			first := seal.New(seal.Config{Logger: quiet})
			err := first.Initialize(t.Context(), l, seal.SplitOptions{Keepers: ks.all(), ShareCount: 3, Threshold: 2})
			if (err == nil) == first.IsSealed() {
				t.Fatalf("error %v, sealed %v", err, first.IsSealed())
			}
			if err != nil && l.now().CommittedShareSet != nil {
				t.Fatalf("committed, and yet: %v", err)
			}
			first.DropKeys() // the process dies

			l.beforeBegin, l.afterBegin, l.beforeCommit, l.afterCommit = nil, nil, nil, nil
			each(ks, func(k *memKeeper) { k.fault(faults{}) })
			second := seal.New(seal.Config{Logger: quiet})
			defer second.DropKeys()
			switch err := second.Initialize(t.Context(), l,
				seal.SplitOptions{Keepers: ks.all(), ShareCount: 3, Threshold: 2}); {
			case errors.Is(err, seal.ErrAlreadyInitialized):
			case err != nil:
				t.Fatal(err)
			}
			st := l.now()
			if st.PendingShareSet != nil || st.CommittedShareSet == nil {
				t.Fatalf("state %+v", st)
			}
			each(ks, func(k *memKeeper) {
				if len(k.settled) == 0 || k.settled[len(k.settled)-1] != st.CommittedShareSet.ID {
					t.Errorf("%s is not settled", k.name)
				}
			})
			third := seal.New(seal.Config{Logger: quiet})
			defer third.DropKeys()
			if reports, err := third.Unseal(t.Context(), st, ks.all()); err != nil {
				t.Fatal(err, reports)
			}
		})
	}
}

func each(ks keepers, f func(*memKeeper)) {
	for _, k := range ks {
		f(k)
	}
}

// If a commit has an unknown outcome and the state cannot be read, Initialize returns an error, and
// the process stays sealed. The log then decides.
func TestInitializeUnknownCommit(t *testing.T) {
	t.Parallel()
	l, ks := newLedger(), newKeepers(3)
	ctx, cancel := context.WithCancel(t.Context())
	l.afterCommit = func() error { cancel(); return context.Canceled }
	s := seal.New(seal.Config{Logger: quiet})
	if err := s.Initialize(ctx, canceled{l},
		seal.SplitOptions{Keepers: ks.all(), ShareCount: 3, Threshold: 2}); err == nil || !s.IsSealed() {
		t.Fatalf("error %v, sealed %v", err, s.IsSealed())
	}
	if _, err := s.Unseal(t.Context(), l.now(), ks.all()); err != nil {
		t.Fatal(err)
	}
	s.DropKeys()
}

// canceled is a ledger that fails after its context has ended.
type canceled struct{ *ledger }

func (c canceled) State(ctx context.Context) (seal.State, error) {
	if ctx.Err() != nil {
		return seal.State{}, ctx.Err()
	}
	return c.ledger.State(ctx)
}

func TestTwoInitializeAtOnce(t *testing.T) {
	t.Parallel()
	for range 20 {
		l, ks := newLedger(), newKeepers(3)
		var seals [2]*seal.Seal
		var errs [2]error
		var wg sync.WaitGroup
		for i := range seals {
			seals[i] = seal.New(seal.Config{Logger: quiet})
			wg.Go(func() {
				errs[i] = seals[i].Initialize(context.Background(), l,
					seal.SplitOptions{Keepers: ks.all(), ShareCount: 3, Threshold: 2})
			})
		}
		wg.Wait()
		won := 0
		for i, err := range errs {
			switch {
			case err == nil:
				won++
			case !errors.Is(err, seal.ErrKeyChangeSuperseded) && !errors.Is(err, seal.ErrAlreadyInitialized):
				t.Fatal(err)
			}
			if (err == nil) == seals[i].IsSealed() {
				t.Fatalf("error %v, sealed %v", err, seals[i].IsSealed())
			}
		}
		if won != 1 {
			t.Fatalf("%d won: %v", won, errs)
		}
		s := seal.New(seal.Config{Logger: quiet})
		if reports, err := s.Unseal(t.Context(), l.now(), ks.all()); err != nil {
			t.Fatal(err, reports)
		}
		for _, s := range append(seals[:], s) {
			s.DropKeys()
		}
	}
}

// TestInitializeSupersededWhilePlacingShares has another initialization win between the placing of a share and its
// proof. The Keeper has dropped the share by then. The error must not blame the Keeper, or say that
// nothing is committed.
func TestInitializeSupersededWhilePlacingShares(t *testing.T) {
	t.Parallel()
	l, ks := newLedger(), newKeepers(3)
	winner, loser := seal.New(seal.Config{Logger: quiet}), seal.New(seal.Config{Logger: quiet})
	defer winner.DropKeys()
	split := seal.SplitOptions{Keepers: ks.all(), ShareCount: 3, Threshold: 2}
	overtaken := split
	overtaken.Keepers = ks.all()
	overtaken.Keepers[1] = overtaking{ks[1], func() {
		if err := winner.Initialize(t.Context(), l, split); err != nil {
			t.Error(err)
		}
	}}
	if err := loser.Initialize(t.Context(), l, overtaken); !errors.Is(err, seal.ErrKeyChangeSuperseded) ||
		!loser.IsSealed() {
		t.Fatalf("error %v, sealed %v", err, loser.IsSealed())
	}
}

// overtaking is a Keeper that calls placed after it took a share.
type overtaking struct {
	*memKeeper
	placed func()
}

func (k overtaking) PlaceShare(ctx context.Context, s seal.ShareRef, share []byte) error {
	err := k.memKeeper.PlaceShare(ctx, s, share)
	k.placed()
	return err
}

func TestInitializeRefuses(t *testing.T) {
	t.Parallel()
	ks := newKeepers(3)
	twice := []seal.Keeper{ks[0], ks[1], ks[1]}
	s := seal.New(seal.Config{Logger: quiet})
	for name, c := range map[string]struct {
		keepers []seal.Keeper
		n, t    int
	}{
		"no shares":            {nil, 0, 0},
		"threshold 0":          {ks.all(), 3, 0},
		"threshold above n":    {ks.all(), 3, 4},
		"too few Keepers":      {ks.all()[:2], 3, 2},
		"too many Keepers":     {ks.all(), 2, 2},
		"256 shares":           {newKeepers(256).all(), 256, 2},
		"a Keeper twice":       {twice, 3, 2},
		"threshold 1, unasked": {ks.all(), 3, 1},
		"a Keeper unnamed":     {[]seal.Keeper{&memKeeper{}}, 1, 1},
	} {
		l := newLedger()
		if err := s.Initialize(t.Context(), l,
			seal.SplitOptions{Keepers: c.keepers, ShareCount: c.n, Threshold: c.t}); !errors.Is(err,
			seal.ErrInvalidShareSet) || l.now().PendingShareSet != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	l := newLedger()
	l.state.Sealed = true
	if err := s.Initialize(t.Context(), l,
		seal.SplitOptions{Keepers: ks.all(), ShareCount: 3, Threshold: 2}); !errors.Is(err, seal.ErrOperatorSealed) {
		t.Errorf("sealed by an operator: %v", err)
	}
}

func TestUnsealAmongBadKeepers(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 7, 2)
	w.keepers[0].fault(faults{corrupt: true})
	w.keepers[1].restart()
	w.keepers[2].fault(faults{fetchErr: seal.ErrOtherShareSet})
	w.keepers[3].fault(faults{fetchErr: fmt.Errorf("wrapped: %w", seal.ErrOtherCluster)})
	w.keepers[4].fault(faults{silent: true})
	stranger := &memKeeper{name: "keeper-99", shares: map[seal.ShareRef][]byte{}}
	s := seal.New(seal.Config{Logger: quiet, KeeperCallTimeout: 500 * time.Millisecond})
	defer s.DropKeys()

	// With one good share, every Keeper is waited for, and the reports name each fault.
	w.keepers[6].fault(faults{fetchErr: seal.ErrStaleRequest})
	reports, err := s.Unseal(t.Context(), w.now(), append(w.all(), stranger))
	var few *seal.NotEnoughSharesError
	if !errors.As(err, &few) || few.GoodShares != 1 || few.NeededShares != 2 {
		t.Fatal(err)
	}
	want := map[string]seal.KeeperHealth{
		"keeper-1":  seal.HealthWrongShare,
		"keeper-2":  seal.HealthNoShare,
		"keeper-3":  seal.HealthStaleShare,
		"keeper-4":  seal.HealthForeignKeeper,
		"keeper-5":  seal.HealthUnreachable,
		"keeper-6":  seal.HealthGood,
		"keeper-7":  seal.HealthStaleShare,
		"keeper-99": seal.HealthForeignKeeper,
	}
	if got := health(reports); fmt.Sprint(got) != fmt.Sprint(want) {
		t.Fatalf("got %v\nwant %v", got, want)
	}
	for name, h := range want {
		if h != seal.HealthGood && !strings.Contains(err.Error(), name+" is "+string(h)) {
			t.Errorf("the error does not say that %s is %s: %v", name, h, err)
		}
	}
	// With two good shares, the process unseals without waiting for the silent Keeper.
	w.keepers[6].fault(faults{fetchErr: nil})
	begin := time.Now()
	if reports, err = s.Unseal(t.Context(), w.now(), w.all()); err != nil {
		t.Fatal(err, reports)
	}
	if took := time.Since(begin); took > 400*time.Millisecond {
		t.Errorf("waited %s for a Keeper that was not needed", took)
	}
}

// A Keeper that ignores its context cannot delay an unsealing.
func TestUnsealDespiteAKeeperThatHangs(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 2, 2)
	hang := &gatedKeeper{Keeper: w.keepers[0], asked: make(chan struct{}), go_: make(chan struct{})}
	defer close(hang.go_)
	s := seal.New(seal.Config{Logger: quiet, KeeperCallTimeout: 100 * time.Millisecond})
	reports, err := s.Unseal(t.Context(), w.now(), []seal.Keeper{hang, w.keepers[1]})
	if err == nil || health(reports)["keeper-1"] != seal.HealthUnreachable {
		t.Fatal(err, reports)
	}
}

func TestUnsealRefuses(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	foreign := newWorld(t, 3, 2)
	st := w.now()
	with := func(change func(*seal.State)) seal.State {
		out := st
		set := *st.CommittedShareSet
		set.ShareFingerprints, set.KeeperNames = slices.Clone(set.ShareFingerprints), slices.Clone(set.KeeperNames)
		out.CommittedShareSet, out.EncryptedKeyring = &set, bytes.Clone(st.EncryptedKeyring)
		change(&out)
		return out
	}
	for name, c := range map[string]struct {
		st   seal.State
		want error
	}{
		"not initialized": {seal.State{}, seal.ErrNotInitialized},
		"operator sealed": {with(func(s *seal.State) { s.Sealed = true }), seal.ErrOperatorSealed},
		"impossible set":  {with(func(s *seal.State) { s.CommittedShareSet.Threshold = 9 }), seal.ErrInvalidShareSet},
		"altered keyring": {with(func(s *seal.State) { s.EncryptedKeyring[50] ^= 1 }), seal.ErrKeyringDecrypt},
		"foreign keyring": {
			with(func(s *seal.State) { s.EncryptedKeyring = foreign.now().EncryptedKeyring }), seal.ErrKeyringDecrypt,
		},
		"no keyring":        {with(func(s *seal.State) { s.EncryptedKeyring = nil }), seal.ErrKeyringDecrypt},
		"lowered threshold": {with(func(s *seal.State) { s.CommittedShareSet.Threshold = 1 }), seal.ErrRootKeyMismatch},
		"one false fingerprint": {
			with(func(s *seal.State) { s.CommittedShareSet.ShareFingerprints[2] = [32]byte{} }),
			seal.ErrRootKeyMismatch,
		},
	} {
		s := seal.New(seal.Config{Logger: quiet})
		if _, err := s.Unseal(t.Context(), c.st, w.all()); !errors.Is(err, c.want) || !s.IsSealed() {
			t.Errorf("%s: %v, sealed %v", name, err, s.IsSealed())
		}
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	each(w.keepers, func(k *memKeeper) { k.fault(faults{silent: true}) })
	s := seal.New(seal.Config{Logger: quiet})
	if _, err := s.Unseal(ctx, st, w.all()); !errors.Is(err, context.Canceled) {
		t.Errorf("canceled: %v", err)
	}
}

func TestInspectAndRefill(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 6, 3)
	st := w.now()
	before, err := w.first.RecoveryShares(st)
	if err != nil {
		t.Fatal(err)
	}
	w.keepers[0].restart()
	w.keepers[1].restart()
	if err := w.keepers[1].PlaceShare(t.Context(), seal.ShareRef{Cluster: st.Cluster, Set: [16]byte{9}, ShareIndex: 2},
		make([]byte, 32)); err != nil {
		t.Fatal(err)
	}
	wrong := seal.ShareRef{Cluster: st.Cluster, Set: st.CommittedShareSet.ID, ShareIndex: 3}
	if err := w.keepers[2].PlaceShare(t.Context(), wrong, bytes.Repeat([]byte{7}, 32)); err != nil {
		t.Fatal(err)
	}
	w.keepers[3].fault(faults{fetchErr: seal.ErrOtherCluster})
	w.keepers[4].fault(faults{fetchErr: errors.New("no route to host")})
	given := w.all()[:5] // this peer has no address for the sixth Keeper

	want := map[string]seal.KeeperHealth{
		"keeper-1": seal.HealthNoShare,
		"keeper-2": seal.HealthStaleShare,
		"keeper-3": seal.HealthWrongShare,
		"keeper-4": seal.HealthForeignKeeper,
		"keeper-5": seal.HealthUnreachable,
		"keeper-6": seal.HealthUnreachable,
	}
	for range 2 {
		reports, err := w.first.InspectKeepers(t.Context(), st, given)
		if err != nil || fmt.Sprint(health(reports)) != fmt.Sprint(want) {
			t.Fatalf("%v, %v", reports, err)
		}
	}
	reports, err := w.first.RefillKeepers(t.Context(), st, given)
	if err != nil {
		t.Fatal(err)
	}
	for i, r := range reports {
		if r.ShareIndex != i+1 || r.ShareRefilled != (i < 3) || (i < 3) != (r.Health == seal.HealthGood) {
			t.Errorf("%+v", r)
		}
	}
	for i := range 3 {
		got, err := w.keepers[i].FetchShare(t.Context(), seal.ShareRef{
			Cluster:    st.Cluster,
			Set:        st.CommittedShareSet.ID,
			ShareIndex: i + 1,
		})
		if err != nil || !bytes.Equal(got, before[i].Bytes[:]) {
			t.Errorf("keeper %d holds another share than before: %v", i+1, err)
		}
	}
	other := newWorld(t, 3, 2).now()
	if _, err := w.first.RefillKeepers(t.Context(), other, given); !errors.Is(err, seal.ErrStaleSealState) {
		t.Errorf("another set: %v", err)
	}
	if _, err := w.first.RecoveryShares(other); !errors.Is(err, seal.ErrStaleSealState) {
		t.Errorf("another set: %v", err)
	}
	if _, err := w.first.RecoveryShares(seal.State{}); !errors.Is(err, seal.ErrNotInitialized) {
		t.Error(err)
	}
	if _, err := w.first.RefillKeepers(t.Context(), seal.State{}, given); !errors.Is(err, seal.ErrNotInitialized) {
		t.Error(err)
	}
	if _, err := w.first.InspectKeepers(t.Context(), seal.State{}, given); !errors.Is(err, seal.ErrNotInitialized) {
		t.Error(err)
	}
}

// Any threshold of shares unseals, in any order, even with wrong, repeated and foreign shares in
// between.
func TestCollector(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 6, 4)
	st := w.now()
	good, err := w.first.RecoveryShares(st)
	if err != nil {
		t.Fatal(err)
	}
	pendingWorld := newWorld(t, 6, 4)
	pending, err := pendingWorld.first.RecoveryShares(pendingWorld.now())
	if err != nil {
		t.Fatal(err)
	}
	st.PendingShareSet = pendingWorld.now().CommittedShareSet
	rapid.Check(t, func(t *rapid.T) {
		c := seal.NewShareCollector()
		defer c.Close()
		s := seal.New(seal.Config{Logger: quiet})
		defer s.DropKeys()
		have := make(map[int]bool)
		for len(have) < 4 {
			if err := s.UnsealWithRecoveryShares(st, c); err == nil || !s.IsSealed() {
				t.Fatal("unsealed with too few shares")
			}
			i := rapid.IntRange(0, 5).Draw(t, "share")
			share, index := good[i].Bytes, good[i].Index
			want := error(nil)
			switch rapid.IntRange(0, 5).Draw(t, "fault") {
			case 0:
				share[rapid.IntRange(0, 31).Draw(t, "byte")] ^= 1 << rapid.IntRange(0, 7).Draw(t, "bit")
				want = seal.ErrWrongShare
			case 1:
				index = index%6 + 1
				want = seal.ErrWrongShare
			case 2:
				index = rapid.SampledFrom([]int{0, -1, 7, 1 << 40}).Draw(t, "index")
				want = seal.ErrInvalidShareIndex
			case 3:
				share = pending[i].Bytes
				want = seal.ErrForeignShare
			default:
				if have[i] {
					want = seal.ErrDuplicateShare
				}
				have[i] = true
			}
			p, err := c.Add(st, index, share[:])
			if !errors.Is(err, want) || (want == nil) != (err == nil) {
				t.Fatalf("got %v, want %v", err, want)
			}
			if p.CollectedShares != len(have) || p.MissingShares != 4-len(have) ||
				p.HasEnoughShares != (len(have) == 4) {
				t.Fatalf("%d collected: %+v", len(have), p)
			}
		}
		if err := s.UnsealWithRecoveryShares(st, c); err != nil || s.IsSealed() {
			t.Fatal(err)
		}
		if err := s.UnsealWithRecoveryShares(st, c); err == nil {
			t.Fatal("the collector kept its shares")
		}
	})
}

func TestCollectorResetsForAnotherShareSet(t *testing.T) {
	t.Parallel()
	w, other := newWorld(t, 3, 2), newWorld(t, 3, 2)
	mine, _ := w.first.RecoveryShares(w.now())
	theirs, _ := other.first.RecoveryShares(other.now())
	c := seal.NewShareCollector()
	defer c.Close()
	if _, err := c.Add(seal.State{}, 1, mine[0].Bytes[:]); !errors.Is(err, seal.ErrNotInitialized) {
		t.Error(err)
	}
	if _, err := c.Add(w.now(), 1, mine[0].Bytes[:]); err != nil {
		t.Fatal(err)
	}
	s := seal.New(seal.Config{Logger: quiet})
	defer s.DropKeys()
	if err := s.UnsealWithRecoveryShares(other.now(), c); !errors.Is(err, seal.ErrForeignShare) {
		t.Error(err)
	}
	if p, err := c.Add(other.now(), 2, theirs[1].Bytes[:]); err != nil || p.CollectedShares != 1 {
		t.Fatal(p, err)
	}
	if p, err := c.Add(other.now(), 3, theirs[2].Bytes[:]); err != nil || !p.HasEnoughShares {
		t.Fatal(p, err)
	}
	sealed := other.now()
	sealed.Sealed = true
	if err := s.UnsealWithRecoveryShares(sealed, c); !errors.Is(err, seal.ErrOperatorSealed) {
		t.Error(err)
	}
	if err := s.UnsealWithRecoveryShares(other.now(), c); err != nil {
		t.Fatal(err)
	}
}

func TestSharesStayOutOfLogs(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	shares, err := w.first.RecoveryShares(w.now())
	if err != nil {
		t.Fatal(err)
	}
	for _, format := range []string{"%v", "%+v", "%#v", "%s"} {
		if got := fmt.Sprintf(format,
			shares[0]); strings.Contains(got, fmt.Sprint(shares[0].Bytes[0])+" "+fmt.Sprint(shares[0].Bytes[1])) ||
			!strings.Contains(got, "withheld") {
			t.Errorf("%s prints %s", format, got)
		}
	}
	shares[0].Wipe()
	if shares[0].Bytes != [32]byte{} {
		t.Error("not wiped")
	}
}

func TestCollectorNamesTheIndexOfAMisplacedShare(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 3, 2)
	c := w.collected(t)
	shares, err := w.first.RecoveryShares(w.now())
	noError(t, err)
	for _, s := range shares {
		index := s.Index%3 + 1
		p, err := c.Add(w.now(), index, s.Bytes[:])
		want := fmt.Sprintf("index %d was given, but this is share %d", index, s.Index)
		if !strings.HasSuffix(fmt.Sprint(err), want) || p.MissingShares != 0 ||
			!slices.Equal(p.SubmittedIndexes, []int{1, 2, 3}) {
			t.Errorf("%+v, %v", p, err)
		}
	}
	c.Close()
	var few *seal.NotEnoughSharesError
	if err := w.first.UnsealWithRecoveryShares(w.now(), c); !errors.As(err, &few) || few.GoodShares != 0 ||
		few.NeededShares != 2 {
		t.Error("after Close:", err)
	}
}
