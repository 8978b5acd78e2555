package cluster

import (
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/raftlogger"
)

// raftConfig returns the library's configuration. The reasons are in doc.go.
func (n *Node) raftConfig() *raft.Config {
	t := n.cfg.Timing
	c := raft.DefaultConfig()
	c.LocalID = raft.ServerID(n.cfg.ID)
	c.HeartbeatTimeout = t.HeartbeatTimeout
	c.ElectionTimeout = t.ElectionTimeout
	c.LeaderLeaseTimeout = t.LeaderLeaseTimeout
	c.CommitTimeout = t.CommitTimeout
	c.MaxAppendEntries = 64
	c.BatchApplyCh = true
	// The removed peer asks the members, and reports it: see package membership.
	c.ShutdownOnRemove = false
	c.NoSnapshotRestoreOnStart = false
	c.NoLegacyTelemetry = true
	c.SnapshotInterval = time.Hour // runLogCompaction triggers snapshots by bytes instead
	c.SnapshotThreshold = math.MaxUint64 >> 1
	c.TrailingLogs = 1024
	c.Logger = raftlogger.New(n.log)
	return c
}

// startRaft starts the library on the data of this peer. The membership calls it once.
func (n *Node) startRaft() error {
	r, err := raft.NewRaft(n.raftConfig(), n.fsm, n.storageGuard.Log(), n.storageGuard.Stable(),
		n.storageGuard.Snapshots(), n.transport)
	if err != nil {
		if err := n.Err(); err != nil { // an error from Restore, or from reading the snapshots
			return err
		}
		return fmt.Errorf("failed to start Raft: %w", err)
	}
	n.storageGuard.SetRaft(r)
	n.raft.Store(r)
	n.leaderNotifier.register(r)
	id, incarnation, _ := n.Identity()
	n.log.Info("Raft started",
		"cluster", fmt.Sprintf("%x", id), "incarnation", incarnation, "term", r.CurrentTerm(), "last", r.LastIndex())
	return nil
}

// runLeadershipObserver follows the library's observations. It stops the node when the library has stopped by
// itself.
func (n *Node) runLeadershipObserver() {
	defer n.leaderNotifier.closeSubscribers()
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-n.leaderNotifier.observations:
			r := n.raft.Load()
			if r == nil {
				continue
			}
			_, leader := r.LeaderWithID()
			state := r.State()
			n.leaderNotifier.publish(string(leader), state == raft.Leader)
			if state == raft.Shutdown && n.ctx.Err() == nil {
				n.fail(ErrRemoved)
			}
		}
	}
}

// checkLogAgainstSnapshot is called after a snapshot was installed. It checks whether the log still has entries
// that contradict the snapshot.
//
// The library would keep such entries, refuse all entries after the snapshot, and receive the
// snapshot again forever (hashicorp/raft#697). A start drops them, so the peer stops. When the log
// ended before the snapshot, checkLogAgainstSnapshot drops them at once: see dropDivergingEntries.
func (n *Node) checkLogAgainstSnapshot(index, term uint64) {
	var l raft.Log
	err := n.raftStores.Log.GetLog(index, &l)
	switch {
	case err == nil && l.Term != term:
		n.fail(fmt.Errorf("%w: this peer's Raft log contradicts the leader's snapshot at index %d",
			ErrNoProgress, index))
	case errors.Is(err, raft.ErrLogNotFound):
		first, last, err := n.raftStores.Log.IndexRange()
		if last = min(last, index); err == nil && first > 0 && first <= last {
			// The library will not append any of these indexes again.
			err = n.raftStores.Cache.DeleteRange(first, last)
		}
		if err != nil {
			n.fail(fmt.Errorf("failed to truncate the Raft log: %w", err))
		}
	}
}
