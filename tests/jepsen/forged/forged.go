// Package forged reproduces hashicorp/raft#695: a deposed leader forges entries when it hears of
// the next leader.
//
// The library answers heartbeats in the connection's goroutine. A heartbeat of a newer leader turns
// the old leader into a follower, and sets the newer term. Meanwhile the old leader's main loop
// waits for work, because a moment ago it still saw that it leads. It stores the next proposal as
// an entry of the new term, in which another peer leads.
//
// After that, Raft's basic property no longer holds. Two logs may have different entries with the
// same index and term, and different entries before them.
//
// Three nodes run the library in this process, with its NetworkTransport on the loopback interface.
// They use the library's heartbeat handler or the product's. There are two scenarios in which the
// old leader still leads when it hears of the next one.
package forged

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/internal/wait"
)

// Scenario is a way to let an old leader meet the next one.
type Scenario string

// The scenarios.
const (
	// Frozen: the old leader's clock runs 30 times slower than the others'. After the heal, clients
	// write every 5 ms, and nothing else happens.
	Frozen Scenario = "S1"
	// Stalled: the old leader's disk hangs from the partition until at most 30 ms after the heal.
	// Clients ask that leader to write every 10 ms. The new leader is cut off again at most 60 ms
	// after the heal.
	Stalled Scenario = "U1"
)

// fastTiming is the timing of most nodes. With it, a try takes seconds.
var fastTiming = timing{150 * time.Millisecond, 75 * time.Millisecond}

// ErrInconclusive means that a try did not reach the scenario, and so means nothing.
var ErrInconclusive = errors.New("void")

// Try plays a scenario once, and returns the violations. The error is ErrInconclusive, or means that the
// test itself failed.
func Try(ctx context.Context, s Scenario, h HeartbeatHandler) (violations []string, err error) {
	timings := [nodes]timing{fastTiming, fastTiming, fastTiming}
	if s == Frozen {
		timings[0] = timing{30 * fastTiming.heartbeat, 30 * fastTiming.lease}
	}
	c, err := start(h, timings)
	if err != nil {
		return nil, err
	}
	defer c.stop()
	ctx, cancel := context.WithTimeoutCause(ctx, 30*time.Second, fmt.Errorf("%w: it takes too long", ErrInconclusive))
	defer cancel()
	if err := c.provokeLeaderOverlap(ctx, s); err != nil {
		return nil, err
	}
	settled := c.awaitConvergence(ctx)
	if violations = c.findViolations(); len(violations) > 0 {
		return violations, nil
	}
	return nil, settled
}

// cluster holds the nodes of one try.
type cluster struct {
	network *network
	nodes   []*node
	writes  sync.WaitGroup

	mu    sync.Mutex // guards acked
	acked map[uint64]string
}

func (c *cluster) stop() {
	for _, n := range c.nodes {
		n.releaseDisk()
	}
	var wg sync.WaitGroup
	for _, n := range c.nodes {
		wg.Go(func() {
			if r := n.raft.Load(); r != nil {
				_ = r.Shutdown().Error() // this also closes the transport
			}
			if t, ok := n.transport.(interface{ Close() error }); ok {
				_ = t.Close()
			}
			n.listener.Close()
		})
	}
	wg.Wait()
	c.writes.Wait()
}

// releaseDisk ends a write that hangs.
func (n *node) releaseDisk() {
	if hang := n.disk.hang.Swap(nil); hang != nil {
		close(*hang)
	}
}

