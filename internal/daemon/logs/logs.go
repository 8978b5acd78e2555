// Package logs makes the log of a program: one JSON object to a line.
package logs

import (
	"errors"
	"io"
	"log/slog"
)

// New returns a log that writes to w what has at least this level: debug, info, warn or error.
func New(w io.Writer, level string) (*slog.Logger, error) {
	var least slog.Level
	if err := least.UnmarshalText([]byte(level)); err != nil {
		return nil, errors.New("must be debug, info, warn or error")
	}
	return slog.New(slog.NewJSONHandler(w, &slog.HandlerOptions{Level: least, ReplaceAttr: durationsAsText})), nil
}

// durationsAsText writes durations as "5s" instead of nanoseconds.
func durationsAsText(_ []string, a slog.Attr) slog.Attr {
	if a.Value.Kind() == slog.KindDuration {
		a.Value = slog.StringValue(a.Value.Duration().String())
	}
	return a
}
