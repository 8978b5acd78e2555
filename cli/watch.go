package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

func watchCommand() *cli.Command {
	return &cli.Command{
		Name:      "watch",
		Usage:     "print changes of secrets as they happen, without their values",
		ArgsUsage: "[PATH|PREFIX/]",
		Description: `PATH watches one secret, and PREFIX/ all secrets below it. The default is all secrets.
The command runs until it is interrupted, and reconnects when a peer fails. With
--format json each change is one line; pass its "index" to --after to resume. Changes
with the same index are atomic: resume only after the last of them.

A peer keeps only recent changes, and none from before it was unsealed. If the changes
after --after are no longer kept, the exit status is 3: read the secrets again, then
watch from the index of that response.`,
		Flags: []cli.Flag{&cli.Uint64Flag{
			Name:        "after",
			DefaultText: "from now on",
			Usage:       "show only changes after this `INDEX`, taken from an earlier response; 0: from the beginning",
		}},
		Action: withConnection(connectWithoutTimeout, watchSecrets),
	}
}

func watchSecrets(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 1); err != nil {
		return err
	}
	options := client.WatchOptions{Path: c.Args().First()}
	if c.IsSet("after") {
		// For the peers, 0 means "from now on". No change has index 1, because the log begins with
		// the cluster's first configuration.
		options.After = max(c.Uint64("after"), 1)
	}
	if options.Path == "" || strings.HasSuffix(options.Path, "/") {
		options.Path, options.Prefix = "", options.Path
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	var w *client.Watcher
	for {
		var events []types.WatchEvent
		if w == nil {
			heard := startSlowWarningWithSuffix(c, "")
			w, err = cl.Watch(ctx, options)
			if heard(); err == nil {
				fmt.Fprintf(c.App.ErrWriter, "watching from index %d on\n", w.Index())
			}
		} else if events, err = w.Next(ctx); err == nil {
			err = printEvents(c, events)
		}
		switch {
		case err == nil:
		case c.Context.Err() != nil: // interrupted by the user
			return nil
		case secret.CodeOf(err) == secret.CodeUnavailable || secret.CodeOf(err) == secret.CodeSealed ||
			secret.CodeOf(err) == secret.CodeOverloaded:
			fmt.Fprintf(c.App.ErrWriter, "waiting for the cluster: %v\n", err)
		default:
			return err
		}
	}
}

// printEvents prints one document for each change.
func printEvents(c *cli.Context, events []types.WatchEvent) error {
	for _, e := range events {
		switch c.String("format") {
		case "json":
			encoder := json.NewEncoder(c.App.Writer)
			encoder.SetEscapeHTML(false)
			if err := encoder.Encode(e); err != nil {
				return markLocalError(err)
			}
		case "yaml":
			if _, err := io.WriteString(c.App.Writer, "---\n"); err != nil {
				return markLocalError(err)
			}
			if err := printYAML(c.App.Writer, e); err != nil {
				return markLocalError(err)
			}
		default:
			line := fmt.Sprintf("%d  %s  %-9s  %s", e.Index, formatTime(e.Time), e.Kind, e.Path)
			if len(e.Versions) > 0 {
				line += "  version " + joinVersions(e.Versions)
			}
			if _, err := fmt.Fprintln(c.App.Writer, line); err != nil {
				return markLocalError(err)
			}
		}
	}
	return nil
}
