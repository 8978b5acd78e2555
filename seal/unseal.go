package seal

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// Unseal collects a threshold of good shares from the Keepers and opens the state's keyring with
// them. It asks all Keepers at once, and each has Config.KeeperTimeout to answer. A faulty Keeper
// costs only its own share, and the reports name it.
//
// If the keys in use are already of the state's share set, Unseal asks no Keeper and returns no
// reports. Follow handles changes of the keyring. Errors: ErrNotInitialised, ErrOperatorSealed,
// *NotEnoughError, ErrRoot, ErrKeyring, ErrSealed if Lock was called in the meantime, and
// ErrStaleState if this process got the root key of another set in the meantime.
func (s *Seal) Unseal(ctx context.Context, st State, keepers []Keeper) ([]KeeperReport, error) {
	return s.UnsealCurrent(ctx, func(context.Context) (State, error) { return st, nil }, keepers)
}

// UnsealCurrent is Unseal for a state that can change. current returns the state, or an error if
// this process may have no keys. A call of Lock while current runs also makes the unsealing fail.
func (s *Seal) UnsealCurrent(ctx context.Context, current func(context.Context) (State, error), keepers []Keeper) ([]KeeperReport, error) {
	ticket := s.ticket()
	began, _ := s.ShareSetInUse()
	st, err := current(ctx)
	if err != nil {
		return nil, err
	}
	if err := unsealable(st); err != nil {
		return nil, err
	}
	if s.serves(st) {
		return nil, nil
	}
	points, reports := s.collect(ctx, st, keepers)
	defer func() {
		for _, p := range points {
			locked.Wipe(p.share)
		}
	}()
	if len(points) < st.Committed.Threshold {
		if err := ctx.Err(); err != nil {
			return reports, fmt.Errorf("seal: gave up unsealing: %w", err)
		}
		return reports, &NotEnoughError{Good: len(points), Needed: st.Committed.Threshold, Reports: reports}
	}
	return reports, s.unseal(st, points[:st.Committed.Threshold], ticket, began)
}

func unsealable(st State) error {
	switch {
	case st.Committed == nil:
		return ErrNotInitialised
	case st.Sealed:
		return ErrOperatorSealed
	}
	return st.Committed.Validate()
}

// Follow starts to use the state's keyring, which it opens with the root key in memory. It sends no
// requests, so the state machine may call it while it applies an entry. Then no view needs a key
// that is not in use yet. While sealed, Follow does nothing. Only one call may run at a time, and
// no state may be older than the previous one.
//
// ErrKeyring and ErrStaleState mean that these keys cannot serve the state: the caller must call
// Lock. ErrSealed means that Lock was called in the meantime.
func (s *Seal) Follow(st State) error {
	ticket := s.ticket()
	k, err := s.acquire()
	if err != nil {
		return nil
	}
	defer k.release()
	switch {
	// Nil: this process initialised the cluster, and has not applied the commit yet.
	case st.Committed == nil:
		return nil
	case k.upToDate(st):
		k.generation.Store(st.Generation)
		return nil
	case k.belongsTo(st):
	case k.canServe(st): // the same keys under another root key
		return nil
	default:
		return ErrStaleState
	}
	fresh, err := newKeys(k.copyRoot(), st, s.cfg.encryptCap)
	if err != nil {
		return err
	}
	return s.install(fresh, ticket)
}

// serves reports whether the keys in use are of the state's share set. Follow keeps their keyring
// up to date.
func (s *Seal) serves(st State) bool {
	k, err := s.acquire()
	if err != nil {
		return false
	}
	defer k.release()
	return k.belongsTo(st)
}

// unseal recovers the root key from a threshold of verified points, and starts to use its keys.
// began is the share set that was in use when the unsealing began. The root key of any other set
// came since, may be newer, and stays.
func (s *Seal) unseal(st State, points []point, ticket uint64, began [16]byte) error {
	root, err := join(points)
	if err != nil {
		return err
	}
	if !st.Committed.madeFrom(root.Bytes()) {
		root.Destroy()
		return ErrRoot
	}
	k, err := newKeys(root, st, s.cfg.encryptCap)
	if err != nil {
		return err
	}
	mayReplace := func(inUse *keys) bool { return inUse.set.ID == began || inUse.belongsTo(st) }
	if err := s.installIf(k, ticket, mayReplace); err != nil {
		return err
	}
	s.log.Info("unsealed", "cluster", st.Cluster.String(), "threshold", st.Committed.Threshold)
	return nil
}

