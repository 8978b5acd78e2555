package nemesis

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// failpointCase is a step of the programs, with the process that must reach it and the action that leads
// there.
type failpointCase struct {
	step       failpoint.Name
	victimRole role
	trigger    trigger
}

type role int

const (
	roleLeader   role = iota // the leader
	roleFollower             // a voter that does not lead
	roleKeeper               // a Keeper
)

// trigger is an action of an operator, which is repeated until it has succeeded.
type trigger struct {
	name  string
	do    func(ctx context.Context, t *Target, ask *client.Client, id string, victim *process.Child) error
	after func(ctx context.Context, t *Target) error // called when the victim is back, unless nil
}

// The triggers. With traffic, the operations of the clients are enough to reach the step.
var (
	trafficTrigger = trigger{name: "traffic"}
	rekeyTrigger   = trigger{
		name: "a rekey",
		do: func(ctx context.Context, _ *Target, ask *client.Client, id string, _ *process.Child) error {
			return ask.Rekey(ctx, types.RekeyRequest{ID: id, Force: true})
		},
	}
	rotationTrigger = trigger{
		name: "a rotation",
		do: func(ctx context.Context, _ *Target, ask *client.Client, _ string, _ *process.Child) error {
			return ask.RotateKeys(ctx)
		},
	}
	sealTrigger = trigger{
		name: "a seal",
		do: func(ctx context.Context, t *Target, ask *client.Client, _ string, _ *process.Child) error {
			return errors.Join(t.attempt(ctx, "seal", func(ctx context.Context) error { return ask.Seal(ctx, "") }),
				t.attempt(ctx, "unseal", func(ctx context.Context) error { return ask.Unseal(ctx, "") }))
		},
		after: func(ctx context.Context, t *Target) error {
			return t.record(ctx, "unseal", func(ctx context.Context) error { return t.Operator.Unseal(ctx, "") })
		},
	}
	transferTrigger = trigger{
		name: "a transfer",
		do: func(ctx context.Context, t *Target, _ *client.Client, _ string, victim *process.Child) error {
			return t.Operator.TransferLeadership(ctx, victim.Name)
		},
	}
	restartTrigger = trigger{
		name: "its restart",
		do: func(ctx context.Context, t *Target, _ *client.Client, _ string, victim *process.Child) error {
			if err := errors.Join(killAll(victim), startAll(victim)); err != nil {
				return err
			}
			return harness.Poll(ctx, func() error { // the restart takes a while
				if !t.ReachedFailpoint(victim) {
					return errFailpointNotReached
				}
				return nil
			})
		},
	}
	emptyKeeperTrigger = trigger{
		name: "an empty Keeper",
		do: func(_ context.Context, t *Target, _ *client.Client, _ string, _ *process.Child) error {
			return errors.Join(killAll(t.Keeper(0)), startAll(t.Keeper(0)))
		},
	}
)

// crashFailpoints are the steps that no end-to-end test covers, and the steps that matter under load.
var crashFailpoints = []failpointCase{
	{failpoint.BeforeRaftLogWrite, roleLeader, trafficTrigger},
	{failpoint.AfterRaftLogWrite, roleLeader, trafficTrigger},
	{failpoint.BeforeRaftLogWrite, roleFollower, trafficTrigger},
	{failpoint.AfterRaftLogWrite, roleFollower, trafficTrigger},
	{failpoint.BeforeRaftApply, roleLeader, trafficTrigger},
	{failpoint.AfterRaftApply, roleLeader, trafficTrigger},
	{failpoint.BeforeRaftApply, roleFollower, trafficTrigger},
	{failpoint.AfterRaftApply, roleFollower, trafficTrigger},
	{failpoint.BeforeRaftSnapshotWrite, roleLeader, trafficTrigger},
	{failpoint.AfterRaftSnapshotWrite, roleLeader, trafficTrigger},
	{failpoint.BeforeRaftSnapshotWrite, roleFollower, trafficTrigger},
	{failpoint.AfterRaftSnapshotWrite, roleFollower, trafficTrigger},
	{failpoint.BeforeRaftSnapshotRestore, roleFollower, restartTrigger},
	{failpoint.AfterRaftSnapshotRestore, roleFollower, restartTrigger},
	{failpoint.BeforeRaftVoteWrite, roleFollower, transferTrigger},
	{failpoint.AfterRaftVoteWrite, roleFollower, transferTrigger},
	{failpoint.AfterReadIndexConfirmed, roleLeader, trafficTrigger},
	{failpoint.AfterReadIndexApplied, roleFollower, trafficTrigger},
	{failpoint.BeforeArchiveUpload, roleLeader, trafficTrigger},
	{failpoint.AfterArchiveUpload, roleLeader, trafficTrigger},
	{failpoint.BeforeShareSetBegin, roleLeader, rekeyTrigger},
	{failpoint.AfterShareSetBegin, roleLeader, rekeyTrigger},
	{failpoint.AfterOneSharePlaced, roleLeader, rekeyTrigger},
	{failpoint.AfterAllSharesPlaced, roleLeader, rekeyTrigger},
	{failpoint.BeforeShareSetCommit, roleLeader, rekeyTrigger},
	{failpoint.AfterShareSetCommit, roleLeader, rekeyTrigger},
	{failpoint.AfterSharesActivated, roleLeader, rekeyTrigger},
	{failpoint.BeforeKeeperStoresShare, roleKeeper, rekeyTrigger},
	{failpoint.AfterKeeperStoresShare, roleKeeper, rekeyTrigger},
	{failpoint.BeforeKeeperDropsOldShare, roleKeeper, rekeyTrigger},
	{failpoint.AfterKeeperDropsOldShare, roleKeeper, rekeyTrigger},
	{failpoint.BeforeKeyringReplace, roleLeader, rotationTrigger},
	{failpoint.AfterKeyringReplace, roleLeader, rotationTrigger},
	{failpoint.BeforeReencryptCommit, roleLeader, rotationTrigger},
	{failpoint.AfterReencryptCommit, roleLeader, rotationTrigger},
	{failpoint.BeforeKeeperRefill, roleLeader, emptyKeeperTrigger},
	{failpoint.AfterKeeperRefill, roleLeader, emptyKeeperTrigger},
	{failpoint.BeforeSealCommit, roleLeader, sealTrigger},
	{failpoint.AfterSealCommit, roleLeader, sealTrigger},
	{failpoint.BeforeUnsealCommit, roleLeader, sealTrigger},
	{failpoint.AfterUnsealCommit, roleLeader, sealTrigger},
}

