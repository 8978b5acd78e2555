package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"slices"
	"sort"
	"strconv"
	"strings"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/secretfile"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

func secretCommand() *cli.Command {
	versions := func(usage string) cli.Flag {
		return &cli.StringFlag{
			Name:    "versions",
			Aliases: []string{"v"},
			Usage:   "comma-separated version `NUMBERS`; " + usage,
		}
	}
	return &cli.Command{Name: "secret", Usage: "read and write secrets", Subcommands: []*cli.Command{
		secretPutCommand(),
		{
			Name:      "patch",
			Usage:     "change some keys of a secret, and keep the others",
			ArgsUsage: "PATH [--from FILE] KEY=VALUE|KEY=@FILE|KEY=-...",
			Description: "Values have the same syntax as for 'put'. Concurrent changes to other keys are kept. " +
				"Requires permission to read the secret.",
			Flags:  []cli.Flag{fromFlag(), fromFormatFlag(), generateFlag()},
			Action: withClient(patchSecret),
		},
		secretGetCommand(),
		secretEditCommand(), secretCopyCommand(), secretRollbackCommand(),
		{
			Name:        "list",
			Usage:       "list the paths of secrets",
			ArgsUsage:   "[PREFIX]",
			Description: "With --folders, 'list PREFIX/' shows one level, like a directory.",
			Flags: []cli.Flag{&cli.BoolFlag{
				Name:  "folders",
				Usage: "list one level only; deeper paths are shown as folders, with a trailing slash",
			}, &cli.StringFlag{Name: "search", Usage: "list only paths that contain `TEXT`, in upper or lower case"}},
			Action: withClient(listSecrets),
		},
		secretMetadataCommand(),
		{
			Name:      "delete",
			Usage:     "soft-delete versions of a secret; they can be undeleted",
			ArgsUsage: "PATH",
			Flags:     []cli.Flag{versions("the newest one by default")},
			Description: "When the newest version is deleted, 'get' says so. " +
				"Older versions can still be read by number.\nTo remove a secret permanently, purge it.",
			Action: withClient(changeVersionsAction("deleted", (*client.Client).Delete)),
		},
		{
			Name:      "undelete",
			Usage:     "make deleted versions readable again",
			ArgsUsage: "PATH",
			Flags:     []cli.Flag{versions("the newest one by default")},
			Action:    withClient(changeVersionsAction("undeleted", (*client.Client).Undelete)),
		},
		{
			Name:      "destroy",
			Usage:     "remove the contents of versions permanently",
			ArgsUsage: "PATH",
			Flags:     []cli.Flag{versions("0 is the newest one"), yesFlag()},
			Action:    withClient(destroyVersions),
		},
		{
			Name:      "purge",
			Usage:     "remove a secret with all its versions and metadata",
			ArgsUsage: "PATH",
			Flags:     []cli.Flag{yesFlag()},
			Action:    withClient(purgeSecret),
		},
		transactCommand(),
		watchCommand(),
	}}
}

func secretPutCommand() *cli.Command {
	return &cli.Command{
		Name:      "put",
		Usage:     "write a new version of a secret",
		ArgsUsage: "PATH [--from FILE] KEY=VALUE|KEY=@FILE|KEY=-...",
		Description: `KEY=VALUE   the value itself; others on this machine can see a command line
KEY=@FILE   the contents of a file, byte for byte
KEY=-       standard input, byte for byte; a single line loses its line end
KEY:=@FILE  JSON, such as a number or an object, from a file; KEY:=- and KEY:=VALUE likewise

The new version holds these keys and no others: 'secret patch' keeps those that
are not named. On a terminal it asks before keys are dropped. A value that begins
with @, or is -, comes from a file or from standard input.

On a terminal, KEY=- asks for the value and does not show it.

` + generateFlagHelp + "\n\n" + fromFlagHelp,
		Flags: []cli.Flag{fromFlag(), fromFormatFlag(), generateFlag(), &cli.Uint64Flag{
			Name:        "cas",
			DefaultText: "no check",
			Usage:       "check-and-set: write only if the current version is `VERSION` (0: the secret must not exist)",
		}, yesFlag()},
		Action: withClient(putSecret),
	}
}

