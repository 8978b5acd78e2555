package nemesis

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// killAll kills the processes that run. Another fault may have stopped some of them already.
func killAll(list ...*process.Child) (failed error) {
	for _, p := range list {
		if err := p.Kill(); !errors.Is(err, process.ErrNotRunning) {
			failed = errors.Join(failed, err)
		}
	}
	return failed
}

// startAll makes all processes run, and thaws frozen ones. A process that was told to end may still wait
// for a disk that hung. It must end first.
func startAll(list ...*process.Child) (failed error) {
	runs := func(p *process.Child) bool { _, _, runs := p.PID(); return runs }
	for _, p := range list {
		if p.IsStopping() {
			if err := p.Kill(); err != nil && runs(p) {
				failed = errors.Join(failed, err)
				continue
			}
		}
		if runs(p) {
			failed = errors.Join(failed, p.Thaw())
		} else if err := p.Start(); err != nil && !runs(p) {
			// otherwise the end of another fault has started the process
			failed = errors.Join(failed, err)
		}
	}
	return failed
}

// Revive makes all peers run after a fault that could not be caused. The fault may have killed some
// peers, and others may still be about to end.
func (t *Target) Revive() (failed error) {
	for i := range t.Peers() {
		failed = errors.Join(failed, startAll(t.Peer(i)))
	}
	return failed
}

// processNemeses are faults that kill or freeze peers.
func processNemeses() []Nemesis {
	return []Nemesis{
		{Name: "kill-leader", About: "SIGKILL of the leader", Inject: withLeader(injectKillLeader)},
		{Name: "kill-one", About: "SIGKILL of any peer", Inject: injectKillOne},
		{Name: "kill-majority", About: "SIGKILL of a majority of the voters", Inject: injectKillMajority},
		{Name: "kill-all", About: "SIGKILL of all peers", Inject: injectKillAll},
		{
			Name:        "freeze-leader",
			About:       "SIGSTOP of the leader until another has led for a while",
			MinDuration: 5 * time.Second,
			Inject:      freezeLeaderFor(5 * time.Second),
		},
		{
			Name:        "freeze-shortly",
			About:       "SIGSTOP of the leader for about an election timeout",
			MinDuration: 600 * time.Millisecond,
			Inject:      freezeLeaderFor(600 * time.Millisecond),
		},
		{
			Name:   "freeze-asked",
			About:  "SIGSTOP of a follower with requests in its sockets, which clients are refused elsewhere meanwhile",
			Inject: withLeader(freezeWithPendingRequests),
		},
		{Name: "freeze-follower", About: "SIGSTOP of a follower", Inject: withLeader(injectFreezeFollower)},
	}
}

func injectKillLeader(ctx context.Context, t *Target, leader int) (Fault, error) {
	return killPeers(t, leader)
}

func injectKillOne(_ context.Context, t *Target) (Fault, error) {
	return killPeers(t, t.Random.IntN(t.Peers()))
}

func injectKillMajority(_ context.Context, t *Target) (Fault, error) {
	return killPeers(t, t.voters()[:t.Voters/2+1]...)
}

func injectKillAll(_ context.Context, t *Target) (Fault, error) {
	return killPeers(t, t.peers()...)
}

func injectFreezeFollower(ctx context.Context, t *Target, leader int) (Fault, error) {
	victim := t.voters(leader)[0]
	return Fault{
		Description: "frozen: " + harness.PeerName(victim),
		Silenced:    []int{victim},
		Running:     t.peers(victim),
		Undo:        func(context.Context) error { return startAll(t.Peer(victim)) },
	}, t.Peer(victim).Freeze()
}

// killPeers kills some peers until the fault is undone.
func killPeers(t *Target, victims ...int) (Fault, error) {
	for _, i := range victims {
		if err := killAll(t.Peer(i)); err != nil {
			return Fault{}, err
		}
	}
	running := t.peers(victims...)
	if len(victims) > 1 {
		running = nil // there is no quorum
	}
	return Fault{
			Description: fmt.Sprintf("killed: %v", peerNames(victims)),
			Silenced:    victims,
			Running:     running,
			Undo: func(context.Context) error {
				var failed error
				for _, i := range victims {
					failed = errors.Join(failed, startAll(t.Peer(i)))
				}
				return failed
			},
		},

		nil
}

// freezeLeaderFor returns a fault that freezes the leader.
func freezeLeaderFor(hold time.Duration) func(ctx context.Context, t *Target) (Fault, error) {
	return func(ctx context.Context, t *Target) (Fault, error) {
		leader, err := t.Leader(ctx)
		if err != nil {
			return Fault{}, err
		}
		if err := t.Peer(leader).Freeze(); err != nil {
			return Fault{}, err
		}
		h := Fault{
			Description: "frozen: " + harness.PeerName(leader),
			Silenced:    []int{leader},
			Running:     t.peers(leader),
			Undo:        func(context.Context) error { return startAll(t.Peer(leader)) },
		}
		if hold < time.Second {
			h.Silenced, h.Running = nil, nil
		}
		return h, nil
	}
}
