package cli

import (
	"io"
	"os"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"

	"golang.org/x/term"
)

// terminal writes to a terminal. Secrets, names and messages of a cluster may contain control
// characters, with which their author could change what the user sees or types. The terminal gets
// them in a visible form, such as \x1b. The program's own control characters go through control.
type terminal struct{ file *os.File }

// screened returns w. If w is a terminal, control characters in what is written become visible.
func screened(w io.Writer) io.Writer {
	if file, ok := w.(*os.File); ok {
		if info, err := file.Stat(); err == nil && info.Mode()&os.ModeCharDevice != 0 {
			return terminal{file}
		}
	}
	return w
}

func isTerminal(w io.Writer) bool {
	_, ok := w.(terminal)
	return ok
}

// size returns the columns and lines of the terminal w, or the usual ones if it has none.
func size(w io.Writer) (width, height int) {
	if t, ok := w.(terminal); ok {
		if width, height, err := term.GetSize(int(t.file.Fd())); err == nil && width > 0 && height > 2 {
			return width, height
		}
	}
	return 80, 24
}

// Write implements io.Writer.
func (t terminal) Write(p []byte) (int, error) {
	if _, err := io.WriteString(t.file, visible(string(p))); err != nil {
		return 0, err
	}
	return len(p), nil
}

// control writes text as it is. The caller must pass no untrusted text.
func control(w io.Writer, text string) error {
	if t, ok := w.(terminal); ok {
		w = t.file
	}
	_, err := io.WriteString(w, text)
	return err
}

// visible replaces the characters that a terminal does not show as themselves, except newlines and
// tabs.
func visible(text string) string {
	var b strings.Builder
	for len(text) > 0 {
		r, size := utf8.DecodeRuneInString(text)
		if r == '\n' || r == '\t' || strconv.IsGraphic(r) && !(r == utf8.RuneError && size == 1) {
			b.WriteString(text[:size])
		} else {
			quoted := strconv.Quote(text[:size])
			b.WriteString(quoted[1 : len(quoted)-1])
		}
		text = text[size:]
	}
	return b.String()
}

// shared makes w safe for the notes that other goroutines print. Files and terminals are safe already.
func shared(w io.Writer) io.Writer {
	switch w.(type) {
	case *os.File, terminal:
		return w
	}
	return &lockedWriter{w: w}
}

type lockedWriter struct {
	mu sync.Mutex // guards w
	w  io.Writer
}

func (l *lockedWriter) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.w.Write(p)
}
