package node_test

import (
	"context"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/internal/node"
)

// cancelOnWrite calls cancel at each line of a log.
type cancelOnWrite struct {
	strings.Builder
	cancel context.CancelFunc
}

func (c *cancelOnWrite) Write(line []byte) (int, error) {
	c.cancel()
	return c.Builder.Write(line)
}

// A peer that is stopped while it waits for its identity has stopped as asked. Supervisors tell
// that from a failure by the exit status.
func TestStoppedWhileItStarts(t *testing.T) { // not parallel: the cli package writes a variable of its own
	ctx, cancel := context.WithCancel(t.Context())
	log := &cancelOnWrite{cancel: cancel}
	err := node.NewApp(log).RunContext(ctx, []string{
		"nexus", "--id", "a", "--data-dir", t.TempDir(),
		"--peers", "a=127.0.0.1:1", "--keepers", "k=https://127.0.0.1:1",
		"--endpoint-socket", "unix://" + filepath.Join(t.TempDir(), "no-agent.sock"), "--svid-timeout", "1h",
	})
	if err != nil || !strings.Contains(log.String(), "no SVID yet") {
		t.Errorf("%v\n%s", err, log.String())
	}
}
