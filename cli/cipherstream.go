package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/client"
)

// cipherStreamFunc is a method of the client that encrypts or decrypts a stream.
type cipherStreamFunc func(*client.Client, context.Context, io.Reader) (io.ReadCloser, error)

// bufferedOrStreamAction runs piece, which processes the whole input at once. With --stream it runs
// stream, which may take as long as its input.
func bufferedOrStreamAction(buffered clientAction, stream cipherStreamFunc) cli.ActionFunc {
	return func(c *cli.Context) error {
		if !c.Bool("stream") {
			return withClient(buffered)(c)
		}
		return withConnection(connectWithoutTimeout, func(c *cli.Context, dial clientDialer) error {
			return runCipherStream(c, dial, stream)
		})(c)
	}
}

func runCipherStream(c *cli.Context, dial clientDialer, stream cipherStreamFunc) (err error) {
	if err := checkArgCount(c, 0, 0); err != nil {
		return err
	}
	if c.String("format") != "table" {
		return usageErrorf("--stream writes raw bytes: omit --format (SPIKE_FORMAT)")
	}
	if err := refuseBinaryOnTerminal(c); err != nil && c.Command.Name == "encrypt" {
		return err
	}
	source, err := openInput(c, cmp.Or(c.String("file"), "-"))
	if err != nil {
		return err
	}
	defer source.Close()
	in, size := io.Reader(source), int64(-1)
	if file, ok := source.(*os.File); ok {
		if info, err := file.Stat(); err == nil && info.Mode().IsRegular() {
			size = info.Size()
		}
	}
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	out, keep, err := openOutput(c)
	if err != nil {
		return err
	}
	defer func() { err = keep(err) }()
	if !isStdinTerminal(c) || c.IsSet("file") {
		in = progressBar(c).Reader(c.Command.Name+"ing", in, size)
	}
	input := &ioErrorTracker{Reader: in}
	response, err := stream(cl, ctx, input)
	if input.err != nil {
		return markLocalError(fmt.Errorf("reading the input failed: %w", input.err))
	}
	if err != nil {
		return err
	}
	defer response.Close()
	output := &ioErrorTracker{Writer: out}
	_, err = io.Copy(output, response)
	switch {
	case input.err != nil:
		return markLocalError(fmt.Errorf("reading the input failed: %w; the output is incomplete", input.err))
	case output.err != nil:
		return markLocalError(fmt.Errorf("writing the output failed: %w", output.err))
	}
	return err
}

// ioErrorTracker keeps the error of a reader or writer, because the stream may hide it.
type ioErrorTracker struct {
	io.Reader
	io.Writer
	err error
}

func (r *ioErrorTracker) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		r.err = err
	}
	return n, err
}

func (r *ioErrorTracker) Write(p []byte) (int, error) {
	n, err := r.Writer.Write(p)
	r.err = err
	return n, err
}
