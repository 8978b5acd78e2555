package nemesis

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// operatorNemeses are actions of operators, under load.
func operatorNemeses() []Nemesis {
	return []Nemesis{
		{
			Name:          "transfer-storm",
			About:         "leadership is handed around without a pause",
			TermsPerFault: 400,
			Inject:        injectTransferStorm,
		},
		{Name: "rotation", About: "keys are rotated while a follower is dead", Inject: withLeader(injectRotation)},
		{Name: "rotate", About: "keys are rotated again and again", MinDuration: 8 * time.Second, Inject: injectRotate},
		{
			Name:   "rekey",
			About:  "a new root key and new shares, while the leader is killed",
			Inject: withLeader(injectRekey),
		},
		{
			Name:   "seal",
			About:  "an operator seals the cluster, with a follower cut off, and unseals it",
			Inject: withLeader(injectSeal),
		},
	}
}

func injectTransferStorm(_ context.Context, t *Target) (Fault, error) {
	order := t.Random.Perm(64)
	return t.repeatUntilUndone("leadership is handed around", 3, 2*time.Second, func(ctx context.Context, i int) bool {
		return t.Operator.TransferLeadership(ctx, harness.PeerName(order[i%len(order)]%t.Voters)) == nil
	}), nil
}

func injectRotation(ctx context.Context, t *Target, leader int) (Fault, error) {
	victim := t.voters(leader)[0]
	if err := killAll(t.Peer(victim)); err != nil {
		return Fault{}, err
	}
	err := harness.Poll(ctx, func() error {
		limit, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		return t.Operator.RotateKeys(limit)
	})
	return Fault{
		Description: "rotated without " + harness.PeerName(victim),
		Silenced:    []int{victim},
		Running:     t.peers(victim),
		Undo:        func(context.Context) error { return startAll(t.Peer(victim)) },
	}, err
}

func injectRotate(_ context.Context, t *Target) (Fault, error) {
	return t.rotateKeysRepeatedly(), nil
}

func injectRekey(ctx context.Context, t *Target, leader int) (Fault, error) {
	var wg sync.WaitGroup
	var failed error
	id := newID(t)
	whole, end := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Minute)
	wg.Go(func() { // repeats the same rekey until it is finished
		defer end()
		failed = harness.Poll(whole, func() error {
			limit, cancel := context.WithTimeout(whole, 15*time.Second)
			defer cancel()
			return t.Operator.Rekey(limit, types.RekeyRequest{ID: id, Force: true})
		})
	})
	if err := killAll(t.Peer(leader)); err != nil {
		return Fault{}, err
	}
	return Fault{
			Description: "killed: " + harness.PeerName(leader),
			Silenced:    []int{leader},
			Running:     t.peers(leader),
			Undo: func(context.Context) error {
				err := startAll(t.Peer(leader))
				wg.Wait()
				if err == nil {
					err = failed
				}
				return err
			},
		},

		nil
}

func injectSeal(ctx context.Context, t *Target, leader int) (Fault, error) {
	victim := t.voters(leader)[0]
	t.Links.Partition([]int{victim}, t.peers(victim))
	if err := t.record(ctx, "seal", func(ctx context.Context) error { return t.Operator.Seal(ctx, "") }); err != nil {
		return Fault{}, errors.Join(err, t.heal(ctx))
	}
	return Fault{
			Description: "sealed, with " + harness.PeerName(victim) + " cut off",
			Silenced:    t.peers(),
			Undo: func(ctx context.Context) error {
				if err := t.heal(ctx); err != nil {
					return err
				}
				return t.record(ctx, "unseal", func(ctx context.Context) error { return t.Operator.Unseal(ctx, "") })
			},
		},

		nil
}

// rotateKeysRepeatedly rotates keys again and again. After each rotation it leaves time for the records that
// must be encrypted again.
func (t *Target) rotateKeysRepeatedly() Fault {
	return t.repeatUntilUndone("keys are rotated", 1, 5*time.Second, func(ctx context.Context, _ int) bool {
		if t.Operator.RotateKeys(ctx) != nil {
			return false
		}
		wait.Sleep(ctx, time.Second)
		return true
	})
}

func newID(t *Target) string {
	return fmt.Sprintf("%016x%016x", t.Random.Uint64(), t.Random.Uint64())
}
