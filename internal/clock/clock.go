// Package clock tells the time of the cluster: the time on which a majority of the voters agrees.
//
// Each peer asks all voters for their wall clocks every second. It carries the agreed time forward with
// its monotonic clock. So a jump of one machine's wall clock changes nothing, not even for a moment.
// A peer that starts while no majority agrees takes over the time that the other voters carry.
//
// It assumes that the clocks of a majority of the voters are right within SkewTolerance. A cluster with one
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
	// SkewTolerance is the largest difference between two clocks that agree.
	SkewTolerance = 2 * time.Second
	// AlarmSkew is on while this peer's clock differs from the cluster's, or while no majority agrees.
	AlarmSkew = "clock-skew"

	// rpcReadWallClock returns a peer's wall clock. rpcReadClusterTime returns its time of the cluster, or zero.
	rpcReadWallClock, rpcReadClusterTime = "clock.read", "clock.carried"
	// Longest and shortest time between two rounds.
	maxSyncInterval, minSyncInterval = time.Second, 100 * time.Millisecond
	voterClockReadTimeout            = time.Second
	// maxSyncRoundAge is the age at which a round confirms nothing any more.
	maxSyncRoundAge = 3 * time.Second
	// minCorrection is the smallest difference that is corrected.
	minCorrection = 5 * time.Millisecond
)

// ErrNoMajority means that no majority of the voters confirms a time now.
var ErrNoMajority = &secret.Error{
	Code:   secret.CodeUnavailable,
	Reason: "clocks_disagree",
	Message: "no majority of the voters agrees on the time; nothing was changed: " +
		"check that the peers run and that their clocks are right",
}

// Config has what a Clock needs of its peer.
type Config struct {
	ID        string           // id of this peer
	Voters    func() []string  // ids of the voters, which may include this peer
	WallClock func() time.Time // wall clock of this machine
	Logger    *slog.Logger
}

// Clock is the time of the cluster at one peer. It is safe for concurrent use.
type Clock struct {
	cfg       Config
	transport rpc.Transport // set by RegisterHandlers

	lastRound            atomic.Pointer[syncRound]
	highestSeenUnixNanos atomic.Int64  // latest time that was given out or seen in the log, in Unix nanoseconds
	syncRequested        chan struct{} // capacity 1: a round is needed soon
	roundInFlight        chan struct{} // capacity 1: a round is in progress
}

// syncRound is the result of asking the voters once. It is immutable.
type syncRound struct {
	startedAt      time.Time     // start of the round, with a monotonic reading
	clusterTime    time.Time     // time of the cluster at began; zero if this peer does not know it
	uncertainty    time.Duration // uncertainty of time
	localSkew      time.Duration // lead of this machine's clock over time
	majorityAgreed bool          // whether a majority agreed in this round; otherwise time is carried forward
	votersDisagree bool          // whether a majority answered without agreeing
	skewAlarmSince time.Time     // start of the alarm; zero if it is off
}

// New returns a Clock. It follows this machine's clock until it knows the time of the cluster: see IsClusterTimeKnown.
func New(cfg Config) *Clock {
	c := &Clock{cfg: cfg, syncRequested: make(chan struct{}, 1), roundInFlight: make(chan struct{}, 1)}
	c.lastRound.Store(&syncRound{})
	return c
}

// RegisterHandlers starts to answer the other peers. Call it once, before Run and Agreed.
func (c *Clock) RegisterHandlers(transport rpc.Transport) {
	c.transport = transport
	rpc.Handle(transport, rpcReadWallClock, func(context.Context, struct{}) (time.Time, error) {
		return c.cfg.WallClock().UTC(), nil
	})
	rpc.Handle(transport, rpcReadClusterTime, func(context.Context, struct{}) (time.Time, error) {
		return c.clusterTimeOrZero(), nil
	})
}

// Run asks the voters regularly until ctx ends.
func (c *Clock) Run(ctx context.Context) {
	for {
		c.syncWithVoters(ctx)
		if !wait.Sleep(ctx, minSyncInterval) {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-c.syncRequested:
		case <-time.After(maxSyncInterval - minSyncInterval):
		}
	}
}

