package cluster

import (
	"context"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/membership"
)

// Types of package membership that callers use.
type (
	// Peer is a configured member.
	Peer = membership.Peer
	// Member is a server in the latest configuration. Before the cluster forms, it is a configured
	// peer.
	Member = membership.Member
	// ColdStartStateProvider is a source outside the cluster that has a state for a new cluster.
	ColdStartStateProvider = membership.ColdStartStateProvider
	// ColdStartAttempt is one attempt of a set of peers to begin an incarnation.
	ColdStartAttempt = membership.ColdStartAttempt
	// InitialState describes the content of a new data directory.
	InitialState = membership.InitialState
	// DataDirReport describes the content of a peer's data directory.
	DataDirReport = membership.DataDirReport
	// RecoverOptions holds the parameters of Recover.
	RecoverOptions = membership.RecoverOptions
	// NotCaughtUpError is ErrNotCaughtUp with the learner's indexes.
	NotCaughtUpError = membership.NotCaughtUpError
	// QuorumError is ErrQuorumAtRisk with the peers that do not answer.
	QuorumError = membership.QuorumError
)

// CreateDataDirFromState creates the data directory of a peer that is a cluster of its own: see
// membership.CreateDataDirFromState.
func CreateDataDirFromState(ctx context.Context, s InitialState) error {
	return membership.CreateDataDirFromState(ctx, s)
}

// InspectDataDir describes the data directory of a stopped peer: see membership.InspectDataDir.
func InspectDataDir(ctx context.Context, dir string) (DataDirReport, error) {
	return membership.InspectDataDir(ctx, dir)
}

// ReadIncarnation returns the incarnation of the data in dir, or 0 if there is none. The peer may run.
func ReadIncarnation(dir string) (uint64, error) {
	m, err := membership.ReadDataDirMarker(dir)
	return m.GetIncarnation(), err
}

// Recover turns a stopped peer into a cluster of its own: see membership.Recover.
func Recover(ctx context.Context, r RecoverOptions) (reportBefore DataDirReport, incarnation uint64, err error) {
	return membership.Recover(ctx, r)
}

// ID returns the id of this peer.
func (n *Node) ID() string { return n.cfg.ID }

// Membership returns this peer's view of the members, for the tests of package membership.
func (n *Node) Membership() *membership.Manager { return n.members }

// Identity returns the cluster's id and incarnation, which are drawn when the cluster forms. ok is
// true once they are final at this peer.
func (n *Node) Identity() (clusterID [16]byte, incarnation uint64, ok bool) {
	return n.members.Identity()
}

// onConfigurationCommitted reports a committed change of the members, unless an earlier run has seen it.
func (n *Node) onConfigurationCommitted(index uint64, c raft.Configuration) {
	if n.cfg.OnMembersChanged != nil && index > n.commitIndexAtStart {
		n.cfg.OnMembersChanged(index, membersFromConfiguration(c))
	}
}

func membersFromConfiguration(c raft.Configuration) (list []Member) {
	for _, s := range c.Servers {
		list = append(list, Member{ID: string(s.ID), Address: string(s.Address), Voter: s.Suffrage == raft.Voter})
	}
	return list
}

// IsRemoved reports whether this peer knows that it is no longer a member.
func (n *Node) IsRemoved() bool { return n.members.IsRemoved() }

// AddLearner makes the peer id, which answers at address, a member without a vote. The peer itself
// may start before or after this call; see Config.JoinPeers. Adding it again is not an error.
//
// AddLearner, Promote, Demote, Remove and Transfer may be called at any peer, and the leader makes
// the change. ctx bounds them (Timing.RequestTimeout when it has no deadline).
//
// Errors, besides those of each method: ErrChangeInProgress, ErrUnknownPeer, ErrNoLeader and
// ErrNotReady mean that nothing was changed. After ErrUnknownOutcome, Status.Members shows whether
// the change was made.
func (n *Node) AddLearner(ctx context.Context, id, address string) error {
	return n.members.AddLearner(ctx, id, address)
}

// Promote gives a learner a vote. It returns *NotCaughtUpError when the learner lags.
func (n *Node) Promote(ctx context.Context, id string) error { return n.members.Promote(ctx, id) }

// Demote turns a voter into a learner. It returns *QuorumError when that would put the quorum at
// risk. A leader hands leadership over first.
func (n *Node) Demote(ctx context.Context, id string) error { return n.members.Demote(ctx, id) }

// Remove takes a member out of the cluster. For a voter, the conditions of Demote apply.
func (n *Node) Remove(ctx context.Context, id string) error { return n.members.Remove(ctx, id) }

// RequestLeaderTransfer does the same as TransferLeadership, but may be called at any peer.
func (n *Node) RequestLeaderTransfer(ctx context.Context, targetID string) error {
	return n.members.Transfer(ctx, targetID)
}
