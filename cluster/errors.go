package cluster

import (
	"errors"
	"fmt"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/membership"
)

// Errors of Propose, WaitRead and Call. They arrive wrapped with details: test with errors.Is.
var (
	// ErrNoLeader: no leader was known before the caller's time ended. The proposal was certainly
	// not proposed.
	ErrNoLeader = mux.ErrNoLeader
	// ErrNotReady: this peer or the leader cannot serve yet. It forms or stops, or the new leader
	// has not committed an entry in its term, or no majority answered a read-index round. The
	// proposal was certainly not proposed.
	ErrNotReady = mux.ErrNotReady
	// ErrOverloaded: the queue of proposals is full. The proposal was certainly not proposed.
	ErrOverloaded = errors.New("too many writes are queued; slow down and retry")
	// ErrMessageTooLarge: a size limit was exceeded, and a retry does not help. The proposal was certainly
	// not proposed.
	ErrMessageTooLarge = mux.ErrMessageTooLarge
	// ErrUnknownOutcome: the proposal was handed over, but its outcome is not known. It may be
	// applied now, later or never.
	ErrUnknownOutcome = mux.ErrUnknownOutcome
	// ErrStopped: this peer has been shut down. The proposal was certainly not proposed.
	ErrStopped = mux.ErrStopped
	// ErrUnknownPeer: no member has this id.
	ErrUnknownPeer = mux.ErrUnknownPeer
	// ErrNoHandler: the called peer has no handler for this kind of call.
	ErrNoHandler = errors.New("the peer has no handler for this call; check that all peers run the same version")
)

// Errors of Start, and of a peer that stopped by itself.
var (
	ErrDirInUse              = storage.ErrDirInUse
	ErrNewerFormat           = storage.ErrNewerFormat
	ErrCorruptSnapshot       = storage.ErrCorruptSnapshot
	ErrUnreadableSnapshot    = raftfsm.ErrUnreadableSnapshot
	ErrForeignData           = mux.ErrForeignData
	ErrWrongPeer             = mux.ErrWrongPeer
	ErrCorruptDataDirMarker  = membership.ErrCorruptDataDirMarker
	ErrRaftDataLost          = membership.ErrRaftDataLost
	ErrRecoveryInterrupted   = membership.ErrRecoveryInterrupted
	ErrIncarnationSuperseded = membership.ErrIncarnationSuperseded

	// ErrDiskHung: a write to the Raft log took longer than Timing.FatalDiskWriteTimeout.
	ErrDiskHung = errors.New("a write to the Raft log is hanging; this peer is stopping so that another can lead: " +
		"check the disk, then restart the peer")
	// ErrNoProgress: Raft on this peer makes no progress although it could. The peer must be
	// started again. Its data is intact.
	ErrNoProgress = errors.New("Raft makes no progress on this peer; restart the peer")
)

// Errors of the membership: of changes, of peers that do not form or join, and of work on stopped
// peers.
var (
	ErrNotCaughtUp            = membership.ErrNotCaughtUp
	ErrQuorumAtRisk           = membership.ErrQuorumAtRisk
	ErrChangeInProgress       = membership.ErrChangeInProgress
	ErrMemberExists           = membership.ErrMemberExists
	ErrInvalidChange          = membership.ErrInvalidChange
	ErrAddressUnreachable     = membership.ErrAddressUnreachable
	ErrTransferTargetNotReady = mux.ErrTransferTargetNotReady

	ErrNotAdmitted         = membership.ErrNotAdmitted
	ErrFormatLevelTooNew   = membership.ErrFormatLevelTooNew
	ErrVoterWiped          = membership.ErrVoterWiped
	ErrPeerListMismatch    = membership.ErrPeerListMismatch
	ErrRemoved             = membership.ErrRemoved
	ErrColdStartPending    = membership.ErrColdStartPending
	ErrRestoreFlagMismatch = membership.ErrRestoreFlagMismatch

	ErrOtherPeerHasNewerData = membership.ErrOtherPeerHasNewerData
	ErrNothingToRecover      = membership.ErrNothingToRecover
	ErrDirNotEmpty           = membership.ErrDirNotEmpty
)

// CorruptLogError means that an entry of the Raft log is missing or does not match its checksum.
// Start returns it. Err returns it when the damage was found later and stopped the peer.
type CorruptLogError = storage.CorruptLogError

// CommitConflictError means that a leader contradicts entries that this peer knows to be committed. The
// peer has stopped before it deleted any of them.
type CommitConflictError = storage.CommitConflictError

// RemoteError is the error that another peer's handler returned to Call.
type RemoteError struct {
	Peer, Kind, Message string
}

func (e *RemoteError) Error() string {
	return fmt.Sprintf("peer %s refused %q: %s", e.Peer, e.Kind, e.Message)
}
