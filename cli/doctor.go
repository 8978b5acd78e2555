package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/internal/node"
)

func doctorCommand() *cli.Command {
	return &cli.Command{Name: "doctor", Usage: "check whether this machine and its settings suit a peer", ArgsUsage: "[-- SETTINGS OF nexus…]",
		Description: "Run it where the peer runs or will run, as the same user, with the same environment and the arguments of\n" +
			"nexus after --. It checks the clock, the disk, memory, the identity, ports, other peers, Keepers and the\n" +
			"archive, and says what to do. Exit status 2: the peer would not run, or not safely.",
		Action: examine}
}

func examine(c *cli.Context) error {
	if err := checkFormat(c); err != nil {
		return err
	}
	parsing.Lock()
	cfg, err := node.ParseArguments(c.Context, c.Args().Slice())
	parsing.Unlock()
	if err != nil {
		return usage("the settings of nexus: %w", err)
	}
	found := node.Examine(c.Context, cfg)
	if err := show(c, found, func(w io.Writer) { printExamined(w, found) }); err != nil {
		return err
	}
	if slices.ContainsFunc(found, func(f node.Finding) bool { return f.Rating == node.Bad }) {
		return exitStatus(ExitRemote)
	}
	return nil
}

// printExamined prints a table, and below it what to do.
func printExamined(w io.Writer, found []node.Finding) {
	rows := [][]string{{"CHECK", "RESULT", "DETAIL"}}
	for _, f := range found {
		rating := f.Rating
		if rating != node.Good {
			rating = strings.ToUpper(rating)
		}
		rows = append(rows, []string{f.Check, rating, f.Detail})
	}
	table(w, rows...)
	for _, f := range found {
		if f.Rating != node.Good {
			fmt.Fprintf(w, "\n%s: %s\n", f.Check, f.Advice)
		}
	}
}
