package seal_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/seal"
)

// unreadable is a ledger that fails one read.
type unreadable struct {
	*ledger
	after int // number of reads before the one that fails
}

var errUnreadable = errors.New("no majority")

func (l *unreadable) State(ctx context.Context) (seal.State, error) {
	if l.after--; l.after == -1 {
		return seal.State{}, errUnreadable
	}
	return l.ledger.State(ctx)
}

// Whichever read of the ledger fails, an operation reports success exactly if it took effect.
func TestEachReadOfTheLedgerMayFail(t *testing.T) {
	t.Parallel()
	for name, do := range map[string]func(*world, seal.StateLog) error{
		"rotate": func(w *world, l seal.StateLog) error {
			return w.first.RotateKeys(t.Context(), l, seal.RotatablePurposes)
		},
		"rekey": func(w *world, l seal.StateLog) error {
			return w.first.Rekey(t.Context(), l, rekeying(1, w.keepers, 3, 2))
		},
	} {
		for _, lost := range []error{nil, errors.New("the answer was lost")} {
			for after := range 4 {
				w := newWorld(t, 3, 2)
				before := string(w.now().EncryptedKeyring)
				if name == "rekey" { // only a rekey reads again to learn its outcome
					w.afterCommit = func() error { return lost }
				}
				err := do(w, &unreadable{w.ledger, after})
				changed := string(w.now().EncryptedKeyring) != before
				if changed != (err == nil) || err != nil && !strings.Contains(err.Error(), errUnreadable.Error()) ||
					w.now().PendingShareSet != nil {
					t.Errorf("%s, read %d, %v: changed %t, %v", name, after, lost, changed, err)
				}
				if seal.IsRekeyCommitted(w.now(), [16]byte{1}) != (changed && name == "rekey") {
					t.Errorf("%s, read %d: Rekeyed is wrong", name, after)
				}
				w.peer(t) // must succeed
			}
		}
	}
}

// If the answer to a change is lost, a failed read afterwards must not make it look refused.
func TestUnknownOutcomeStaysUnknown(t *testing.T) {
	t.Parallel()
	w, lost := newWorld(t, 3, 2), errors.New("the answer was lost")
	w.afterCommit = func() error { return lost }
	if err := w.first.RotateKeys(t.Context(), &unreadable{w.ledger, 1},
		seal.RotatablePurposes); !errors.Is(err, lost) ||
		errors.Is(err, errUnreadable) {
		t.Error(err)
	}
}

// A new cluster leaves the Keepers of another one alone, and names them.
func TestInitializeWithKeepersOfAnotherCluster(t *testing.T) {
	t.Parallel()
	w, l := newWorld(t, 3, 2), newLedger()
	l.state.Cluster.ID[0]++
	w.keepers[2].restart()
	err := seal.New(seal.Config{Logger: quiet}).Initialize(t.Context(), l,
		seal.SplitOptions{Keepers: w.all(), ShareCount: 3, Threshold: 2})
	if err == nil || !strings.Contains(err.Error(), "keeper-1, keeper-2 are foreign") ||
		l.now().PendingShareSet != nil ||
		len(w.keepers[2].shares) > 0 {
		t.Errorf("%v; pending %v", err, l.now().PendingShareSet)
	}
	w.peer(t) // must succeed
}

// With a threshold of 1, each Keeper has the whole root key. Beyond one Keeper, the operator has to
// allow that.
func TestThresholdOfOneNeedsConsent(t *testing.T) {
	t.Parallel()
	for n, want := range map[int]error{1: nil, 2: seal.ErrInvalidShareSet, 3: seal.ErrInvalidShareSet} {
		s := seal.New(seal.Config{Logger: quiet})
		defer s.DropKeys()
		err := s.Initialize(t.Context(), newLedger(),
			seal.SplitOptions{Keepers: newKeepers(n).all(), ShareCount: n, Threshold: 1})
		if !errors.Is(err, want) {
			t.Errorf("%d shares: %v", n, err)
		}
	}
}

func TestRecordEpochOfInvalidRecordIsNil(t *testing.T) {
	t.Parallel()
	for _, b := range [][]byte{nil, {1}, make([]byte, seal.CiphertextOverhead)} {
		if epoch := seal.CiphertextEpochID(b); epoch != nil {
			t.Errorf("%x has the epoch %x", b, epoch)
		}
	}
}

func TestImpossibleShareSets(t *testing.T) {
	t.Parallel()
	sized := func(n int) seal.ShareSet {
		return seal.ShareSet{
			ID:                [16]byte{1},
			ShareCount:        n,
			Threshold:         n,
			ShareFingerprints: make([][32]byte, n),
			KeeperNames:       make([]string, n),
		}
	}
	for name, change := range map[string]func(*seal.ShareSet){
		"":                   func(*seal.ShareSet) {},
		"no id":              func(s *seal.ShareSet) { s.ID[0] = 0 },
		"no shares":          func(s *seal.ShareSet) { *s = sized(0) },
		"too many shares":    func(s *seal.ShareSet) { *s = sized(seal.MaxShares + 1) },
		"threshold 0":        func(s *seal.ShareSet) { s.Threshold = 0 },
		"threshold too high": func(s *seal.ShareSet) { s.Threshold++ },
		"a fingerprint less": func(s *seal.ShareSet) { s.ShareFingerprints = s.ShareFingerprints[1:] },
		"a Keeper less":      func(s *seal.ShareSet) { s.KeeperNames = s.KeeperNames[1:] },
		"a Keeper twice":     func(s *seal.ShareSet) { s.KeeperNames[0], s.KeeperNames[1] = "k", "k" },
	} {
		set := sized(seal.MaxShares)
		change(&set)
		if err := set.Validate(); errors.Is(err, seal.ErrInvalidShareSet) == (name == "") {
			t.Errorf("%q: %v", name, err)
		}
	}
}

