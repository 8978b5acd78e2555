package membership

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// Errors of changes.
var (
	// ErrNotCaughtUp: the learner lacks too many entries to be promoted; see NotCaughtUpError.
	ErrNotCaughtUp = errors.New("the learner has not caught up with the leader's Raft log")
	// ErrQuorumAtRisk: too few voters would be alive after the change; see QuorumError.
	ErrQuorumAtRisk = errors.New("the change would leave too few live voters for a quorum")
	// ErrChangeInProgress: another change of the members is in progress, or was made in between.
	// Nothing was changed.
	ErrChangeInProgress = errors.New("another membership change is in progress; check the members, then retry")
	// ErrMemberExists: a member already has this id or this address.
	ErrMemberExists = errors.New("a member with this id or address already exists")
	// ErrInvalidChange: the requested change is not possible.
	ErrInvalidChange = errors.New("invalid membership change of the Raft cluster")
	// ErrAddressUnreachable: the peer was not found at the given address.
	ErrAddressUnreachable = errors.New("the peer is unreachable at this address")

	errNotLeader = fmt.Errorf("%w: this peer is not the leader", mux.ErrNoLeader)
)

// Reasons why a peer does not form, join or belong to a cluster.
var (
	// ErrNotAdmitted: this peer waits until an operator adds it.
	ErrNotAdmitted = errors.New("this peer is not a member yet")
	// ErrFormatLevelTooNew: the cluster uses a format that this version does not know.
	ErrFormatLevelTooNew = errors.New(
		"the cluster uses a newer format level than this version knows; run a newer version")
	// ErrVoterWiped: this peer is empty, but was a voter when the others formed the cluster. So it lost
	// its data. An operator has to remove it and add it again, as a learner.
	ErrVoterWiped = errors.New("this peer lost its data: the others have formed the cluster already, and it may have " +
		"voted there. Re-add it through a healthy peer: 'spikectl cluster remove ID', then " +
		"'spikectl cluster join ID HOST:PORT'")
	// ErrPeerListMismatch: two peers were configured with different lists of peers.
	ErrPeerListMismatch = errors.New("the peers are configured with different lists of peers; make them identical")
	// ErrRemoved: this peer is no longer a member.
	ErrRemoved = errors.New("this peer was removed from the cluster")

	// errKeepDataHint is added to mux.ErrForeignData when that data could be the last copy.
	errKeepDataHint = errors.New("delete no data, it may be the last copy. Check --data-dir of both peers. " +
		"Only if the cluster that you want has permanently lost its majority, stop its surviving peer and recover " +
		"from it with 'spikectl cluster recover'. " +
		"For a new cluster, start the peer that has old data with another, empty --data-dir")
)

// Errors of a data directory.
var (
	// ErrCorruptDataDirMarker: the marker file is damaged.
	ErrCorruptDataDirMarker = errors.New("the cluster marker of this peer is damaged: " + storage.RejoinHint)
	// ErrRaftDataLost: the marker says that this peer has run Raft, but its Raft data is gone. Without
	// that data it could vote twice in a term, so it must not start.
	ErrRaftDataLost = errors.New("the Raft data of this peer is missing: " + storage.RejoinHint)
	// ErrRecoveryInterrupted: a recovery of this data was interrupted.
	ErrRecoveryInterrupted = errors.New(
		"the recovery of this peer was interrupted; run the same 'spikectl cluster recover' again")
	// ErrIncarnationSuperseded: an operator recovered the cluster without this peer.
	ErrIncarnationSuperseded = errors.New(
		"the cluster was recovered from another peer, and this peer's data predates that recovery: " +
			storage.RejoinHint +
			". If that recovery was a mistake: docs/recovery.md, 'If the recovery was a mistake'")
	// ErrOtherPeerHasNewerData: another survivor has entries that this peer lacks.
	ErrOtherPeerHasNewerData = errors.New("another peer holds newer data: recover that one")
	// ErrNothingToRecover: the data belongs to a peer that never ran in a cluster.
	ErrNothingToRecover = errors.New("this data directory holds no cluster's data")
	// ErrDirNotEmpty: the new data directory exists already, and is not empty.
	ErrDirNotEmpty = errors.New("the directory is not empty, so it cannot become a new data directory")
)

// NotCaughtUpError is ErrNotCaughtUp with the learner's indexes, which are indexes of commands.
type NotCaughtUpError struct {
	ID                                string
	AppliedIndex, CommitIndex, MaxLag uint64
}

func (e *NotCaughtUpError) Error() string {
	return fmt.Sprintf("%v: %s has applied index %d of %d, and may lag by at most %d; wait, then retry",
		ErrNotCaughtUp, e.ID, e.AppliedIndex, e.CommitIndex, e.MaxLag)
}

func (e *NotCaughtUpError) Unwrap() error { return ErrNotCaughtUp }

// QuorumError is ErrQuorumAtRisk with the peers that do not answer.
type QuorumError struct {
	ID                            string   // id of the voter that would lose its vote
	RemainingVoters, VotersNeeded int      // number of voters that would stay, and how many of them must be alive
	UnreachableVoters             []string // ids of the remaining voters that do not answer
}

func (e *QuorumError) Error() string {
	if e.RemainingVoters == 0 {
		return fmt.Sprintf("%v: %s is the last voter", ErrQuorumAtRisk, e.ID)
	}
	return fmt.Sprintf("%v: without %s %d of %d voters must be alive, but these are unreachable: %s",
		ErrQuorumAtRisk, e.ID, e.VotersNeeded, e.RemainingVoters, strings.Join(e.UnreachableVoters, ", "))
}

func (e *QuorumError) Unwrap() error { return ErrQuorumAtRisk }

// remoteError is one of this package's errors, with the text that another peer sent.
type remoteError struct {
	kind    error
	message string
}

func (t *remoteError) Error() string { return t.message }
func (t *remoteError) Unwrap() error { return t.kind }
