package nemesis

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/tests/harness"
	"github.com/spike-ha/spike-ha/tests/harness/faultfs"
)

// diskNemeses are faults of disks. The supervisor restarts a peer that ends because of such a fault.
func diskNemeses() []Nemesis {
	list := []Nemesis{
		{Name: "disk-full-leader", About: "no room on the leader's disk", Inject: withLeader(injectDiskFullLeader)},
		{Name: "disk-full-follower", About: "no room on a follower's disk", Inject: withLeader(injectDiskFullFollower)},
		{Name: "disk-full-all", About: "no room on any disk", Inject: injectDiskFullAll},
		{Name: "disk-readonly", About: "a voter's disk turns read-only", Inject: injectDiskReadonly},
		{
			Name:        "disk-stall-leader",
			About:       "the leader's disk hangs for less than what makes a peer give up",
			MinDuration: 8 * time.Second,
			Inject:      withLeader(injectDiskStallLeader),
		},
		{
			Name:        "disk-hang-leader",
			About:       "the leader's disk hangs for longer than that",
			MinDuration: 20 * time.Second,
			Inject:      withLeader(injectDiskHangLeader),
		},
		{
			Name:        "disk-stall-follower",
			About:       "a follower's disk hangs for half a minute; it catches up without a restart of the leader",
			MinDuration: 30 * time.Second,
			Inject:      withLeader(injectDiskStallFollower),
		},
		{
			Name:   "disk-slow-follower",
			About:  "each fsync of a follower takes longer by up to 150 ms, and each write by up to 15",
			Inject: withLeader(injectDiskSlowFollower),
		},
		{
			Name:   "disk-slow-leader",
			About:  "each fsync of the leader takes longer by up to 40 ms, and each write by up to 4",
			Inject: withLeader(injectDiskSlowLeader),
		},
		{
			Name: "fsync-fails",
			About: "each fsync of the leader fails; then the power does, since nothing else shows what was " +
				"durable",
			MinDuration: 8 * time.Second,
			Inject:      withLeader(injectFsyncFails),
		},
		{
			Name: "fsync-failed",
			About: "each fsync of the leader fails, and it is started again and goes on from what the kernel's " +
				"cache says; then the power fails",
			MinDuration: 8 * time.Second,
			Inject:      withLeader(injectFsyncFailed),
		},
		{
			Name:   "power-loss-one",
			About:  "a voter loses its power, and some or all of what was not durable",
			Inject: injectPowerLossOne,
		},
		{
			Name:   "power-loss-all",
			About:  "all peers lose their power at once, and all that was not durable",
			Inject: injectPowerLossAll,
		},
		{
			Name:   "power-loss-torn",
			About:  "all peers lose their power at once; of what was not durable some pages are on the disks",
			Inject: injectPowerLossTorn,
		},
		{
			Name:   "audit-full",
			About:  "no room for the audit log of a voter, which then answers nothing",
			Inject: injectAuditFull,
		},
		{
			Name:   "audit-slow",
			About:  "each fsync of a voter's audit log takes longer by up to 150 ms, and each write by up to 15",
			Inject: injectAuditSlow,
		},
	}
	for i := range list {
		list[i].NeedsRoot, list[i].Exclusive = true, true
		list[i].Prepare = func(o *harness.Options) { o.FaultyDisks, o.Supervise = true, true }
	}
	return list
}

func injectDiskFullLeader(_ context.Context, t *Target, leader int) (Fault, error) {
	return t.injectSilencingDiskFault(faultfs.Fault{Full: true}, leader), nil
}

func injectDiskFullFollower(_ context.Context, t *Target, leader int) (Fault, error) {
	return t.injectSilencingDiskFault(faultfs.Fault{Full: true}, t.voters(leader)[0]), nil
}

func injectDiskFullAll(_ context.Context, t *Target) (Fault, error) {
	return t.injectSilencingDiskFault(faultfs.Fault{Full: true}, t.peers()...), nil
}

