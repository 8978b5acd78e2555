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
	// Origin is a place outside the cluster that has a state for a new cluster.
	Origin = membership.Origin
	// Attempt is one attempt of a set of peers to begin an incarnation.
	Attempt = membership.Attempt
	// Seeding describes the content of a new data directory.
	Seeding = membership.Seeding
	// Report describes the content of a peer's data directory.
	Report = membership.Report
	// Recovery holds the parameters of Recover.
	Recovery = membership.Recovery
	// NotCaughtUpError is ErrNotCaughtUp with the learner's indexes.
	NotCaughtUpError = membership.NotCaughtUpError
	// QuorumError is ErrQuorumAtRisk with the peers that do not answer.
	QuorumError = membership.QuorumError
)

// Seed creates the data directory of a peer that is a cluster of its own: see membership.Seed.
func Seed(ctx context.Context, s Seeding) error { return membership.Seed(ctx, s) }

// InspectData describes the data directory of a stopped peer: see membership.InspectData.
func InspectData(ctx context.Context, dir string) (Report, error) {
	return membership.InspectData(ctx, dir)
}

// IncarnationOf returns the incarnation of the data in dir, or 0 if there is none. The peer may run.
func IncarnationOf(dir string) (uint64, error) {
	m, err := membership.ReadMarker(dir)
	return m.GetIncarnation(), err
}

// Recover turns a stopped peer into a cluster of its own: see membership.Recover.
func Recover(ctx context.Context, r Recovery) (before Report, incarnation uint64, err error) {
	return membership.Recover(ctx, r)
}

// Identity returns the cluster's id and incarnation, which are drawn when the cluster forms. ok is
// true once they are final at this peer.
func (n *Node) Identity() (clusterID [16]byte, incarnation uint64, ok bool) {
	return n.members.Identity()
}

// configured reports a committed change of the members, unless an earlier run has seen it.
func (n *Node) configured(index uint64, c raft.Configuration) {
	if n.cfg.MembersChanged != nil && index > n.replayed {
		n.cfg.MembersChanged(index, membersOf(c))
	}
}

func membersOf(c raft.Configuration) (list []Member) {
	for _, s := range c.Servers {
		list = append(list, Member{ID: string(s.ID), Address: string(s.Address), Voter: s.Suffrage == raft.Voter})
	}
	return list
}

// Removed reports whether this peer knows that it is no longer a member.
func (n *Node) Removed() bool { return n.members.Removed() }

// AddLearner makes the peer id, which answers at address, a member without a vote. The peer itself
// may start before or after this call; see Config.Join. Adding it again is not an error.
//
// AddLearner, Promote, Demote, Remove and Transfer may be called at any peer, and the leader makes
// the change. ctx bounds them (Timing.Patience when it has no deadline).
//
// Errors, besides those of each method: ErrChangeUnderWay, ErrUnknownPeer, ErrNoLeader and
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

// Transfer does the same as TransferLeadership, but may be called at any peer.
func (n *Node) Transfer(ctx context.Context, to string) error { return n.members.Transfer(ctx, to) }
