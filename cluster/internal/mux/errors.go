package mux

import (
	"errors"
)

var (
	// ErrWrongPeer: the other side of a connection is not the expected peer.
	ErrWrongPeer = errors.New("the remote end of the connection is not the expected peer")
	// ErrForeignData: the data belongs to another peer or another cluster.
	ErrForeignData = errors.New("the data belongs to another peer or cluster")
	// ErrNotReady: this peer or the leader cannot serve yet. It forms or stops, or the new leader
	// has not committed an entry in its term, or no majority confirmed the leader. The proposal was
	// certainly not proposed.
	ErrNotReady = errors.New("the cluster is not ready; try again")
	// ErrNoLeader: no leader was known before the caller's time ended. The proposal was certainly
	// not proposed.
	ErrNoLeader = errors.New("the cluster has no leader now; try again")
	// ErrUnknownOutcome: the request was handed over, but its outcome is not known. It may take
	// effect now, later or never.
	ErrUnknownOutcome = errors.New(
		"the outcome is unknown: the request may or may not take effect; read before trying again")
	// ErrMessageTooLarge: a request or its answer is larger than the limit, and a retry does not help. Only a
	// request that is too large has certainly done nothing.
	ErrMessageTooLarge = errors.New("larger than the limit for messages between peers")
	// ErrTransferTargetNotReady: the voter that should lead does not answer, or lacks entries of the log. The
	// leader stays the same.
	ErrTransferTargetNotReady = errors.New("leadership was not transferred: the target voter is unreachable or lagging")
	// ErrUnknownPeer: no member has this id.
	ErrUnknownPeer = errors.New("no such peer in this cluster")
	// ErrStopped: this peer has been shut down. The proposal was certainly not proposed.
	ErrStopped = errors.New("this peer has stopped")
)