// Now returns the time of the cluster, for timestamps. It never waits. Without a majority, it continues
// from the last agreed time.
//
// The result is not before an earlier result, or before a change that this peer has applied. A time that
// is more than SkewTolerance ahead does not count for this order, so that it cannot hold back later times.
func (c *Clock) Now() time.Time {
	now, isSteady := c.estimateClusterTime(c.lastRound.Load())
	if !isSteady {
		select {
		case c.syncRequested <- struct{}{}:
		default:
		}
	}
	for {
		latest := c.highestSeenUnixNanos.Load()
		if lead := time.Duration(latest - now.UnixNano()); lead > 0 && lead <= SkewTolerance {
			return time.Unix(0, latest)
		}
		if c.highestSeenUnixNanos.CompareAndSwap(latest, now.UnixNano()) {
			return now
		}
	}
}

// Agreed returns the time of the cluster if a majority has just confirmed it. Callers use it to set a
// deadline or to act on one. It may wait for the voters, about two seconds at most. Error: ErrNoMajority.
func (c *Clock) Agreed(ctx context.Context) (time.Time, error) {
	if !c.hasRecentAgreement() {
		if c.syncWithVoters(ctx); !c.hasRecentAgreement() {
			return time.Time{}, ErrNoMajority
		}
	}
	return c.Now(), nil
}

// IsClusterTimeKnown reports whether Now continues from a time that a majority has confirmed, to this peer or to
// another voter. Otherwise Now is only this machine's clock. Once true, it stays true. If a majority has not
// answered yet, it may wait for the voters, about two seconds at most.
func (c *Clock) IsClusterTimeKnown(ctx context.Context) bool {
	if r := c.lastRound.Load(); r.clusterTime.IsZero() && !r.votersDisagree {
		c.syncWithVoters(ctx)
	}
	return !c.lastRound.Load().clusterTime.IsZero()
}

// clusterTimeOrZero returns the time of the cluster by the monotonic clock, or zero if this peer does not know it.
func (c *Clock) clusterTimeOrZero() time.Time {
	r := c.lastRound.Load()
	if r.clusterTime.IsZero() {
		return time.Time{}
	}
	return r.clusterTime.Add(time.Since(r.startedAt)).UTC()
}

// hasRecentAgreement reports whether a majority has agreed recently, and this machine's clock has not jumped since.
// After a jump either clock of this machine may be wrong: the monotonic one stops during a suspend.
func (c *Clock) hasRecentAgreement() bool {
	r := c.lastRound.Load()
	_, isSteady := c.estimateClusterTime(r)
	return r.majorityAgreed && isSteady && time.Since(r.startedAt) < maxSyncRoundAge
}

// estimateClusterTime returns the time of the cluster by round r. isSteady reports whether r has a time, and this
// machine's clock has not jumped since.
func (c *Clock) estimateClusterTime(r *syncRound) (now time.Time, isSteady bool) {
	local := c.cfg.WallClock()
	if r.clusterTime.IsZero() {
		return local, false
	}
	now = r.clusterTime.Add(time.Since(r.startedAt))
	skew := local.Round(0).Sub(now)
	if skew.Abs() <= r.uncertainty {
		now = local
	}
	return now, (skew - r.localSkew).Abs() <= SkewTolerance
}

// Changed implements fsm.Observer. It keeps later timestamps from going behind those in the log.
func (c *Clock) Changed(d fsm.Delta) {
	if len(d.Events) == 0 {
		return
	}
	now, _ := c.estimateClusterTime(c.lastRound.Load())
	limit := now.Add(SkewTolerance).UnixNano()
	for _, act := range d.Events {
		for latest := c.highestSeenUnixNanos.Load(); latest < act.UnixNanos &&
			act.UnixNanos <= limit; latest = c.highestSeenUnixNanos.Load() {
			c.highestSeenUnixNanos.CompareAndSwap(latest, act.UnixNanos)
		}
	}
}

// clockReading is the clock of one voter at the start of a round.
type clockReading struct {
	time        time.Time
	uncertainty time.Duration // half of the round trip
}

