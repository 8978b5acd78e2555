// Package freeze notices that this process was frozen. The process was stopped, its machine
// was paused, or it got no processor time.
//
// After a freeze, requests in the sockets may be old. Their clients may have given up, and may
// have their answers from another server. The server cannot see a client's clock. So a server
// counts freezes, and remembers the count for each connection that it accepts. It does not
// handle requests on a connection with a lower count.
//
// A ProcessFreezeDetector reads both the monotonic clock and the wall clock, because either may stop with the
// process. A step of the wall clock counts as a freeze. This only costs a refused request. When
// both clocks stop, and are not corrected afterwards, the freeze is not noticed.
package freeze

import (
	"context"
	"sync"
	"time"
)

// MaxTickGap is the longest time without a tick that is not a freeze. It is shorter than clients
// wait for an answer, and longer than a busy machine delays a process.
const MaxTickGap = 2 * time.Second

const tickInterval = MaxTickGap / 8

// ProcessFreezeDetector counts freezes. Safe for concurrent use.
type ProcessFreezeDetector struct {
	now func() time.Time

	mu          sync.Mutex // guards the fields below
	lastTick    time.Time  // time at which the clocks were last read
	freezeCount uint64
}

// New returns a counter that reads the clock with now, or with time.Now when now is nil. The caller
// must also call Run.
func New(now func() time.Time) *ProcessFreezeDetector {
	if now == nil {
		now = time.Now
	}
	return &ProcessFreezeDetector{now: now, lastTick: now()}
}

// Run reads the clocks regularly until ctx ends. Without it, a long time without requests would
// look like a freeze.
func (c *ProcessFreezeDetector) Run(ctx context.Context) {
	ticker := time.NewTicker(tickInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			c.FreezeCount()
		}
	}
}

// FreezeCount returns the number of freezes. It includes a freeze that has just ended, because
// the first call afterwards finds that the last reading is too old.
func (c *ProcessFreezeDetector) FreezeCount() uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	if now.Sub(c.lastTick) > MaxTickGap || now.Round(0).Sub(c.lastTick.Round(0)) > MaxTickGap {
		c.freezeCount++
	}
	c.lastTick = now
	return c.freezeCount
}
