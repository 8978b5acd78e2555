package nemesis

import (
	"context"
	"errors"
	"fmt"
	"time"

	"filippo.io/age"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
	"github.com/spike-ha/spike-ha/seal/recoveryfile"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// keeperNemeses are faults of Keepers. They lose their shares, which they keep only in memory, or have
// wrong ones.
func keeperNemeses() []Nemesis {
	return []Nemesis{
		{
			Name:   "keepers-restart",
			About:  "a Keeper dies, as many as unseal are left, and it starts empty",
			Inject: injectKeepersRestart,
		},
		{
			Name: "keepers-lost",
			About: "all Keepers die, a follower restarts and stays sealed; " +
				"the Keepers come back empty, and are refilled",
			MinDuration: 5 * time.Second,
			Inject:      withLeader(injectKeepersLost),
		},
		{
			Name: "keepers-too-few",
			About: "one Keeper too few is left to unseal, and both followers restart; " +
				"the others serve on, and say that nobody may fail any more",
			MinDuration: 5 * time.Second,
			Inject:      withLeader(injectKeepersTooFew),
		},
		{
			Name: "keepers-silent",
			About: "Keepers are frozen, which for peers is as if they were cut off: " +
				"one too many of them, and a follower restarts and stays sealed until they answer",
			MinDuration: 5 * time.Second,
			Inject:      withLeader(injectKeepersSilent),
		},
		{
			Name:   "shares-lost",
			About:  "all Keepers and all peers die at once, and the holders of recovery shares open the cluster again",
			Inject: injectSharesLost,
		},
		{
			Name:   "shares-wrong",
			About:  "an attacker with a peer's identity gives a Keeper a wrong share, and all peers restart",
			Inject: injectSharesWrong,
		},
	}
}

func injectKeepersRestart(_ context.Context, t *Target) (Fault, error) {
	lost := t.Random.IntN(t.Keepers())
	if err := killAll(t.Keeper(lost)); err != nil {
		return Fault{}, err
	}
	return Fault{
		Description: "lost: " + harness.KeeperName(lost),
		Running:     t.peers(),
		Undo:        func(context.Context) error { return startAll(t.Keeper(lost)) },
	}, nil
}

func injectKeepersLost(ctx context.Context, t *Target, leader int) (Fault, error) {
	shares, err := t.exportRecoveryShares(ctx)
	if err != nil {
		return Fault{}, err
	}
	victim := t.voters(leader)[0]
	if err := errors.Join(killAll(t.keepers()...), killAll(t.Peer(victim)), startAll(t.Peer(victim))); err != nil {
		return Fault{}, err
	}
	return Fault{
		Description: "all Keepers, and " + harness.PeerName(victim) + " restarted",
		Silenced:    []int{victim},
		Running:     t.peers(victim),
		Undo: func(ctx context.Context) error {
			return errors.Join(startAll(t.keepers()...), t.unsealIfNeeded(ctx, shares))
		},
	}, nil
}

func injectKeepersTooFew(ctx context.Context, t *Target, leader int) (Fault, error) {
	shares, err := t.exportRecoveryShares(ctx)
	if err != nil {
		return Fault{}, err
	}
	gone := t.keepers()[:t.Keepers()-1]
	victims := t.voters(leader)
	err = killAll(gone...)
	for _, i := range victims {
		err = errors.Join(err, killAll(t.Peer(i)), startAll(t.Peer(i)))
	}
	return Fault{
		Description: fmt.Sprintf("all Keepers but one, and %v restarted", peerNames(victims)),
		Silenced:    victims,
		Running:     t.peers(victims...),
		Check: func(ctx context.Context) error {
			status, err := t.Operator.Status(ctx)
			if err == nil && status.FailureTolerance > 0 {
				err = fmt.Errorf("one voter has keys, and the status says that %d may fail", status.FailureTolerance)
			}
			for _, i := range victims {
				if _, _, runs := t.Peer(i).PID(); !runs {
					err = errors.Join(err, fmt.Errorf("%s, which cannot unseal, ended", harness.PeerName(i)))
				}
			}
			return err
		},
		Undo: func(ctx context.Context) error {
			return errors.Join(startAll(gone...), t.unsealIfNeeded(ctx, shares))
		},
	}, err
}

func injectKeepersSilent(ctx context.Context, t *Target, leader int) (Fault, error) {
	victim := t.voters(leader)[0]
	silent := t.keepers()[:t.Keepers()-1]
	harm := Fault{
		Description: fmt.Sprintf("frozen: all Keepers but one, and %s restarted", harness.PeerName(victim)),
		Silenced:    []int{victim},
		Running:     t.peers(victim),
		Check: func(context.Context) error {
			if _, _, runs := t.Peer(victim).PID(); !runs {
				return fmt.Errorf("%s, which cannot unseal, ended", harness.PeerName(victim))
			}
			return nil
		},
		Undo: func(context.Context) error { return startAll(silent...) },
	}
	var err error
	for _, k := range silent {
		err = errors.Join(err, k.Freeze())
	}
	return harm, errors.Join(err, killAll(t.Peer(victim)), startAll(t.Peer(victim)))
}

func injectSharesLost(ctx context.Context, t *Target) (Fault, error) {
	shares, err := t.exportRecoveryShares(ctx)
	if err != nil {
		return Fault{}, err
	}
	var peers []*process.Child
	for i := range t.Peers() {
		peers = append(peers, t.Peer(i))
	}
	if err := errors.Join(killAll(t.keepers()...), killAll(peers...), startAll(t.keepers()...),
		startAll(peers...)); err != nil {
		return Fault{}, err
	}
	return Fault{
		Description: "all Keepers and all peers",
		Silenced:    t.peers(),
		Undo:        func(ctx context.Context) error { return t.unsealIfNeeded(ctx, shares) },
	}, nil
}

func injectSharesWrong(ctx context.Context, t *Target) (Fault, error) {
	which := t.Random.IntN(t.Keepers())
	source, err := t.Source(ctx, "/spike/nexus/"+harness.PeerName(0))
	if err != nil {
		return Fault{}, err
	}
	defer source.Close()
	liar, err := t.keeperClient(which, source, 1)
	if err != nil {
		return Fault{}, err
	}
	defer liar.Close()
	var peers []*process.Child
	// The peers stop first, so that none of them refills the Keeper.
	for i := range t.Peers() {
		peers = append(peers, t.Peer(i))
	}
	if err := killAll(peers...); err != nil {
		return Fault{}, err
	}
	// Wait for all shares, because a second wrong one would be too many.
	undo := func(ctx context.Context) error {
		return errors.Join(startAll(peers...), t.awaitKeepers(ctx))
	}
	slots, err := liar.ListShares(ctx)
	if err != nil || len(slots) == 0 {
		return Fault{Undo: undo}, fmt.Errorf("%s holds %d shares: %v", harness.KeeperName(which), len(slots), err)
	}
	for _, slot := range slots {
		wrong := make([]byte, 32)
		for i := range wrong {
			wrong[i] = byte(t.Random.UintN(256))
		}
		wrong[0] = 0 // so that the number is below the order of the group
		if err := liar.PlaceShare(ctx, seal.ShareRef{
			Cluster:    slot.Cluster,
			Set:        slot.Set,
			ShareIndex: slot.ShareIndex,
		}, wrong); err != nil {
			return Fault{Undo: undo}, err
		}
	}
	return Fault{Description: "a wrong share: " + harness.KeeperName(which), Silenced: t.peers(), Undo: undo}, nil
}

// keeperClient returns a client of Keeper i. Its roster names all peers, and has rank as its
// incarnation and its index. The caller must close it.
func (t *Target) keeperClient(i int, source *identity.SVIDSource, rank uint64) (*keeper.Client, error) {
	return keeper.NewClient(keeper.ClientOptions{
		KeeperName: harness.KeeperName(i), URL: t.Keeper(i).Address, Identity: source,
		TrustDomains: []spiffeid.TrustDomain{spiffeid.RequireTrustDomainFromString(harness.TrustDomain)},
		PeerAllowlist: func() keeper.PeerAllowlist {
			return keeper.PeerAllowlist{IDs: peerNames(t.peers()), Incarnation: rank, LogIndex: rank}
		},
	})
}

// awaitKeepers waits until every Keeper has proven its share.
func (t *Target) awaitKeepers(ctx context.Context) error {
	return harness.Poll(ctx, func() error {
		if k, err := t.Operator.VerifyKeepers(ctx); err != nil || k.VerifiedKeepers < t.Keepers() {
			return fmt.Errorf("of %d Keepers %d are good: %v", t.Keepers(), k.VerifiedKeepers, err)
		}
		return nil
	})
}

func (t *Target) keepers() (list []*process.Child) {
	for i := range t.Keepers() {
		list = append(list, t.Keeper(i))
	}
	return list
}

// unsealIfNeeded returns once a peer has keys. It uses the recovery shares when all peers answer and none
// has keys. That can happen when another fault has stopped all peers while too few Keepers had
// shares.
func (t *Target) unsealIfNeeded(ctx context.Context, shares []types.SubmitShareRequest) error {
	asking, done, err := t.Client(ctx, "/spike/pilot/role/restore")
	if err != nil {
		return err
	}
	defer done()
	// A single peer must collect the shares.
	holder, done, err := t.Client(ctx, "/spike/pilot/role/restore", 0)
	if err != nil {
		return err
	}
	defer done()
	return harness.Poll(ctx, func() (failed error) {
		for i := range t.Peers() {
			health, err := asking.Health(ctx, i)
			if err == nil && health.Synced && !health.Sealed {
				return nil
			}
			failed = errors.Join(failed, err)
		}
		for _, share := range shares[:2] {
			if failed == nil {
				_, failed = holder.Restore(ctx, share)
			}
		}
		if secret.CodeOf(failed) == secret.CodeConflict { // the cluster is unsealed already
			return nil
		}
		return failed
	})
}

// exportRecoveryShares returns the current recovery shares.
func (t *Target) exportRecoveryShares(ctx context.Context) (list []types.SubmitShareRequest, err error) {
	key, err := age.GenerateX25519Identity()
	if err != nil {
		return nil, err
	}
	asking, done, err := t.Client(ctx, "/spike/pilot/role/recover")
	if err != nil {
		return nil, err
	}
	defer done()
	var files []types.RecoveryFile
	if err := harness.Poll(ctx, func() (err error) {
		files, err = asking.Recover(ctx, types.RecoverRequest{
			Recipients:        []string{key.Recipient().String()},
			AllowSingleHolder: true,
		})
		return err
	}); err != nil {
		return nil, err
	}
	for _, f := range files {
		file, err := recoveryfile.Parse([]byte(f.Content))
		if err != nil {
			return nil, err
		}
		share, err := file.DecryptShare(key)
		if err != nil {
			return nil, err
		}
		list = append(list, types.SubmitShareRequest{
			Index:   file.ShareIndex,
			Share:   share,
			Cluster: file.Cluster.ID[:],
			Set:     file.ShareSetID[:],
		})
	}
	return list, nil
}
