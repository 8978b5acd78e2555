package cli

import (
	"fmt"
	"io"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

func secretCopyCommand() *cli.Command {
	return &cli.Command{
		Name:      "copy",
		Usage:     "copy the values of a secret to another path",
		ArgsUsage: "PATH DESTINATION",
		Description: `One version is copied, without the history and the metadata. The
destination must not exist, unless --overwrite or --cas is set.

Example:
  spikectl secret copy staging/db production/db`,
		Flags: []cli.Flag{
			&cli.Uint64Flag{
				Name:        "version",
				Aliases:     []string{"v"},
				DefaultText: "the current one",
				Usage:       "`NUMBER` of the version to copy",
			},
			&cli.BoolFlag{Name: "overwrite", Usage: "write a new version if the destination exists"},
			&cli.Uint64Flag{
				Name:        "cas",
				DefaultText: "0, it must not exist",
				Usage:       "write only if the destination's current version is `VERSION`",
			},
		},
		Action: withClient(copySecret),
	}
}

func copySecret(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 2, 2); err != nil {
		return err
	}
	from, to := c.Args().Get(0), c.Args().Get(1)
	expect := new(secret.Version(c.Uint64("cas")))
	if c.Bool("overwrite") && !c.IsSet("cas") {
		expect = nil
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	values, read, err := cl.GetValues(ctx, from, secret.Version(c.Uint64("version")))
	if err != nil {
		return err
	}
	response, err := cl.PutValues(ctx, to, values, expect)
	if err != nil {
		err = fmt.Errorf("copying %s to %s: %w", from, to, err)
		if secret.CodeOf(err) == secret.CodeConflict && !c.IsSet("cas") && !c.Bool("overwrite") {
			return hintedError{err, "the destination exists; --overwrite gives it a new version"}
		}
		return err
	}
	return printCopyResult(c, response, to, fmt.Sprintf("%s, version %d", from, read.Version))
}

func printCopyResult(c *cli.Context, response types.ChangeResponse, path, source string) error {
	return printResult(c, response, func(io.Writer) {
		fmt.Fprintf(c.App.ErrWriter, "written: %s, version %d, with the values of %s\n", path, response.Version, source)
	})
}

func secretRollbackCommand() *cli.Command {
	return &cli.Command{
		Name:      "rollback",
		Usage:     "write the values of an earlier version as a new version",
		ArgsUsage: "PATH",
		Description: `The history is kept, so a second rollback undoes the first. Nothing is
written if another writer changes the secret at the same time.

Example:
  spikectl secret rollback tenants/acme/db --version 3`,
		Flags: []cli.Flag{&cli.Uint64Flag{
			Name:        "version",
			Aliases:     []string{"v"},
			DefaultText: "the last readable one before the newest",
			Usage:       "`NUMBER` of the version to return to",
		}},
		Action: withClient(rollBackSecret),
	}
}

func rollBackSecret(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	path, version := c.Args().First(), secret.Version(c.Uint64("version"))
	if c.IsSet("version") && version == 0 {
		return usageErrorf("--version must be the number of an earlier version, from 1")
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	metadata, err := cl.Metadata(ctx, path)
	if err != nil {
		return err
	}
	if version == 0 {
		if version = previousReadableVersion(metadata); version == 0 {
			return secret.Errorf(secret.CodeNotFound, "the secret has no earlier version that can be read")
		}
	}
	values, _, err := cl.GetValues(ctx, path, version)
	if err != nil {
		return err
	}
	response, err := cl.PutValues(ctx, path, values, &metadata.CurrentVersion)
	if err != nil {
		return err
	}
	return printCopyResult(c, response, path, fmt.Sprintf("version %d", version))
}

// previousReadableVersion returns the last version before the newest that is neither deleted nor destroyed, or 0.
func previousReadableVersion(metadata types.MetadataResponse) (previous secret.Version) {
	for _, v := range metadata.Versions {
		if v.Version < metadata.CurrentVersion && v.Deleted == nil && !v.Destroyed {
			previous = max(previous, v.Version)
		}
	}
	return previous
}
