// Package clock tells the time of the cluster: the time on which a majority of the voters agrees.
//
// Each peer asks all voters for their wall clocks every second. It carries the agreed time forward with
// its monotonic clock. So a jump of one machine's wall clock changes nothing, not even for a moment.
// A peer that starts while no majority agrees takes over the time that the other voters carry.
//
// It assumes that the clocks of a majority of the voters are right within Tolerance. A cluster with one
// voter has only that voter's clock. It guarantees that Agreed returns no time that only a minority has.
package clock

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	// Tolerance is the largest difference between two clocks that agree.
	Tolerance = 2 * time.Second
	// Alarm is on while this peer's clock differs from the cluster's, or while no majority agrees.
	Alarm = "clock-skew"

	// callRead returns a peer's wall clock. callCarried returns its time of the cluster, or zero.
	callRead, callCarried = "clock.read", "clock.carried"
	// Longest and shortest time between two rounds.
	maxInterval, minInterval = time.Second, 100 * time.Millisecond
	readTimeout              = time.Second
	// maxAge is the age at which a round confirms nothing any more.
	maxAge = 3 * time.Second
	// jitter is the smallest difference that is corrected.
	jitter = 5 * time.Millisecond
)

// ErrNoMajority means that no majority of the voters confirms a time now.
var ErrNoMajority = &secret.Error{Code: secret.CodeUnavailable, Reason: "clocks_disagree",
	Message: "no majority of the voters agrees on the time; nothing was changed: " +
		"check that the peers run and that their clocks are right"}

// Config has what a Clock needs of its peer.
type Config struct {
	ID     string           // id of this peer
	Voters func() []string  // ids of the voters, which may include this peer
	Local  func() time.Time // wall clock of this machine
	Logger *slog.Logger
}

// Clock is the time of the cluster at one peer. It is safe for concurrent use.
type Clock struct {
	cfg  Config
	link rpc.Link // set by Serve

	last    atomic.Pointer[round]
	latest  atomic.Int64  // latest time that was given out or seen in the log, in Unix nanoseconds
	wake    chan struct{} // capacity 1: a round is needed soon
	running chan struct{} // capacity 1: a round is in progress
}

// round is the result of asking the voters once. It is immutable.
type round struct {
	began  time.Time     // start of the round, with a monotonic reading
	time   time.Time     // time of the cluster at began; zero if this peer does not know it
	margin time.Duration // uncertainty of time
	skew   time.Duration // lead of this machine's clock over time
	agreed bool          // whether a majority agreed in this round; otherwise time is carried forward
	split  bool          // whether a majority answered without agreeing
	since  time.Time     // start of the alarm; zero if it is off
}

// New returns a Clock. It follows this machine's clock until it knows the time of the cluster: see IsKnown.
func New(cfg Config) *Clock {
	c := &Clock{cfg: cfg, wake: make(chan struct{}, 1), running: make(chan struct{}, 1)}
	c.last.Store(&round{})
	return c
}

// Serve starts to answer the other peers. Call it once, before Run and Agreed.
func (c *Clock) Serve(link rpc.Link) {
	c.link = link
	rpc.Serve(link, callRead, func(context.Context, struct{}) (time.Time, error) { return c.cfg.Local().UTC(), nil })
	rpc.Serve(link, callCarried, func(context.Context, struct{}) (time.Time, error) { return c.carried(), nil })
}

// Run asks the voters regularly until ctx ends.
func (c *Clock) Run(ctx context.Context) {
	for {
		c.measure(ctx)
		if !wait.Sleep(ctx, minInterval) {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-c.wake:
		case <-time.After(maxInterval - minInterval):
		}
	}
}