// syncWithVoters returns after a round that began after the call, or when ctx ends.
func (c *Clock) syncWithVoters(ctx context.Context) {
	called := time.Now()
	select {
	case c.roundInFlight <- struct{}{}:
		defer func() { <-c.roundInFlight }()
	case <-ctx.Done():
		return
	}
	previous := c.lastRound.Load()
	if previous.startedAt.After(called) {
		return
	}
	r := &syncRound{startedAt: time.Now()}
	voters := c.cfg.Voters()
	var carried []clockReading
	var wait sync.WaitGroup
	if previous.clusterTime.IsZero() { // only a majority changes a time that this peer has
		wait.Go(func() { carried = c.readVoterClocks(ctx, rpcReadClusterTime, voters, r.startedAt) })
	}
	readings, quorum := c.readVoterClocks(ctx, rpcReadWallClock, voters, r.startedAt), len(voters)/2+1
	wait.Wait()
	if ctx.Err() != nil {
		return
	}
	if agreed, ok := findMajorityTime(readings, quorum); ok {
		r.clusterTime, r.uncertainty, r.majorityAgreed = agreed.time, agreed.uncertainty+minCorrection, true
	} else if r.votersDisagree = len(readings) >= quorum; !previous.clusterTime.IsZero() {
		r.clusterTime, r.uncertainty = previous.clusterTime.Add(r.startedAt.Sub(previous.startedAt)),
			previous.uncertainty
	} else if adopted, ok := findMajorityTime(carried, len(carried)/2+1); ok {
		r.clusterTime, r.uncertainty = adopted.time, adopted.uncertainty+minCorrection
	}
	now := c.cfg.WallClock().Round(0)
	if !r.clusterTime.IsZero() {
		r.localSkew = now.Sub(r.clusterTime.Add(time.Since(r.startedAt)))
	}
	switch isWrong := r.votersDisagree || r.localSkew.Abs() > SkewTolerance; {
	case isWrong && previous.skewAlarmSince.IsZero():
		r.skewAlarmSince = now.Add(-r.localSkew)
		c.cfg.Logger.Error("clock skew detected between the peers", "detail", r.alarmDetail())
	case isWrong:
		r.skewAlarmSince = previous.skewAlarmSince
	case !previous.skewAlarmSince.IsZero():
		c.cfg.Logger.Info("this peer's clock agrees with the cluster again")
	}
	c.lastRound.Store(r)
}

// readVoterClocks returns the times of the voters that answer call in time and have one, as they were at began.
func (c *Clock) readVoterClocks(
	ctx context.Context, rpcKind string, voters []string, startedAt time.Time,
) []clockReading {
	ctx, cancel := context.WithTimeout(ctx, voterClockReadTimeout)
	defer cancel()
	readings := make([]clockReading, len(voters))
	var wait sync.WaitGroup
	for i, id := range voters {
		wait.Go(func() {
			sent := time.Since(startedAt)
			answer, err := c.readVoterClock(ctx, rpcKind, id)
			if trip := time.Since(startedAt) - sent; err == nil && !answer.IsZero() && trip <= voterClockReadTimeout {
				readings[i] = clockReading{answer.Round(0).Add(-sent - trip/2), trip / 2}
			}
		})
	}
	wait.Wait()
	return slices.DeleteFunc(readings, func(r clockReading) bool { return r.time.IsZero() })
}

func (c *Clock) readVoterClock(ctx context.Context, rpcKind, id string) (time.Time, error) {
	switch {
	case id != c.cfg.ID:
		return rpc.Call[struct{}, time.Time](ctx, c.transport, id, rpcKind, struct{}{})
	case rpcKind == rpcReadClusterTime:
		return c.clusterTimeOrZero(), nil
	}
	return c.cfg.WallClock(), nil
}

// findMajorityTime finds the quorum of readings that lie closest together, and returns their median with their
// largest margin. ok reports whether they are within SkewTolerance.
func findMajorityTime(readings []clockReading, quorum int) (agreed clockReading, ok bool) {
	slices.SortFunc(readings, func(a, b clockReading) int { return a.time.Compare(b.time) })
	closest := SkewTolerance
	for ; len(readings) >= quorum; readings = readings[1:] {
		if spread := readings[quorum-1].time.Sub(readings[0].time); spread <= closest {
			closest, agreed, ok = spread, readings[(quorum-1)/2], true
			for _, r := range readings[:quorum] {
				agreed.uncertainty = max(agreed.uncertainty, r.uncertainty)
			}
		}
	}
	return agreed, ok
}

// Alarms returns the alarm while it is on.
func (c *Clock) Alarms() []types.Alarm {
	r := c.lastRound.Load()
	if r.skewAlarmSince.IsZero() {
		return nil
	}
	return []types.Alarm{{Kind: AlarmSkew, Since: r.skewAlarmSince, Detail: r.alarmDetail()}}
}

// alarmDetail returns the reason for the alarm.
func (r *syncRound) alarmDetail() string {
	if r.votersDisagree {
		return "no majority of the voters agrees on the time, so versions do not expire, " +
			"and versions with a deadline cannot be written: check the time service of each machine"
	}
	direction := "ahead of"
	if r.localSkew < 0 {
		direction = "behind"
	}
	return fmt.Sprintf("this machine's clock is %s %s the time of the cluster, which the peer uses instead: "+
		"check the time service of this machine", r.localSkew.Abs().Round(time.Second), direction)
}
