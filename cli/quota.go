package cli

import (
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
)

func quotaCommand() *cli.Command {
	return &cli.Command{
		Name:  "quota",
		Usage: "limit the size and number of secrets below a path (requires permission to manage policies)",
		Subcommands: []*cli.Command{
			{
				Name:      "set",
				Usage:     "limit the secrets at PATH and below it, or change the limits",
				ArgsUsage: "PATH",
				Description: "Writes that would exceed a limit are refused; nothing is deleted. " +
					"Quotas do not overlap.\n" +
					"All versions of a secret count, with about as much memory as they take on each peer.",
				Flags: []cli.Flag{
					&cli.StringFlag{Name: "size", Usage: "`BYTES` that the secrets may take, such as 10MiB"},
					&cli.Uint64Flag{Name: "secrets", DefaultText: "no limit", Usage: "`NUMBER` of secrets"},
				},
				Action: withClient(setQuota),
			},
			{Name: "list", Usage: "list all quotas with their usage", Action: withClient(listQuotas)},
			{
				Name:      "delete",
				Usage:     "remove the quota of PATH, and keep its secrets",
				ArgsUsage: "PATH",
				Action:    withClient(deleteQuota),
			},
		},
	}
}

// parseSize reads a number of bytes, with KiB, MiB or GiB behind it or nothing.
func parseSize(text string) (uint64, error) {
	number, shift := text, 0
	for i, unit := range []string{"KiB", "MiB", "GiB"} {
		if n, ok := strings.CutSuffix(text, unit); ok {
			number, shift = n, 10*(i+1)
		}
	}
	n, err := strconv.ParseUint(strings.TrimSpace(number), 10, 62-shift)
	if err != nil || n == 0 {
		return 0, usageErrorf("%q is not a size such as 500KiB, 10MiB or 1GiB", text)
	}
	return n << shift, nil
}

func setQuota(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	q := types.Quota{Path: strings.TrimSuffix(c.Args().First(), "/"), MaxSecrets: c.Uint64("secrets")}
	if c.IsSet("size") {
		var err error
		if q.MaxBytes, err = parseSize(c.String("size")); err != nil {
			return err
		}
	}
	if q.MaxBytes == 0 && q.MaxSecrets == 0 {
		return usageErrorf("specify --size, --secrets, or both; 'spikectl quota delete PATH' removes a quota")
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.PutQuota(ctx, q)
	if err != nil {
		return err
	}
	return printResult(c, response, func(io.Writer) {
		fmt.Fprintf(c.App.ErrWriter, "%s is limited to %s\n", q.Path, formatQuotaLimits(q))
	})
}

func formatQuotaLimits(q types.Quota) string {
	var parts []string
	if q.MaxBytes > 0 {
		parts = append(parts, formatBytes(q.MaxBytes))
	}
	if q.MaxSecrets > 0 {
		parts = append(parts, strconv.FormatUint(q.MaxSecrets, 10)+" secrets")
	}
	return strings.Join(parts, " and ")
}

func listQuotas(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	list, err := cl.ListQuotas(ctx)
	if err != nil {
		return err
	}
	return printResult(c, types.QuotasResponse{Quotas: list}, func(w io.Writer) {
		rows := [][]string{{"PATH", "SIZE", "OF", "SECRETS", "OF"}}
		for _, q := range list {
			size, secrets := "-", "-"
			if q.MaxBytes > 0 {
				size = formatBytes(q.MaxBytes)
			}
			if q.MaxSecrets > 0 {
				secrets = strconv.FormatUint(q.MaxSecrets, 10)
			}
			rows = append(rows, []string{
				q.Path, formatBytes(q.Bytes), size, strconv.FormatUint(q.Secrets, 10), secrets,
			})
		}
		printTable(w, rows...)
	})
}

func deleteQuota(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	path := strings.TrimSuffix(c.Args().First(), "/")
	response, err := cl.DeleteQuota(ctx, path)
	if err != nil {
		return err
	}
	return printResult(c, response, func(io.Writer) {
		fmt.Fprintf(c.App.ErrWriter, "%s no longer has a quota\n", path)
	})
}