func secretGetCommand() *cli.Command {
	return &cli.Command{
		Name:      "get",
		Usage:     "read a secret, or one key of it",
		ArgsUsage: "PATH [KEY]",
		Description: "One key's value is written byte for byte to a file or a pipe. " +
			"On a terminal, a newline follows it.",
		Flags: append(append(exportFlags(), fileAccessFlags()...), &cli.Uint64Flag{
			Name:        "version",
			Aliases:     []string{"v"},
			DefaultText: "the current one",
			Usage:       "`NUMBER` of the version",
		}),
		Action: withClient(getSecret),
	}
}

func secretMetadataCommand() *cli.Command {
	return &cli.Command{
		Name:      "metadata",
		Usage:     "show the versions and settings of a secret",
		ArgsUsage: "PATH",
		Action:    withClient(showSecretMetadata),
		Subcommands: []*cli.Command{
			{
				Name:      "get",
				Usage:     "show the versions and settings of a secret",
				ArgsUsage: "PATH",
				Action:    withClient(showSecretMetadata),
			}, // SPIKE's form
			{
				Name:      "set",
				Usage:     "change the settings or the custom metadata of a secret",
				ArgsUsage: "PATH [KEY=VALUE...]",
				Description: "KEY=VALUE is metadata of your own, such as owner=team-a. " +
					"The secret need not have a value yet.\n" +
					"Every caller that may read the secret can read all its metadata.",
				Flags: []cli.Flag{
					&cli.StringSliceFlag{
						Name:  "remove",
						Usage: "remove this `KEY` of the custom metadata; may be repeated",
					},
					&cli.UintFlag{
						Name:        "max-versions",
						DefaultText: "unchanged",
						Usage:       "keep this `NUMBER` of versions (0: use the cluster's setting)",
					},
					&cli.BoolFlag{
						Name:  "cas-required",
						Usage: "refuse a 'put' without --cas; --cas-required=false allows it again",
					},
					&cli.DurationFlag{
						Name:        "delete-after",
						DefaultText: "unchanged",
						Usage: "delete each version that is written or undeleted from now on after this " +
							"`DURATION`, such as 720h (0: never)",
					},
				},
				Action: withClient(setMetadata),
			},
		},
	}
}

