package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/environ"
	"github.com/spike-ha/spike-ha/cli/internal/secretfile"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

const fromFlagHelp = `--from FILE takes all values of a file. Its name, or --from-format, tells
the format:
  *.yaml, *.json      the manifest of a Kubernetes Secret; or a configuration
  *.properties, .env  a configuration, such as Spring's application.properties
Nested names of YAML become one key, as in Spring: spring.datasource.password.`

// kubernetesTypeKey is the key of the custom metadata that holds the type of an imported Kubernetes Secret.
const kubernetesTypeKey = "kubernetes-type"

func fromFlag() cli.Flag {
	return &cli.StringFlag{
		Name:  "from",
		Usage: "`FILE` with the values: a Kubernetes Secret, YAML, JSON, properties or .env; - is standard input",
	}
}

func fromFormatFlag() cli.Flag {
	return &cli.StringFlag{
		Name:        "from-format",
		DefaultText: "by its name or content",
		Usage:       "`FORMAT` of the file --from: " + secretfile.Formats,
	}
}

func exportFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{
			Name:  "as",
			Usage: "print the secret as a file in this `FORMAT`: " + secretfile.Formats,
		},
		&cli.StringFlag{
			Name:        "name",
			DefaultText: "the end of the path",
			Usage:       "`NAME` of the Secret in Kubernetes, with --as kubernetes",
		},
		&cli.StringSliceFlag{
			Name:  "allow-variable",
			Usage: "with --as env, dotenv or docker-env: write the variable `NAME`, although it controls programs",
		},
		&cli.StringFlag{Name: "to", Usage: "make the keys the files of this `DIRECTORY`, all in one step"},
	}
}

// valuesFromArgs returns the values of the file --from and of the arguments after the path.
func valuesFromArgs(c *cli.Context) (input secretfile.File, err error) {
	from, stdin := c.String("from"), stdinForValues(c)
	if from == "" {
		if err := checkArgCount(c, 2, -1); err != nil {
			return input, err
		}
		if c.IsSet("from-format") {
			return input, usageErrorf("--from-format needs --from")
		}
		input.Values, err = readValues(c.Args().Tail(), stdin)
		return input, err
	}
	if err := checkArgCount(c, 1, -1); err != nil {
		return input, err
	}
	if from == "-" || isPipedStdin(from) {
		stdin = consumedStdin{}
	}
	file, err := openInput(c, from)
	if err != nil {
		return input, err
	}
	defer file.Close()
	content, err := readValueWithSizeLimit(file)
	if err != nil {
		return input, usageErrorf("%s: %w", from, err)
	}
	if !c.IsSet("from-format") && looksLikeBase64(strings.TrimSpace(content)) {
		return input, usageErrorf("%s holds a value without a key: store it with KEY=@FILE", from)
	}
	input, err = secretfile.Parse(cmp.Or(c.String("from-format"), secretfile.FormatOf(from)), []byte(content))
	if err != nil {
		return input, markLocalError(usageErrorf("%s: %w", from, err))
	}
	more, err := readValues(c.Args().Tail(), stdin)
	if err != nil {
		return input, err
	}
	for key, value := range more {
		if _, twice := input.Values[key]; twice {
			return input, usageErrorf("the key %q is also set in %s", key, from)
		}
		input.Values[key] = value
	}
	if len(input.Values) == 0 {
		return input, usageErrorf("%s has no values to store in the secret", from)
	}
	return input, nil
}

// isPipedStdin reports whether a file name, such as /dev/stdin, stands for a standard input that can be read only once.
func isPipedStdin(name string) bool {
	file, fileErr := os.Stat(name)
	stdin, stdinErr := os.Stdin.Stat()
	return fileErr == nil && stdinErr == nil && os.SameFile(file, stdin) && isPipe(stdin)
}

func isPipe(info fs.FileInfo) bool { return info.Mode()&(fs.ModeNamedPipe|fs.ModeSocket) != 0 }

// consumedStdin is a standard input that was already read.
type consumedStdin struct{}

func (consumedStdin) Read([]byte) (int, error) {
	return 0, errors.New("standard input was already consumed by --from -")
}

// saveKubernetesType keeps the type of an imported Kubernetes Secret, if there is one. Kubernetes does not
// let a type change, so the type belongs to the secret and not to a version.
func saveKubernetesType(ctx context.Context, cl *client.Client, path, secretType string) error {
	if secretType == "" {
		return nil
	}
	_, err := cl.PutMetadata(ctx,
		types.MetadataRequest{Path: path, Custom: map[string]*string{kubernetesTypeKey: &secretType}})
	if err != nil {
		return hintedError{err, "the values were written, but the Secret's type may be missing; import the file again"}
	}
	return nil
}

// printSecretAsFile prints a secret in the format --as.
func printSecretAsFile(ctx context.Context, c *cli.Context, cl *client.Client, values secret.Values) error {
	write, ok := map[string]func(secret.Values) ([]byte, error){
		"yaml":       secretfile.EncodeYAML,
		"json":       secretfile.EncodeJSON,
		"properties": secretfile.EncodeProperties,
		"env":        secretfile.EncodeEnv,
		"dotenv":     secretfile.EncodeDotenv,
		"docker-env": secretfile.EncodeDockerEnv,
	}[c.String("as")]
	if c.String("as") == "kubernetes" {
		metadata, err := cl.Metadata(ctx, c.Args().First())
		if err != nil {
			return err
		}
		write = func(values secret.Values) ([]byte, error) {
			name := cmp.Or(c.String("name"), path.Base(c.Args().First()))
			return secretfile.EncodeKubernetes(name, metadata.Custom[kubernetesTypeKey], values)
		}
	} else if !ok {
		return usageErrorf("--as %q is not one of %s", c.String("as"), secretfile.Formats)
	}
	if err := checkVariableNames(c, values); err != nil {
		return err
	}
	file, err := write(values)
	if err != nil {
		return hintedError{
			usageErrorf("%w", err),
			"'spikectl secret get PATH --to DIRECTORY' writes each value into a file of its own; " +
				"--name names a Kubernetes Secret",
		}
	}
	_, err = c.App.Writer.Write(file)
	return err
}

// checkVariableNames keeps the writer of a secret from controlling the process that loads a file of variables.
func checkVariableNames(c *cli.Context, values secret.Values) error {
	if !strings.HasSuffix(c.String("as"), "env") {
		return nil
	}
	for _, key := range slices.Sorted(maps.Keys(values)) {
		if environ.IsProcessControlVariable(key) && !slices.Contains(c.StringSlice("allow-variable"), key) {
			return usageErrorf("the key %q names a variable that controls how programs run; "+
				"if you trust the writers of this secret with that, add --allow-variable NAME", key)
		}
	}
	return nil
}

// writeSecretToDir makes the values the files of dir, each with the name of its key.
func writeSecretToDir(c *cli.Context, dir outputDir, values secret.Values) error {
	files := map[string][]byte{}
	for key, value := range values {
		files[key] = value.Bytes()
	}
	if _, err := dir.update(files); err != nil {
		return err
	}
	fmt.Fprintf(c.App.ErrWriter, "written: %d files in %s\n", len(values), dir.path)
	return nil
}
