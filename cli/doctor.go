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
	return &cli.Command{
		Name:      "doctor",
		Usage:     "check whether this machine and its configuration are suitable for running a peer",
		ArgsUsage: "[-- SETTINGS OF nexus…]",
		Description: "Run it where the peer runs or will run, as the same user, with the same environment and the " +
			"arguments of\n" +
			"nexus after --. It checks the clock, the disk, memory, the identity, ports, other peers, Keepers " +
			"and the\n" +
			"archive, and says what to do. Exit status 2: the peer would not run, or not safely.",
		Action: runDoctor,
	}
}

func runDoctor(c *cli.Context) error {
	if err := checkOutputFormat(c); err != nil {
		return err
	}
	cliParserMu.Lock()
	cfg, err := node.ParseArguments(c.Context, c.Args().Slice())
	cliParserMu.Unlock()
	if err != nil {
		return usageErrorf("invalid nexus settings: %w", err)
	}
	found := node.Diagnose(c.Context, cfg)
	if err := printResult(c, found, func(w io.Writer) { printDoctorFindings(w, found) }); err != nil {
		return err
	}
	if slices.ContainsFunc(found, func(f node.DoctorFinding) bool { return f.Rating == node.RatingBad }) {
		return exitStatusError(ExitRemoteError)
	}
	return nil
}

// printDoctorFindings prints a table, and below it what to do.
func printDoctorFindings(w io.Writer, found []node.DoctorFinding) {
	rows := [][]string{{"CHECK", "RESULT", "DETAIL"}}
	for _, f := range found {
		rating := f.Rating
		if rating != node.RatingGood {
			rating = strings.ToUpper(rating)
		}
		rows = append(rows, []string{f.CheckName, rating, f.Detail})
	}
	printTable(w, rows...)
	for _, f := range found {
		if f.Rating != node.RatingGood {
			fmt.Fprintf(w, "\n%s: %s\n", f.CheckName, f.Advice)
		}
	}
}