func putSecret(c *cli.Context, dial clientDialer) error {
	input, err := valuesToWrite(c)
	if err != nil {
		return err
	}
	var expect *secret.Version
	if c.IsSet("cas") {
		v := secret.Version(c.Uint64("cas"))
		expect = &v
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	if isStdinTerminal(c) && !c.Bool("yes") {
		if expect, err = confirmDroppedSecretKeys(ctx, c, cl, input.Values, expect); err != nil {
			return err
		}
	}
	response, err := cl.PutValues(ctx, c.Args().First(), input.Values, expect)
	if err != nil {
		return err
	}
	if err := saveKubernetesType(ctx, cl, c.Args().First(), input.KubernetesType); err != nil {
		return err
	}
	return printWriteResult(c, response)
}

func printWriteResult(c *cli.Context, response types.ChangeResponse) error {
	return printResult(c, response, func(io.Writer) {
		fmt.Fprintf(c.App.ErrWriter, "written: %s, version %d\n", c.Args().First(), response.Version)
	})
}

// confirmDroppedSecretKeys asks the user if the new version would lack keys of the current one. After a yes,
// that version must still be the current one. A user who may not read the secret is not asked.
func confirmDroppedSecretKeys(
	ctx context.Context, c *cli.Context, cl *client.Client, values secret.Values, expect *secret.Version,
) (*secret.Version, error) {
	now, response, err := cl.Get(ctx, c.Args().First(), 0)
	if code := secret.CodeOf(err); code == secret.CodeNotFound || code == secret.CodeDenied {
		return expect, nil
	}
	if err != nil {
		return nil, err
	}
	var dropped []string
	for key := range now {
		if _, stays := values[key]; !stays {
			dropped = append(dropped, key)
		}
	}
	if len(dropped) == 0 {
		return expect, nil
	}
	sort.Strings(dropped)
	if expect == nil {
		expect = &response.Version
	}
	return expect, confirmAction(c,
		fmt.Sprintf("Drop %s from %s? 'spikectl secret patch PATH KEY=VALUE' keeps the other keys",
			strings.Join(dropped, ", "), c.Args().First()))
}

// patchSecret reads a secret, changes some keys and writes it. If another writer was faster, it
// starts again.
func patchSecret(c *cli.Context, dial clientDialer) error {
	changes, err := valuesToWrite(c)
	if err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	for {
		values, read, err := cl.GetValues(ctx, c.Args().First(), 0)
		if e := (*secret.Error)(nil); errors.As(err, &e) && e.Code == secret.CodeNotFound &&
			e.Reason != secret.ReasonDeleted {
			return hintedError{err, "'spikectl secret put PATH KEY=VALUE' writes a new secret"}
		}
		if err != nil {
			return err
		}
		maps.Copy(values, changes.Values)
		response, err := cl.PutValues(ctx, c.Args().First(), values, &read.Version)
		if secret.CodeOf(err) == secret.CodeConflict && ctx.Err() == nil { // another writer was faster: keep its keys
			continue
		}
		if err != nil {
			return err
		}
		return printWriteResult(c, response)
	}
}

// maxValueFileSize is the largest value from a file or from standard input.
const maxValueFileSize = 2 << 20

// readValues reads the values of a command line. A file or standard input is text if it is valid
// UTF-8, and bytes otherwise.
func readValues(pairs []string, stdin io.Reader) (secret.Values, error) {
	values := secret.Values{}
	stdinUsed := false
	for _, pair := range pairs {
		key, text, ok := strings.Cut(pair, "=")
		key, isJSON := strings.CutSuffix(key, ":")
		if !ok || key == "" || looksLikeBareValue(pair) {
			// Do not print the argument: it may be a secret typed in the wrong place.
			return nil, usageErrorf(
				"each value must be KEY=VALUE, KEY=@FILE or KEY=- (standard input); KEY:= takes JSON in the same ways")
		}
		if _, twice := values[key]; twice {
			return nil, usageErrorf("the key %q is given twice", key)
		}
		switch terminal, isTerminal := stdin.(valuePrompter); {
		case text == "-" && isTerminal:
			var err error
			if text, err = terminal.ask(key); err != nil {
				return nil, err
			}
		case text == "-", strings.HasPrefix(text, "@") && isPipedStdin(text[1:]):
			if stdinUsed {
				return nil, usageErrorf("only one key can be read from standard input")
			}
			stdinUsed = true
			read, err := readValueWithSizeLimit(stdin)
			if err != nil {
				return nil, usageErrorf("standard input: %w", err)
			}
			if text == "-" {
				read = secretfile.TrimLineEnd(read)
			}
			text = read
		case strings.HasPrefix(text, "@"):
			var err error
			if text, err = readValueFile(key, text[1:]); err != nil {
				return nil, err
			}
		}
		values[key] = secret.Text(text)
		if isJSON {
			value, err := secretfile.ParseJSONValue([]byte(text))
			if err != nil {
				return nil, markLocalError(usageErrorf("value of %q: %w", key, err))
			}
			values[key] = value
		}
	}
	return values, nil
}

// readValueFile returns the content of the file in KEY=@FILE. Its errors do not show the name, which may be a password
// that begins with @.
func readValueFile(key, name string) (text string, err error) {
	file, err := os.Open(name)
	if err == nil {
		defer file.Close()
		text, err = readValueWithSizeLimit(file)
	}
	if err != nil {
		return "", hintedError{
			usageErrorf("value of %q: %w", key, withoutFileName(err)),
			"KEY=@FILE reads a file; pass a value that begins with @ through standard input, with KEY=-",
		}
	}
	return text, nil
}

func readValueWithSizeLimit(r io.Reader) (string, error) {
	b, err := io.ReadAll(io.LimitReader(r, maxValueFileSize+1))
	if err == nil && len(b) > maxValueFileSize {
		err = fmt.Errorf("the input is larger than %s", formatBytes(maxValueFileSize))
	}
	return string(b), err
}

func getSecret(c *cli.Context, dial clientDialer) error {
	most := 2
	if c.IsSet("as") || c.IsSet("to") {
		most = 1
	}
	if err := checkArgCount(c, 1, most); err != nil {
		return err
	}
	switch {
	case c.IsSet("as") && c.IsSet("to"):
		return usageErrorf("--as cannot be combined with --to")
	case c.IsSet("name") && c.String("as") != "kubernetes":
		return usageErrorf("--name requires --as kubernetes")
	}
	access, err := parseFileAccess(c, "to")
	if err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	values, response, err := cl.GetValues(ctx, c.Args().First(), secret.Version(c.Uint64("version")))
	if err != nil {
		return err
	}
	if c.IsSet("to") {
		return writeSecretToDir(c, outputDir{path: c.String("to"), access: access}, values)
	}
	if c.IsSet("as") {
		return printSecretAsFile(ctx, c, cl, values)
	}
	if c.NArg() == 2 {
		value, ok := values[c.Args().Get(1)]
		if !ok {
			return secret.Errorf(secret.CodeNotFound, "version %d of the secret has no key %q",
				response.Version, c.Args().Get(1))
		}
		if c.String("format") == "table" {
			return printValue(c.App.Writer, value)
		}
		return printResult(c, value.JSON(), nil)
	}
	return printResult(c, response, func(w io.Writer) {
		keys := make([]string, 0, len(values))
		for key := range values {
			keys = append(keys, key)
		}
		sort.Strings(keys)
		for _, key := range keys {
			shown := values[key].Text()
			if values[key].IsBinary() {
				shown = fmt.Sprintf("(binary, %s)", formatBytes(uint64(len(values[key].Bytes()))))
			}
			fmt.Fprintf(w, "%s: %s\n", key, shown)
		}
	})
}

// printValue writes a value byte for byte. On a terminal, a newline follows it, and binary values are
// refused.
func printValue(w io.Writer, value secret.Value) error {
	if !isTerminal(w) {
		_, err := w.Write(value.Bytes())
		return err
	}
	if value.IsBinary() {
		return hintedError{
			errors.New("the value is binary, and would garble the terminal"),
			"send the output of 'spikectl secret get PATH KEY' to a file",
		}
	}
	_, err := fmt.Fprintln(w, strings.TrimSuffix(string(value.Bytes()), "\n"))
	return err
}

// deletedVersionHint says what can be done when the newest version is deleted. readable are the versions that
// are left.
func deletedVersionHint(readable []secret.Version) string {
	back := "'spikectl secret undelete PATH' makes it readable again"
	if n := len(readable); n > 0 {
		return fmt.Sprintf("version %d can still be read: 'spikectl secret get PATH --version %d'; %s",
			readable[n-1], readable[n-1], back)
	}
	return back
}

func listSecrets(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 0, 1); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	request := types.ListRequest{Prefix: c.Args().First(), Folders: c.Bool("folders"), Limit: 10_000}
	all, printed := types.ListResponse{Keys: []string{}}, 0
	for page, err := range cl.Pages(ctx, request) {
		if err != nil {
			return err
		}
		if all.Index == 0 { // a watch from here on misses nothing
			all.Index = page.Index
		}
		page.Keys = slices.DeleteFunc(page.Keys, func(path string) bool {
			return !strings.Contains(strings.ToLower(path), strings.ToLower(c.String("search")))
		})
		if c.String("format") != "table" { // one document
			all.Keys = append(all.Keys, page.Keys...)
			continue
		}
		printed += len(page.Keys)
		for _, key := range page.Keys {
			if _, err := fmt.Fprintln(c.App.Writer, key); err != nil {
				return markLocalError(err)
			}
		}
	}
	return printResult(c, all, func(io.Writer) {
		if printed == 0 {
			fmt.Fprintln(c.App.ErrWriter, "no secrets")
		}
	})
}