// readFreezeFailpoints are steps of a read. A peer that freezes there must not answer with outdated data
// afterwards.
var readFreezeFailpoints = []failpointCase{
	{failpoint.AfterReadIndexConfirmed, roleLeader, trafficTrigger},
	{failpoint.AfterReadIndexApplied, roleLeader, trafficTrigger},
	{failpoint.AfterReadIndexApplied, roleFollower, trafficTrigger},
	{failpoint.AfterRaftApply, roleLeader, trafficTrigger},
	{failpoint.AfterRaftLogWrite, roleLeader, trafficTrigger},
}

var errFailpointNotReached = errors.New("the step was not reached")

func failpointNemeses() []Nemesis {
	mortal := func(o *harness.Options) {
		o.Failpoints = true
		// With this limit, there is a snapshot about every second.
		o.Args = append(o.Args, "--snapshot-bytes", "65536", "--archive", "file://"+filepath.Join(o.Dir, "archive"))
	}
	return []Nemesis{
		{
			Name:        "failpoints",
			About:       "a process kills itself at a step, each step once",
			Faults:      len(crashFailpoints),
			MinDuration: time.Second,
			Prepare:     mortal,
			Inject: func(ctx context.Context, t *Target) (Fault, error) {
				return t.armNextFailpoint(ctx, crashFailpoints, t.ArmFailpoint)
			},
		},
		{
			Name: "freeze-awkward",
			About: "a process freezes between a read's round and its answer, and the like, and goes on when " +
				"another one leads",
			Faults:      2 * len(readFreezeFailpoints),
			MinDuration: 1300 * time.Millisecond,
			Prepare:     mortal,
			Inject: func(ctx context.Context, t *Target) (Fault, error) {
				return t.armNextFailpoint(ctx, readFreezeFailpoints, t.ArmFreeze)
			},
		},
	}
}

// armNextFailpoint lets a process reach the next place in the list, and arms the failpoint there.
func (t *Target) armNextFailpoint(
	ctx context.Context, list []failpointCase, arm func(*process.Child, failpoint.Name) error,
) (Fault, error) {
	p := list[t.nextCase%len(list)]
	leader, err := t.Leader(ctx)
	if err != nil {
		return Fault{}, err
	}
	peer := leader
	if p.victimRole == roleFollower {
		peer = t.voters(leader)[0]
	}
	victim := t.Peer(peer)
	if p.victimRole == roleKeeper {
		victim = t.Keeper(t.Random.IntN(t.Keepers()))
	}
	if err := arm(victim, p.step); err != nil {
		return Fault{}, err
	}
	run, end := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Minute)
	var wg sync.WaitGroup
	over := make(chan struct{})
	var failed error
	closing := func() {}
	if p.trigger.do != nil {
		ask := t.Operator
		if p.victimRole == roleLeader { // the peer that gets the request carries it out
			one, done, err := t.Client(run, harness.SuperuserPath, peer)
			if err != nil {
				end()
				return Fault{}, err
			}
			ask, closing = one, done
		}
		wg.Go(func() { failed = p.trigger.run(run, t, ask, victim, over) })
	}
	harm := Fault{
		Description: fmt.Sprintf("%s at %s, by %s", victim.Name, p.step, p.trigger.name),
		Undo: func(ctx context.Context) error {
			defer end()
			err := errors.Join(t.ArmFailpoint(victim, ""), startAll(victim))
			close(over)
			wg.Wait()
			closing()
			if p.trigger.after != nil {
				err = errors.Join(err, p.trigger.after(ctx, t))
			}
			return errors.Join(err, failed)
		},
	}
	limit, cancel := context.WithTimeout(ctx, 25*time.Second)
	defer cancel()
	err = harness.Poll(limit, func() error {
		if !t.ReachedFailpoint(victim) {
			return fmt.Errorf("%s did not get to %s by %s", victim.Name, p.step, p.trigger.name)
		}
		return nil
	})
	if err == nil {
		t.nextCase++ // otherwise the next attempt is at the same place
	}
	return harm, err
}

// run repeats the trigger until it was hit by the failpoint and has succeeded. Until the fault is
// over, it asks the given client, and afterwards any peer. When the trigger succeeds before it is
// hit, run begins a new one.
func (e trigger) run(
	ctx context.Context, t *Target, ask *client.Client, victim *process.Child, over <-chan struct{},
) error {
	id := newID(t)
	for {
		limit, cancel := context.WithTimeout(ctx, 10*time.Second)
		err := e.do(limit, t, ask, id, victim)
		cancel()
		select {
		case <-over:
			if err == nil {
				return nil
			}
			ask = t.Operator
		default:
			if err == nil {
				id = newID(t)
			}
		}
		if !wait.Sleep(ctx, 500*time.Millisecond) { // Keepers refuse requests that come too fast
			return fmt.Errorf("%s: %w (%w)", e.name, err, context.Cause(ctx))
		}
	}
}
