package cli

import (
	"fmt"
	"os"
	"strings"

	"github.com/urfave/cli/v2"
	"golang.org/x/term"
)

func passphraseFileFlag(what string) cli.Flag {
	return &cli.StringFlag{
		Name:  "passphrase-file",
		Usage: "`FILE` with the passphrase, \"-\" for standard input: " + what,
	}
}

// passphraseReader reads passphrases from a file, one per line, or from the terminal, without an
// echo.
type passphraseReader struct {
	cliContext *cli.Context
	fileLines  []string // nil: use the terminal, or the file is not read yet
	usedLines  int      // number of lines that were returned
}

func newPassphraseReader(c *cli.Context) *passphraseReader { return &passphraseReader{cliContext: c} }

// nextPassphrase returns the next passphrase. At the terminal, a new passphrase must be typed twice.
func (p *passphraseReader) nextPassphrase(question string, isNew bool) (string, error) {
	if !p.cliContext.IsSet("passphrase-file") {
		return p.prompt(question, isNew)
	}
	if p.fileLines == nil {
		all, err := readSecretInput(p.cliContext, "passphrase-file")
		if err != nil {
			return "", err
		}
		for line := range strings.Lines(string(all)) {
			p.fileLines = append(p.fileLines, strings.TrimSuffix(strings.TrimSuffix(line, "\n"), "\r"))
		}
	}
	if len(p.fileLines) == 1 && !isNew { // one passphrase opens all shares
		return p.fileLines[0], nil
	}
	if p.usedLines == len(p.fileLines) {
		return "", usageErrorf("%s: no passphrase is left in the file; it needs one line for each passphrase", question)
	}
	p.usedLines++
	return p.fileLines[p.usedLines-1], nil
}

func (p *passphraseReader) prompt(question string, isNew bool) (string, error) {
	in, ok := p.cliContext.App.Reader.(*os.File)
	if !ok || !term.IsTerminal(int(in.Fd())) {
		return "", usageErrorf("%s: cannot prompt without a terminal; use --passphrase-file", question)
	}
	read := func(question string) (string, error) {
		fmt.Fprintf(p.cliContext.App.ErrWriter, "%s: ", question)
		answer, err := term.ReadPassword(int(in.Fd()))
		fmt.Fprintln(p.cliContext.App.ErrWriter)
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
