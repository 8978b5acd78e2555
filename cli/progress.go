package cli

import (
	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/progress"
)

// progressLabelByCommand are the commands that show a progress bar from their start, with its label. All other commands
// that end by themselves show one from the moment in which they connect: see connectWithTimeout and withGatewayClient.
var progressLabelByCommand = map[string]string{
	"audit search":     "searching the audit logs",
	"audit verify":     "verifying the audit log",
	"cluster inspect":  "reading the data directory",
	"cluster recover":  "recovering the cluster",
	"dev down":         "stopping the cluster",
	"dev start":        "starting",
	"dev stop":         "stopping",
	"doctor":           "checking",
	"key rekey":        "replacing the root key",
	"snapshot drill":   "restoring the archive into memory",
	"snapshot list":    "reading the archive",
	"snapshot probe":   "probing the backend",
	"snapshot prune":   "pruning the archive",
	"snapshot restore": "reading the archive",
	"snapshot save":    "saving a snapshot",
	"snapshot show":    "reading the archive",
	"snapshot verify":  "reading the archive",
}

// progressBar returns the bar of a command. It is nil, and shows nothing, unless standard error is a terminal.
func progressBar(c *cli.Context) *progress.Bar {
	terminal, _ := c.App.ErrWriter.(terminalWriter)
	return terminal.bar
}

// withProgressBar starts the progress bar before an action.
func withProgressBar(label string, action cli.ActionFunc) cli.ActionFunc {
	return func(c *cli.Context) error {
		progressBar(c).Start(label)
		return action(c)
	}
}
