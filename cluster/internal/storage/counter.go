package storage

import (
	"sync/atomic"
	"time"
)

// SnapshotCounter counts snapshots of one kind. Safe for concurrent use.
type SnapshotCounter struct {
	count                            atomic.Uint64
	lastDurationNanos, lastSizeBytes atomic.Int64 // duration and size of the last snapshot
}

// SnapshotStats holds the values of a SnapshotCounter.
type SnapshotStats struct {
	Count        uint64
	LastDuration time.Duration // duration of the last snapshot
	LastBytes    int64         // size of the last snapshot
}

// Record counts one snapshot.
func (c *SnapshotCounter) Record(duration time.Duration, bytes int64) {
	c.lastDurationNanos.Store(int64(duration))
	c.lastSizeBytes.Store(bytes)
	c.count.Add(1)
}

// Read returns the current values.
func (c *SnapshotCounter) Read() SnapshotStats {
	return SnapshotStats{c.count.Load(), time.Duration(c.lastDurationNanos.Load()), c.lastSizeBytes.Load()}
}