func showSecretMetadata(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.Metadata(ctx, c.Args().First())
	if err != nil {
		return err
	}
	return printResult(c, response, func(w io.Writer) {
		fmt.Fprintf(w, "newest version:  %d\nkept versions:   %d\ncreated:         %s\nupdated:         %s\n",
			response.CurrentVersion, response.MaxVersions, formatTime(response.Created), formatTime(response.Updated))
		if response.CASRequired {
			fmt.Fprintln(w, "cas required:    yes")
		}
		if after := time.Duration(response.DeleteAfterSeconds) * time.Second; after > 0 {
			fmt.Fprintf(w, "delete after:    %s\n", after)
		}
		for _, key := range slices.Sorted(maps.Keys(response.Custom)) {
			fmt.Fprintf(w, "%s = %s\n", key, response.Custom[key])
		}
		if len(response.Versions) == 0 {
			return
		}
		fmt.Fprintln(w)
		rows := [][]string{{"VERSION", "CREATED", "STATE"}}
		for _, v := range response.Versions {
			state := "live"
			if v.Destroyed {
				state = "destroyed"
			} else if v.Deleted != nil {
				state = "deleted " + formatTime(*v.Deleted)
			} else if v.Expires != nil {
				state = "live until " + formatTime(*v.Expires)
			}
			rows = append(rows, []string{strconv.Itoa(int(v.Version)), formatTime(v.Created), state})
		}
		printTable(w, rows...)
	})
}

