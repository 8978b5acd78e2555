package seal

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
	"github.com/spike-ha/spike-ha/seal/internal/sealpb"
)

// SplitOptions is the way in which a root key is split.
type SplitOptions struct {
	Keepers []Keeper // keepers[i] gets share i+1
	// Number of shares, which is the number of Keepers, and of shares that recover the root key.
	ShareCount, Threshold int
	// AllowThresholdOfOne permits a threshold of 1 with more than one share. Then each Keeper holds
	// the root key and can unseal alone.
	AllowThresholdOfOne bool
}

// Initialize creates the root key and the keyring of a cluster, and unseals this process. It has
// four steps:
//
//	begin     the new share set is in the log as pending
//	place     every Keeper has its share, and proved it
//	commit    set and keyring are in the log, together; from here the cluster is initialized
//	activate  the Keepers know that the share is the current one
//
// Every Keeper must take part. Each step can be repeated. After a crash at any step, a second call
// completes the initialization. Before the commit, the second call begins again with other keys and
// replaces the pending set. After the commit, it finishes the activation and returns
// ErrAlreadyInitialized.
//
// Of two concurrent calls at most one commits, and the other gets ErrKeyChangeSuperseded. Further errors:
// *SharePlacementError, ErrInvalidShareSet.
func (s *Seal) Initialize(ctx context.Context, ledger StateLog, split SplitOptions) error {
	ticket := s.keyDropGeneration()
	st, err := ledger.State(ctx)
	if err != nil {
		return fmt.Errorf("seal: failed to read the cluster state before initialization: %w", err)
	}
	if st.CommittedShareSet != nil {
		s.ActivateShares(ctx, st, split.Keepers)
		return ErrAlreadyInitialized
	}
	if st.Sealed {
		return ErrOperatorSealed
	}
	if err := split.validate(); err != nil {
		return err
	}
	if err := s.checkKeepersUnused(ctx, st.Cluster, split.Keepers); err != nil {
		return err
	}
	p, err := newShareSetProposal(newID(), st.Cluster, split)
	if err != nil {
		return err
	}
	p.sealGeneration = st.SealGeneration
	defer destroyAll(p.shares)
	k, err := s.commitShareSet(ctx, ledger, p, func(context.Context) (*sealpb.Keyring, error) {
		return newKeyring(s.cfg.Now()), nil
	})
	if err != nil {
		return err
	}
	s.activateNewShareSet(ctx, ledger, p)
	s.log.Info("initialized: the root key is split among the Keepers",
		"cluster", st.Cluster.String(), "shares", split.ShareCount, "threshold", split.Threshold)
	// Activation can take long. Keys that are in use came from the Keepers since, and are not older.
	if err := s.installKeysIf(k, ticket, func(*unsealedKeys) bool { return false }); !errors.Is(err,
		ErrStaleSealState) {
		return err
	}
	return nil
}

// checkKeepersUnused refuses Keepers that hold shares of another cluster. It runs before any Keeper gets a share.
// A Keeper that takes a share belongs to this cluster from then on, and could not help to restore
// the other one.
func (s *Seal) checkKeepersUnused(ctx context.Context, cluster ClusterRef, keepers []Keeper) error {
	reports, taken := make([]KeeperReport, len(keepers)), false
	s.forEachKeeper(ctx, keepers, func(ctx context.Context, i int, k Keeper) {
		// A Keeper that does not answer is reported when it should take its share.
		reports[i] = KeeperReport{Name: k.Name(), ShareIndex: i + 1, Health: HealthGood}
		if slots, err := k.ListShares(ctx); err == nil &&
			slices.ContainsFunc(slots, func(s ShareRef) bool { return s.Cluster.ID != cluster.ID }) {
			reports[i].Health, reports[i].Detail = HealthForeignKeeper, ErrOtherCluster.Error()
		}
	})
	for _, r := range reports {
		taken = taken || r.Health == HealthForeignKeeper
	}
	if taken {
		return &SharePlacementError{Reports: reports}
	}
	return nil
}

// validate refuses impossible numbers, and unsafe ones unless they are explicitly allowed.
func (s SplitOptions) validate() error {
	n, t := s.ShareCount, s.Threshold
	if n < 1 || n > MaxShares || t < 1 || t > n {
		return fmt.Errorf("%w: %d shares with a threshold of %d; must be 1 ≤ threshold ≤ shares ≤ %d",
			ErrInvalidShareSet, n, t, MaxShares)
	}
	if t == 1 && n > 1 && !s.AllowThresholdOfOne {
		return fmt.Errorf("%w: with a threshold of 1 each of the %d Keepers holds the whole root key; "+
			"choose 2 or more, or allow it explicitly (--allow-single-share)", ErrInvalidShareSet, n)
	}
	if len(s.Keepers) != n {
		return fmt.Errorf("%w: %d shares need as many Keepers, and there are %d configured",
			ErrInvalidShareSet, n, len(s.Keepers))
	}
	seen := make(map[string]bool, n)
	for _, k := range s.Keepers {
		switch name := k.Name(); {
		case name == "":
			return fmt.Errorf("%w: a Keeper has no name", ErrInvalidShareSet)
		case seen[name]:
			return fmt.Errorf("%w: Keeper %q has two shares; each Keeper may hold only one", ErrInvalidShareSet, name)
		default:
			seen[name] = true
		}
	}
	return nil
}

