// Package prompt reads a secret value from a terminal, without an echo.
//
// It differs from term.ReadPassword in three ways. The echo is off before the question appears. A line has no limit,
// where the terminal would silently cut it. The further lines of a pasted text do not reach the shell, which would
// run them and keep them in its history.
package prompt

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"
	"unicode/utf8"

	"golang.org/x/sys/unix"
	"golang.org/x/term"
)

// Errors of ReadHidden.
var (
	ErrCanceled     = errors.New("the user canceled the terminal prompt")
	ErrControlKey   = errors.New("the input has a control key, such as an arrow, which this prompt does not support")
	ErrSeveralLines = errors.New("the input has several lines, but this prompt accepts only one")
)

// Keys of a terminal in raw mode.
const (
	ctrlC     = 0x03
	ctrlD     = 0x04
	ctrlU     = 0x15
	backspace = 0x7f
)

// pasteEndSilence is the silence after which a pasted text has ended. It is also the longest delay after ctx ends.
const pasteEndSilence = 100 * time.Millisecond

// ReadHidden writes question to out, and returns the line that the user types at the terminal in, without its end. It
// returns ErrCanceled after Ctrl-C or Ctrl-D and when ctx ends, and ErrSeveralLines if more text follows at once.
func ReadHidden(ctx context.Context, in *os.File, out io.Writer, question string) (string, error) {
	fd := int(in.Fd())
	state, err := term.MakeRaw(fd)
	if err != nil {
		return "", err
	}
	defer fmt.Fprintln(out)
	defer func() { _ = term.Restore(fd, state) }()
	fmt.Fprintf(out, "%s: ", question)
	var typed []byte
	for ctx.Err() == nil {
		more, err := readWithin(fd, pasteEndSilence)
		if err != nil {
			return "", err
		}
		typed = append(typed, more...)
		if len(more) == 0 && bytes.ContainsAny(typed, string([]byte{'\r', '\n', ctrlC, ctrlD})) {
			return parseLine(typed)
		}
	}
	return "", ErrCanceled
}

// readWithin returns the input that arrives within the timeout, which may be none.
func readWithin(fd int, timeout time.Duration) ([]byte, error) {
	var readable unix.FdSet // poll does not work on the terminals of macOS
	readable.Set(fd)
	limit := unix.NsecToTimeval(timeout.Nanoseconds())
	n, err := unix.Select(fd+1, &readable, nil, nil, &limit)
	if errors.Is(err, unix.EINTR) {
		return readWithin(fd, timeout)
	}
	if n == 0 || err != nil {
		return nil, err
	}
	buffer := make([]byte, 4096)
	if n, err = unix.Read(fd, buffer); n <= 0 {
		return nil, errors.Join(ErrCanceled, err) // the terminal was closed
	}
	return buffer[:n], nil
}

// parseLine applies the editing keys, and returns the first line.
func parseLine(typed []byte) (string, error) {
	var line []byte
	for i, key := range typed {
		switch key {
		case '\r', '\n':
			if len(bytes.Trim(typed[i:], "\r\n\x04\x00")) > 0 { // Linux keeps an early Ctrl-D as 0
				return "", ErrSeveralLines
			}
			if bytes.ContainsFunc(line, func(r rune) bool { return r < ' ' && r != '\t' }) {
				return "", ErrControlKey // the user cannot see that it became part of the value
			}
			return string(line), nil
		case ctrlC, ctrlD:
			return "", ErrCanceled
		case ctrlU:
			line = nil
		case backspace, '\b':
			_, size := utf8.DecodeLastRune(line)
			line = line[:len(line)-size]
		default:
			line = append(line, key)
		}
	}
	return "", ErrCanceled
}
