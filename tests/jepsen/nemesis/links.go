package nemesis

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// linkNemeses are slow, lossy or narrow, or permanently cut in one direction. Peers also change their
// addresses.
func linkNemeses() []Nemesis {
	return []Nemesis{
		{
			Name:        "links-slow",
			About:       "everything between peers takes 75 ms more, or 50 less or more than that",
			Exclusive:   true,
			MinDuration: 6 * time.Second,
			Inject:      injectLinksSlow,
		},
		{
			Name:        "links-lossy",
			About:       "half of the packets from and to a voter are lost",
			MinDuration: 6 * time.Second,
			Inject:      injectLinksLossy,
		},
		{
			Name:        "links-narrow",
			About:       "a follower that lacks what the others have compacted gets 1 Mbit/s",
			MinDuration: 8 * time.Second,
			Prepare:     func(o *harness.Options) { o.Args = append(o.Args, "--snapshot-bytes", "65536") },
			Inject: withLeader(func(ctx context.Context, t *Target, leader int) (Fault, error) {
				victim := t.voters(leader)[0]
				to := linkPairs(t.peers(victim), []int{victim})
				if err := killAll(t.Peer(victim)); err != nil {
					return Fault{}, err
				}
				select { // long enough for several compactions
				case <-ctx.Done():
				case <-time.After(4 * time.Second):
				}
				for _, p := range to {
					t.Links.LimitBandwidth(p[0], p[1], 1_000_000/8)
				}
				harm := Fault{Description: "narrow: " + harness.PeerName(victim), Running: t.peers(victim)}
				return harm.withLinkCheck(t, linkPairs([]int{leader}, []int{victim}), func(n harness.Traffic) error {
					if n.Slowed == 0 {
						return errors.New("nothing had to wait")
					}
					return nil
				}), startAll(t.Peer(victim))
			}),
		},
		{
			Name:        "mute-forever",
			About:       "a follower hears, and cannot send, all the time; the others keep their pace",
			MinDuration: majorityPaceWindow,
			Inject:      cutFollowerOneWay(func(t *Target, victim, other int) { t.Links.Cut(victim, other) }),
		},
		{
			Name:        "deaf-forever",
			About:       "a follower sends, and hears nobody, all the time; the others keep their pace",
			MinDuration: majorityPaceWindow,
			Inject:      cutFollowerOneWay(func(t *Target, victim, other int) { t.Links.Cut(other, victim) }),
		},
		{
			Name:        "readdress",
			About:       "all peers stop, and come back at other addresses",
			MinDuration: time.Second,
			Inject:      injectReaddress,
		},
		{
			Name:   "transfer-kill",
			About:  "leadership goes to a voter that is killed on the way",
			Inject: withLeader(injectTransferKill),
		},
	}
}

func injectLinksSlow(_ context.Context, t *Target) (Fault, error) {
	all := linkPairs(t.peers(), t.peers())
	for _, p := range all {
		t.Links.Delay(p[0], p[1], 75*time.Millisecond, 50*time.Millisecond)
	}
	return Fault{Description: "all links are slow", Running: t.peers()}.withLinkCheck(t,
		all, func(n harness.Traffic) error {
			if n.Slowed == 0 || n.Waited/time.Duration(n.Slowed) < 25*time.Millisecond {
				return fmt.Errorf("%d packets waited %s together", n.Slowed, n.Waited)
			}
			return nil
		}), nil
}

func injectLinksLossy(_ context.Context, t *Target) (Fault, error) {
	victim := t.voters()[0]
	both := slices.Concat(linkPairs([]int{victim}, t.peers()), linkPairs(t.peers(), []int{victim}))
	for _, p := range both {
		t.Links.DropPackets(p[0], p[1], 50)
	}
	return Fault{
		Description: "half is lost: " + harness.PeerName(victim),
	}.withLinkCheck(t, both, func(n harness.Traffic) error {
		if n.Lost == 0 {
			return errors.New("nothing was lost")
		}
		return nil
	}), nil
}

func injectReaddress(_ context.Context, t *Target) (Fault, error) {
	for _, i := range t.peers() {
		if err := killAll(t.Peer(i)); err != nil {
			return Fault{}, err
		}
	}
	if err := t.Readdress(); err != nil {
		return Fault{}, err
	}
	for _, i := range t.peers() {
		if err := startAll(t.Peer(i)); err != nil {
			return Fault{}, err
		}
	}
	return Fault{Description: "all peers at other addresses", Check: func(ctx context.Context) error {
		limit, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		if _, err := t.Leader(limit); err != nil {
			return fmt.Errorf("within a minute nobody leads: %w", err)
		}
		return nil
	}}, nil
}

