package snapshot

import (
	"context"
	"sync"
	"time"
)

const (
	// commitSampleInterval is the time between two readings of the commit index, and so about the greatest
	// error of Lag.
	commitSampleInterval = 250 * time.Millisecond
	// maxCommitSamples bounds the number of stored readings.
	maxCommitSamples = 4096
)

// CommitTracker records the commit index over time, because the log itself has no times. From this it
// computes the age of the oldest change that an archive lacks. Every peer runs a CommitTracker all the
// time, so that it has the data when it starts to ship. It is safe for concurrent use.
type CommitTracker struct {
	commitIndex func() uint64
	now         func() time.Time

	mu      sync.Mutex
	samples []commitSample // sorted by index and time
}

// commitSample means that at the time last, at most index was committed.
type commitSample struct {
	index      uint64
	lastSeenAt time.Time
}

// NewCommitTracker returns a CommitTracker. committed returns the current commit index, as far as this peer
// knows.
func NewCommitTracker(committed func() uint64, now func() time.Time) *CommitTracker {
	c := &CommitTracker{commitIndex: committed, now: now}
	c.sample()
	return c
}

// Run reads the commit index regularly until ctx ends.
func (c *CommitTracker) Run(ctx context.Context) {
	t := time.NewTicker(commitSampleInterval)
	defer t.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.C:
			c.sample()
		}
	}
}

func (c *CommitTracker) sample() {
	// In this order, so that at time now at most index was committed.
	now, index := c.now(), c.commitIndex()
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := len(c.samples); n > 0 && c.samples[n-1].index >= index {
		c.samples[n-1].lastSeenAt = now
		return
	}
	// Dropping readings makes changes look older, never younger.
	if len(c.samples) == maxCommitSamples {
		kept := c.samples[:0]
		for i := 0; i < maxCommitSamples; i += 2 {
			kept = append(kept, c.samples[i])
		}
		c.samples = kept
	}
	c.samples = append(c.samples, commitSample{index, now})
}

// AgeOfOldestCommitAfter returns the greatest possible age of the oldest change after an index, or 0 if there is no
// such change. The age is at most the time since NewCommitTracker.
func (c *CommitTracker) AgeOfOldestCommitAfter(index uint64) time.Duration {
	if c.commitIndex() <= index {
		return 0
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	since := c.samples[0].lastSeenAt
	for _, s := range c.samples {
		if s.index > index {
			break
		}
		since = s.lastSeenAt
	}
	return max(c.now().Sub(since), 1)
}
