package seal_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"testing"

	"github.com/spike-ha/spike-ha/seal"
)

var quiet = slog.New(slog.NewTextHandler(io.Discard, nil))

// ledger is the replicated state as the state machine has it. Its hooks make single steps fail.
type ledger struct {
	mu    sync.Mutex
	state seal.State

	beforeBegin, afterBegin, beforeCommit, afterCommit, beforeAbandon, afterAbandon func() error
}

func newLedger() *ledger {
	return &ledger{state: seal.State{Cluster: seal.ClusterRef{ID: [16]byte{0xc1}, Incarnation: 1}}}
}

func run(hook func() error) error {
	if hook == nil {
		return nil
	}
	return hook()
}

func (l *ledger) State(context.Context) (seal.State, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state, nil
}

func (l *ledger) now() seal.State {
	st, _ := l.State(context.Background())
	return st
}

func (l *ledger) BeginShareSet(_ context.Context, set seal.ShareSet, supersedes [16]byte, generation uint64) error {
	if err := run(l.beforeBegin); err != nil {
		return err
	}
	if err := set.Validate(); err != nil {
		return err
	}
	l.mu.Lock()
	committed := [16]byte{}
	if l.state.CommittedShareSet != nil {
		committed = l.state.CommittedShareSet.ID
	}
	switch {
	case generation != l.state.SealGeneration:
		l.mu.Unlock()
		return seal.ErrOperatorSealed
	case committed != supersedes:
		l.mu.Unlock()
		return seal.ErrKeyChangeSuperseded
	}
	l.state.PendingShareSet = &set
	l.mu.Unlock()
	return run(l.afterBegin)
}

func (l *ledger) CommitShareSet(_ context.Context, c seal.ShareSetCommit, generation uint64) error {
	if err := run(l.beforeCommit); err != nil {
		return err
	}
	l.mu.Lock()
	switch {
	case generation != l.state.SealGeneration:
		l.mu.Unlock()
		return seal.ErrOperatorSealed
	case l.state.PendingShareSet == nil || l.state.PendingShareSet.ID != c.Set:
		l.mu.Unlock()
		return seal.ErrKeyChangeSuperseded
	case len(c.CurrentEpochs) != 6 || c.Incarnation != 0 && c.Incarnation < l.state.Cluster.Incarnation:
		l.mu.Unlock()
		return fmt.Errorf("%d epochs, incarnation %d", len(c.CurrentEpochs), c.Incarnation)
	}
	l.state.CommittedShareSet, l.state.PendingShareSet, l.state.EncryptedKeyring = l.state.PendingShareSet, nil,
		slices.Clone(c.EncryptedKeyring)
	l.state.CurrentEpochs = c.CurrentEpochs
	l.state.Cluster.Incarnation = max(l.state.Cluster.Incarnation, c.Incarnation)
	l.mu.Unlock()
	return run(l.afterCommit)
}

func (l *ledger) AbandonShareSet(_ context.Context, id [16]byte) error {
	if err := run(l.beforeAbandon); err != nil {
		return err
	}
	l.mu.Lock()
	if l.state.PendingShareSet == nil || l.state.PendingShareSet.ID != id {
		l.mu.Unlock()
		return seal.ErrKeyChangeSuperseded
	}
	l.state.PendingShareSet = nil
	l.mu.Unlock()
	return run(l.afterAbandon)
}

func (l *ledger) ReplaceKeyring(
	_ context.Context, id [16]byte, oldKeyring, keyring []byte, epochs []seal.KeyEpochRef, generation uint64,
) error {
	if err := run(l.beforeCommit); err != nil {
		return err
	}
	l.mu.Lock()
	switch {
	case generation != l.state.SealGeneration:
		l.mu.Unlock()
		return seal.ErrOperatorSealed
	case l.state.PendingShareSet != nil:
		l.mu.Unlock()
		return seal.ErrShareSetPending
	case l.state.CommittedShareSet == nil || l.state.CommittedShareSet.ID != id ||
		!bytes.Equal(l.state.EncryptedKeyring, oldKeyring):
		l.mu.Unlock()
		return seal.ErrKeyChangeSuperseded
	}
	l.state.EncryptedKeyring, l.state.CurrentEpochs = slices.Clone(keyring), epochs
	l.mu.Unlock()
	return run(l.afterCommit)
}

// memKeeper is a Keeper without a network. It follows the rules of the real one, as far as these
// tests need them.
type memKeeper struct {
	name string

	mu      sync.Mutex // an unsealing may still ask after its caller has continued
	shares  map[seal.ShareRef][]byte
	settled [][16]byte
	placed  int
	fetches int
	proofs  int
	faults
}

// faults are the faults that a test can cause.
type faults struct {
	placeErr, fetchErr, settleErr error
	silent                        bool // never answers
	corrupt                       bool // returns altered shares
	forgetful                     bool // restarts after each placement
}

func (k *memKeeper) Name() string { return k.name }

func (k *memKeeper) fault(f faults) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.faults = f
}

// enter waits if the Keeper is silent. It returns with mu held, unless it returns an error.
func (k *memKeeper) enter(ctx context.Context) error {
	k.mu.Lock()
	if k.silent {
		k.mu.Unlock()
		<-ctx.Done()
		return ctx.Err()
	}
	return nil
}

