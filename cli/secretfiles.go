package cli

import (
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/secretfile"
	"github.com/spike-ha/spike-ha/secret"
)

const fromFlagHelp = `--from FILE takes all values of a file:
  *.yaml, *.json, -   the manifest of a Kubernetes Secret; or a configuration
  *.properties, .env  a configuration, such as Spring's application.properties
Nested names of YAML become one key, as in Spring: spring.datasource.password.`

func fromFlag() cli.Flag {
	return &cli.StringFlag{
		Name:  "from",
		Usage: "`FILE` with the values: a Kubernetes Secret, YAML, JSON, properties or .env; - is standard input",
	}
}

func exportFlags() []cli.Flag {
	return []cli.Flag{
		&cli.StringFlag{
			Name:  "as",
			Usage: "print the secret as a file in this `FORMAT`: kubernetes, properties, yaml, env or json",
		},
		&cli.StringFlag{
			Name:        "name",
			DefaultText: "the end of the path",
			Usage:       "`NAME` of the Secret in Kubernetes, with --as kubernetes",
		},
		&cli.StringFlag{Name: "to", Usage: "write each key into a file of this `DIRECTORY`, which only you can read"},
	}
}

// valuesFromArgs returns the values of the file --from and of the arguments after the path.
func valuesFromArgs(c *cli.Context) (secret.Values, error) {
	from, stdin := c.String("from"), stdinForValues(c)
	if from == "" {
		if err := checkArgCount(c, 2, -1); err != nil {
			return nil, err
		}
		return readValues(c.Args().Tail(), stdin)
	}
	if err := checkArgCount(c, 1, -1); err != nil {
		return nil, err
	}
	if from == "-" {
		stdin = consumedStdin{}
	}
	file, err := openInput(c, from)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	content, err := readLimited(file)
	if err != nil {
		return nil, usageErrorf("%s: %w", from, err)
	}
	values, err := secretfile.Parse(from, []byte(content))
	if err != nil {
		return nil, markLocal(usageErrorf("%s: %w", from, err))
	}
	more, err := readValues(c.Args().Tail(), stdin)
	if err != nil {
		return nil, err
	}
	for key, value := range more {
		if _, twice := values[key]; twice {
			return nil, usageErrorf("the key %q is also set in %s", key, from)
		}
		values[key] = value
	}
	if len(values) == 0 {
		return nil, usageErrorf("%s has no values", from)
	}
	return values, nil
}

// consumedStdin is a standard input that was already read.
type consumedStdin struct{}

func (consumedStdin) Read([]byte) (int, error) { return 0, errors.New("already consumed by --from -") }

// printSecretAsFile prints a secret in the format --as.
func printSecretAsFile(c *cli.Context, values secret.Values) error {
	write, ok := map[string]func(secret.Values) ([]byte, error){
		"kubernetes": func(values secret.Values) ([]byte, error) {
			name := c.String("name")
			if name == "" {
				name = path.Base(c.Args().First())
			}
			return secretfile.EncodeKubernetes(name, values)
		},
		"properties": secretfile.EncodeProperties,
		"yaml":       secretfile.EncodeYAML,
		"env":        secretfile.EncodeEnv,
		"json":       secretfile.EncodeJSON,
	}[c.String("as")]
	if !ok {
		return usageErrorf("--as %q is not one of kubernetes, properties, yaml, env, json", c.String("as"))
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

// writeSecretToDir writes each value into a file with the name of its key. A program that reads such a
// file while it is replaced sees the old value or the new one.
func writeSecretToDir(c *cli.Context, dir string, values secret.Values) error {
	for key := range values {
		if err := checkFileName(key); err != nil {
			return err
		}
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return usageErrorf("%w", err)
	}
	for key, value := range values {
		if err := replaceFile(dir, key, value.Bytes()); err != nil {
			return usageErrorf("%w", err)
		}
	}
	fmt.Fprintf(c.App.ErrWriter, "written: %d files in %s\n", len(values), dir)
	return nil
}

func checkFileName(key string) error {
	if key == "." || !filepath.IsLocal(key) || filepath.Base(key) != key {
		return usageErrorf("the key %q is not a valid file name", key)
	}
	return nil
}

func replaceFile(dir, name string, content []byte) error {
	file, err := os.CreateTemp(dir, ".new-") // only its owner can read it
	if err != nil {
		return err
	}
	defer os.Remove(file.Name())
	_, err = file.Write(content)
	if err = errors.Join(err, file.Close()); err != nil {
		return err
	}
	return os.Rename(file.Name(), filepath.Join(dir, name))
}