// shareSetProposal is a share set of a new root key that is not committed yet.
type shareSetProposal struct {
	rootKey         *locked.Buffer
	shareSet        ShareSet
	shares          []*locked.Buffer // shares 1 … n
	keepers         []Keeper
	cluster         ClusterRef // cluster that the shares and the keyring are made for
	incarnation     uint64     // new incarnation of the cluster; 0 if it stays the same
	supersededSetID [16]byte   // id of the committed set; zero if there is none
	sealGeneration  uint64     // generation of the seal that the decision is based on
}

// newShareSetProposal draws a root key and splits it. The caller destroys the parts; commitShareSet takes over the
// root key.
func newShareSetProposal(id [16]byte, cluster ClusterRef, split SplitOptions) (*shareSetProposal, error) {
	p := &shareSetProposal{
		rootKey:  newRootKey(),
		shareSet: ShareSet{ID: id, ShareCount: split.ShareCount, Threshold: split.Threshold},
		cluster:  cluster,
		keepers:  split.Keepers,
	}
	var err error
	if p.shares, err = splitRootKey(p.rootKey.Bytes(), id, split.ShareCount, split.Threshold); err == nil {
		for i, part := range p.shares {
			p.shareSet.ShareFingerprints = append(p.shareSet.ShareFingerprints, shareFingerprint(id, i+1, part.Bytes()))
			p.shareSet.KeeperNames = append(p.shareSet.KeeperNames, split.Keepers[i].Name())
		}
		err = p.shareSet.Validate()
	}
	if err != nil {
		p.rootKey.Destroy()
		destroyAll(p.shares)
		return nil, err
	}
	return p, nil
}

// commitShareSet does the steps begin, place and commit. It calls keyring after begin, and wipes the
// result. It succeeds only when the set is certainly committed. Then it returns the keys of the
// set, with a reference that the caller releases.
func (s *Seal) commitShareSet(
	ctx context.Context, ledger StateLog, p *shareSetProposal, keyring func(context.Context) (*sealpb.Keyring, error),
) (k *unsealedKeys, err error) {
	defer func() {
		switch {
		case err == nil:
		case k != nil:
			k.release() // also destroys the root key
			k = nil
		default:
			p.rootKey.Destroy()
		}
	}()
	failpoint.Hit(failpoint.BeforeShareSetBegin)
	if err := ledger.BeginShareSet(ctx, p.shareSet, p.supersededSetID, p.sealGeneration); err != nil {
		return nil, fmt.Errorf("seal: failed to record the root key's share set in the Raft log: %w", err)
	}
	failpoint.Hit(failpoint.AfterShareSetBegin)
	if err := s.placeAllShares(ctx, p); err != nil {
		// A set that won meanwhile makes Keepers drop the share of this one. Then nothing is wrong with
		// the Keepers, and something may be committed.
		if now, readErr := ledger.State(ctx); readErr == nil &&
			(now.PendingShareSet == nil || now.PendingShareSet.ID != p.shareSet.ID) {
			return nil, ErrKeyChangeSuperseded
		}
		return nil, err
	}
	failpoint.Hit(failpoint.AfterAllSharesPlaced)
	ring, err := keyring(ctx)
	if err != nil {
		return nil, err
	}
	defer wipeKeyring(ring)
	sealed, err := sealKeyring(p.rootKey.Bytes(), p.cluster, p.shareSet.ID, ring)
	if err != nil {
		return nil, err
	}
	if len(sealed) > maxReplicatedKeyringBytes {
		return nil, fmt.Errorf("%w: the keyring holds too many keys", ErrTooLarge)
	}
	// Open the new keyring before the cluster depends on it. If it did not open, its entry in the
	// log could not be undone.
	if k, err = newUnsealedKeys(p.rootKey, State{
		Cluster:           p.cluster,
		CommittedShareSet: &p.shareSet,
		EncryptedKeyring:  sealed,
		SealGeneration:    p.sealGeneration,
	}, s.cfg.maxEncryptionsPerProcessID); err != nil {
		return nil, err
	}
	failpoint.Hit(failpoint.BeforeShareSetCommit)
	err = ledger.CommitShareSet(ctx, ShareSetCommit{
		Set:              p.shareSet.ID,
		Incarnation:      p.incarnation,
		EncryptedKeyring: sealed,
		CurrentEpochs:    currentEpochs(ring),
	}, p.sealGeneration)
	if err == nil {
		failpoint.Hit(failpoint.AfterShareSetCommit)
		return k, nil
	}
	// The commit may have reached the log although it returned an error. Only the state can tell.
	now, readErr := ledger.State(ctx)
	if readErr == nil && now.CommittedShareSet != nil && now.CommittedShareSet.ID == p.shareSet.ID {
		return k, nil
	}
	return k, fmt.Errorf("seal: failed to commit the share set of the new root key: %w", errors.Join(err, readErr))
}

