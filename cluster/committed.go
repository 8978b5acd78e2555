package cluster

import (
	"context"
	"errors"
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
)

// committedEvery is the time between two records of what is committed. Entries that were committed
// later than the last record are protected while the peer runs, and after an orderly stop, but not
// after a crash.
const committedEvery = time.Second

// runCommitted records regularly how far the log is committed, so that no leader can make this peer
// delete those entries, even after a restart: see storage.ErrContradicted.
func (n *Node) runCommitted() {
	ticker := time.NewTicker(committedEvery)
	defer ticker.Stop()
	for {
		select {
		case <-n.ctx.Done():
			return
		case <-ticker.C:
			n.recordCommitted()
		}
	}
}

func (n *Node) recordCommitted() {
	if r := n.raft.Load(); r != nil {
		if err := n.data.Log.RecordCommitted(r.CommitIndex()); err != nil {
			n.fail(err)
		}
	}
}

// errUncommitted: a leader sends a snapshot of a state that the cluster probably never had.
var errUncommitted = errors.New("the snapshot is refused: a majority of the voters that this peer knows lacks what it covers. If the members have just changed, it is sent again. If this goes on, the data of its sender was changed: docs/recovery.md, 'Peers contradict one another'")

// admits returns an error when Raft must not install a leader's snapshot, which replaces the whole
// state. index and term are those of the last entry that it covers.
//
// This peer stops when the snapshot contradicts what is committed. When a majority lacks what the
// snapshot covers, it refuses the snapshot and keeps running, because its own list of voters may be
// old.
func (n *Node) admits(index, term uint64) error {
	if err := n.guard.Admits(index, term); err != nil {
		n.fail(err)
		return err
	}
	r := n.raft.Load()
	if r == nil {
		return nil
	}
	lacking := newTally(r.GetConfiguration().Configuration(), n.cfg.ID)
	for id := range lacking.waiting {
		last, err := n.askLast(id)
		lacking.count(id, err == nil && last < index)
	}
	if lacking.won() {
		return errUncommitted
	}
	return nil
}

// askLast returns the index of the last entry of a peer, which comes with the answer about its term.
func (n *Node) askLast(id string) (uint64, error) {
	ctx, cancel := context.WithTimeout(n.ctx, n.roundTimeout())
	defer cancel()
	a, err := n.ask(ctx, id, readindex.Term)
	return a.Last, err
}
