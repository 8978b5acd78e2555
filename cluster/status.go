package cluster

import (
	"fmt"
	"strconv"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
)

// State is the role or phase that a peer is in.
type State string

const (
	StateForming   State = "forming" // does not run Raft yet; Status.Problem has the reason
	StateFollower  State = "follower"
	StateCandidate State = "candidate"
	StateLeader    State = "leader"
	StateRemoved   State = "removed" // was a member; serves nothing until an operator adds it again
	StateStopped   State = "stopped"
)

// Status describes a peer. Its fields are read one after the other, so they may differ slightly in
// time.
type Status struct {
	ID          string
	State       State
	Leader      string // id of the leader; "" when none is known
	Term        uint64
	LastIndex   uint64 // index of the last entry in the log
	LastTerm    uint64 // term of that entry
	CommitIndex uint64
	// Greatest index of a command at or below CommitIndex; AppliedIndex will reach it.
	LastCommittedCommandIndex uint64
	AppliedIndex              uint64 // greatest index of a command that was applied, see Node.Applied
	SnapshotIndex             uint64
	// Entries that a leader reported as committed, and that this peer has not applied.
	UnappliedEntries uint64
	Alarms           []Alarm // alarms that are raised now, sorted by kind
	Members          []Member
	// Time since this peer heard from the leader; 0 on the leader, -1 when it never did.
	SinceLeaderContact time.Duration
	ClusterID          [16]byte
	Incarnation        uint64
	Formed             bool
	Problem            error // reason why the peer does not form, join or run; or ErrRemoved
}

// Alarm is a lasting condition at this peer that needs an operator.
type (
	Alarm     = alarm.Alarm
	AlarmKind = alarm.Kind
)

// AlarmKinds lists all kinds of alarms.
var AlarmKinds = alarm.Kinds

// Status returns the current status without waiting for Raft or the disk.
func (n *Node) Status() Status {
	s := Status{
		ID:                 n.cfg.ID,
		State:              StateForming,
		SinceLeaderContact: -1,
		AppliedIndex:       n.AppliedIndex(),
		Alarms:             n.alarms.List(),
	}
	s.ClusterID, s.Incarnation, s.Formed = n.Identity()
	if s.Problem = n.Err(); s.Problem == nil {
		s.Problem = n.members.BlockingProblem()
	}
	r := n.raft.Load()
	if r == nil {
		for _, p := range n.cfg.InitialVoters {
			s.Members = append(s.Members, Member{ID: p.ID, Address: p.Address, Voter: true})
		}
		if n.ctx.Err() != nil {
			s.State = StateStopped
		}
		return s
	}
	state := r.State()
	switch {
	case n.ctx.Err() != nil || state == raft.Shutdown:
		s.State = StateStopped
	case n.members.IsRemoved():
		s.State = StateRemoved
	case state == raft.Leader:
		s.State = StateLeader
	case state == raft.Candidate:
		s.State = StateCandidate
	default:
		s.State = StateFollower
	}
	s.Leader = n.leaderID()
	s.Term, s.LastIndex, s.CommitIndex = r.CurrentTerm(), r.LastIndex(), r.CommitIndex()
	stats := r.Stats()
	s.SnapshotIndex, _ = strconv.ParseUint(stats["last_snapshot_index"], 10, 64)
	s.LastTerm = lastPositionFromStats(stats).Term
	s.LastCommittedCommandIndex = s.CommitIndex
	if s.State != StateStopped {
		if command, err := n.readIndex.lastCommandIndex(s.CommitIndex); err == nil {
			s.LastCommittedCommandIndex = command
		}
	}
	s.UnappliedEntries = subtractOrZero(n.transport.LeaderCommitIndex.Load(), max(s.CommitIndex, s.SnapshotIndex)) +
		subtractOrZero(s.LastCommittedCommandIndex, s.AppliedIndex)
	if state == raft.Leader {
		s.SinceLeaderContact = 0
	} else if t := r.LastContact(); !t.IsZero() {
		s.SinceLeaderContact = time.Since(t)
	}
	s.Members = membersFromConfiguration(r.GetConfiguration().Configuration())
	return s
}

func (n *Node) isLeader() bool {
	r := n.raft.Load()
	return r != nil && r.State() == raft.Leader && n.ctx.Err() == nil
}

// leaderID returns the id of the leader that this peer knows, or "".
func (n *Node) leaderID() string {
	r := n.raft.Load()
	if r == nil {
		return ""
	}
	_, id := r.LeaderWithID()
	return string(id)
}

func (n *Node) noLeaderError() error {
	if n.members.IsRemoved() {
		return fmt.Errorf("%w: %w", ErrNotReady, ErrRemoved)
	}
	if n.raft.Load() == nil {
		return fmt.Errorf("%w: the cluster has not formed", ErrNotReady)
	}
	return ErrNoLeader
}
