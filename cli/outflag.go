package cli

import (
	"fmt"
	"io"
	"os"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/outfile"
)

// stickyErrorWriter is the standard output of all commands. It keeps the first error, so that Main reports it also
// where a command ignores it. Nothing is written after an error, so the output has no holes.
type stickyErrorWriter struct {
	w   io.Writer
	err error
}

func (w *stickyErrorWriter) Write(p []byte) (n int, err error) {
	if w.err == nil {
		n, w.err = w.w.Write(p)
	}
	return n, w.err
}

// underlyingFile returns the file that w writes to, or nil.
func underlyingFile(w io.Writer) *os.File {
	switch w := w.(type) {
	case *stickyErrorWriter:
		return underlyingFile(w.w)
	case terminalWriter:
		return w.file
	case *os.File:
		return w
	}
	return nil
}

// isOutStdout reports whether --out means standard output: it is missing, is "-", or is another name of that file.
func isOutStdout(c *cli.Context) bool {
	if !c.IsSet("out") || c.String("out") == "-" {
		return true
	}
	named, err := os.Stat(c.String("out"))
	if err != nil {
		return false
	}
	stdout, err := underlyingFile(c.App.Writer).Stat()
	return err == nil && os.SameFile(named, stdout)
}

// refuseBinaryOnTerminal returns an error if --out is a terminal, where binary data would arrive changed.
func refuseBinaryOnTerminal(c *cli.Context) error {
	if isOutStdout(c) && isTerminal(c.App.Writer) {
		return usageErrorf("the output is binary, and would garble the terminal: send it to a file or a pipe")
	}
	return nil
}

// openOutput opens --out. The caller must call finish with its own error, and return the result. A regular file
// appears only if that error is nil.
func openOutput(c *cli.Context) (out io.Writer, finish func(error) error, err error) {
	if isOutStdout(c) {
		return c.App.Writer, func(err error) error { return err }, nil
	}
	file, err := outfile.Open(c.String("out"))
	if err != nil {
		return nil, nil, err
	}
	return file, func(err error) error {
		if err != nil {
			file.Discard()
			return err
		}
		return markLocalError(file.Commit())
	}, nil
}

// writeOutput writes content to --out.
func writeOutput(c *cli.Context, content []byte) error {
	out, finish, err := openOutput(c)
	if err != nil {
		return err
	}
	if _, err = out.Write(content); err != nil {
		err = fmt.Errorf("writing the output failed: %w", err)
	}
	return finish(err)
}
