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

// readInput returns the content of a small file. The name "-" stands for standard input.
func readInput(c *cli.Context, name string) ([]byte, error) {
	const limit = 512 << 10 // more than a system's bundle of authorities
	in := c.App.Reader
	if name != "-" {
		file, err := os.Open(name)
		if err != nil {
			return nil, err
		}
		defer file.Close()
		in = file
	}
	content, err := io.ReadAll(io.LimitReader(in, limit+1))
	if len(content) > limit {
		return nil, usageErrorf("%s is larger than %s", name, formatBytes(limit))
	}
	return content, err
}
