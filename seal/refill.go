package seal

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// InspectKeepers reports the health of the Keepers of the committed set, and changes nothing. If the keys
// of that set are in use, each Keeper proves its share, and no share is sent. Otherwise each Keeper
// only names the shares that it holds (HealthUnverified). Errors: ErrNotInitialized, ErrInvalidShareSet,
// ErrRootKeyMismatch.
func (s *Seal) InspectKeepers(ctx context.Context, st State, keepers []Keeper) ([]KeeperReport, error) {
	if st.CommittedShareSet == nil {
		return nil, ErrNotInitialized
	}
	if err := st.CommittedShareSet.Validate(); err != nil {
		return nil, err
	}
	k, err := s.acquireKeysForShareSet(st)
	var proofs []byte
	switch {
	case err == nil:
		defer k.release()
		if proofs, err = k.shareProofKeys(); err != nil {
			return nil, err
		}
	case !errors.Is(err, ErrSealed) && !errors.Is(err, ErrStaleSealState):
		return nil, err
	}
	return s.inspectKeepers(ctx, st, keepers, func(ctx context.Context, a shareHolder) KeeperReport {
		if k == nil {
			return listKeeperShares(ctx, st, a)
		}
		return challengeKeeper(ctx, st, a, proofs)
	}), nil
}

// RefillKeepers makes sure that every Keeper has its share. It asks all Keepers at once to prove their
// shares. It places the share again at each Keeper that is empty, has a wrong share, has another
// set, or does not know this peer. It does not touch a good Keeper, nor one that serves another
// cluster or a higher incarnation.
//
// A placed share is pending at the Keeper until it is activated, and then the Keeper drops its
// previous set. Refill activates every good Keeper with st. If a rekey has overtaken st, the Keepers
// that the rekey activated refuse.
//
// Refill may be repeated, and may run on two peers at once. st must be the newest state, read after
// a read-index round. Errors: ErrNotInitialized, ErrInvalidShareSet, ErrSealed, ErrStaleSealState, ErrRootKeyMismatch.
// A Keeper that cannot be refilled only appears in the reports.
func (s *Seal) RefillKeepers(ctx context.Context, st State, keepers []Keeper) ([]KeeperReport, error) {
	if st.CommittedShareSet == nil {
		return nil, ErrNotInitialized
	}
	if err := st.CommittedShareSet.Validate(); err != nil {
		return nil, err
	}
	k, err := s.acquireKeysForShareSet(st)
	if err != nil {
		return nil, err
	}
	defer k.release()
	proofs, err := k.shareProofKeys()
	if err != nil {
		return nil, err
	}
	var used atomic.Bool
	// Computed on first use, because most calls need no share.
	shares := sync.OnceValues(func() ([]*locked.Buffer, error) {
		used.Store(true)
		return k.computeShares()
	})
	defer func() {
		if used.Load() {
			parts, _ := shares()
			destroyAll(parts)
		}
	}()
	failpoint.Hit(failpoint.BeforeKeeperRefill)
	reports := s.inspectKeepers(ctx, st, keepers, func(ctx context.Context, a shareHolder) KeeperReport {
		r := challengeKeeper(ctx, st, a, proofs)
		if !r.Health.NeedsRefill() {
			return r
		}
		parts, err := shares()
		if err != nil {
			r.Detail = err.Error()
			return r
		}
		before := r.Health
		r = placeShare(ctx, a.keeper, ShareRef{st.Cluster, st.CommittedShareSet.ID, a.shareIndex},
			parts[a.shareIndex-1].Bytes())
		r.ShareRefilled = r.Health == HealthGood
		s.log.Info("sent a Keeper its missing share",
			"keeper", r.Name, "was", string(before), "is", string(r.Health), "detail", r.Detail)
		return r
	})
	var good []Keeper
	shareholders, _ := matchKeepers(st.CommittedShareSet, keepers)
	for i, a := range shareholders {
		if reports[i].Health == HealthGood {
			good = append(good, a.keeper)
		}
	}
	s.ActivateShares(ctx, st, good)
	failpoint.Hit(failpoint.AfterKeeperRefill)
	return reports, nil
}

// NeedsRefill reports whether RefillKeepers places the share again at a Keeper in this state.
func (h KeeperHealth) NeedsRefill() bool {
	return h == HealthNoShare || h == HealthWrongShare || h == HealthStaleShare || h == HealthRefusesPeer
}

// CountHealthyKeepers returns the number of good Keepers.
func CountHealthyKeepers(reports []KeeperReport) (good int) {
	for _, r := range reports {
		if r.Health == HealthGood {
			good++
		}
	}
	return good
}

// inspectKeepers calls look for all Keepers of the set concurrently. It returns their reports in the order
// of the indexes.
func (s *Seal) inspectKeepers(
	ctx context.Context, st State, keepers []Keeper, inspect func(context.Context, shareHolder) KeeperReport,
) []KeeperReport {
	shareholders, strangers := matchKeepers(st.CommittedShareSet, keepers)
	reports := make([]KeeperReport, len(shareholders))
	ask := make([]Keeper, len(shareholders))
	for i, a := range shareholders {
		ask[i] = a.keeper
	}
	s.forEachKeeper(ctx, ask, func(ctx context.Context, i int, _ Keeper) { reports[i] = inspect(ctx, shareholders[i]) })
	return append(reports, strangers...)
}
