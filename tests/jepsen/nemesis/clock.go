package nemesis

import (
	"context"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/tests/harness"
)

// slowClockPeer is the peer with a slow clock. slowHeartbeatTimeout is its heartbeat timeout, which is 30 times that of
// the others. It believes that it leads for seconds after another peer was elected. A lease prevents that only as long
// as clocks run at the same speed.
const (
	slowClockPeer        = 0
	slowHeartbeatTimeout = 15 * time.Second
)

// SlowClock makes one peer's Raft timers run 30 times slower than the others'.
func SlowClock(o *harness.Options) {
	name := harness.PeerName(slowClockPeer)
	if o.ArgsByPeer == nil {
		o.ArgsByPeer = map[string][]string{}
	}
	o.ArgsByPeer[name] = append(o.ArgsByPeer[name], "--heartbeat", slowHeartbeatTimeout.String())
}

// MakeFirstPeerLeader makes the first peer the leader, because it has the slow clock.
func (t *Target) MakeFirstPeerLeader(ctx context.Context) error {
	return t.makeLeader(ctx, slowClockPeer)
}

// clockRateNemeses run at different speeds during the whole run. These nemeses are not for soaks, where other
// nemeses need an election within seconds, whichever peer has to start it.
func clockRateNemeses() []Nemesis {
	return []Nemesis{
		{
			Name: "slow-clock-leader",
			About: "a leader whose clock runs slow is cut off, with the learners, and leads on in its own eyes " +
				"while another leads",
			Prepare: SlowClock,
			Inject: func(ctx context.Context, t *Target) (Fault, error) {
				if err := t.MakeFirstPeerLeader(ctx); err != nil {
					return Fault{}, err
				}
				rest := t.voters(slowClockPeer)
				old := t.peers(rest...)
				t.Links.Partition(old, rest)
				return Fault{
					Description: fmt.Sprintf("%v from %v", peerNames(old), peerNames(rest)),
					Silenced:    old,
					Running:     rest,
					Undo:        t.heal,
				}, nil
			},
		},
		{
			Name: "slow-clock-answers",
			About: "what voters answer a leader whose clock runs slow stays on its way until another has led for " +
				"a while",
			Prepare: SlowClock,
			Inject: func(ctx context.Context, t *Target) (Fault, error) {
				if err := t.MakeFirstPeerLeader(ctx); err != nil {
					return Fault{}, err
				}
				rest := t.voters(slowClockPeer)
				for _, i := range rest {
					t.Links.Cut(i, slowClockPeer)
				}
				select { // long enough for answers to rounds of reads and to heartbeats
				case <-ctx.Done():
					return Fault{Undo: t.heal}, ctx.Err()
				case <-time.After(300 * time.Millisecond):
				}
				t.Links.Partition([]int{slowClockPeer}, t.peers(slowClockPeer)) // the others elect another leader
				return Fault{
					Description: "answers to " + harness.PeerName(slowClockPeer),
					Silenced:    []int{slowClockPeer},
					Running:     rest,
				}.withLinkCheck(t, linkPairs(rest, []int{slowClockPeer}), checkTrafficStopped), nil
			},
		},
	}
}