// Now returns the time of the cluster, for timestamps. It never waits. Without a majority, it continues
// from the last agreed time.
//
// The result is not before an earlier result, or before a change that this peer has applied. A time that
// is more than Tolerance ahead does not count for this order, so that it cannot hold back later times.
func (c *Clock) Now() time.Time {
	now, isSteady := c.estimate(c.last.Load())
	if !isSteady {
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
	for {
		latest := c.latest.Load()
		if lead := time.Duration(latest - now.UnixNano()); lead > 0 && lead <= Tolerance {
			return time.Unix(0, latest)
		}
		if c.latest.CompareAndSwap(latest, now.UnixNano()) {
			return now
		}
	}
}

// Agreed returns the time of the cluster if a majority has just confirmed it. Callers use it to set a
// deadline or to act on one. It may wait for the voters, about two seconds at most. Error: ErrNoMajority.
func (c *Clock) Agreed(ctx context.Context) (time.Time, error) {
	if !c.isConfirmed() {
		if c.measure(ctx); !c.isConfirmed() {
			return time.Time{}, ErrNoMajority
		}
	}
	return c.Now(), nil
}

// IsKnown reports whether Now continues from a time that a majority has confirmed, to this peer or to
// another voter. Otherwise Now is only this machine's clock. Once true, it stays true. If a majority has not
// answered yet, it may wait for the voters, about two seconds at most.
func (c *Clock) IsKnown(ctx context.Context) bool {
	if r := c.last.Load(); r.time.IsZero() && !r.split {
		c.measure(ctx)
	}
	return !c.last.Load().time.IsZero()
}

// carried returns the time of the cluster by the monotonic clock, or zero if this peer does not know it.
func (c *Clock) carried() time.Time {
	r := c.last.Load()
	if r.time.IsZero() {
		return time.Time{}
	}
	return r.time.Add(time.Since(r.began)).UTC()
}

// isConfirmed reports whether a majority has agreed recently, and this machine's clock has not jumped since.
// After a jump either clock of this machine may be wrong: the monotonic one stops during a suspend.
func (c *Clock) isConfirmed() bool {
	r := c.last.Load()
	_, isSteady := c.estimate(r)
	return r.agreed && isSteady && time.Since(r.began) < maxAge
}

// estimate returns the time of the cluster by round r. isSteady reports whether r has a time, and this
// machine's clock has not jumped since.
func (c *Clock) estimate(r *round) (now time.Time, isSteady bool) {
	local := c.cfg.Local()
	if r.time.IsZero() {
		return local, false
	}
	now = r.time.Add(time.Since(r.began))
	skew := local.Round(0).Sub(now)
	if skew.Abs() <= r.margin {
		now = local
	}
	return now, (skew - r.skew).Abs() <= Tolerance
}

// Changed implements fsm.Observer. It keeps later timestamps from going behind those in the log.
func (c *Clock) Changed(d fsm.Delta) {
	if len(d.Acts) == 0 {
		return
	}
	now, _ := c.estimate(c.last.Load())
	limit := now.Add(Tolerance).UnixNano()
	for _, act := range d.Acts {
		for latest := c.latest.Load(); latest < act.Time && act.Time <= limit; latest = c.latest.Load() {
			c.latest.CompareAndSwap(latest, act.Time)
		}
	}
}

// reading is the clock of one voter at the start of a round.
type reading struct {
	time   time.Time
	margin time.Duration // half of the round trip
}

// measure returns after a round that began after the call, or when ctx ends.
func (c *Clock) measure(ctx context.Context) {
	called := time.Now()
	select {
	case c.running <- struct{}{}:
		defer func() { <-c.running }()
	case <-ctx.Done():
		return
	}
	previous := c.last.Load()
	if previous.began.After(called) {
		return
	}
	r := &round{began: time.Now()}
	voters := c.cfg.Voters()
	var carried []reading
	var wait sync.WaitGroup
	if previous.time.IsZero() { // only a majority changes a time that this peer has
		wait.Go(func() { carried = c.readAll(ctx, callCarried, voters, r.began) })
	}
	readings, quorum := c.readAll(ctx, callRead, voters, r.began), len(voters)/2+1
	wait.Wait()
	if ctx.Err() != nil {
		return
	}
	if agreed, ok := agree(readings, quorum); ok {
		r.time, r.margin, r.agreed = agreed.time, agreed.margin+jitter, true
	} else if r.split = len(readings) >= quorum; !previous.time.IsZero() {
		r.time, r.margin = previous.time.Add(r.began.Sub(previous.began)), previous.margin
	} else if adopted, ok := agree(carried, len(carried)/2+1); ok {
		r.time, r.margin = adopted.time, adopted.margin+jitter
	}
	now := c.cfg.Local().Round(0)
	if !r.time.IsZero() {
		r.skew = now.Sub(r.time.Add(time.Since(r.began)))
	}
	switch isWrong := r.split || r.skew.Abs() > Tolerance; {
	case isWrong && previous.since.IsZero():
		r.since = now.Add(-r.skew)
		c.cfg.Logger.Error("the clocks of the peers differ", "detail", r.describe())
	case isWrong:
		r.since = previous.since
	case !previous.since.IsZero():
		c.cfg.Logger.Info("this peer's clock agrees with the cluster again")
	}
	c.last.Store(r)
}

// readAll returns the times of the voters that answer call in time and have one, as they were at began.
func (c *Clock) readAll(ctx context.Context, call string, voters []string, began time.Time) []reading {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	readings := make([]reading, len(voters))
	var wait sync.WaitGroup
	for i, id := range voters {
		wait.Go(func() {
			sent := time.Since(began)
			answer, err := c.read(ctx, call, id)
			if trip := time.Since(began) - sent; err == nil && !answer.IsZero() && trip <= readTimeout {
				readings[i] = reading{answer.Round(0).Add(-sent - trip/2), trip / 2}
			}
		})
	}
	wait.Wait()
	return slices.DeleteFunc(readings, func(r reading) bool { return r.time.IsZero() })
}

func (c *Clock) read(ctx context.Context, call, id string) (time.Time, error) {
	switch {
	case id != c.cfg.ID:
		return rpc.Ask[struct{}, time.Time](ctx, c.link, id, call, struct{}{})
	case call == callCarried:
		return c.carried(), nil
	}
	return c.cfg.Local(), nil
}

// agree finds the quorum of readings that lie closest together, and returns their median with their
// largest margin. ok reports whether they are within Tolerance.
func agree(readings []reading, quorum int) (agreed reading, ok bool) {
	slices.SortFunc(readings, func(a, b reading) int { return a.time.Compare(b.time) })
	closest := Tolerance
	for ; len(readings) >= quorum; readings = readings[1:] {
		if spread := readings[quorum-1].time.Sub(readings[0].time); spread <= closest {
			closest, agreed, ok = spread, readings[(quorum-1)/2], true
			for _, r := range readings[:quorum] {
				agreed.margin = max(agreed.margin, r.margin)
			}
		}
	}
	return agreed, ok
}

// Alarms returns the alarm while it is on.
func (c *Clock) Alarms() []types.Alarm {
	r := c.last.Load()
	if r.since.IsZero() {
		return nil
	}
	return []types.Alarm{{Kind: Alarm, Since: r.since, Detail: r.describe()}}
}

// describe returns the reason for the alarm.
func (r *round) describe() string {
	if r.split {
		return "no majority of the voters agrees on the time, so versions do not expire, " +
			"and versions with a deadline cannot be written: check the time service of each machine"
	}
	direction := "ahead of"
	if r.skew < 0 {
		direction = "behind"
	}
	return fmt.Sprintf("this machine's clock is %s %s the time of the cluster, which the peer uses instead: "+
		"check the time service of this machine", r.skew.Abs().Round(time.Second), direction)
}
