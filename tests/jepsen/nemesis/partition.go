package nemesis

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/tests/harness"
)

func (t *Target) heal(context.Context) error {
	t.Links.Heal()
	return t.Links.Err()
}

// partitionNemeses cut links between peers. Clients can always reach every peer.
func partitionNemeses() []Nemesis {
	return []Nemesis{
		{
			Name:   "partition-leader",
			About:  "the leader is cut off from everybody",
			Inject: withLeader(injectPartitionLeader),
		},
		{
			Name:   "partition-leader-learner",
			About:  "the leader and the learners are cut off from the other voters",
			Inject: withLeader(injectPartitionLeaderLearner),
		},
		{
			Name:   "partition-halves",
			About:  "a majority of the voters on one side, the rest on the other, the learners anywhere",
			Inject: injectPartitionHalves,
		},
		{
			Name:   "partition-bridge",
			About:  "one follower hears all, the others only it: each sees a majority",
			Inject: withLeader(injectPartitionBridge),
		},
		{
			Name:   "partition-ring",
			About:  "each voter hears a majority, and no two the same one",
			Inject: injectPartitionRing,
		},
		{
			Name:   "partition-deaf-leader",
			About:  "the leader sends, and hears nobody",
			Inject: cutLeaderOneWay(func(t *Target, leader, other int) { t.Links.Cut(other, leader) }),
		},
		{
			Name:   "partition-mute-leader",
			About:  "the leader hears, and cannot send",
			Inject: cutLeaderOneWay(func(t *Target, leader, other int) { t.Links.Cut(leader, other) }),
		},
		{
			Name:        "partition-flapping",
			About:       "the links of one voter come and go",
			MinDuration: 6 * time.Second,
			Inject:      injectPartitionFlapping,
		},
	}
}

func injectPartitionLeader(ctx context.Context, t *Target, leader int) (Fault, error) {
	rest := t.peers(leader)
	t.Links.Partition([]int{leader}, rest)
	return Fault{
		Description: "cut off: " + harness.PeerName(leader),
		Silenced:    []int{leader},
		Running:     rest,
		Undo:        t.heal,
	}, nil
}

func injectPartitionLeaderLearner(ctx context.Context, t *Target, leader int) (Fault, error) {
	old, rest := append(learnersOf(t), leader), t.voters(leader)
	t.Links.Partition(old, rest)
	return Fault{
		Description: fmt.Sprintf("%v from %v", peerNames(old), peerNames(rest)),
		Silenced:    old,
		Running:     rest,
		Undo:        t.heal,
	}, nil
}

func injectPartitionHalves(_ context.Context, t *Target) (Fault, error) {
	v := t.voters()
	many, few := slices.Clone(v[:t.Voters/2+1]), slices.Clone(v[t.Voters/2+1:])
	for _, l := range learnersOf(t) {
		if t.Random.IntN(2) == 0 {
			many = append(many, l)
		} else {
			few = append(few, l)
		}
	}
	t.Links.Partition(many, few)
	return Fault{
		Description: fmt.Sprintf("%v from %v", peerNames(few), peerNames(many)),
		Silenced:    few,
		Running:     many,
		Undo:        t.heal,
	}, nil
}

func injectPartitionBridge(_ context.Context, t *Target, leader int) (Fault, error) {
	middle := t.voters(leader)[0] // a follower, because followers send little to each other
	for _, a := range t.peers(middle) {
		for _, b := range t.peers(middle, a) {
			t.Links.Cut(a, b)
		}
	}
	return Fault{
		Description: "all hear " + harness.PeerName(middle) + " alone",
	}.withLinkCheck(t, linkPairs(t.peers(), t.peers()), checkTrafficStopped), nil
}

func injectPartitionRing(_ context.Context, t *Target) (Fault, error) {
	v := t.voters()
	for i, a := range v {
		for j, b := range v {
			// a sends to the next voters, and not to the previous ones.
			if d := (j - i + len(v)) % len(v); d > len(v)/2 {
				t.Links.Cut(a, b)
			}
		}
	}
	return Fault{
		Description: fmt.Sprintf("round %v, one way", peerNames(v)),
	}.withLinkCheck(t, linkPairs(v, v), checkTrafficStopped), nil
}

func injectPartitionFlapping(_ context.Context, t *Target) (Fault, error) {
	victim := t.voters()[0]
	pauses := make([]time.Duration, 64)
	for i := range pauses {
		pauses[i] = time.Duration(200+t.Random.IntN(1000)) * time.Millisecond
	}
	done := make(chan struct{})
	var wait sync.WaitGroup
	wait.Go(func() {
		for i := 0; ; i++ {
			if i%2 == 0 {
				t.Links.Partition([]int{victim}, t.peers(victim))
			} else {
				t.Links.Heal()
			}
			select {
			case <-done:
				return
			case <-time.After(pauses[i%len(pauses)]):
			}
		}
	})
	return Fault{
		Description: "the links of " + harness.PeerName(victim),
		Running:     t.peers(victim),
		Undo: func(ctx context.Context) error {
			close(done)
			wait.Wait()
			return nil
		},
	}.withLinkCheck(t, linkPairs([]int{victim}, t.peers()), checkTrafficStopped), nil
}

// learnersOf returns the peers that have no vote.
func learnersOf(t *Target) []int { return t.peers(t.voters()...) }

// checkTrafficStopped returns an error when a cut link had nothing to stop.
func checkTrafficStopped(n harness.Traffic) error {
	if n.Stopped == 0 {
		return errors.New("nothing was on its way over a link that was cut")
	}
	return nil
}

// cutLeaderOneWay cuts one direction of every link of the leader. For a while, the leader still seems to
// lead, to each peer that hears it.
func cutLeaderOneWay(cut func(t *Target, leader, other int)) func(context.Context, *Target) (Fault, error) {
	return func(ctx context.Context, t *Target) (Fault, error) {
		leader, err := t.Leader(ctx)
		if err != nil {
			return Fault{}, err
		}
		for _, i := range t.peers(leader) {
			cut(t, leader, i)
		}
		return Fault{
			Description: harness.PeerName(leader),
			Silenced:    []int{leader},
			Running:     t.voters(leader),
			Undo:        t.heal,
		}, nil
	}
}
