package cli

import (
	"fmt"
	"io"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
)

func bootstrapCommand() *cli.Command {
	return &cli.Command{
		Name: "bootstrap",
		Usage: "initialize a new cluster: create the root key and distribute its shares to the Keepers (role " +
			"bootstrap or superuser)",
		Flags: []cli.Flag{
			&cli.IntFlag{
				Name:        "shares",
				EnvVars:     []string{"SPIKE_SHAMIR_SHARES", "SPIKE_NEXUS_SHAMIR_SHARES"},
				DefaultText: "the number of Keepers",
				Usage:       "`NUMBER` of shares",
			},
			&cli.IntFlag{
				Name:        "threshold",
				EnvVars:     []string{"SPIKE_SHAMIR_THRESHOLD", "SPIKE_NEXUS_SHAMIR_THRESHOLD"},
				DefaultText: "more than half",
				Usage:       "`NUMBER` of shares needed to unseal",
			},
			&cli.BoolFlag{
				Name:  "allow-single-share",
				Usage: "permit a threshold of 1, so that each Keeper holds the whole root key",
			},
			&cli.BoolFlag{
				Name:  "new-cluster",
				Usage: "initialize even if the archive holds another cluster that could be restored instead",
			},
		},
		Action: withClient(func(c *cli.Context, dial clientDialer) error {
			if err := checkArgCount(c, 0, 0); err != nil {
				return err
			}
			cl, ctx, err := dial()
			if err != nil {
				return err
			}
			if err := cl.Init(ctx, types.InitRequest{
				Shares:                     c.Int("shares"),
				Threshold:                  c.Int("threshold"),
				AllowSingleShare:           c.Bool("allow-single-share"),
				AllowArchiveOfOtherCluster: c.Bool("new-cluster"),
			}); err != nil {
				return withRoleHint(err, "bootstrap")
			}
			return printResult(c, map[string]bool{"initialised": true}, func(io.Writer) {
				fmt.Fprintln(c.App.ErrWriter,
					"the cluster is initialized; the Keepers hold the shares of the root key, in memory only")
				fmt.Fprintln(c.App.ErrWriter,
					"ALARM: if the Keepers restart while every peer is sealed, all secrets are lost. "+
						"Export recovery shares now: 'spikectl operator recover --recipients-file FILE' (role recover)")
			})
		}),
	}
}
