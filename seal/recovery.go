package seal

import (
	"fmt"
	"maps"
	"slices"
	"sort"
	"sync"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// RecoveryShare is one share for an operator to keep. With enough of them, operators can unseal the
// cluster without Keepers.
type RecoveryShare struct {
	Index int
	Bytes [shareSize]byte
}

// Wipe overwrites the share.
func (r *RecoveryShare) Wipe() { locked.Wipe(r.Bytes[:]) }

// String keeps the share out of logs.
func (r RecoveryShare) String() string { return fmt.Sprintf("share %d (withheld)", r.Index) }

// GoString keeps the share out of logs.
func (r RecoveryShare) GoString() string { return r.String() }

// RecoveryShares returns all shares of the committed set. It and the shares for Keepers are the only key
// material that leaves this package. The caller encrypts and wipes the shares. Errors:
// ErrNotInitialized, ErrSealed, ErrStaleSealState.
func (s *Seal) RecoveryShares(st State) ([]RecoveryShare, error) {
	if st.CommittedShareSet == nil {
		return nil, ErrNotInitialized
	}
	shares, err := s.computeShares(st)
	if err != nil {
		return nil, err
	}
	defer destroyAll(shares)
	var out []RecoveryShare
	erase.Do(func() {
		out = make([]RecoveryShare, len(shares))
		for i, share := range shares {
			out[i].Index = i + 1
			copy(out[i].Bytes[:], share.Bytes())
		}
	})
	return out, nil
}

// ShareFingerprint returns the fingerprint of a share that the cluster stores. It identifies the
// right share and reveals nothing about it.
func ShareFingerprint(shareSetID [16]byte, index int, share []byte) [32]byte {
	return shareFingerprint(shareSetID, index, share)
}

// ShareCollectionProgress is the progress of a ShareCollector.
type ShareCollectionProgress struct {
	CollectedShares  int
	MissingShares    int
	SubmittedIndexes []int // indexes of the collected shares, ascending
	HasEnoughShares  bool  // enough shares for UnsealWithRecoveryShares
}

// ShareCollector gathers recovery shares, one at a time, in locked memory. It checks each share
// separately, so a wrong one is refused and does no harm. If the cluster's share set changes in the
// meantime, the ShareCollector starts again with the new set. All methods are safe for concurrent use.
type ShareCollector struct {
	mu         sync.Mutex
	cluster    ClusterRef
	shareSetID [16]byte
	shares     map[int]*locked.Buffer // shares by index, all of the set; guarded by mu
}

// NewShareCollector returns an empty ShareCollector.
func NewShareCollector() *ShareCollector {
	return &ShareCollector{shares: make(map[int]*locked.Buffer)}
}

// Add stores a copy of a share. The ShareCollectionProgress is valid with every error except the first two.
// Errors: ErrNotInitialized, ErrInvalidShareSet, ErrInvalidShareIndex, ErrWrongShare, ErrForeignShare (the share
// is of the pending set), ErrDuplicateShare (the ShareCollector already has that index, and keeps it).
func (c *ShareCollector) Add(st State, index int, share []byte) (ShareCollectionProgress, error) {
	if st.CommittedShareSet == nil {
		return ShareCollectionProgress{}, ErrNotInitialized
	}
	set := st.CommittedShareSet
	if err := set.Validate(); err != nil {
		return ShareCollectionProgress{}, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cluster != st.Cluster || c.shareSetID != set.ID {
		c.wipe()
		c.cluster, c.shareSetID = st.Cluster, set.ID
	}
	switch {
	case index < 1 || index > set.ShareCount:
		return c.progress(set), fmt.Errorf("%w: got share index %d, but the shares are numbered 1 to %d",
			ErrInvalidShareIndex, index, set.ShareCount)
	case !set.matchesShare(index, share):
		return c.progress(set), rejectedShareError(st, index, share)
	case c.shares[index] != nil:
		return c.progress(set), fmt.Errorf("%w: index %d", ErrDuplicateShare, index)
	}
	held := locked.New(shareSize)
	erase.Do(func() { copy(held.Bytes(), share) })
	c.shares[index] = held
	return c.progress(set), nil
}

// rejectedShareError returns the error for a refused share, as precisely as the state allows.
func rejectedShareError(st State, index int, share []byte) error {
	if st.PendingShareSet != nil && st.PendingShareSet.Validate() == nil &&
		st.PendingShareSet.matchesShare(index, share) {
		return fmt.Errorf("%w: the share belongs to the pending share set, which is not committed yet", ErrForeignShare)
	}
	for i := 1; i <= st.CommittedShareSet.ShareCount; i++ {
		if i != index && st.CommittedShareSet.matchesShare(i, share) {
			return fmt.Errorf("%w: index %d was given, but this is share %d", ErrWrongShare, index, i)
		}
	}
	return fmt.Errorf(
		"%w: index %d; check that the recovery share was copied completely and belongs to this cluster's current "+
			"share set",
		ErrWrongShare, index)
}

func (c *ShareCollector) progress(set *ShareSet) ShareCollectionProgress {
	n := len(c.shares)
	return ShareCollectionProgress{
		CollectedShares:  n,
		MissingShares:    max(set.Threshold-n, 0),
		SubmittedIndexes: slices.Sorted(maps.Keys(c.shares)),
		HasEnoughShares:  n >= set.Threshold,
	}
}

// Close wipes the collected shares. The ShareCollector can be used again.
func (c *ShareCollector) Close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.wipe()
}

func (c *ShareCollector) wipe() {
	for i, b := range c.shares {
		b.Destroy()
		delete(c.shares, i)
	}
	c.shareSetID, c.cluster = [16]byte{}, ClusterRef{}
}

// UnsealWithRecoveryShares unseals with collected shares instead of Keepers. After a success it empties the
// Collector. Errors: as Unseal, and ErrForeignShare if the shares are not of the state's committed
// set.
func (s *Seal) UnsealWithRecoveryShares(st State, c *ShareCollector) error {
	ticket := s.keyDropGeneration()
	began, _ := s.ShareSetInUse()
	if err := checkUnsealable(st); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.shares) > 0 && (c.cluster != st.Cluster || c.shareSetID != st.CommittedShareSet.ID) {
		return fmt.Errorf("%w: the share set changed while shares were collected; submit them again", ErrForeignShare)
	}
	if p := c.progress(st.CommittedShareSet); !p.HasEnoughShares {
		return &NotEnoughSharesError{GoodShares: p.CollectedShares, NeededShares: st.CommittedShareSet.Threshold}
	}
	points := make([]indexedShare, 0, len(c.shares))
	for index, b := range c.shares {
		points = append(points, indexedShare{index, b.Bytes()})
	}
	sort.Slice(points, func(i, j int) bool { return points[i].index < points[j].index })
	if err := s.unseal(st, points[:st.CommittedShareSet.Threshold], ticket, began); err != nil {
		return err
	}
	c.wipe()
	return nil
}
