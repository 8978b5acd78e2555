package cluster

import (
	"errors"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

// A peer whose watchdog no longer runs is not alive. See also stopsWithoutProgress.
func TestCheckAliveFailsWhenWatchdogStops(t *testing.T) {
	t.Parallel()
	n := &Node{
		lifecycle:     newLifecycle(testkit.Logger("")),
		cfg:           Config{Timing: Timing{FatalDiskWriteTimeout: time.Second}},
		watchdogStats: watchdogStats{startedAt: time.Now().Add(-time.Minute)},
	}
	if err := n.CheckAlive(); err != nil {
		t.Errorf("not running yet: %v", err)
	}
	n.isRunning.Store(true)
	if err := n.CheckAlive(); !errors.Is(err, ErrNoProgress) {
		t.Errorf("nobody looked for a minute: %v", err)
	}
	n.watchdogStats.lastTickNanos.Store(int64(time.Minute))
	if err := n.CheckAlive(); err != nil {
		t.Errorf("looked just now: %v", err)
	}
}
