package seal

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// Inspect reports the health of the Keepers of the committed set, and changes nothing. If the keys
// of that set are in use, each Keeper proves its share, and no share is sent. Otherwise each Keeper
// only names the shares that it holds (Held). Errors: ErrNotInitialised, ErrShareSet, ErrRoot.
func (s *Seal) Inspect(ctx context.Context, st State, keepers []Keeper) ([]KeeperReport, error) {
	if st.Committed == nil {
		return nil, ErrNotInitialised
	}
	if err := st.Committed.Validate(); err != nil {
		return nil, err
	}
	k, err := s.verifying(st)
	var proofs []byte
	switch {
	case err == nil:
		defer k.release()
		if proofs, err = k.proving(); err != nil {
			return nil, err
		}
	case !errors.Is(err, ErrSealed) && !errors.Is(err, ErrStaleState):
		return nil, err
	}
	return s.visit(ctx, st, keepers, func(ctx context.Context, a asked) KeeperReport {
		if k == nil {
			return claim(ctx, st, a)
		}
		return challenge(ctx, st, a, proofs)
	}), nil
}

// Refill makes sure that every Keeper has its share. It asks all Keepers at once to prove their
// shares. It places the share again at each Keeper that is empty, has a wrong share, has another
// set, or does not know this peer. It does not touch a good Keeper, nor one that serves another
// cluster or a higher incarnation.
//
// A placed share is pending at the Keeper until it is settled, and then the Keeper drops its
// previous set. Refill settles every good Keeper with st. If a rekey has overtaken st, the Keepers
// that the rekey settled refuse.
//
// Refill may be repeated, and may run on two peers at once. st must be the newest state, read after
// a read-index round. Errors: ErrNotInitialised, ErrShareSet, ErrSealed, ErrStaleState, ErrRoot. A
// Keeper that cannot be refilled only appears in the reports.
func (s *Seal) Refill(ctx context.Context, st State, keepers []Keeper) ([]KeeperReport, error) {
	if st.Committed == nil {
		return nil, ErrNotInitialised
	}
	if err := st.Committed.Validate(); err != nil {
		return nil, err
	}
	k, err := s.verifying(st)
	if err != nil {
		return nil, err
	}
	defer k.release()
	proofs, err := k.proving()
	if err != nil {
		return nil, err
	}
	var used atomic.Bool
	// Computed on first use, because most calls need no share.
	shares := sync.OnceValues(func() ([]*locked.Buffer, error) {
		used.Store(true)
		return k.shares()
	})
	defer func() {
		if used.Load() {
			parts, _ := shares()
			destroy(parts)
		}
	}()
	failpoint.Hit(failpoint.SealRefillBefore)
	reports := s.visit(ctx, st, keepers, func(ctx context.Context, a asked) KeeperReport {
		r := challenge(ctx, st, a, proofs)
		if !r.Health.Refillable() {
			return r
		}
		parts, err := shares()
		if err != nil {
			r.Detail = err.Error()
			return r
		}
		before := r.Health
		r = place(ctx, a.keeper, Slot{st.Cluster, st.Committed.ID, a.index}, parts[a.index-1].Bytes())
		r.Refilled = r.Health == Good
		s.log.Info("refilling a Keeper", "keeper", r.Name, "was", string(before), "is", string(r.Health), "detail", r.Detail)
		return r
	})
	var good []Keeper
	shareholders, _ := assign(st.Committed, keepers)
	for i, a := range shareholders {
		if reports[i].Health == Good {
			good = append(good, a.keeper)
		}
	}
	s.Settle(ctx, st, good)
	failpoint.Hit(failpoint.SealRefillAfter)
	return reports, nil
}

// Refillable reports whether Refill places the share again at a Keeper in this state.
func (h Health) Refillable() bool {
	return h == Empty || h == Wrong || h == Stale || h == Refusing
}

// Count returns the number of good Keepers.
func Count(reports []KeeperReport) (good int) {
	for _, r := range reports {
		if r.Health == Good {
			good++
		}
	}
	return good
}

// visit calls look for all Keepers of the set concurrently. It returns their reports in the order
// of the indexes.
func (s *Seal) visit(ctx context.Context, st State, keepers []Keeper, look func(context.Context, asked) KeeperReport) []KeeperReport {
	shareholders, strangers := assign(st.Committed, keepers)
	reports := make([]KeeperReport, len(shareholders))
	ask := make([]Keeper, len(shareholders))
	for i, a := range shareholders {
		ask[i] = a.keeper
	}
	s.each(ctx, ask, func(ctx context.Context, i int, _ Keeper) { reports[i] = look(ctx, shareholders[i]) })
	return append(reports, strangers...)
}
