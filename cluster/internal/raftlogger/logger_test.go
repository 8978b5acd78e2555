package raftlogger

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// An error about a peer that is down is logged once a minute, with a count. An error about another
// peer, another error, and information are logged at once.
func TestRepeatedMessagesAreSuppressed(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	now := time.Unix(0, 0)
	sink := &slogSink{
		logger:                 slog.New(slog.NewTextHandler(&out, nil)),
		now:                    func() time.Time { return now },
		recentByMessageAndPeer: map[string]*recentMessage{},
	}
	down := errors.New("down")
	lines := func(want ...string) {
		t.Helper()
		got := strings.Split(strings.TrimSuffix(out.String(), "\n"), "\n")
		out.Reset()
		if len(got) != len(want) {
			t.Fatalf("%d lines, not %d: %q", len(got), len(want), got)
		}
		for i, w := range want {
			if !strings.Contains(got[i], w) {
				t.Errorf("%q lacks %q", got[i], w)
			}
		}
	}
	for range 5 {
		sink.Accept("", hclog.Error, "failed to heartbeat to", "peer", raft.ServerAddress("a:1"), "error", down)
	}
	sink.Accept("", hclog.Error, "failed to heartbeat to", "peer", raft.ServerAddress("b:1"), "error", down)
	sink.Accept("", hclog.Error, "failed to make requestVote RPC", "target", raft.Server{ID: "a", Address: "a:1"},
		"error", down)
	lines("peer=a:1", "peer=b:1", "requestVote")
	for range 2 {
		sink.Accept("", hclog.Info, "pipelining replication", "peer", raft.Server{ID: "a"})
		sink.Accept("", hclog.Warn, "Election timeout reached, restarting election")
	}
	lines("pipelining", "Election", "pipelining", "Election")
	now = now.Add(repeatSuppressionWindow)
	for range 2 {
		sink.Accept("", hclog.Error, "failed to heartbeat to", "peer", raft.ServerAddress("a:1"), "error", down)
	}
	lines("repeated=4")
}