// provokeLeaderOverlap lets an old leader write while it hears of the next one.
func (c *cluster) provokeLeaderOverlap(ctx context.Context, s Scenario) error {
	old := c.nodes[0]
	if err := c.makeLeader(ctx, old); err != nil {
		return err
	}
	if err := c.awaitConvergence(ctx); err != nil {
		return err
	}
	if s == Stalled {
		hang := make(chan struct{})
		old.disk.hang.Store(&hang)
	}
	c.network.isolate(old.number)
	write, pause := c.writer(old, "old"), 5*time.Millisecond
	if s == Stalled {
		pause = 10 * time.Millisecond
		write()
	}
	next, err := c.awaitLeader(ctx, c.nodes[1:])
	if err != nil {
		return err
	}
	// The new leader retries entries less and less often, but sends heartbeats as often as before.
	// So after the heal, a heartbeat usually arrives first. Until then, the new leader stores
	// entries at the indexes where forged entries would be. In U1 it stores few, because otherwise
	// the old leader could not win the next election.
	between, many := c.writer(next, "next"), 75
	if s == Stalled {
		many = 1
	}
	for i := range 75 {
		if i < many {
			between()
		}
		if err := sleep(ctx, 10*time.Millisecond); err != nil {
			return err
		}
	}
	// On a busy machine, it may have lost an election since.
	if next, err = c.awaitLeader(ctx, c.nodes[1:]); err != nil {
		return err
	}
	if !old.isLeader() || next.term() <= old.term() || s == Stalled && !old.disk.hung.Load() {
		return fmt.Errorf("%w: there are no two leaders at the heal", ErrInconclusive)
	}
	healed := time.Now()
	c.network.heal()
	release, cut := time.Duration(0), time.Duration(rand.IntN(61))*time.Millisecond
	if s == Stalled {
		release = time.Duration(rand.IntN(31)) * time.Millisecond
	}
	for isolated := s != Stalled; time.Since(healed) < 300*time.Millisecond; {
		since := time.Since(healed)
		if since >= release {
			old.releaseDisk()
		}
		if !isolated && since >= cut {
			c.network.isolate(next.number)
			isolated = true
		}
		write()
		if err := sleep(ctx, pause); err != nil {
			return err
		}
	}
	if s == Stalled { // the other two nodes continue without the new leader
		_, err := c.awaitLeader(ctx, []*node{old, c.nodes[3-next.number]})
		if err != nil && ctx.Err() != nil {
			return err
		}
		c.network.heal()
	}
	return nil
}

// writer returns a function that writes different data at each call.
func (c *cluster) writer(n *node, name string) func() {
	i := 0
	return func() {
		i++
		c.write(n, fmt.Sprintf("%s %d", name, i))
	}
}

// makeLeader makes the node n the leader.
func (c *cluster) makeLeader(ctx context.Context, n *node) error {
	for {
		l, err := c.awaitLeader(ctx, c.nodes)
		if err != nil || l == n {
			return err
		}
		id := n.listener.Addr().String()
		_ = l.raft.Load().LeadershipTransferToServer(raft.ServerID(id), raft.ServerAddress(id)).Error()
		if err := sleep(ctx, 10*time.Millisecond); err != nil {
			return err
		}
	}
}

// awaitLeader waits until one of the given nodes leads.
func (c *cluster) awaitLeader(ctx context.Context, of []*node) (*node, error) {
	limit := time.Now().Add(5 * time.Second)
	for {
		for _, n := range of {
			if n.isLeader() {
				return n, nil
			}
		}
		if time.Now().After(limit) {
			return nil, fmt.Errorf("%w: nobody leads", ErrInconclusive)
		}
		if err := sleep(ctx, time.Millisecond); err != nil {
			return nil, err
		}
	}
}

// awaitConvergence waits until a last write is applied on all nodes.
func (c *cluster) awaitConvergence(ctx context.Context) error {
	limit := time.Now().Add(4 * time.Second)
	for time.Now().Before(limit) {
		for _, n := range c.nodes {
			if !n.isLeader() {
				continue
			}
			f := n.raft.Load().Apply([]byte("last"), 100*time.Millisecond)
			if f.Error() != nil {
				continue
			}
			for end := time.Now().Add(time.Second); time.Now().Before(end); {
				if c.applied() >= f.Index() {
					return nil
				}
				if err := sleep(ctx, 5*time.Millisecond); err != nil {
					return err
				}
			}
		}
		if err := sleep(ctx, 5*time.Millisecond); err != nil {
			return err
		}
	}
	return fmt.Errorf("%w: it does not settle", ErrInconclusive)
}

// applied returns the index that all state machines have reached.
func (c *cluster) applied() uint64 {
	least := ^uint64(0)
	for _, n := range c.nodes {
		n.machine.mu.Lock()
		least = min(least, n.machine.last)
		n.machine.mu.Unlock()
	}
	return least
}

func sleep(ctx context.Context, d time.Duration) error {
	if !wait.Sleep(ctx, d) {
		return context.Cause(ctx)
	}
	return nil
}