func injectTransferKill(ctx context.Context, t *Target, leader int) (Fault, error) {
	target := t.voters(leader)[0]
	over := make(chan struct{})
	limit, cancel := context.WithTimeout(ctx, 10*time.Second)
	go func() {
		defer close(over)
		defer cancel()
		// It may have finished already, or fail.
		_ = t.Operator.TransferLeadership(limit, harness.PeerName(target))
	}()
	select { // time for one or two rounds of messages
	case <-over:
	case <-time.After(time.Duration(t.Random.IntN(20)) * time.Millisecond):
	}
	err := killAll(t.Peer(target))
	return Fault{
		Description: "killed on the way to lead: " + harness.PeerName(target),
		Silenced:    []int{target},
		Running:     t.peers(target),
		Undo: func(context.Context) error {
			<-over
			return startAll(t.Peer(target))
		},
	}, err
}

// linkPairs returns all links from the peers in from to the peers in to.
func linkPairs(from, to []int) (list [][2]int) {
	for _, f := range from {
		for _, t := range to {
			if f != t {
				list = append(list, [2]int{f, t})
			}
		}
	}
	return list
}

// withLinkCheck returns the fault with two more parts. Undo also heals all links. VerifyEffect checks the traffic
// over the given links, added up from now until Undo.
func (h Fault) withLinkCheck(t *Target, links [][2]int, shows func(harness.Traffic) error) Fault {
	sum := func() (n harness.Traffic, failed error) {
		for _, p := range links {
			one, err := t.Links.Traffic(p[0], p[1])
			failed = errors.Join(failed, err)
			n.Stopped, n.Slowed, n.Lost = n.Stopped+one.Stopped, n.Slowed+one.Slowed, n.Lost+one.Lost
			n.Bytes, n.Waited = n.Bytes+one.Bytes, n.Waited+one.Waited
		}
		return n, failed
	}
	before, failed := sum()
	var since harness.Traffic
	rest := h
	h.Undo = func(ctx context.Context) error {
		now, err := sum()
		since.Stopped, since.Slowed, since.Lost = now.Stopped-before.Stopped, now.Slowed-before.Slowed,
			now.Lost-before.Lost
		since.Bytes, since.Waited = now.Bytes-before.Bytes, now.Waited-before.Waited
		return errors.Join(failed, err, rest.undo(ctx), t.heal(ctx))
	}
	h.VerifyEffect = func(context.Context) error { return shows(since) }
	return h
}

// majorityPaceWindow is how long the pace of the healthy peers is measured during the fault. baselinePaceWindow is
// how long it is measured before the fault, and after it.
const (
	majorityPaceWindow = 10 * time.Second
	baselinePaceWindow = 5 * time.Second
	maxTermsDuringCut  = 5 // number of terms that may pass meanwhile
)

// cutFollowerOneWay cuts one direction of every link of a follower. The other peers must answer at least nine
// tenths of their usual number of operations. The usual number is the lower one of those before and
// after the fault, because the machine may be busy. There must be no series of elections. Only the
// answers of the other peers count.
func cutFollowerOneWay(cut func(t *Target, victim, other int)) func(context.Context, *Target) (Fault, error) {
	return withLeader(func(ctx context.Context, t *Target, leader int) (Fault, error) {
		victim := t.voters(leader)[0]
		rest := t.peers(victim)
		pace := func(since time.Duration) float64 {
			n, done := t.Recorder.SuccessesByPeer(since), 0
			for _, i := range rest {
				done += n[i]
			}
			return float64(done) / (t.Recorder.Now() - since).Seconds()
		}
		term := func(ctx context.Context) (highest uint64, err error) {
			limit, cancel := context.WithTimeout(ctx, 10*time.Second)
			defer cancel()
			status, err := t.Operator.Status(limit)
			for _, p := range status.Peers {
				highest = max(highest, p.Term)
			}
			return highest, err
		}
		usual := func(ctx context.Context) (float64, error) {
			begin := t.Recorder.Now()
			if !wait.Sleep(ctx, baselinePaceWindow) {
				return 0, ctx.Err()
			}
			return pace(begin), nil
		}
		before, err := usual(ctx)
		if err != nil {
			return Fault{}, err
		}
		was, err := term(ctx)
		if err != nil {
			return Fault{}, err
		}
		for _, i := range rest {
			cut(t, victim, i)
		}
		since := t.Recorder.Now()
		what := "one way, permanently: " + harness.PeerName(victim)
		var during float64 // 0 when another fault was caused on top of this one
		return Fault{
			Description: what,
			Silenced:    []int{victim},
			Running:     rest,
			Check: func(ctx context.Context) error {
				during = pace(since)
				is, err := term(ctx)
				if err == nil && is > was+maxTermsDuringCut {
					err = fmt.Errorf("%s: terms went from %d to %d", what, was, is)
				}
				return err
			},
			CheckAfter: func(ctx context.Context) error {
				if during == 0 {
					return nil
				}
				after, err := usual(ctx)
				if err == nil && during < 0.9*min(before, after) {
					err = fmt.Errorf("%s: the others answered %.0f operations a second, %.0f before and %.0f after",
						what, during, before, after)
				}
				return err
			},
		}.withLinkCheck(t, slices.Concat(linkPairs([]int{victim}, rest), linkPairs(rest, []int{victim})),
			checkTrafficStopped), nil
	})
}
