package nemesis

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// membershipNemeses changes the members of the cluster, under load.
func membershipNemeses() []Nemesis {
	return []Nemesis{
		{
			Name:        "member-churn",
			About:       "a follower loses its vote and gets it back, a learner is removed and added, again and again",
			MinDuration: 8 * time.Second,
			Inject: func(_ context.Context, t *Target) (Fault, error) {
				if t.Peers() == t.Voters {
					return Fault{}, fmt.Errorf("there is no learner")
				}
				learner := t.Peers() - 1
				order := t.Random.Perm(64)
				// When one of three voters is down, no other voter may lose its vote. The change is
				// then refused, or lasts until the attempt ends.
				harm := t.repeatUntilUndone("members change",
					1, 2500*time.Millisecond, func(ctx context.Context, i int) (done bool) {
						leader, err := t.Leader(ctx)
						switch {
						case err != nil:
						case i%2 == 0:
							victim := order[i%len(order)] % t.Voters
							if victim == leader {
								victim = (victim + 1) % t.Voters
							}
							done = t.Operator.DemoteMember(ctx, harness.PeerName(victim)) == nil
							_ = t.Operator.PromoteMember(ctx, harness.PeerName(victim))
						default:
							done = t.Operator.RemoveMember(ctx, harness.PeerName(learner)) == nil
							_ = t.Operator.AddMember(ctx, harness.PeerName(learner), t.PeerAddress(learner))
						}
						return done
					})
				still := harm.Undo
				harm.Undo = func(ctx context.Context) error { return errors.Join(still(ctx), t.restoreMembership(ctx)) }
				return harm, nil
			},
		},
		{
			Name:  "wipe",
			About: "a follower loses its disk, is removed and joins again",
			Inject: withLeader(func(ctx context.Context, t *Target, leader int) (Fault, error) {
				victim := t.voters(leader)[0]
				if err := killAll(t.Peer(victim)); err != nil {
					return Fault{}, err
				}
				t.LostAuditLogs[victim] = true
				if err := os.RemoveAll(t.DataDir(victim)); err != nil {
					return Fault{}, err
				}
				// The peer must stay out while it still counts as a voter, because it may have voted.
				if err := startAll(t.Peer(victim)); err != nil {
					return Fault{}, err
				}
				return Fault{
						Description: "disk lost: " + harness.PeerName(victim),
						Silenced:    []int{victim},
						Running:     t.peers(victim),
						Undo: func(ctx context.Context) error {
							if err := harness.Poll(ctx, func() error {
								return t.Operator.RemoveMember(ctx, harness.PeerName(victim))
							}); err != nil {
								return err
							}
							return t.restoreMembership(ctx)
						},
					},

					nil
			}),
		},
	}
}

// restoreMembership makes every peer a member, and gives every voter its vote. It also requests changes that
// may not be needed, and the leader answers that. It does not ask the peers for the members,
// because a peer's answer can be older than its own removal.
func (t *Target) restoreMembership(ctx context.Context) error {
	for i := range t.Peers() {
		err := harness.Poll(ctx, func() error {
			limit, cancel := context.WithTimeout(ctx, 10*time.Second)
			defer cancel()
			err := t.Operator.AddMember(limit, harness.PeerName(i), t.PeerAddress(i))
			var refused *secret.Error
			if errors.As(err, &refused) && refused.Reason == "member_exists" {
				err = nil
			}
			if err == nil && i < t.Voters {
				err = t.Operator.PromoteMember(limit, harness.PeerName(i))
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	return nil
}
