package cluster

import (
	"context"
	"errors"
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
)

// persistCommitIndexInterval is the time between two records of what is committed. Entries that were committed
// later than the last record are protected while the peer runs, and after an orderly stop, but not
// after a crash.
const persistCommitIndexInterval = time.Second

// runPersistCommitIndex records regularly how far the log is committed, so that no leader can make this peer
// delete those entries, even after a restart: see storage.CommitConflictError.
func (n *Node) runPersistCommitIndex() {
	ticker := time.NewTicker(persistCommitIndexInterval)
	defer ticker.Stop()
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-ticker.C:
			n.persistCommitIndex()
		}
	}
}

func (n *Node) persistCommitIndex() {
	if r := n.raft.Load(); r != nil {
		if err := n.raftStores.Log.RecordCommitted(r.CommitIndex()); err != nil {
			n.fail(err)
		}
	}
}

// errSnapshotNotCommitted: a leader sends a snapshot of a state that the cluster probably never had.
var errSnapshotNotCommitted = errors.New("snapshot rejected: a majority of the known voters lacks the entries that " +
	"it covers. After a recent membership change, the leader retries. If this persists, the sender's data was " +
	"modified: docs/recovery.md, 'Peers contradict one another'")

// validateSnapshot returns an error when Raft must not install a leader's snapshot, which replaces the whole
// state. index and term are those of the last entry that it covers.
//
// This peer stops when the snapshot contradicts what is committed. When a majority lacks what the
// snapshot covers, it refuses the snapshot and keeps running, because its own list of voters may be
// old.
func (n *Node) validateSnapshot(index, term uint64) error {
	if err := n.storageGuard.ValidateSnapshot(index, term); err != nil {
		n.fail(err)
		return err
	}
	r := n.raft.Load()
	if r == nil {
		return nil
	}
	lacking := newVoteTally(r.GetConfiguration().Configuration(), n.cfg.ID)
	for id := range lacking.pendingVoters {
		last, err := n.fetchLastIndex(id)
		lacking.countAnswer(id, err == nil && last < index)
	}
	if lacking.hasQuorum() {
		return errSnapshotNotCommitted
	}
	return nil
}

// fetchLastIndex returns the index of the last entry of a peer, which comes with the answer about its term.
func (n *Node) fetchLastIndex(id string) (uint64, error) {
	ctx, cancel := context.WithTimeout(n.ctx, n.quorumRoundTimeout())
	defer cancel()
	a, err := n.queryPeer(ctx, id, readindex.QueryTerm)
	return a.LastIndex, err
}
