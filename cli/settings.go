package cli

import (
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
)

func clusterCommand() *cli.Command {
	return &cli.Command{
		Name:  "cluster",
		Usage: "manage the cluster's members and settings (changes require the role superuser)",
		Subcommands: append(append(peerMembershipCommands(), offlineCommands()...), []*cli.Command{
			{Name: "settings", Usage: "show or change cluster-wide settings", Subcommands: []*cli.Command{
				{Name: "get", Usage: "show the settings", ArgsUsage: "", Action: withClient(getSettings)},
				{
					Name:      "set",
					Usage:     "change settings, as superuser",
					ArgsUsage: "NAME=VALUE...",
					Description: `The settings:

max_versions       versions kept of secrets that are created from now on, 1 to 1000
state_limit_bytes  state size above which writes that add data are refused; every peer needs this much memory
wire_recovery      on or off: allow unencrypted recovery shares in the SPIKE API
index_reads        on or off: reads that are at least as new as a token instead of linearizable`,
					Action: withClient(setSettings),
				},
			}},
		}...),
	}
}

func getSettings(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	settings, err := cl.Settings(ctx)
	if err != nil {
		return withRoleHint(err, "operator")
	}
	return printResult(c, settings, func(w io.Writer) { printSettings(w, settings) })
}

func printSettings(w io.Writer, s types.Settings) {
	printTable(w, []string{"max_versions", strconv.FormatUint(uint64(s.MaxVersions), 10)},
		[]string{"state_limit_bytes", strconv.FormatUint(s.StateLimitBytes, 10)},
		[]string{"wire_recovery", formatOnOff(s.SpikeRecovery)}, []string{"index_reads", formatOnOff(s.IndexReads)})
}

func formatOnOff(on bool) string {
	if on {
		return "on"
	}
	return "off"
}

func setSettings(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, -1); err != nil {
		return err
	}
	request, err := parseSettings(c.Args().Slice())
	if err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	settings, err := cl.PutSettings(ctx, request)
	if err != nil {
		return withRoleHint(err, "superuser")
	}
	return printResult(c, settings, func(io.Writer) {
		fmt.Fprintln(c.App.ErrWriter, "changed:", strings.Join(c.Args().Slice(), ", "))
	})
}

func parseSettings(pairs []string) (q types.SettingsRequest, err error) {
	given := map[string]bool{}
	for _, pair := range pairs {
		name, value, ok := strings.Cut(pair, "=")
		if !ok {
			return q, usageErrorf("%q is not a setting in the form NAME=VALUE", pair)
		}
		if given[name] {
			return q, usageErrorf("the setting %s is given twice", name)
		}
		given[name] = true
		switch name {
		case "max_versions":
			n, err := strconv.ParseUint(value, 10, 32)
			if err != nil || n == 0 {
				return q, usageErrorf("max_versions must be a number from 1 to 1000")
			}
			versions := uint32(n)
			q.MaxVersions = &versions
		case "state_limit_bytes":
			n, err := strconv.ParseUint(value, 10, 63)
			if err != nil {
				return q, usageErrorf("state_limit_bytes must be a number of bytes")
			}
			q.StateLimitBytes = &n
		case "wire_recovery", "index_reads":
			if value != "on" && value != "off" {
				return q, usageErrorf("%s must be on or off", name)
			}
			on := value == "on"
			if name == "index_reads" {
				q.IndexReads = &on
			} else {
				q.SpikeRecovery = &on
			}
		default:
			return q, usageErrorf(
				"unknown setting %q; the settings are max_versions, state_limit_bytes, wire_recovery and index_reads",
				name)
		}
	}
	return q, nil
}