func setMetadata(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, -1); err != nil {
		return err
	}
	q := types.MetadataRequest{Path: c.Args().First(), Custom: map[string]*string{}}
	for _, pair := range c.Args().Tail() {
		key, value, ok := strings.Cut(pair, "=")
		if !ok || key == "" || looksLikeBareValue(pair) {
			return usageErrorf("metadata must be in the form KEY=VALUE")
		}
		if _, twice := q.Custom[key]; twice || slices.Contains(c.StringSlice("remove"), key) {
			return usageErrorf("the key %q is given twice", key)
		}
		q.Custom[key] = &value
	}
	for _, key := range c.StringSlice("remove") {
		q.Custom[key] = nil
	}
	if c.IsSet("max-versions") {
		n := uint32(min(c.Uint("max-versions"), math.MaxUint32))
		q.MaxVersions = &n
	}
	if c.IsSet("cas-required") {
		required := c.Bool("cas-required")
		q.CASRequired = &required
	}
	if c.IsSet("delete-after") {
		if d := c.Duration("delete-after"); d < 0 || d%time.Second != 0 {
			return usageErrorf("--delete-after must be a duration in whole seconds, such as 720h or 90s; 0 means never")
		}
		seconds := uint64(c.Duration("delete-after") / time.Second)
		q.DeleteAfterSeconds = &seconds
	}
	if len(q.Custom) == 0 && q.MaxVersions == nil && q.CASRequired == nil && q.DeleteAfterSeconds == nil {
		return usageErrorf("nothing to change: specify KEY=VALUE or a flag")
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.PutMetadata(ctx, q)
	if err != nil {
		return err
	}
	return printResult(c, response, func(io.Writer) { fmt.Fprintf(c.App.ErrWriter, "metadata changed: %s\n", q.Path) })
}

func changeVersionsAction(
	doneMessage string,
	change func(*client.Client, context.Context, string, ...secret.Version) (types.ChangeResponse, error),
) clientAction {
	return func(c *cli.Context, dial clientDialer) error {
		if err := checkArgCount(c, 1, 1); err != nil {
			return err
		}
		versions, err := parseVersions(c.String("versions"))
		if err != nil {
			return err
		}
		cl, ctx, err := dial()
		if err != nil {
			return err
		}
		response, err := change(cl, ctx, c.Args().First(), versions...)
		if secret.CodeOf(err) == secret.CodeNotFound && doneMessage == "undeleted" {
			return hintedError{
				err, "'spikectl secret metadata PATH' shows which versions are deleted; name them with --versions",
			}
		}
		if err != nil {
			return err
		}
		return printResult(c, response, func(io.Writer) {
			if len(response.Versions) == 0 {
				fmt.Fprintf(c.App.ErrWriter, "nothing to do: none of these versions of %s could be %s\n",
					c.Args().First(), doneMessage)
				return
			}
			fmt.Fprintf(c.App.ErrWriter, "%s: %s, version %s\n",
				doneMessage, c.Args().First(), joinVersions(response.Versions))
		})
	}
}

func destroyVersions(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	if _, err := parseVersions(c.String("versions")); err != nil {
		return err
	}
	if c.String("versions") == "" {
		return usageErrorf("specify the versions to destroy with --versions")
	}
	if err := confirmIrreversible(c,
		fmt.Sprintf("Destroy versions %s of %s?", c.String("versions"), c.Args().First())); err != nil {
		return err
	}
	return changeVersionsAction("destroyed", (*client.Client).Destroy)(c, dial)
}

func purgeSecret(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 1); err != nil {
		return err
	}
	if err := confirmIrreversible(c, fmt.Sprintf("Remove %s with all its versions?", c.Args().First())); err != nil {
		return err
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	response, err := cl.Purge(ctx, c.Args().First())
	if err != nil {
		return err
	}
	return printResult(c, response, func(io.Writer) { fmt.Fprintf(c.App.ErrWriter, "purged: %s\n", c.Args().First()) })
}

func parseVersions(list string) ([]secret.Version, error) {
	var versions []secret.Version
	if list == "" {
		return versions, nil
	}
	for _, item := range strings.Split(list, ",") {
		n, err := strconv.ParseUint(strings.TrimSpace(item), 10, 62)
		if err != nil {
			return nil, usageErrorf("%q is not a version number", item)
		}
		versions = append(versions, secret.Version(n))
	}
	return versions, nil
}

func joinVersions(versions []secret.Version) string {
	words := make([]string, len(versions))
	for i, v := range versions {
		words[i] = strconv.FormatUint(uint64(v), 10)
	}
	return strings.Join(words, ", ")
}