// asked is a share of the set and the Keeper that should have it.
type asked struct {
	index  int
	name   string
	keeper Keeper // nil: not among those configured
}

// assign matches the set's shares with the Keepers by name. It reports the Keepers that have no
// share.
func assign(set *ShareSet, keepers []Keeper) (shares []asked, strangers []KeeperReport) {
	byName := make(map[string]Keeper, len(keepers))
	for _, k := range keepers {
		byName[k.Name()] = k
		if !slices.Contains(set.Keepers, k.Name()) {
			strangers = append(strangers, KeeperReport{Name: k.Name(), Health: Foreign, Detail: "no share of the committed set is assigned to it"})
		}
	}
	for i, name := range set.Keepers {
		if name != "" {
			shares = append(shares, asked{i + 1, name, byName[name]})
		}
	}
	return shares, strangers
}

// collect asks all Keepers at once and returns as soon as it has a threshold of good shares.
func (s *Seal) collect(ctx context.Context, st State, keepers []Keeper) ([]point, []KeeperReport) {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.KeeperTimeout)
	defer cancel()
	shares, strangers := assign(st.Committed, keepers)
	type answer struct {
		at     int
		share  []byte
		report KeeperReport
	}
	answers := make(chan answer, len(shares)) // buffered, so that a late answer never blocks
	reports := make([]KeeperReport, len(shares))
	for i, a := range shares {
		reports[i] = KeeperReport{Name: a.name, Index: a.index, Health: Unknown, Detail: "enough others answered first"}
		go func() {
			share, report := fetch(ctx, st, a)
			answers <- answer{i, share, report}
		}()
	}
	var points []point
	waiting := len(shares)
	take := func(a answer) {
		waiting--
		reports[a.at] = a.report
		if a.report.Health == Good {
			points = append(points, point{a.report.Index, a.share})
		}
	}
	for waiting > 0 && len(points) < st.Committed.Threshold {
		select {
		case a := <-answers:
			take(a)
			continue
		case <-ctx.Done():
		}
		for i := range reports {
			if reports[i].Health == Unknown {
				reports[i].Health, reports[i].Detail = Unreachable, "it did not answer in time"
			}
		}
		break
	}
	// Also report the other Keepers that have answered by now.
	for ready := true; ready && waiting > 0; {
		select {
		case a := <-answers:
			take(a)
		default:
			ready = false
		}
	}
	go func(late int) {
		for range late {
			locked.Wipe((<-answers).share)
		}
	}(waiting)
	for _, r := range reports {
		if r.Health != Good && r.Health != Unknown {
			s.log.Warn("a Keeper is of no use for unsealing", "keeper", r.Name, "health", string(r.Health), "detail", r.Detail)
		}
	}
	return points, append(reports, strangers...)
}

// fetch asks one Keeper for its share, and accepts it only if it matches the fingerprint.
func fetch(ctx context.Context, st State, a asked) ([]byte, KeeperReport) {
	if a.keeper == nil {
		return nil, withoutAddress(a)
	}
	share, err := a.keeper.Fetch(ctx, Slot{st.Cluster, st.Committed.ID, a.index})
	if err != nil {
		return nil, failure(a.name, a.index, err)
	}
	if !st.Committed.fits(a.index, share) {
		locked.Wipe(share)
		return nil, KeeperReport{Name: a.name, Index: a.index, Health: Wrong, Detail: "its share does not fit the fingerprint in the replicated state"}
	}
	return share, KeeperReport{Name: a.name, Index: a.index, Health: Good}
}

// failure turns the error of a Keeper into a report. A Keeper that refuses because it is asked too
// often counts as unreachable. It may be good, and must not get its share again as if it were
// empty.
func failure(name string, index int, err error) KeeperReport {
	r := KeeperReport{Name: name, Index: index, Health: Unreachable, Detail: err.Error()}
	switch {
	case errors.Is(err, ErrNoShare):
		r.Health = Empty
	case errors.Is(err, ErrOtherSet), errors.Is(err, ErrStale):
		r.Health = Stale
	case errors.Is(err, ErrForeignSet):
		r.Health = Foreign
	case errors.Is(err, ErrNotMember):
		r.Health = Refusing
	case errors.Is(err, context.DeadlineExceeded):
		r.Detail = "it did not answer in time"
	}
	return r
}
