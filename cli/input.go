package cli

import (
	"io"
	"os"

	"github.com/urfave/cli/v2"
)

// requireFlags returns an error for the first of the flags that is missing or empty.
func requireFlags(c *cli.Context, names ...string) error {
	for _, name := range names {
		if !c.IsSet(name) || c.String(name) == "" {
			return usageErrorf("--%s is missing", name)
		}
	}
	return nil
}

// openInput opens a file that the user names. The name "-" stands for standard input.
func openInput(c *cli.Context, name string) (io.ReadCloser, error) {
	if name == "-" {
		return io.NopCloser(c.App.Reader), nil
	}
	file, err := os.Open(name)
	switch {
	case err == nil:
		return file, nil
	case fileContentAsNameRegexp.MatchString(name):
		return nil, usageErrorf("the name of a file is expected, not its content: %w", withoutFileName(err))
	}
	return nil, err
}

// readInput returns the content of a small file. The name "-" stands for standard input.
func readInput(c *cli.Context, name string) ([]byte, error) {
	const limit = 512 << 10 // more than a system's bundle of authorities
	in, err := openInput(c, name)
	if err != nil {
		return nil, err
	}
	defer in.Close()
	content, err := io.ReadAll(io.LimitReader(in, limit+1))
	if len(content) > limit {
		return nil, usageErrorf("%s is larger than %s", name, formatBytes(limit))
	}
	return content, err
}

// readSecretInput is readInput for a flag whose file holds a password. Users pass the password itself by mistake, so
// errors name the flag and not the file.
func readSecretInput(c *cli.Context, flag string) ([]byte, error) {
	content, err := readInput(c, c.String(flag))
	if err != nil {
		return nil, usageErrorf("--%s must name a file: %w", flag, withoutFileName(err))
	}
	return content, nil
}
