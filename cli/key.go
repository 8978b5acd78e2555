package cli

import (
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/urfave/cli/v2"
)

func keyringCommand() *cli.Command {
	return &cli.Command{Name: "key", Usage: "manage the encryption keys", Subcommands: []*cli.Command{
		{
			Name:        "status",
			Usage:       "list the encryption keys, their record counts, and the progress of re-encryption",
			Description: "Only the IDs of keys are shown. A retired data key is archived once no record uses it.",
			Action:      withClient(showKeyringStatus),
		},
		{
			Name:  "rotate",
			Usage: "rotate the encryption keys, and re-encrypt records in the background (role superuser)",
			Description: "All peers use the new keys at once. What was encrypted before stays readable; records are\n" +
				"re-encrypted by the leader, and 'spikectl key status' shows how many are left.",
			Flags: []cli.Flag{&cli.StringSliceFlag{
				Name:        "purpose",
				DefaultText: "all of these",
				Usage:       "`PURPOSE` to rotate: archive, audit-path, cipher or data; may be repeated",
			}},
			Action: withClient(rotateKeyringKeys),
		},
		rekeyCommand(),
		{
			Name:  "prune",
			Usage: "delete retired keys that no backup needs anymore (role superuser)",
			Description: "Archives, backups and disks from before that time can no longer be decrypted. " +
				"Prune only when you keep none of them.",
			Flags: []cli.Flag{&cli.StringFlag{
				Name:     "archives-before",
				Required: true,
				Usage:    "`TIME` before which no archive is kept, as 2026-01-31T15:04:05Z",
			}, yesFlag()},
			Action: withClient(pruneKeyringKeys),
		},
	}}
}

func rotateKeyringKeys(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	if err := cl.RotateKeys(ctx, splitCommaList(c.StringSlice("purpose"))...); err != nil {
		return withRoleHint(err, "superuser")
	}
	return printResult(c, map[string]bool{"rotated": true}, func(io.Writer) {
		fmt.Fprintln(c.App.ErrWriter,
			"new keys are in use; records are re-encrypted in the background: 'spikectl key status'")
	})
}

func pruneKeyringKeys(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	before, err := time.Parse(time.RFC3339, c.String("archives-before"))
	if err != nil {
		return usageErrorf("--archives-before: %q is not a time like 2026-01-31T15:04:05Z", c.String("archives-before"))
	}
	if err := confirmIrreversible(c,
		fmt.Sprintf("Delete the keys that are needed to read archives from before %s?",
			before.UTC().Format(time.RFC3339))); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.PruneKeys(ctx, before)
	if err != nil {
		return withRoleHint(err, "superuser")
	}
	return printResult(c, response, func(io.Writer) {
		fmt.Fprintf(c.App.ErrWriter, "%s dropped\n", pluralize(response.Pruned, "archived key"))
	})
}

func showKeyringStatus(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	keys, err := cl.Keys(ctx)
	if err != nil {
		return err
	}
	return printResult(c, keys, func(w io.Writer) {
		rows := [][]string{{"PURPOSE", "KEY", "STATUS", "CREATED", "RECORDS"}}
		for _, e := range keys.Epochs {
			records := "-"
			if e.Records != nil {
				records = strconv.Itoa(*e.Records)
			}
			rows = append(rows, []string{
				e.Purpose, e.ID[:min(8, len(e.ID))], e.Status, e.Created.UTC().Format(time.DateTime), records,
			})
		}
		printTable(w, rows...)
		if keys.ShareSet != nil {
			fmt.Fprintf(w, "\nshare set: %s\n", describeShareSet(keys.ShareSet))
		}
		if keys.HasKeysFromOldRoot {
			fmt.Fprintln(w,
				"after the rekey: keys made under the previous root key are rotated once every peer uses the new one")
		}
		if keys.PendingShareSet != nil {
			fmt.Fprintf(w, "pending: %s\n  a rekey is in progress or was interrupted; "+
				"no keys are rotated until it is run again or canceled: 'spikectl key rekey --cancel'\n",
				describeShareSet(keys.PendingShareSet))
		}
		if keys.RecordsToReencrypt > 0 {
			fmt.Fprintf(w, "\nre-encrypting: %d of %s left\n",
				keys.RecordsToReencrypt, pluralize(keys.Records, "record"))
		}
	})
}
