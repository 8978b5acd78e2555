package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/wait"
)

func sealCommand() *cli.Command {
	return &cli.Command{
		Name:  "seal",
		Usage: "seal the cluster: all peers drop their keys and serve nothing until 'unseal' (role superuser)",
		Description: "When the command returns, no peer serves secrets. " +
			"A partitioned peer cannot serve either, and drops its keys\nwhen it reconnects. " +
			"Restarted peers stay sealed. Peers keep voting and replicating.\n" +
			"Meanwhile no peer refills a Keeper that restarts: without recovery shares, restart none. " +
			"The seal is refused when\nnothing would open the cluster again.",
		Flags: []cli.Flag{
			peerFlag("seal only this peer; it stays sealed across restarts"), forceFlag(), yesFlag(),
		},
		Action: withClient(sealAction(true)),
	}
}

func unsealCommand() *cli.Command {
	return &cli.Command{
		Name:        "unseal",
		Usage:       "unseal the cluster: the peers get their keys from the Keepers again (role superuser)",
		Description: "Peers that were sealed alone, by --peer, stay sealed until --peer unseals them.",
		Flags:       []cli.Flag{peerFlag("unseal only this peer, which was sealed with --peer")},
		Action:      withClient(sealAction(false)),
	}
}

// forceFlag returns the flag of commands that remove keys from peers.
func forceFlag() cli.Flag {
	return &cli.BoolFlag{
		Name:  "force",
		Usage: "proceed even if the cluster could not be unsealed again; all secrets can be lost permanently",
	}
}

// printForceWarning prints the risk of --force, even if no question is asked.
func printForceWarning(c *cli.Context) {
	if c.Bool("force") {
		fmt.Fprintln(c.App.ErrWriter,
			"WARNING: --force skips the safety checks. If too few Keepers have their shares and no recovery shares "+
				"were written, all secrets and policies are lost permanently.")
	}
}

func peerFlag(what string) cli.Flag {
	return &cli.StringFlag{Name: "peer", Usage: "`ID`: " + what}
}

// sealPropagationTimeout is the longest time to wait until all peers have followed the change.
const sealPropagationTimeout = 10 * time.Second

// sealResult is the result of a change of the seal.
type sealResult struct {
	WantSealed   bool     `json:"sealed"` // requested state
	Peer         string   `json:"peer,omitempty"`
	PeersDone    []string `json:"done"`   // peers in the requested state
	PeersNotDone []string `json:"others"` // peers in another state, or without a response
}

func sealAction(wantSealed bool) func(*cli.Context, clientDialer) error {
	return func(c *cli.Context, dial clientDialer) error {
		if err := checkArgCount(c, 0, 0); err != nil {
			return err
		}
		peer := c.String("peer")
		if wantSealed {
			question := "Seal the cluster? Nothing is served until 'spikectl operator unseal'"
			if peer != "" {
				question = fmt.Sprintf("Seal %s? It serves nothing until 'spikectl operator unseal --peer %s'",
					peer, peer)
			}
			printForceWarning(c)
			if err := confirmAction(c, question); err != nil {
				return err
			}
		}
		cl, ctx, err := dial()
		if err != nil {
			return err
		}
		change := cl.Unseal
		switch {
		case wantSealed && c.Bool("force"):
			change = cl.ForceSeal
		case wantSealed:
			change = cl.Seal
		}
		if err := change(ctx, peer); err != nil {
			return withRoleHint(err, "superuser")
		}
		result := awaitSealState(ctx, cl, wantSealed, peer)
		return printResult(c, result, func(io.Writer) { printSealResult(c.App.ErrWriter, result) })
	}
}

// awaitSealState waits until all affected peers are in the requested state, or until sealPropagationTimeout
// is over.
func awaitSealState(ctx context.Context, cl *client.Client, wantSealed bool, peer string) sealResult {
	ctx, cancel := context.WithTimeout(ctx, sealPropagationTimeout)
	defer cancel()
	result := sealResult{WantSealed: wantSealed, Peer: peer, PeersDone: []string{}, PeersNotDone: []string{}}
	for {
		status, err := cl.Status(ctx)
		if err == nil {
			result.PeersDone, result.PeersNotDone = []string{}, []string{}
			for _, p := range status.Peers {
				switch {
				case peer != "" && p.ID != peer:
				case p.Reachable && p.Sealed == wantSealed:
					result.PeersDone = append(result.PeersDone, p.ID)
				default:
					result.PeersNotDone = append(result.PeersNotDone, p.ID)
				}
			}
			if len(result.PeersNotDone) == 0 {
				return result
			}
		}
		if !wait.Sleep(ctx, 200*time.Millisecond) {
			return result
		}
	}
}

func printSealResult(w io.Writer, r sealResult) {
	slices.Sort(r.PeersDone)
	done, others := strings.Join(r.PeersDone, ", "), strings.Join(r.PeersNotDone, ", ")
	switch {
	case r.WantSealed && r.Peer == "":
		fmt.Fprintln(w, "the cluster is sealed: nothing is served until 'spikectl operator unseal'")
	case r.WantSealed:
		fmt.Fprintf(w, "%s is sealed until 'spikectl operator unseal --peer %s'\n", r.Peer, r.Peer)
	case r.Peer == "":
		fmt.Fprintln(w, "the cluster is no longer sealed")
	default:
		fmt.Fprintf(w, "%s is allowed to unseal again\n", r.Peer)
	}
	if done != "" && r.WantSealed {
		fmt.Fprintf(w, "without keys: %s\n", done)
	} else if done != "" {
		fmt.Fprintf(w, "with their keys: %s\n", done)
	}
	if others != "" && r.WantSealed {
		fmt.Fprintf(w, "not confirmed: %s; these peers are unreachable, cannot serve requests, and drop their keys "+
			"when they reconnect\n", others)
	} else if others != "" {
		fmt.Fprintf(w, "still sealed: %s; 'spikectl status' shows why\n", others)
	}
}
