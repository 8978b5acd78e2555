package cli

import (
	"io"
	"os"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"

	"golang.org/x/term"

	"github.com/spike-ha/spike-ha/cli/internal/progress"
)

// terminalWriter writes to a terminal. Secrets, names and messages of a cluster may contain control
// characters, with which their author could change what the user sees or types. The terminal gets
// them in a visible form, such as \x1b. The program's own control characters go through control.
type terminalWriter struct {
	file *os.File
	bar  *progress.Bar // on this terminal, or nil
}

// escapeIfTerminal returns w. If w is a terminal, control characters in what is written become visible.
func escapeIfTerminal(w io.Writer) io.Writer {
	if file, ok := w.(*os.File); ok {
		if info, err := file.Stat(); err == nil && info.Mode()&os.ModeCharDevice != 0 &&
			term.IsTerminal(int(file.Fd())) {
			return terminalWriter{file: file}
		}
	}
	return w
}

// attachProgressBar gives errOut a progress bar if it is a terminal. Both writers then remove the bar before they
// write.
func attachProgressBar(out, errOut io.Writer) (_, _ io.Writer, bar *progress.Bar) {
	terminal, ok := errOut.(terminalWriter)
	if !ok || os.Getenv("TERM") == "dumb" {
		return out, errOut, nil
	}
	if file, ok := out.(*os.File); ok { // another command of a pipeline may use the terminal, as ssh does for a prompt
		if info, err := file.Stat(); err == nil && isPipe(info) {
			return out, errOut, nil
		}
	}
	bar = progress.New(terminal.file, func() int { width, _ := terminalSize(errOut); return width })
	if other, ok := out.(terminalWriter); ok {
		out = terminalWriter{other.file, bar}
	}
	return out, terminalWriter{terminal.file, bar}, bar
}

// asTerminal returns the terminal that w writes to, if it is one.
func asTerminal(w io.Writer) (terminalWriter, bool) {
	if checked, ok := w.(*stickyErrorWriter); ok {
		w = checked.w
	}
	t, ok := w.(terminalWriter)
	return t, ok
}

func isTerminal(w io.Writer) bool {
	_, ok := asTerminal(w)
	return ok
}

// terminalSize returns the columns and lines of the terminal w, or the usual ones if it has none.
func terminalSize(w io.Writer) (width, height int) {
	if t, ok := asTerminal(w); ok {
		if width, height, err := term.GetSize(int(t.file.Fd())); err == nil && width > 0 && height > 2 {
			return width, height
		}
	}
	return 80, 24
}

// Write implements io.Writer.
func (t terminalWriter) Write(p []byte) (int, error) {
	if err := t.bar.Print(t.file, escapeControlChars(string(p))); err != nil {
		return 0, err
	}
	return len(p), nil
}

// writeUnescaped writes text as it is. The caller must pass no untrusted text.
func writeUnescaped(w io.Writer, text string) error {
	if t, ok := asTerminal(w); ok {
		return t.bar.Print(t.file, text)
	}
	_, err := io.WriteString(w, text)
	return err
}

// escapeControlChars replaces the characters that a terminal does not show as themselves, except newlines and
// tabs.
func escapeControlChars(text string) string {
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

// synchronizeWriter makes w safe for the notes that other goroutines print. Files and terminals are safe already.
func synchronizeWriter(w io.Writer) io.Writer {
	switch w.(type) {
	case *os.File, terminalWriter:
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
