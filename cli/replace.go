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
	"github.com/spike-ha/spike-ha/secret"
)

func replaceCommand() *cli.Command {
	return &cli.Command{Name: "replace", Usage: "put a new peer in the place of another, dead or alive", ArgsUsage: "OLD NEW ADDRESS",
		Flags: []cli.Flag{yesFlag(), &cli.BoolFlag{Name: "learner", Usage: "give the new one no vote, although the old one has one"},
			&cli.BoolFlag{Name: "voter", Usage: "give the new one a vote, although the old one has none"}},
		Description: "NEW joins as a learner, gets a vote when it has caught up, if OLD has one, then OLD is removed; an OLD\n" +
			"that does not answer loses its vote first, so that NEW never counts beside it. ADDRESS is the host:port of NEW's peer\n" +
			"link; start NEW with --join, before this or after. It takes as long as NEW takes to catch up (--timeout,\n" +
			"10m). Interrupted, it is run again with the same arguments and goes on; after OLD lost its vote, with\n" +
			"--voter.",
		Action: over(connectBounded, replaceMember)}
}

// replacePatience is the default time limit for a replacement, including the time to catch up.
const replacePatience = 10 * time.Minute

// replaceMember repeatedly reads the members and takes the next step. It needs no other state,
// because the members show the steps that are done, by this run or an earlier one.
func replaceMember(c *cli.Context, dial dialer) error {
	if err := arguments(c, 3, 3); err != nil {
		return err
	}
	r := replacement{old: c.Args().Get(0), id: c.Args().Get(1), address: c.Args().Get(2), vote: c.Bool("voter"), known: c.Bool("voter") || c.Bool("learner")}
	if c.Bool("voter") && c.Bool("learner") {
		return usage("--voter and --learner do not go together")
	}
	if err := checkLink(r.address); err != nil {
		return err
	}
	if r.old == r.id {
		return usage("%s cannot take its own place: to bring it back without its data, remove it, then join and promote it", r.old)
	}
	if err := confirm(c, fmt.Sprintf("Put %s in the place of %s, and remove %s?", r.id, r.old, r.old)); err != nil {
		return err
	}
	if !c.IsSet("timeout") {
		if err := c.Set("timeout", replacePatience.String()); err != nil {
			return err
		}
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	said := ""
	var late error // error to report when the time is up
	for {
		heard := noteQuiet(c)
		step, err := r.next(ctx, cl)
		heard()
		if err != nil && ctx.Err() != nil && late != nil {
			return late
		}
		if err != nil {
			return needsRole(err, "superuser")
		}
		if step.do == nil {
			break
		}
		if step.says != said {
			said = step.says
			fmt.Fprintln(c.App.ErrWriter, said)
		}
		attempt, cancel := context.WithTimeout(ctx, 15*time.Second)
		heard = noteQuiet(c)
		err = step.do(attempt)
		heard()
		cancel()
		if err == nil {
			late = nil
			continue
		}
		again := "run the same command again"
		if r.demoted {
			again += fmt.Sprintf(", with --voter: %s has no vote any more", r.old)
		}
		if late = r.late(c.Duration("timeout"), err, again); ctx.Err() != nil {
			return late
		}
		if !passes(err) {
			return needsRole(hinted{err, "what was done so far stays; once the reason is gone, " + again}, "superuser")
		}
		select {
		case <-ctx.Done():
			return late
		case <-time.After(300 * time.Millisecond): // then read the members again
		}
	}
	return show(c, map[string]any{"removed": r.old, "member": r.id, "voter": r.vote, "done": true}, func(io.Writer) {
		fmt.Fprintf(c.App.ErrWriter, "%s has taken the place of %s; stop %s if it runs; its audit log is worth keeping\n", r.id, r.old, r.old)
	})
}

// replacement describes the goal of a replacement.
type replacement struct {
	old, id, address string
	vote             bool // the new peer gets a vote; valid once known is set
	known            bool // vote is decided; until then, the new peer inherits the vote of the old one
	demoted          bool // this run has taken the old peer's vote
}

// late returns the error for a replacement that ran out of time because of err.
func (r replacement) late(timeout time.Duration, err error, again string) error {
	if errors.Is(err, errNotUp) && !r.demoted {
		return hinted{secret.Errorf(secret.CodeUnavailable, "%s did not come up at %s in %s; it is a learner, %s is unchanged", r.id, r.address, timeout, r.old),
			fmt.Sprintf("start %s with --join, then %s", r.id, again)}
	}
	return hinted{err, "what was done so far stays; see 'spikectl status', then " + again}
}

type replaceStep struct {
	says string
	do   func(context.Context) error // nil: the replacement is complete
}

// next returns the next step for the current members.
//
// A learner counts in no majority, so nothing is at risk until it is promoted. If the old peer
// answers, the cluster briefly has one voter more, and all of them answer.
//
// If the old peer does not answer, it loses its vote first. Otherwise the number of voters
// would be even, with one of them down. The loss of the new peer alone could then cost the
// majority.
func (r *replacement) next(ctx context.Context, cl *client.Client) (replaceStep, error) {
	status, err := cl.Status(ctx)
	if err != nil {
		return replaceStep{}, err
	}
	var old, id *types.PeerStatus
	for i, p := range status.Peers {
		switch p.ID {
		case r.old:
			old = &status.Peers[i]
		case r.id:
			id = &status.Peers[i]
		}
	}
	if !r.known && old != nil {
		r.vote, r.known = old.Voter || id != nil && id.Voter, true
	} else if !r.known && id != nil { // the old peer is removed last, so it is already gone
		r.vote, r.known = id.Voter, true
	}
	switch {
	case old == nil && id != nil && (id.Voter || !r.vote):
		return replaceStep{}, nil
	case old == nil:
		return replaceStep{}, secret.Errorf(secret.CodeNotFound, "the cluster has no member %s", r.old)
	case id != nil && id.Address != r.address:
		return replaceStep{}, secret.Errorf(secret.CodeConflict, "%s is a member at %s, not at %s", r.id, id.Address, r.address)
	case id != nil && id.Voter && !r.vote:
		return replaceStep{}, secret.Errorf(secret.CodeConflict, "%s is a voter already", r.id)
	case id == nil:
		return replaceStep{r.id + " joins as a learner", func(ctx context.Context) error { return cl.AddMember(ctx, r.id, r.address) }}, nil
	case !id.Reachable:
		return replaceStep{"waiting for " + r.id + " to come up; start it with --join if it does not run", func(context.Context) error { return errNotUp }}, nil
	case id.AppliedIndex+replaceLag < r.indexOf(status):
		return replaceStep{fmt.Sprintf("waiting for %s to catch up", r.id), func(context.Context) error { return errNotYet }}, nil
	case !id.Voter && r.vote && old.Voter && !old.Reachable:
		return replaceStep{r.old + " does not answer: it loses its vote", func(ctx context.Context) error {
			r.demoted = true
			return cl.DemoteMember(ctx, r.old)
		}}, nil
	case !id.Voter && r.vote:
		return replaceStep{r.id + " gets a vote once it has caught up", func(ctx context.Context) error { return cl.PromoteMember(ctx, r.id) }}, nil
	}
	return replaceStep{r.old + " is removed", func(ctx context.Context) error { return r.remove(ctx, cl) }}, nil
}

// replaceLag is the largest lag of the new peer, in commands, at which its promotion or the
// removal of the old peer is tried. The leader checks again.
const replaceLag = 64

func (r replacement) indexOf(status types.Status) (index uint64) {
	for _, p := range status.Peers {
		if p.Reachable && p.ID != r.id {
			index = max(index, p.CommitIndex)
		}
	}
	return index
}

func (r replacement) remove(ctx context.Context, cl *client.Client) error {
	err := cl.RemoveMember(ctx, r.old)
	if secret.CodeOf(err) == secret.CodeNotFound { // already removed
		return nil
	}
	return err
}

var (
	errNotUp  = secret.Errorf(secret.CodeUnavailable, "the new peer is not up")
	errNotYet = secret.Errorf(secret.CodeUnavailable, "the new peer has not caught up")
)