// The error tells the caller whether to initialize, to unseal again, or to distrust the state.
func TestOperationsNameTheFaultOfAState(t *testing.T) {
	t.Parallel()
	ctx, w := t.Context(), newWorld(t, 2, 2)
	s, restored, damaged := w.first, w.now(), w.now()
	restored.Cluster.Incarnation++
	damaged.EncryptedKeyring = damaged.EncryptedKeyring[:99]
	operations := map[string]func(seal.State) error{
		"Epochs":     func(st seal.State) error { _, err := s.Epochs(st); return err },
		"Reinstate":  func(st seal.State) error { _, _, err := s.ReactivateArchivedKeys(st); return err },
		"Reinstated": func(st seal.State) error { _, _, err := s.WithArchivedKeys(st); return err },
		"Recovery":   func(st seal.State) error { _, err := s.RecoveryShares(st); return err },
		"Inspect":    func(st seal.State) error { _, err := s.InspectKeepers(ctx, st, w.all()); return err },
		"Refill":     func(st seal.State) error { _, err := s.RefillKeepers(ctx, st, w.all()); return err },
		"Add":        func(st seal.State) error { _, err := seal.NewShareCollector().Add(st, 1, nil); return err },
		"Rotate": func(st seal.State) error {
			return s.RotateKeys(ctx, &ledger{state: st}, seal.RotatablePurposes)
		},
		"Prune": func(st seal.State) error {
			_, err := s.PruneKeys(ctx, &ledger{state: st}, time.Time{})
			return err
		},
		"Rekey": func(st seal.State) error {
			return s.Rekey(ctx, &ledger{state: st}, rekeying(1, w.keepers, 2, 2))
		},
		"Follow": s.ReloadKeyring,
	}
	const onKeyring = "Reinstate Reinstated Rotate Prune Rekey "
	for i, c := range []struct {
		st    seal.State
		want  error
		names string
	}{
		{seal.State{}, seal.ErrNotInitialized, onKeyring},
		{seal.State{}, nil, "Follow"},
		{restored, seal.ErrStaleSealState, onKeyring + "Epochs Recovery Refill"},
		{restored, nil, "Inspect"},
		{damaged, seal.ErrKeyringDecrypt, onKeyring + "Epochs Follow"},
		{withSet(w.now(), func(s *seal.ShareSet) { s.ID[0]++ }), seal.ErrStaleSealState, onKeyring + "Epochs"},
		{
			withSet(w.now(), func(s *seal.ShareSet) { s.ShareFingerprints[1][0]++ }), seal.ErrRootKeyMismatch,
			"Recovery Inspect Refill",
		},
		{withSet(w.now(), func(s *seal.ShareSet) { s.Threshold = 0 }), seal.ErrInvalidShareSet, "Add Rotate Rekey"},
	} {
		for name := range strings.FieldsSeq(c.names) {
			if err := operations[name](c.st); !errors.Is(err, c.want) || s.Users() != 0 {
				t.Errorf("%s, state %d: %v, want %v; %d users of the keys", name, i, err, c.want, s.Users())
			}
		}
	}
}

func TestOperationsFailWhenStateIsUnreadable(t *testing.T) {
	t.Parallel()
	ctx, s, ks := t.Context(), seal.New(seal.Config{Logger: quiet}), newKeepers(1)
	errs := map[string]error{}
	errs["Initialize"] = s.Initialize(ctx, &unreadable{newLedger(), 0}, rekeying(1, ks, 1, 1).SplitOptions)
	_, errs["Cancel"] = seal.CancelPendingShareSet(ctx, &unreadable{newLedger(), 0})
	_, errs["UnsealCurrent"] = s.UnsealFromLatestState(ctx, (&unreadable{newLedger(), 0}).State, ks.all())
	for name, err := range errs {
		if !errors.Is(err, errUnreadable) {
			t.Errorf("%s: %v", name, err)
		}
	}
	// These two have nothing to do.
	noError(t, s.MarkKeysArchived(ctx, &unreadable{newLedger(), 0}, seal.PurposeData, nil, 0))
	noError(t, s.ReloadKeyring(seal.State{}))
}

func TestFaultsOfKeepersAreGrouped(t *testing.T) {
	t.Parallel()
	reports := []seal.KeeperReport{
		{Name: "a", Health: seal.HealthGood},
		{Name: "b", Health: seal.HealthNoShare},
		{Name: "c", Health: seal.HealthWrongShare, Detail: "why"},
		{Name: "d", Health: seal.HealthNoShare},
	}
	for i, want := range []string{
		"no Keeper is at fault", "b is empty", "b is empty; c is wrong: why", "b, d are empty; c is wrong: why",
	} {
		if got := seal.DescribeKeeperFaults(reports[:i+1]); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