func injectDiskReadonly(_ context.Context, t *Target) (Fault, error) {
	return t.injectSilencingDiskFault(faultfs.Fault{ReadOnly: true}, t.voters()[0]), nil
}

func injectDiskStallLeader(_ context.Context, t *Target, leader int) (Fault, error) {
	return t.injectLeaderDiskFault(faultfs.Fault{Stall: true}, leader), nil
}

func injectDiskHangLeader(_ context.Context, t *Target, leader int) (Fault, error) {
	return t.injectLeaderDiskFault(faultfs.Fault{Stall: true}, leader), nil
}

func injectDiskStallFollower(_ context.Context, t *Target, leader int) (Fault, error) {
	pid, _, _ := t.Peer(leader).PID()
	harm := t.injectSilencingDiskFault(faultfs.Fault{Stall: true}, t.voters(leader)[0])
	harm.Check = func(context.Context) error {
		if now, _, _ := t.Peer(leader).PID(); now != pid {
			return fmt.Errorf("the leader, %s, has ended", harness.PeerName(leader))
		}
		return nil
	}
	return harm, nil
}

func injectDiskSlowFollower(_ context.Context, t *Target, leader int) (Fault, error) {
	victim := t.voters(leader)[0]
	harm := t.injectDiskFault(faultfs.Fault{Slow: t.randomDelay(150)}, victim)
	harm.Running = t.peers(victim) // the victim may lag by more than clients wait
	return harm, nil
}

func injectDiskSlowLeader(_ context.Context, t *Target, leader int) (Fault, error) {
	return t.injectDiskFault(faultfs.Fault{Slow: t.randomDelay(40)}, leader), nil
}

func injectFsyncFails(_ context.Context, t *Target, leader int) (Fault, error) {
	harm := t.injectLeaderDiskFault(faultfs.Fault{FailSync: true}, leader)
	harm.Undo = func(context.Context) error {
		return errors.Join(t.PowerLoss(t.Random, leader), startAll(t.Peer(leader)))
	}
	return harm, nil
}

func injectFsyncFailed(_ context.Context, t *Target, leader int) (Fault, error) {
	harm := t.injectLeaderDiskFault(faultfs.Fault{FailSync: true}, leader)
	undo, deposed := harm.Undo, harm.Check
	harm.Check = func(ctx context.Context) error {
		return errors.Join(deposed(ctx), t.restartWithPageCache(ctx, leader))
	}
	harm.Undo = func(ctx context.Context) error { return errors.Join(undo(ctx), startAll(t.Peer(leader))) }
	return harm, nil
}

func injectPowerLossOne(_ context.Context, t *Target) (Fault, error) {
	some := t.Random
	if t.Random.IntN(2) == 0 {
		some = nil
	}
	return t.cutPower(some, t.voters()[0])
}

func injectPowerLossAll(_ context.Context, t *Target) (Fault, error) {
	return t.cutPower(nil, t.peers()...)
}

func injectPowerLossTorn(_ context.Context, t *Target) (Fault, error) {
	return t.cutPower(t.Random, t.peers()...)
}

func injectAuditFull(_ context.Context, t *Target) (Fault, error) {
	return t.injectSilencingDiskFault(faultfs.Fault{Full: true, Dir: "audit"}, t.voters()[0]), nil
}

func injectAuditSlow(_ context.Context, t *Target) (Fault, error) {
	return t.injectDiskFault(faultfs.Fault{Slow: t.randomDelay(150), Dir: "audit"}, t.voters()[0]), nil
}

