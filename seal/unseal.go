package seal

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

// Unseal collects a threshold of good shares from the Keepers and opens the state's keyring with
// them. It asks all Keepers at once, and each has Config.KeeperCallTimeout to answer. A faulty Keeper
// costs only its own share, and the reports name it.
//
// If the keys in use are already of the state's share set, Unseal asks no Keeper and returns no
// reports. ReloadKeyring handles changes of the keyring. Errors: ErrNotInitialized, ErrOperatorSealed,
// *NotEnoughSharesError, ErrRootKeyMismatch, ErrKeyringDecrypt, ErrSealed if DropKeys was called in the meantime, and
// ErrStaleSealState if this process got the root key of another set in the meantime.
func (s *Seal) Unseal(ctx context.Context, st State, keepers []Keeper) ([]KeeperReport, error) {
	return s.UnsealFromLatestState(ctx, func(context.Context) (State, error) { return st, nil }, keepers)
}

// UnsealFromLatestState is Unseal for a state that can change. current returns the state, or an error if
// this process may have no keys. A call of DropKeys while current runs also makes the unsealing fail.
func (s *Seal) UnsealFromLatestState(
	ctx context.Context, readState func(context.Context) (State, error), keepers []Keeper,
) ([]KeeperReport, error) {
	ticket := s.keyDropGeneration()
	began, _ := s.ShareSetInUse()
	st, err := readState(ctx)
	if err != nil {
		return nil, err
	}
	if err := checkUnsealable(st); err != nil {
		return nil, err
	}
	if s.hasKeysFor(st) {
		return nil, nil
	}
	points, reports := s.collectShares(ctx, st, keepers)
	defer func() {
		for _, p := range points {
			locked.Wipe(p.share)
		}
	}()
	if len(points) < st.CommittedShareSet.Threshold {
		if err := ctx.Err(); err != nil {
			return reports, fmt.Errorf("seal: unsealing was canceled or timed out: %w", err)
		}
		return reports, &NotEnoughSharesError{
			GoodShares:   len(points),
			NeededShares: st.CommittedShareSet.Threshold,
			Reports:      reports,
		}
	}
	return reports, s.unseal(st, points[:st.CommittedShareSet.Threshold], ticket, began)
}

func checkUnsealable(st State) error {
	switch {
	case st.CommittedShareSet == nil:
		return ErrNotInitialized
	case st.Sealed:
		return ErrOperatorSealed
	}
	return st.CommittedShareSet.Validate()
}

// ReloadKeyring starts to use the state's keyring, which it opens with the root key in memory. It sends no
// requests, so the state machine may call it while it applies an entry. Then no view needs a key
// that is not in use yet. While sealed, ReloadKeyring does nothing. Only one call may run at a time, and
// no state may be older than the previous one.
//
// ErrKeyringDecrypt and ErrStaleSealState mean that these keys cannot serve the state: the caller must call
// Lock. ErrSealed means that DropKeys was called in the meantime.
func (s *Seal) ReloadKeyring(st State) error {
	ticket := s.keyDropGeneration()
	k, err := s.acquireKeys()
	if err != nil {
		return nil
	}
	defer k.release()
	switch {
	// Nil: this process initialized the cluster, and has not applied the commit yet.
	case st.CommittedShareSet == nil:
		return nil
	case k.isUpToDate(st):
		k.sealGeneration.Store(st.SealGeneration)
		return nil
	case k.belongsTo(st):
	case k.hasAllRecordKeys(st): // the same keys under another root key
		return nil
	default:
		return ErrStaleSealState
	}
	fresh, err := newUnsealedKeys(k.copyRootKey(), st, s.cfg.maxEncryptionsPerProcessID)
	if err != nil {
		return err
	}
	return s.installKeys(fresh, ticket)
}

// hasKeysFor reports whether the keys in use are of the state's share set. ReloadKeyring keeps their keyring
// up to date.
func (s *Seal) hasKeysFor(st State) bool {
	k, err := s.acquireKeys()
	if err != nil {
		return false
	}
	defer k.release()
	return k.belongsTo(st)
}

// unseal recovers the root key from a threshold of verified points, and starts to use its keys.
// began is the share set that was in use when the unsealing began. The root key of any other set
// came since, may be newer, and stays.
func (s *Seal) unseal(st State, shares []indexedShare, lockGeneration uint64, initialSetID [16]byte) error {
	root, err := combineShares(shares)
	if err != nil {
		return err
	}
	if !st.CommittedShareSet.matchesRootKey(root.Bytes()) {
		root.Destroy()
		return ErrRootKeyMismatch
	}
	k, err := newUnsealedKeys(root, st, s.cfg.maxEncryptionsPerProcessID)
	if err != nil {
		return err
	}
	mayReplace := func(inUse *unsealedKeys) bool { return inUse.shareSet.ID == initialSetID || inUse.belongsTo(st) }
	if err := s.installKeysIf(k, lockGeneration, mayReplace); err != nil {
		return err
	}
	s.log.Info("unsealed", "cluster", st.Cluster.String(), "threshold", st.CommittedShareSet.Threshold)
	return nil
}

