package cli

import (
	"context"
	"fmt"
	"io"
	"net"
	"strconv"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/client"
)

// peerMembershipCommands returns the commands of 'spikectl cluster' for members.
func peerMembershipCommands() []*cli.Command {
	return []*cli.Command{
		{Name: "members", Usage: "list the members", Action: withClient(listRaftMembers)},
		{
			Name:      "join",
			Usage:     "add a peer to the cluster as a learner (non-voter)",
			ArgsUsage: "ID ADDRESS",
			Description: "ADDRESS is the host:port of its peer link. Start the peer with --join and some of the " +
				"present\npeers, before this or after; it comes up by itself. " +
				"Then 'spikectl cluster promote ID' gives it a vote.\n" +
				"A voter that lost its data must be removed first.",
			Action: peerMembershipAction(2, 2,
				"joins as a learner once it runs with --join; then 'spikectl cluster promote ID' makes it a voter",
				func(ctx context.Context, cl *client.Client, c *cli.Context) error {
					return cl.AddMember(ctx, c.Args().Get(0), c.Args().Get(1))
				}, "", func(c *cli.Context) error { return checkPeerAddress(c.Args().Get(1)) }),
		},
		{
			Name:      "promote",
			Usage:     "promote a learner that has caught up to a voter",
			ArgsUsage: "ID",
			Action: peerMembershipAction(1, 1,
				"is now a voter", func(ctx context.Context, cl *client.Client, c *cli.Context) error {
					return cl.PromoteMember(ctx, c.Args().First())
				}, ""),
			Flags: []cli.Flag{waitFlag("the learner has caught up")},
		},
		{
			Name:      "demote",
			Usage:     "demote a voter to a learner",
			ArgsUsage: "ID",
			Flags:     []cli.Flag{yesFlag()},
			Action: peerMembershipAction(1, 1,
				"is now a learner", func(ctx context.Context, cl *client.Client, c *cli.Context) error {
					return cl.DemoteMember(ctx, c.Args().First())
				}, "Demote %s to a learner? 'spikectl cluster promote ID' reverses this"),
		},
		{
			Name:      "remove",
			Usage:     "remove a member from the cluster",
			ArgsUsage: "ID",
			Flags:     []cli.Flag{forceFlag(), yesFlag()},
			Action: peerMembershipAction(1, 1,
				"is no longer a member; stop it. To add it again, first move raft/ out of its data directory, and "+
					"leave audit/ there", func(ctx context.Context, cl *client.Client, c *cli.Context) error {
					if c.Bool("force") {
						return cl.ForceRemoveMember(ctx, c.Args().First())
					}
					return cl.RemoveMember(ctx, c.Args().First())
				}, "Remove %s from the cluster? This cannot be undone"),
		},
		replacePeerCommand(),
		{
			Name:      "drain",
			Usage:     "prepare a peer for maintenance by moving its clients and leadership to other peers",
			ArgsUsage: "ID",
			Description: "The peer keeps replicating and voting. Its readiness fails at once, and after its " +
				"--drain-grace it refuses work\nwith 503, so that balancers and clients go elsewhere. " +
				"--undo ends it, and so does a restart of the peer.",
			Flags: []cli.Flag{&cli.BoolFlag{
				Name:  "undo",
				Usage: "let the peer serve requests and become leader again",
			}},
			Action: drainPeer,
		},
		{
			Name:      "transfer",
			Usage:     "transfer leadership to the given voter, or to any other voter",
			ArgsUsage: "[ID]",
			Action: peerMembershipAction(0, 1,
				"leads", func(ctx context.Context, cl *client.Client, c *cli.Context) error {
					return cl.TransferLeadership(ctx, c.Args().First())
				}, ""),
		},
	}
}

func yesFlag() cli.Flag {
	return &cli.BoolFlag{Name: "yes", Aliases: []string{"y"}, Usage: "skip the confirmation prompt"}
}

func drainPeer(c *cli.Context) error {
	done, change := "is drained: other peers handle its requests and leadership", (*client.Client).DrainMember
	if c.Bool("undo") {
		done, change = "serves again", (*client.Client).UndrainMember
	}
	return peerMembershipAction(1, 1, done, func(ctx context.Context, cl *client.Client, c *cli.Context) error {
		return change(cl, ctx, c.Args().First())
	}, "")(c)
}

// checkPeerAddress returns an error if address cannot be that of a peer port.
func checkPeerAddress(address string) error {
	host, port, err := net.SplitHostPort(address)
	if n, bad := strconv.ParseUint(port, 10, 16); err != nil || host == "" || bad != nil || n == 0 {
		return usageErrorf("%q is not a valid peer address; expected host:port", address)
	}
	return nil
}

// peerMembershipAction returns the action of a command that changes the members. It first runs the
// checks, and then asks the question, if there is one.
func peerMembershipAction(
	minArgs, maxArgs int,
	doneMessage string,
	change func(context.Context, *client.Client, *cli.Context) error,
	question string,
	checks ...func(*cli.Context) error,
) cli.ActionFunc {
	return withConnection(connectForWaitFlag, func(c *cli.Context, dial clientDialer) error {
		if err := checkArgCount(c, minArgs, maxArgs); err != nil {
			return err
		}
		for _, check := range checks {
			if err := check(c); err != nil {
				return err
			}
		}
		id := c.Args().First()
		if question != "" {
			printForceWarning(c)
			if err := confirmAction(c, fmt.Sprintf(question, id)); err != nil {
				return err
			}
		}
		cl, ctx, err := dial()
		if err != nil {
			return err
		}
		err = retryUntilDone(ctx, c, func(ctx context.Context) (bool, error) {
			err := change(ctx, cl, c)
			return err == nil, err
		})
		if err != nil {
			return withRoleHint(err, "superuser")
		}
		if id == "" { // a transfer to any voter
			if status, err := cl.Status(ctx); err == nil {
				id = status.Leader
			}
		}
		return printResult(c, map[string]any{"member": id, "done": true}, func(io.Writer) {
			if id == "" {
				id = "another voter"
			}
			fmt.Fprintln(c.App.ErrWriter, id, doneMessage)
		})
	})
}

func listRaftMembers(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	status, err := cl.Status(ctx)
	if err != nil {
		return err
	}
	type member struct {
		ID           string `json:"id"`
		Address      string `json:"address"`
		IsVoter      bool   `json:"voter"`
		IsLeader     bool   `json:"leader"`
		State        string `json:"state"`
		AppliedIndex uint64 `json:"appliedIndex"`
		Reason       string `json:"reason,omitempty"`
		Draining     bool   `json:"draining,omitempty"`
	}
	members := make([]member, len(status.Peers))
	for i, p := range status.Peers {
		members[i] = member{
			p.ID, p.Address, p.Voter, p.ID == status.Leader, p.State, p.AppliedIndex, p.Reason, p.Draining,
		}
	}
	return printResult(c, members, func(w io.Writer) {
		rows := [][]string{{"PEER", "VOTE", "STATE", "APPLIED", "ADDRESS"}}
		for _, m := range members {
			rows = append(rows, []string{
				m.ID, formatYesNo(m.IsVoter), formatPeerState(m.State, m.Draining),
				strconv.FormatUint(m.AppliedIndex, 10),
				m.Address,
			})
		}
		printTable(w, rows...)
	})
}
