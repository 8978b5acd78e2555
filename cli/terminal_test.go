package cli

import (
	"os"
	"testing"
)

func TestEscapeControlChars(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"plain, ü, 漢字, \"quoted\" \\ and\ttabs\n": "plain, ü, 漢字, \"quoted\" \\ and\ttabs\n",
		"\x1b]0;title\a\x1b[2J":                   `\x1b]0;title\a\x1b[2J`,
		"over\rwritten\b":                         `over\rwritten\b`,
		"\u009b2J":                                `\u009b2J`,
		"user\u202egnp.exe":                       `user\u202egnp.exe`,
		"half a rune \xe6\xbc":                    `half a rune \xe6\xbc`,
	} {
		if got := escapeControlChars(text); got != want {
			t.Errorf("%q is shown as %q, want %q", text, got, want)
		}
	}
}

// What goes to a terminal is made visible. What goes into a file stays as it is.
func TestOnlyTerminalOutputIsEscaped(t *testing.T) {
	t.Parallel()
	file, err := os.Create(t.TempDir() + "/out")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if escapeIfTerminal(file) != file {
		t.Error("a file is taken for a terminal")
	}
	null, err := os.OpenFile(os.DevNull, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer null.Close()
	if isTerminal(escapeIfTerminal(null)) { // a tape drive is a character device too
		t.Error("a character device is taken for a terminal")
	}
	if _, err := (terminalWriter{file: file}).Write([]byte("a\x1b[2Jb")); err != nil {
		t.Fatal(err)
	}
	if err := writeUnescaped(terminalWriter{file: file}, "\r"); err != nil {
		t.Fatal(err)
	}
	if b, err := os.ReadFile(file.Name()); err != nil || string(b) != `a\x1b[2Jb`+"\r" {
		t.Errorf("%q, %v", b, err)
	}
}
