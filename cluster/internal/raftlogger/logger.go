// Package raftlogger writes the Raft library's log messages to slog. It drops debug messages. When
// the library repeats a warning or an error about the same peer, it logs the message once a minute,
// with a count.
package raftlogger

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
)

// New returns a logger for the library that writes to l. It drops debug messages before they are
// formatted.
func New(l *slog.Logger) hclog.Logger {
	il := hclog.NewInterceptLogger(&hclog.LoggerOptions{Output: io.Discard, Level: hclog.Off})
	il.RegisterSink(&slogSink{logger: l, now: time.Now, recentByMessageAndPeer: map[string]*recentMessage{}})
	return il
}

// repeatSuppressionWindow is how often the same problem with the same peer is logged. The library retries several
// times a second, and logs each attempt.
const repeatSuppressionWindow = time.Minute

// slogSink is safe for concurrent use.
type slogSink struct {
	logger *slog.Logger
	now    func() time.Time

	mu                     sync.Mutex // guards the fields below
	recentByMessageAndPeer map[string]*recentMessage
}

type recentMessage struct {
	loggedAt        time.Time
	suppressedCount int // messages dropped since the last one that was logged
}

// maxRecentMessages limits the number of messages that are remembered.
const maxRecentMessages = 256

// shouldSuppress reports whether to drop msg, because it was logged for the same peer less than repeatSuppressionWindow
// ago. Otherwise, count is the number of messages that were dropped since then.
func (s *slogSink) shouldSuppress(msg string, args []any) (suppress bool, suppressedCount int) {
	key := ""
	for i := 0; i+1 < len(args); i += 2 {
		if args[i] == "peer" || args[i] == "target" {
			key = fmt.Sprint(msg, " ", args[i+1])
		}
	}
	if key == "" {
		return false, 0
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.now()
	last := s.recentByMessageAndPeer[key]
	if last != nil && now.Sub(last.loggedAt) < repeatSuppressionWindow {
		last.suppressedCount++
		return true, 0
	}
	if last != nil {
		suppressedCount = last.suppressedCount
	}
	if len(s.recentByMessageAndPeer) >= maxRecentMessages {
		clear(s.recentByMessageAndPeer)
	}
	s.recentByMessageAndPeer[key] = &recentMessage{loggedAt: now}
	return false, suppressedCount
}

func (s *slogSink) Accept(_ string, level hclog.Level, msg string, args ...any) {
	var to slog.Level
	switch {
	case level >= hclog.Error:
		to = slog.LevelError
	case level == hclog.Warn:
		to = slog.LevelWarn
	case level == hclog.Info:
		to = slog.LevelInfo
	default:
		return
	}
	if !s.logger.Enabled(context.Background(), to) {
		return
	}
	if to >= slog.LevelWarn {
		out, count := s.shouldSuppress(msg, args)
		if out {
			return
		}
		if count > 0 {
			args = append(args[:len(args):len(args)], "repeated", count)
		}
	}
	for i, a := range args {
		if f, ok := a.(hclog.Format); ok && len(f) > 0 {
			if verb, ok := f[0].(string); ok {
				args[i] = fmt.Sprintf(verb, f[1:]...)
			}
		}
	}
	s.logger.Log(context.Background(), to, "raft: "+msg, args...)
}
