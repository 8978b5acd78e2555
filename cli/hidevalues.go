package cli

import (
	"encoding/base64"
	"errors"
	"io"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/prompt"
)

// A secret value may land at any place of a command line: after a space too many, or because a variable was empty.
// This file keeps such a value out of messages and names.

// takesKeyValuePairs reports whether the arguments of a command are a path and KEY=VALUE pairs.
func takesKeyValuePairs(command *cli.Command) bool {
	return strings.HasPrefix(command.ArgsUsage, "PATH ") && strings.Contains(command.ArgsUsage, "KEY=")
}

// looksLikeKeyValue reports whether an argument is more likely KEY=VALUE than a path: no slash precedes its equals
// sign.
func looksLikeKeyValue(arg string) bool {
	key, _, ok := strings.Cut(arg, "=")
	return ok && !strings.Contains(key, "/")
}

var errKeyValueAsPath = errors.New("the path is missing: the first argument has the form KEY=VALUE; " +
	"write -- before a path that really has this form")

// hideValue returns arg without the value, if it has the form KEY=VALUE.
func hideValue(arg string) string {
	if key, value, _ := strings.Cut(arg, "="); looksLikeKeyValue(arg) && value != "" {
		return key + "=…"
	}
	return arg
}

// hideValues removes the values of KEY=VALUE arguments from a message of 'spikectl secret'.
func hideValues(message string, args []string) string {
	if !slices.Contains(args, "secret") {
		return message
	}
	args = slices.SortedFunc(slices.Values(args), func(a, b string) int { return len(b) - len(a) })
	for _, arg := range args { // the longest first, because one may begin with another
		if _, value, _ := strings.Cut(arg, "="); strings.HasPrefix(arg, "-") && looksLikeKeyValue(value) {
			arg = value // --flag=KEY=VALUE
		}
		if strings.HasSuffix(arg, "=-") { // it has no value
			continue
		}
		message = strings.NewReplacer(strconv.Quote(arg), strconv.Quote(hideValue(arg)), arg, hideValue(arg)).
			Replace(message)
	}
	return message
}

// bareValueRegexp matches a JSON object, and a URL that has a user or a query before its first equals sign.
var bareValueRegexp = regexp.MustCompile(`^\s*\{\s*"|^[^=]*://[^=]*[@?]`)

// looksLikeBareValue reports whether an argument is more likely a value without a key than KEY=VALUE: JSON, a URL, or
// base64.
func looksLikeBareValue(arg string) bool {
	return bareValueRegexp.MatchString(arg) || looksLikeBase64(arg)
}

// looksLikeBase64 reports whether text is base64 with padding. With one equals sign, it must be unlike a key with an
// empty value: it encodes printable text, or it has a digit and is long or of mixed case.
func looksLikeBase64(text string) bool {
	decoded, err := base64.StdEncoding.Strict().DecodeString(text)
	if err != nil || len(text) < 12 || !strings.HasSuffix(text, "=") {
		return false
	}
	isPrintable := !slices.ContainsFunc(decoded, func(b byte) bool { return b < ' ' || b > '~' })
	isMixed := text != strings.ToLower(text) && text != strings.ToUpper(text)
	return strings.HasSuffix(text, "==") || isPrintable ||
		strings.ContainsAny(text, "0123456789") && (isMixed || len(text) >= 24)
}

// fileContentAsNameRegexp matches what users pass by mistake in place of the name of a file: a document, a key, or a
// share.
var fileContentAsNameRegexp = regexp.MustCompile(`[\n{]|^spike:|AGE-SECRET-KEY-`)

// withoutFileName removes the name from the error of a file, because that name may be a secret.
func withoutFileName(err error) error {
	var path *fs.PathError
	if errors.As(err, &path) {
		return &fs.PathError{Op: path.Op, Path: "(name not shown)", Err: path.Err}
	}
	return err
}

// valuePrompter is a standard input that is a terminal. KEY=- asks there for the value.
type valuePrompter struct {
	*os.File
	c *cli.Context
}

// stdinForValues returns the standard input for readValues.
func stdinForValues(c *cli.Context) io.Reader {
	if isStdinTerminal(c) {
		return valuePrompter{c.App.Reader.(*os.File), c}
	}
	return c.App.Reader
}

func (p valuePrompter) ask(key string) (string, error) {
	text, err := prompt.ReadHidden(p.c.Context, p.File, p.c.App.ErrWriter, "Value of "+key+" (hidden)")
	switch {
	case errors.Is(err, prompt.ErrSeveralLines):
		return "", usageErrorf("value of %q: %w; nothing was written: use KEY=@FILE or a pipe", key, err)
	case err != nil:
		return "", usageErrorf("value of %q: %w; nothing was written", key, err)
	case text == "":
		return "", usageErrorf("value of %q: nothing was typed or written; KEY= stores an empty value", key)
	}
	return text, nil
}