// placeAllShares gives every Keeper its share and has each one prove it.
func (s *Seal) placeAllShares(ctx context.Context, p *shareSetProposal) error {
	reports := make([]KeeperReport, len(p.keepers))
	s.forEachKeeper(ctx, p.keepers, func(ctx context.Context, i int, k Keeper) {
		reports[i] = placeShare(ctx, k, ShareRef{p.cluster, p.shareSet.ID, i + 1}, p.shares[i].Bytes())
		failpoint.Hit(failpoint.AfterOneSharePlaced)
	})
	for _, r := range reports {
		if r.Health != HealthGood {
			return &SharePlacementError{Reports: reports}
		}
	}
	return nil
}

func placeShare(ctx context.Context, k Keeper, ref ShareRef, share []byte) KeeperReport {
	if err := k.PlaceShare(ctx, ref, share); err != nil {
		return failureReport(k.Name(), ref.ShareIndex, err)
	}
	held, err := verifyHoldsShare(ctx, k, ref, share)
	switch {
	case err != nil:
		return failureReport(k.Name(), ref.ShareIndex, err)
	case !held:
		return KeeperReport{
			Name:       k.Name(),
			ShareIndex: ref.ShareIndex,
			Health:     HealthWrongShare,
			Detail:     "the Keeper cannot prove that it stored the share",
		}
	}
	return KeeperReport{Name: k.Name(), ShareIndex: ref.ShareIndex, Health: HealthGood}
}

// verifyHoldsShare asks the Keeper to prove that it has the share, and reports whether the proof is right.
func verifyHoldsShare(ctx context.Context, k Keeper, ref ShareRef, share []byte) (bool, error) {
	var nonce [32]byte
	rand.Read(nonce[:])
	proof, err := k.ProveShare(ctx, ref, nonce)
	if err != nil {
		return false, err
	}
	want := ShareProof(share, ref, k.Name(), nonce)
	return subtle.ConstantTimeCompare(proof[:], want[:]) == 1, nil
}

// activateNewShareSet tells the Keepers that the new share set is committed. It first reads a state that
// shows this.
func (s *Seal) activateNewShareSet(ctx context.Context, ledger StateLog, p *shareSetProposal) {
	// The Keepers must learn this even if the caller has stopped waiting.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*s.cfg.KeeperCallTimeout)
	defer cancel()
	switch st, err := ledger.State(ctx); {
	case err != nil:
		s.log.Warn("failed to tell the Keepers that their shares are current; retrying at the next Keeper check",
			"error", err)
	case st.CommittedShareSet != nil && st.CommittedShareSet.ID == p.shareSet.ID:
		s.ActivateShares(ctx, st, p.keepers)
	}
}

// ActivateShares tells the Keepers that the committed set of st is the current one. It needs no key. st must be
// the newest state, and have a committed set. A failure is only logged: a Keeper returns a pending share
// too, and RefillKeepers activates again.
func (s *Seal) ActivateShares(ctx context.Context, st State, keepers []Keeper) {
	s.forEachKeeper(ctx, keepers, func(ctx context.Context, _ int, k Keeper) {
		if err := k.ActivateShare(ctx, st.Cluster, st.CommittedShareSet.ID, st.LogIndex); err != nil {
			s.log.Warn("failed to tell a Keeper that its share is current; retrying at the next Keeper check",
				"keeper", k.Name(), "error", err)
		}
	})
	failpoint.Hit(failpoint.AfterSharesActivated)
}

// forEachKeeper calls f for all Keepers concurrently and waits. Each call has the configured deadline.
func (s *Seal) forEachKeeper(ctx context.Context, keepers []Keeper, f func(ctx context.Context, i int, k Keeper)) {
	var wg sync.WaitGroup
	for i, k := range keepers {
		wg.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, s.cfg.KeeperCallTimeout)
			defer cancel()
			f(ctx, i, k)
		})
	}
	wg.Wait()
}