// restartWithPageCache restarts a peer after its disk failed, so that it continues with the data in the
// kernel's cache. Then it removes that cache. The peer's log must still have all entries that it
// had at the restart. The peer stays down.
func (t *Target) restartWithPageCache(ctx context.Context, victim int) error {
	ctx, cancel := context.WithTimeout(ctx, 45*time.Second)
	defer cancel()
	p, raft := t.Peer(victim), filepath.Join(t.DataDir(victim), "raft")
	var before cluster.DataDirReport
	if err := p.KillThenCall(func() (err error) {
		t.Disk(victim).SetFault(faultfs.Fault{})
		before, err = inspect(ctx, raft)
		return err
	}); err != nil {
		return err
	}
	since := t.Recorder.Now()
	if err := startAll(p); err != nil {
		return err
	}
	if refuses, err := t.awaitExitOrResponse(ctx, victim, since); err != nil || refuses {
		return errors.Join(err, fmt.Errorf("%s ended: %t", harness.PeerName(victim), refuses))
	}
	if err := t.PowerLoss(nil, victim); err != nil {
		return err
	}
	after, err := inspect(ctx, raft)
	if err == nil && before.IsNewerThan(after) {
		err = fmt.Errorf("%s had entry %d of term %d, and lost it with its power: its log ends at %d of term %d",
			harness.PeerName(victim), before.LastIndex, before.LastTerm, after.LastIndex, after.LastTerm)
	}
	return err
}

// randomDelay returns a random duration between a quarter of most milliseconds and all of them.
func (t *Target) randomDelay(most int) time.Duration {
	return time.Duration(most/4+t.Random.IntN(most*3/4)) * time.Millisecond
}

// injectDiskFault causes a fault in the disks of some peers. All peers must continue.
func (t *Target) injectDiskFault(fault faultfs.Fault, victims ...int) Fault {
	hits := make([]uint64, len(victims))
	for k, i := range victims {
		hits[k] = t.Disk(i).AffectedOps()
		t.Disk(i).SetFault(fault)
	}
	return Fault{
		Description: fmt.Sprintf("%v: %v", fault, peerNames(victims)),
		Running:     t.peers(),
		Undo: func(context.Context) error {
			for _, i := range victims {
				t.Disk(i).SetFault(faultfs.Fault{})
			}
			return nil
		},
		VerifyEffect: func(context.Context) (idle error) {
			for k, i := range victims {
				if t.Disk(i).AffectedOps() == hits[k] {
					idle = errors.Join(idle,
						fmt.Errorf("the disk of %s was not asked for anything that failed", harness.PeerName(i)))
				}
			}
			return idle
		},
	}
}

// injectSilencingDiskFault is like injectDiskFault, but the victims may only deny. When they are a majority, no
// peer has to answer.
func (t *Target) injectSilencingDiskFault(fault faultfs.Fault, victims ...int) Fault {
	harm := t.injectDiskFault(fault, victims...)
	harm.Silenced, harm.Running, harm.MayDeny = victims, nil, true
	if len(victims) == 1 {
		harm.Running = t.peers(victims...)
	}
	return harm
}

// takeoverTimeout is how long it may take until another peer leads after the leader's disk began to hang.
// The leader gives up after two seconds, and an election may take three election timeouts.
const takeoverTimeout = 2*time.Second + 3*time.Second

// injectLeaderDiskFault is like injectSilencingDiskFault, for a leader. Another peer must lead after takeoverTimeout.
func (t *Target) injectLeaderDiskFault(fault faultfs.Fault, leader int) Fault {
	begin := t.Recorder.Now()
	harm := t.injectSilencingDiskFault(fault, leader)
	harm.Running = nil
	harm.Check = func(context.Context) error {
		n := t.Recorder.SuccessesByPeer(begin + takeoverTimeout)
		for _, i := range t.peers(leader) {
			if n[i] == 0 {
				return fmt.Errorf("%s answered nothing from %s on", harness.PeerName(i), begin+takeoverTimeout)
			}
		}
		return nil
	}
	return harm
}

func (t *Target) cutPower(some *rand.Rand, victims ...int) (Fault, error) {
	harm := Fault{
		Description: fmt.Sprintf("power lost: %v", peerNames(victims)),
		Silenced:    victims,
		Undo: func(context.Context) error {
			var failed error
			for _, i := range victims {
				failed = errors.Join(failed, startAll(t.Peer(i)))
			}
			return failed
		},
	}
	if len(victims) == 1 {
		harm.Running = t.peers(victims...)
	}
	return harm, t.PowerLoss(some, victims...)
}
