package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

func replacePeerCommand() *cli.Command {
	return &cli.Command{
		Name:      "replace",
		Usage:     "replace a running or failed peer with a new one",
		ArgsUsage: "OLD NEW ADDRESS",
		Flags: []cli.Flag{
			yesFlag(), &cli.BoolFlag{
				Name:  "learner",
				Usage: "keep the new peer a learner, even if the old one is a voter",
			},
			&cli.BoolFlag{Name: "voter", Usage: "make the new peer a voter, even if the old one is a learner"},
		},
		Description: "" +
			`NEW joins as a learner. Once it has caught up, it becomes a voter if OLD is one, and OLD is removed.
An unreachable OLD is demoted first, so that it does not count toward the quorum. ADDRESS is the
host:port at which other peers reach NEW. Start NEW with --join, before or after this command.
The command waits until NEW has caught up (--timeout, 10m by default). If it is interrupted, run it
again with the same arguments; if OLD was already demoted, add --voter.`,
		Action: withConnection(connectWithTimeout, replacePeer),
	}
}

// peerReplacementTimeout is the default time limit for a replacement, including the time to catch up.
const peerReplacementTimeout = 10 * time.Minute

// replacePeer repeatedly reads the members and takes the next step. It needs no other state,
// because the members show the steps that are done, by this run or an earlier one.
func replacePeer(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 3, 3); err != nil {
		return err
	}
	r := peerReplacement{
		oldID:              c.Args().Get(0),
		newID:              c.Args().Get(1),
		newAddress:         c.Args().Get(2),
		wantVoter:          c.Bool("voter"),
		isWantVoterDecided: c.Bool("voter") || c.Bool("learner"),
	}
	if c.Bool("voter") && c.Bool("learner") {
		return usageErrorf("--voter cannot be combined with --learner")
	}
	if err := checkPeerAddress(r.newAddress); err != nil {
		return err
	}
	if r.oldID == r.newID {
		return usageErrorf(
			"%s cannot replace itself: to bring it back without its data, remove it, then join and promote it", r.oldID)
	}
	if err := confirmIrreversible(c,
		fmt.Sprintf("Add %s as the replacement of %s, and remove %s?", r.newID, r.oldID, r.oldID)); err != nil {
		return err
	}
	if !c.IsSet("timeout") {
		if err := c.Set("timeout", peerReplacementTimeout.String()); err != nil {
			return err
		}
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	if err := r.run(ctx, c, cl); err != nil {
		return err
	}
	return printResult(c, map[string]any{
		"removed": r.oldID,
		"member":  r.newID,
		"voter":   r.wantVoter,
		"done":    true,
	}, func(io.Writer) {
		fmt.Fprintf(c.App.ErrWriter, "%s has replaced %s; stop %s if it is running, and keep its audit log\n",
			r.newID, r.oldID, r.oldID)
	})
}

// run takes one step after the other, until the replacement is complete.
func (r *peerReplacement) run(ctx context.Context, c *cli.Context, cl *client.Client) error {
	said := ""
	var late error // error to report when the time is up
	for {
		heard := startSlowResponseWarning(c)
		step, err := r.nextStep(ctx, cl)
		heard()
		if err != nil && ctx.Err() != nil && late != nil {
			return late
		}
		if err != nil {
			return withRoleHint(err, "superuser")
		}
		if step.do == nil {
			return nil
		}
		if step.message != said {
			said = step.message
			fmt.Fprintln(c.App.ErrWriter, said)
		}
		attempt, cancel := context.WithTimeout(ctx, 15*time.Second)
		heard = startSlowResponseWarning(c)
		err = step.do(attempt)
		heard()
		cancel()
		if err == nil {
			late = nil
			continue
		}
		again := "run the same command again"
		if r.oldDemoted {
			again += fmt.Sprintf(", with --voter: %s is no longer a voter", r.oldID)
		}
		if late = r.timeoutError(c.Duration("timeout"), err, again); ctx.Err() != nil {
			return late
		}
		if !isTransientError(err) {
			return withRoleHint(hintedError{
				err, "the completed steps are kept; after fixing the cause, " + again,
			}, "superuser")
		}
		if !wait.Sleep(ctx, 300*time.Millisecond) {
			return late
		}
	}
}

// peerReplacement describes the goal of a replacement.
type peerReplacement struct {
	oldID, newID, newAddress string
	wantVoter                bool // the new peer gets a vote; valid once known is set
	isWantVoterDecided       bool // vote is decided; until then, the new peer inherits the vote of the old one
	oldDemoted               bool // this run has taken the old peer's vote
}

