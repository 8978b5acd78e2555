package forged

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

// Stalls holds the results of a cluster with stalling disks.
type Stalls struct {
	Setting string           `json:"setting"`
	Handler HeartbeatHandler `json:"handler"`
	Changes int              `json:"changes"` // number of times that the leader changed
	Stalls  int              `json:"stalls"`
	Rate    float64          `json:"rate"` // acknowledged writes per second
}

// stallSetting is how long the disks hang every five seconds, with the timing of Raft.
type stallSetting struct {
	hang time.Duration
	timing
}

// The settings use the product's default timing, and four times that.
var stallSettings = []stallSetting{
	{400 * time.Millisecond, timing{500 * time.Millisecond, 250 * time.Millisecond}},
	{1500 * time.Millisecond, timing{2 * time.Second, time.Second}},
}

func (s stallSetting) String() string {
	return fmt.Sprintf("%s, election after %s, lease %s", s.hang, s.heartbeat, s.lease)
}

// runStallScenario makes the disks of both followers hang, while clients write without pause. The followers'
// main loops are silent for longer than the leader's lease. So the result depends on the handler
// that answers heartbeats meanwhile.
func runStallScenario(ctx context.Context, h HeartbeatHandler, s stallSetting, length time.Duration) (Stalls, error) {
	c, err := start(h, [nodes]timing{s.timing, s.timing, s.timing})
	if err != nil {
		return Stalls{}, err
	}
	defer c.stop()
	if err := c.awaitConvergence(ctx); err != nil {
		return Stalls{}, err
	}
	result := Stalls{Setting: s.String(), Handler: h}
	first := c.term()
	running, end := context.WithTimeout(ctx, length)
	defer end()
	var done atomic.Int64
	var writers sync.WaitGroup
	for w := range 4 {
		writers.Go(func() {
			for i := 0; running.Err() == nil; i++ {
				n, err := c.awaitLeader(running, c.nodes)
				if err == nil &&
					n.raft.Load().Apply(fmt.Appendf(nil, "%d %d", w, i), 100*time.Millisecond).Error() == nil {
					done.Add(1)
				}
			}
		})
	}
	for sleep(running, 5*time.Second-s.hang) == nil {
		hang := make(chan struct{})
		for _, n := range c.nodes {
			if !n.isLeader() {
				n.disk.hang.Store(&hang)
			}
		}
		_ = sleep(ctx, s.hang)
		for _, n := range c.nodes {
			n.disk.hang.Store(nil)
		}
		close(hang)
		result.Stalls++
	}
	writers.Wait()
	result.Changes = int(c.term() - first)
	result.Rate = float64(done.Load()) / length.Seconds()
	return result, ctx.Err()
}

// term returns the newest term. It grows by at least one with each new leader.
func (c *cluster) term() (newest uint64) {
	for _, n := range c.nodes {
		newest = max(newest, n.term())
	}
	return newest
}
