package cluster

import (
	"errors"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/internal/wait"
)

// runLogCompaction takes a snapshot each time that the log has grown by Config.SnapshotAfterLogBytes, or by half the
// size of the last snapshot if that was large. It keeps about as many older entries, for followers that lag a little,
// but at most 16,384.
func (n *Node) runLogCompaction() {
	n.refreshSnapshotSize()
	retry := backoff.ExponentialBackOff{InitialInterval: time.Second, MaxInterval: time.Minute, Multiplier: 2}
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-n.raftStores.Log.SnapshotDue:
		}
		r := n.raft.Load()
		// Entries that were stored while the last snapshot was written have filled SnapshotDue again.
		if r == nil || !n.raftStores.Log.IsSnapshotDue() {
			continue
		}
		err := n.takeRaftSnapshot(r)
		if err == nil || n.ctx.Err() != nil {
			retry.Reset()
			continue
		}
		delay := retry.NextBackOff()
		n.log.Warn("failed to take a Raft snapshot; retrying", "error", err, "retry_in", delay)
		if !wait.Sleep(n.ctx, delay) {
			return
		}
	}
}

func (n *Node) takeRaftSnapshot(r *raft.Raft) error {
	size, count := n.raftStores.Log.GrowthSinceSnapshot()
	rc := r.ReloadableConfig()
	rc.TrailingLogs = uint64(min(max(count, 64), 1<<14))
	if err := r.ReloadConfig(rc); err != nil {
		return err
	}
	begun := time.Now()
	err := r.Snapshot().Error()
	switch {
	case err == nil:
		n.snapshotsTaken.Record(time.Since(begun), n.refreshSnapshotSize())
	case !errors.Is(err, raft.ErrNothingNewToSnapshot):
		n.snapshotFailures.Add(1)
		return err
	}
	n.raftStores.Log.SubtractSnapshottedGrowth(size, count)
	return nil
}

// refreshSnapshotSize returns the size of the newest snapshot, and tells the log about it.
func (n *Node) refreshSnapshotSize() (size int64) {
	if list, err := n.storageGuard.Snapshots().List(); err == nil && len(list) > 0 {
		size = list[0].Size
		n.raftStores.Log.SetSnapshotSize(size)
	}
	return size
}
