package cli

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"os"

	"github.com/urfave/cli/v2"
	"golang.org/x/term"
)

func passphraseFileFlag(what string) cli.Flag {
	return &cli.StringFlag{
		Name:  "passphrase-file",
		Usage: "`FILE` with the passphrase, \"-\" for standard input: " + what,
	}
}

// maxPassphraseBytes is the longest line with a passphrase, in bytes.
const maxPassphraseBytes = 4096

// passphraseReader reads passphrases from a file, one per line, or from the terminal, without an
// echo.
type passphraseReader struct {
	c     *cli.Context
	lines *bufio.Scanner // nil: use the terminal, or the file is not open yet
}

func newPassphraseReader(c *cli.Context) *passphraseReader { return &passphraseReader{c: c} }

// next returns the next passphrase. At the terminal, a new passphrase must be typed twice.
func (p *passphraseReader) next(question string, isNew bool) (string, error) {
	name := p.c.String("passphrase-file")
	if name == "" {
		return p.prompt(question, isNew)
	}
	if p.lines == nil {
		source := p.c.App.Reader
		if name != "-" {
			file, err := os.Open(name)
			if err != nil {
				return "", err
			}
			defer file.Close()
			source = file
		}
		all, err := io.ReadAll(io.LimitReader(source, 256*maxPassphraseBytes))
		if err != nil {
			return "", err
		}
		p.lines = bufio.NewScanner(bytes.NewReader(all))
	}
	if !p.lines.Scan() {
		return "", usageErrorf("%s: no passphrase is left in the file", question)
	}
	return p.lines.Text(), nil
}

func (p *passphraseReader) prompt(question string, isNew bool) (string, error) {
	in, ok := p.c.App.Reader.(*os.File)
	if !ok || !term.IsTerminal(int(in.Fd())) {
		return "", usageErrorf("%s: cannot prompt without a terminal; use --passphrase-file", question)
	}
	read := func(question string) (string, error) {
		fmt.Fprintf(p.c.App.ErrWriter, "%s: ", question)
		answer, err := term.ReadPassword(int(in.Fd()))
		fmt.Fprintln(p.c.App.ErrWriter)
		defer clear(answer)
		return string(answer), err
	}
	first, err := read(question)
	if err != nil || !isNew {
		return first, err
	}
	if second, err := read("Repeat the passphrase"); err != nil || second != first {
		return "", usageErrorf("%s: the passphrases do not match; nothing was written", question)
	}
	return first, nil
}