// shareHolder is a share of the set and the Keeper that should have it.
type shareHolder struct {
	shareIndex int
	name       string
	keeper     Keeper // nil: not among those configured
}

// matchKeepers matches the set's shares with the Keepers by name. It reports the Keepers that have no
// share.
func matchKeepers(set *ShareSet, keepers []Keeper) (holders []shareHolder, unmatched []KeeperReport) {
	byName := make(map[string]Keeper, len(keepers))
	for _, k := range keepers {
		byName[k.Name()] = k
		if !slices.Contains(set.KeeperNames, k.Name()) {
			unmatched = append(unmatched, KeeperReport{
				Name:   k.Name(),
				Health: HealthForeignKeeper,
				Detail: "no share of the current share set is assigned to this Keeper",
			})
		}
	}
	for i, name := range set.KeeperNames {
		if name != "" {
			holders = append(holders, shareHolder{i + 1, name, byName[name]})
		}
	}
	return holders, unmatched
}

// collectShares asks all Keepers at once and returns as soon as it has a threshold of good shares.
func (s *Seal) collectShares(ctx context.Context, st State, keepers []Keeper) ([]indexedShare, []KeeperReport) {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.KeeperCallTimeout)
	defer cancel()
	shares, strangers := matchKeepers(st.CommittedShareSet, keepers)
	type fetchResult struct {
		holderPosition int
		share          []byte
		report         KeeperReport
	}
	answers := make(chan fetchResult, len(shares)) // buffered, so that a late answer never blocks
	reports := make([]KeeperReport, len(shares))
	for i, a := range shares {
		reports[i] = KeeperReport{
			Name:       a.name,
			ShareIndex: a.shareIndex,
			Health:     HealthUnknown,
			Detail:     "enough other Keepers responded first",
		}
		go func() {
			share, report := fetchShare(ctx, st, a)
			answers <- fetchResult{i, share, report}
		}()
	}
	var points []indexedShare
	waiting := len(shares)
	take := func(a fetchResult) {
		waiting--
		reports[a.holderPosition] = a.report
		if a.report.Health == HealthGood {
			points = append(points, indexedShare{a.report.ShareIndex, a.share})
		}
	}
	for waiting > 0 && len(points) < st.CommittedShareSet.Threshold {
		select {
		case a := <-answers:
			take(a)
			continue
		case <-ctx.Done():
		}
		for i := range reports {
			if reports[i].Health == HealthUnknown {
				reports[i].Health, reports[i].Detail = HealthUnreachable, "the request to the Keeper timed out"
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
		if r.Health != HealthGood && r.Health != HealthUnknown {
			s.log.Warn("a Keeper did not provide a valid share for unsealing",
				"keeper", r.Name, "health", string(r.Health), "detail", r.Detail)
		}
	}
	return points, append(reports, strangers...)
}

// fetchShare asks one Keeper for its share, and accepts it only if it matches the fingerprint.
func fetchShare(ctx context.Context, st State, holder shareHolder) ([]byte, KeeperReport) {
	if holder.keeper == nil {
		return nil, noAddressReport(holder)
	}
	share, err := holder.keeper.FetchShare(ctx, ShareRef{st.Cluster, st.CommittedShareSet.ID, holder.shareIndex})
	if err != nil {
		return nil, failureReport(holder.name, holder.shareIndex, err)
	}
	if !st.CommittedShareSet.matchesShare(holder.shareIndex, share) {
		locked.Wipe(share)
		return nil, KeeperReport{
			Name:       holder.name,
			ShareIndex: holder.shareIndex,
			Health:     HealthWrongShare,
			Detail:     "the Keeper's share does not match the fingerprint in the replicated state",
		}
	}
	return share, KeeperReport{Name: holder.name, ShareIndex: holder.shareIndex, Health: HealthGood}
}

// failureReport turns the error of a Keeper into a report. A Keeper that refuses because it is asked too
// often counts as unreachable. It may be good, and must not get its share again as if it were
// empty.
func failureReport(name string, index int, err error) KeeperReport {
	r := KeeperReport{Name: name, ShareIndex: index, Health: HealthUnreachable, Detail: err.Error()}
	switch {
	case errors.Is(err, ErrNoShare):
		r.Health = HealthNoShare
	case errors.Is(err, ErrOtherShareSet), errors.Is(err, ErrStaleRequest):
		r.Health = HealthStaleShare
	case errors.Is(err, ErrOtherCluster):
		r.Health = HealthForeignKeeper
	case errors.Is(err, ErrPeerNotAllowed):
		r.Health = HealthRefusesPeer
	case errors.Is(err, context.DeadlineExceeded):
		r.Detail = "the request to the Keeper timed out"
	}
	return r
}