// timeoutError returns the error for a replacement that ran out of time because of err.
func (r peerReplacement) timeoutError(timeout time.Duration, err error, retryHint string) error {
	if errors.Is(err, errNewPeerUnreachable) && !r.oldDemoted {
		return hintedError{
			secret.Errorf(secret.CodeUnavailable, "%s did not come up at %s in %s; it is a learner, %s is unchanged",
				r.newID, r.newAddress, timeout, r.oldID),
			fmt.Sprintf("start %s with --join, then %s", r.newID, retryHint),
		}
	}
	return hintedError{err, "the completed steps are kept; see 'spikectl status', then " + retryHint}
}

type peerReplacementStep struct {
	message string
	do      func(context.Context) error // nil: the replacement is complete
}

// nextStep returns the next step for the current members.
//
// A learner counts in no majority, so nothing is at risk until it is promoted. If the old peer
// answers, the cluster briefly has one voter more, and all of them answer.
//
// If the old peer does not answer, it loses its vote first. Otherwise the number of voters
// would be even, with one of them down. The loss of the new peer alone could then cost the
// majority.
func (r *peerReplacement) nextStep(ctx context.Context, cl *client.Client) (peerReplacementStep, error) {
	status, err := cl.Status(ctx)
	if err != nil {
		return peerReplacementStep{}, err
	}
	var old, id *types.PeerStatus
	for i, p := range status.Peers {
		switch p.ID {
		case r.oldID:
			old = &status.Peers[i]
		case r.newID:
			id = &status.Peers[i]
		}
	}
	if !r.isWantVoterDecided && old != nil {
		r.wantVoter, r.isWantVoterDecided = old.Voter || id != nil && id.Voter, true
	} else if !r.isWantVoterDecided && id != nil { // the old peer is removed last, so it is already gone
		r.wantVoter, r.isWantVoterDecided = id.Voter, true
	}
	switch {
	case old == nil && id != nil && (id.Voter || !r.wantVoter):
		return peerReplacementStep{}, nil
	case old == nil:
		return peerReplacementStep{}, secret.Errorf(secret.CodeNotFound, "the cluster has no member %s", r.oldID)
	case id != nil && id.Address != r.newAddress:
		return peerReplacementStep{}, secret.Errorf(secret.CodeConflict, "the peer %s is a member at %s, not at %s",
			r.newID, id.Address, r.newAddress)
	case id != nil && id.Voter && !r.wantVoter:
		return peerReplacementStep{}, secret.Errorf(secret.CodeConflict, "%s is a voter already in the Raft cluster",
			r.newID)
	case id == nil:
		return peerReplacementStep{r.newID + " joins as a learner", func(ctx context.Context) error {
			return cl.AddMember(ctx, r.newID, r.newAddress)
		}}, nil
	case !id.Reachable:
		return peerReplacementStep{
			"waiting for " + r.newID + " to come up; start it with --join if it does not run",
			func(context.Context) error { return errNewPeerUnreachable },
		}, nil
	case id.AppliedIndex+maxNewPeerLagCommands < r.highestCommitIndex(status):
		return peerReplacementStep{fmt.Sprintf("waiting for %s to catch up", r.newID), func(context.Context) error {
			return errNewPeerLagging
		}}, nil
	case !id.Voter && r.wantVoter && old.Voter && !old.Reachable:
		return peerReplacementStep{
			r.oldID + " is not responding: demoting it to a learner", func(ctx context.Context) error {
				r.oldDemoted = true
				return cl.DemoteMember(ctx, r.oldID)
			},
		}, nil
	case !id.Voter && r.wantVoter:
		return peerReplacementStep{r.newID + " becomes a voter once it has caught up", func(ctx context.Context) error {
			return cl.PromoteMember(ctx, r.newID)
		}}, nil
	}
	return peerReplacementStep{r.oldID + " is removed", func(ctx context.Context) error {
		return r.removeOld(ctx, cl)
	}}, nil
}

// maxNewPeerLagCommands is the largest lag of the new peer, in commands, at which its promotion or the
// removal of the old peer is tried. The leader checks again.
const maxNewPeerLagCommands = 64

func (r peerReplacement) highestCommitIndex(status types.Status) (index uint64) {
	for _, p := range status.Peers {
		if p.Reachable && p.ID != r.newID {
			index = max(index, p.CommitIndex)
		}
	}
	return index
}

func (r peerReplacement) removeOld(ctx context.Context, cl *client.Client) error {
	err := cl.RemoveMember(ctx, r.oldID)
	if secret.CodeOf(err) == secret.CodeNotFound { // already removed
		return nil
	}
	return err
}

var (
	errNewPeerUnreachable = secret.Errorf(secret.CodeUnavailable, "the new peer is not reachable")
	errNewPeerLagging     = secret.Errorf(secret.CodeUnavailable,
		"the new peer has not caught up with the leader's Raft log")
)
