package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/strictjson"
	"github.com/spike-ha/spike-ha/secret"
)

func transactCommand() *cli.Command {
	return &cli.Command{
		Name:      "transact",
		Usage:     "put, delete, destroy and purge several secrets in one atomic transaction",
		ArgsUsage: "FILE.json|-",
		Description: `The file is what POST /v1/secrets/transact takes; "-" reads standard input:

{"operations": [
  {"op": "put", "path": "app/db", "values": {"password": "…"}, "expectedVersion": 3},
  {"op": "delete", "path": "app/old", "versions": [1, 2]},
  {"op": "destroy", "path": "app/leaked", "versions": [4]},
  {"op": "purge", "path": "app/gone"}
]}

At most 64 operations on as many secrets, with at most 1 MiB of values. "expectedVersion"
is optional: the current version that the secret must have (0: none).`,
		Flags: []cli.Flag{&cli.BoolFlag{
			Name:    "yes",
			Aliases: []string{"y"},
			Usage:   "skip the confirmation prompt for destroying or purging",
		}},
		Action: withClient(transact),
	}
}

func transact(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	request, err := readTransaction(c, c.Args().First())
	if err != nil {
		return err
	}
	for _, o := range request.Operations {
		if o.Op == "destroy" || o.Op == "purge" {
			if c.Args().First() == "-" && !c.Bool("yes") { // standard input is used up
				return usageErrorf("The transaction destroys or purges. This cannot be undone: add --yes to confirm")
			}
			if err := confirmIrreversible(c,
				fmt.Sprintf("The transaction would %s %s, among others.", o.Op, o.Path)); err != nil {
				return err
			}
			break
		}
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.Transact(ctx, request.Operations...)
	if err != nil {
		return err
	}
	return printResult(c, response, func(io.Writer) {
		for _, o := range response.Operations {
			switch {
			case o.Op == "put":
				fmt.Fprintf(c.App.ErrWriter, "written: %s, version %d\n", o.Path, o.Version)
			case o.Op == "purge":
				fmt.Fprintf(c.App.ErrWriter, "purged: %s\n", o.Path)
			case len(o.Versions) == 0:
				fmt.Fprintf(c.App.ErrWriter, "nothing to %s: %s\n", o.Op, o.Path)
			default:
				fmt.Fprintf(c.App.ErrWriter, "%s: %s, version %s\n",
					map[string]string{"delete": "deleted", "destroy": "destroyed"}[o.Op], o.Path,
					joinVersions(o.Versions))
			}
		}
	})
}

// readTransaction reads the operations. Its errors never repeat the input.
func readTransaction(c *cli.Context, name string) (request types.TransactRequest, err error) {
	in, err := openInput(c, name)
	if err != nil {
		return request, err
	}
	defer in.Close()
	what := name
	if name == "-" {
		what = "standard input"
	}
	text, err := readValueWithSizeLimit(in)
	if err != nil {
		return request, usageErrorf("%s: %w", what, err)
	}
	var syntax *json.SyntaxError
	if errors.As(json.Unmarshal([]byte(text), new(json.RawMessage)), &syntax) {
		return request, usageErrorf("%s is not valid JSON, near byte %d", what, syntax.Offset)
	}
	var refused *secret.Error
	if errors.As(strictjson.Decode([]byte(text), &request), &refused) {
		return request, usageErrorf("%s is not a valid transaction: %s; see 'spikectl secret transact --help'",
			what, refused.Message)
	}
	if len(request.Operations) == 0 {
		return request, usageErrorf("%s has no operations; a transaction needs at least one", what)
	}
	return request, nil
}
