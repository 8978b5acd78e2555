package cluster

import (
	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/internal/connlimit"
)

// Stats are the counters of this peer since it started. They only grow, except for the values that
// describe the last snapshot.
type Stats struct {
	Elections     uint64 // elections in which this peer was a candidate
	LeaderChanges uint64 // times that this peer learned of a leader, a new or the same one
	DiskStalls    uint64 // writes to the log that took longer than Timing.LeaderDiskStallTimeout

	ProposalsApplied, ProposalsRefused, ProposalsOutcomeUnknown uint64 // proposals made at this peer, by outcome
	ProposedBytes                                               uint64 // total size of their commands
	// read-index rounds that this peer asked for and that failed
	ReadIndexFailures uint64

	Connections connlimit.Stats // of the peer port

	// Snapshots taken by this peer, and received from a leader. The latter include Raft's part.
	SnapshotsTaken, SnapshotsInstalled SnapshotStats
	SnapshotFailures                   uint64 // failed attempts to take a snapshot
	// Failed attempts to install a leader's snapshot. An attempt that a newer one replaced does not
	// count.
	SnapshotInstallFailures uint64
}

// SnapshotStats are the counters for one kind of snapshot.
type SnapshotStats = storage.SnapshotStats

// Stats returns the counters without waiting for anything.
func (n *Node) Stats() Stats {
	said := &n.proposalQueue.stats
	installed, installFailures := n.transport.InstallStats()
	return Stats{
		Elections:               n.leaderNotifier.electionCount.Load(),
		LeaderChanges:           n.leaderNotifier.leaderChanges.Load(),
		DiskStalls:              n.watchdogStats.diskStalls.Load(),
		ProposalsApplied:        said.appliedCount.Load(),
		ProposalsRefused:        said.refusedCount.Load(),
		ProposalsOutcomeUnknown: said.unknownOutcomeCount.Load(),
		ProposedBytes:           said.commandBytes.Load(),
		ReadIndexFailures:       n.readIndex.failedQueries.Load(),
		SnapshotsTaken:          n.snapshotsTaken.Read(),
		SnapshotsInstalled:      installed,
		SnapshotFailures:        n.snapshotFailures.Load(),
		SnapshotInstallFailures: installFailures,
		Connections:             n.mux.ConnStats(),
	}
}

// Histograms returns the latencies of proposals, of read-index rounds and of applying entries.
func (n *Node) Histograms() []prometheus.Histogram {
	return []prometheus.Histogram{n.proposalQueue.stats.latency, n.readIndex.queryLatency, n.fsm.ApplyLatency()}
}

// CheckAlive returns an error when this peer stands still until it is started again: it has stopped by
// itself, or its watchdog no longer runs. It returns nil for a peer that is sealed, has no leader
// or has not formed. It does not wait for anything.
func (n *Node) CheckAlive() error {
	if err := n.Err(); err != nil {
		return err
	}
	if since := n.watchdogStats.sinceLastTick(); n.isRunning.Load() && since > n.cfg.Timing.FatalDiskWriteTimeout {
		return ErrNoProgress
	}
	return nil
}

// FailureTolerance returns how many more voters may fail before the cluster loses its majority. The leader
// asks the other voters for their term, and waits for the slowest answer. It returns ErrNoLeader
// when this peer does not lead.
func (n *Node) FailureTolerance() (int, error) {
	r := n.raft.Load()
	if r == nil || !n.isLeader() {
		return 0, ErrNoLeader
	}
	conf, term := r.GetConfiguration().Configuration(), r.CurrentTerm()
	votes := newVoteTally(conf, n.cfg.ID)
	for id := range (membershipAdapter{n}).ReachableMembers(n.ctx, conf.Servers) {
		votes.countAnswer(id, true)
	}
	if r.State() != raft.Leader || r.CurrentTerm() != term {
		return 0, ErrNoLeader
	}
	return max(0, votes.yesVotes-votes.votesNeeded), nil
}

func subtractOrZero(a, b uint64) uint64 {
	if a > b {
		return a - b
	}
	return 0
}
