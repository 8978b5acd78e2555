package cli

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
)

func keeperCommand() *cli.Command {
	return &cli.Command{
		Name:  "keeper",
		Usage: "inspect the Keepers and verify their key shares",
		Subcommands: []*cli.Command{
			{
				Name:  "list",
				Usage: "list the Keepers with their share, health, start time and recent callers",
				Description: "Roles superuser, admin and operator. No share is moved: " +
					"unsealed peers have the Keepers prove that\n" +
					"they hold theirs, sealed ones can only repeat what they say (held).",
				Action: withClient(listKeepers),
			},
			{
				Name:  "verify",
				Usage: "verify now that every Keeper holds a valid share",
				Description: "Exit status 0: all are good. 2: some are not; " +
					"their problems are printed to standard error.\n" +
					"Between two restarts of a rolling upgrade of Keepers: spikectl keeper verify --wait 60s",
				Flags:  []cli.Flag{waitFlag("all Keepers are healthy")},
				Action: withConnection(connectForWaitFlag, verifyKeepers),
			},
		},
	}
}

func listKeepers(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	keepers, err := cl.Keepers(ctx)
	if err != nil {
		return withRoleHint(err, "superuser, admin or operator")
	}
	return printResult(c, keepers, func(w io.Writer) { printKeepers(w, keepers) })
}

func printKeepers(w io.Writer, a types.KeepersResponse) {
	fmt.Fprintf(w, "Share set %s: %d of %d shares unseal the cluster; %s\n",
		shortID(a.ShareSet), a.Threshold, a.Shares, formatKeeperTolerance(a))
	if a.PendingShareSet != "" {
		fmt.Fprintf(w, "Pending   %s: rekey started, not committed\n", shortID(a.PendingShareSet))
	}
	rows := [][]string{{"KEEPER", "SHARE", "SET", "STATE", "LAST CONTACT", "STARTED", "VERSION"}}
	for _, k := range a.Keepers {
		started := "-"
		if k.Started != nil {
			started = formatTime(*k.Started)
		}
		rows = append(rows, append(keeperRow(k.KeeperStatus), started, orDash(k.Version)))
		for _, h := range k.Shares {
			if h.Set == a.ShareSet {
				continue
			}
			state := "pending"
			if h.Current {
				state = "another set"
			}
			rows = append(rows, []string{k.Name, strconv.Itoa(h.Index), shortID(h.Set), state, "", "", ""})
		}
	}
	fmt.Fprintln(w)
	printTable(w, rows...)
	rows = [][]string{{"KEEPER", "ASKED BY", "FOR", "TIMES", "REFUSED", "LAST"}}
	for _, k := range a.Keepers {
		for _, q := range k.Callers {
			rows = append(rows, []string{
				k.Name, strings.TrimPrefix(q.Peer, "spiffe://"), q.Op, strconv.FormatUint(q.Count, 10),
				strconv.FormatUint(q.Refused, 10), formatTime(q.Last),
			})
		}
	}
	if len(rows) > 1 {
		fmt.Fprintln(w)
		printTable(w, rows...)
	}
	for _, fault := range keeperProblems(a) {
		fmt.Fprintf(w, "\n%s\n", fault)
	}
	for _, k := range a.Keepers {
		if k.UnreachableReason != "" {
			fmt.Fprintf(w, "\n%s did not report its status: %s\n", k.Name, k.UnreachableReason)
		}
	}
}

// verifyKeepers asks until all Keepers are good, or until --wait has passed. It also retries
// errors that may pass, for example while the only unsealed peer restarts.
func verifyKeepers(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	var response types.KeepersResponse
	err = retryUntilDone(ctx, c, func(ctx context.Context) (bool, error) {
		response, err = cl.VerifyKeepers(ctx)
		return err == nil && len(keeperProblems(response)) == 0, err
	})
	if err != nil {
		return withRoleHint(err, "superuser, admin or operator")
	}
	err = printResult(c, response, func(w io.Writer) {
		if len(keeperProblems(response)) == 0 {
			fmt.Fprintf(w, "all %d Keepers are good: %s\n", response.VerifiedKeepers, formatKeeperTolerance(response))
			return
		}
		fmt.Fprintf(w, "%d of %d Keepers are good: %s\n",
			response.VerifiedKeepers, response.Shares, formatKeeperTolerance(response))
	})
	if err != nil {
		return err
	}
	if wrong := keeperProblems(response); len(wrong) > 0 {
		for _, fault := range wrong {
			fmt.Fprintln(c.App.ErrWriter, fault)
		}
		return exitStatusError(ExitRemoteError)
	}
	return nil
}

// keeperProblems returns the problem of each Keeper that has a share and is not good. It skips Keepers
// without a share, which belong to a previous or a future share set.
func keeperProblems(a types.KeepersResponse) (list []string) {
	for _, k := range a.Keepers {
		if k.Index > 0 && k.Health != "good" {
			fault := k.Name + " is " + k.Health
			if k.Detail != "" {
				fault += ": " + k.Detail
			}
			list = append(list, fault)
		}
	}
	return list
}

// formatKeeperTolerance says how many Keepers can be lost.
func formatKeeperTolerance(a types.KeepersResponse) string {
	held := 0
	for _, k := range a.Keepers {
		if k.Health == "held" {
			held++
		}
	}
	switch more := a.VerifiedKeepers - a.Threshold; {
	case held > 0: // the asked peer is sealed, and cannot check shares
		return fmt.Sprintf("%d report holding a share (unverified), the threshold is %d", held, a.Threshold)
	case more > 0:
		return fmt.Sprintf("%d above the threshold of %d", more, a.Threshold)
	case more == 0:
		return fmt.Sprintf("exactly the threshold of %d", a.Threshold)
	default:
		return fmt.Sprintf("%d below the threshold of %d", -more, a.Threshold)
	}
}

// formatKeeperHealth says how many Keepers are good. A sealed peer can only repeat what the Keepers claim.
func formatKeeperHealth(keepers []types.KeeperStatus) string {
	by := map[string]int{}
	for _, k := range keepers {
		by[k.Health]++
	}
	text := fmt.Sprintf("%d of %d good", by["good"], len(keepers))
	if by["held"] > 0 {
		text += fmt.Sprintf(", %d report holding a share (unverified: the queried peer is sealed)", by["held"])
	}
	return text
}

func keeperRow(k types.KeeperStatus) []string {
	share, contact := "-", "never"
	if k.Index > 0 {
		share = strconv.Itoa(k.Index)
	}
	if k.LastContact != nil {
		contact = formatTime(*k.LastContact)
	}
	return []string{k.Name, share, orDash(shortID(k.ShareSet)), k.Health, contact}
}

// shortID returns the first 8 characters of an id, which distinguish it from others.
func shortID(id string) string { return id[:min(8, len(id))] }