func (k *memKeeper) PlaceShare(ctx context.Context, s seal.ShareRef, share []byte) error {
	if err := k.enter(ctx); err != nil {
		return err
	}
	defer k.mu.Unlock()
	if k.placeErr != nil {
		return k.placeErr
	}
	k.placed++
	k.shares[s] = slices.Clone(share)
	if k.forgetful {
		k.shares = make(map[seal.ShareRef][]byte)
	}
	return nil
}

func (k *memKeeper) FetchShare(ctx context.Context, s seal.ShareRef) ([]byte, error) {
	k.mu.Lock()
	k.fetches++
	k.mu.Unlock()
	return k.share(ctx, s)
}

func (k *memKeeper) share(ctx context.Context, s seal.ShareRef) ([]byte, error) {
	if err := k.enter(ctx); err != nil {
		return nil, err
	}
	defer k.mu.Unlock()
	share, ok := k.shares[s]
	switch {
	case k.fetchErr != nil:
		return nil, k.fetchErr
	case ok:
		share = slices.Clone(share)
		if k.corrupt {
			share[7] ^= 1
		}
		return share, nil
	case len(k.shares) > 0:
		return nil, seal.ErrOtherShareSet
	}
	return nil, seal.ErrNoShare
}

func (k *memKeeper) ActivateShare(ctx context.Context, c seal.ClusterRef, shareSetID [16]byte, _ uint64) error {
	if err := k.enter(ctx); err != nil {
		return err
	}
	defer k.mu.Unlock()
	if k.settleErr != nil {
		return k.settleErr
	}
	k.settled = append(k.settled, shareSetID)
	holds := false
	for s := range k.shares {
		holds = holds || s.Set == shareSetID && s.Cluster == c
	}
	for s := range k.shares {
		if holds && s.Set != shareSetID {
			delete(k.shares, s)
		}
	}
	return nil
}

func (k *memKeeper) ProveShare(ctx context.Context, s seal.ShareRef, nonce [32]byte) (proof [32]byte, err error) {
	k.mu.Lock()
	k.proofs++
	k.mu.Unlock()
	share, err := k.share(ctx, s)
	if err != nil {
		return proof, err
	}
	return seal.ShareProof(share, s, k.name, nonce), nil
}

func (k *memKeeper) ListShares(ctx context.Context) (slots []seal.ShareRef, err error) {
	if err := k.enter(ctx); err != nil {
		return nil, err
	}
	defer k.mu.Unlock()
	return slices.Collect(maps.Keys(k.shares)), nil
}

func (k *memKeeper) restart() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.shares = make(map[seal.ShareRef][]byte)
}

type keepers []*memKeeper

func newKeepers(n int) keepers {
	var out keepers
	for i := range n {
		out = append(out, &memKeeper{name: fmt.Sprintf("keeper-%d", i+1), shares: make(map[seal.ShareRef][]byte)})
	}
	return out
}

func (ks keepers) all() []seal.Keeper {
	out := make([]seal.Keeper, len(ks))
	for i, k := range ks {
		out[i] = k
	}
	return out
}

// world is an initialized cluster.
type world struct {
	*ledger
	keepers
	first *seal.Seal // unsealed process that initialized the cluster
}

func newWorld(t testing.TB, n, threshold int) *world {
	t.Helper()
	w := &world{newLedger(), newKeepers(n), seal.New(seal.Config{Logger: quiet})}
	if err := w.first.Initialize(context.Background(), w.ledger, seal.SplitOptions{
		Keepers:             w.all(),
		ShareCount:          n,
		Threshold:           threshold,
		AllowThresholdOfOne: true,
	}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(w.first.DropKeys)
	return w
}

// rotate gives the cluster new keys, and makes s use them.
func rotate(s *seal.Seal, l *ledger) error {
	if err := s.RotateKeys(context.Background(), l, seal.RotatablePurposes); err != nil {
		return err
	}
	return s.ReloadKeyring(l.now())
}

// retire gives the cluster new keys, and archives the previous data keys.
func (w *world) retire(t *testing.T) {
	t.Helper()
	if err := rotate(w.first, w.ledger); err != nil {
		t.Fatal(err)
	}
	retired, err := w.first.RetiredEpochs(seal.PurposeData)
	if err != nil {
		t.Fatal(err)
	}
	if err := w.first.MarkKeysArchived(t.Context(), w.ledger, seal.PurposeData, retired,
		w.now().SealGeneration); err != nil {
		t.Fatal(err)
	}
}

func health(reports []seal.KeeperReport) map[string]seal.KeeperHealth {
	out := make(map[string]seal.KeeperHealth)
	for _, r := range reports {
		out[r.Name] = r.Health
	}
	return out
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// collected returns a ShareCollector with all recovery shares.
func (w *world) collected(t *testing.T) *seal.ShareCollector {
	t.Helper()
	shares, err := w.first.RecoveryShares(w.now())
	noError(t, err)
	c := seal.NewShareCollector()
	t.Cleanup(c.Close)
	for _, s := range shares {
		_, err := c.Add(w.now(), s.Index, s.Bytes[:])
		noError(t, err)
	}
	return c
}

// withSet returns st with a changed copy of its committed set.
func withSet(st seal.State, change func(*seal.ShareSet)) seal.State {
	set := *st.CommittedShareSet
	set.ShareFingerprints, set.KeeperNames = slices.Clone(set.ShareFingerprints), slices.Clone(set.KeeperNames)
	change(&set)
	st.CommittedShareSet = &set
	return st
}
