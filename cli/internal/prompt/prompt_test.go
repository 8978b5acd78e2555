package prompt

import (
	"errors"
	"strings"
	"testing"
)

func TestParseLine(t *testing.T) {
	t.Parallel()
	for typed, want := range map[string]any{
		" a\tb \r":       " a\tb ",
		"a\r\n":          "a",
		"\x7faé\x7fb\n":  "ab",
		"wrong\x15ok\r":  "ok",
		"ab\x1b[Dc\r":    ErrControlKey,
		"a\x1a\r":        ErrControlKey,
		"one\rtwo":       ErrSeveralLines,
		"half\x03\r":     ErrCanceled,
		"\x04":           ErrCanceled,
		"without an end": ErrCanceled,
	} {
		got, err := parseLine([]byte(typed))
		if wantErr, _ := want.(error); !errors.Is(err, wantErr) || err == nil && got != want {
			t.Errorf("%q became %q, %v, want %v", typed, got, err, want)
		}
	}
}

func FuzzParseLine(f *testing.F) {
	f.Add("aé\x7f\x15b\r\n")
	f.Fuzz(func(t *testing.T, typed string) {
		if line, _ := parseLine([]byte(typed)); strings.ContainsAny(line, "\r\n\x03\x04\x15\x7f") {
			t.Errorf("%q became %q", typed, line)
		}
	})
}
