package storage

import (
	"errors"
	"fmt"
)

// RejoinHint tells an operator how a peer with unusable data becomes a member again.
//
// The audit log beside that data must stay, because it is compared with the cluster's anchor. The
// operator deletes nothing, because the data may be the last copy.
const RejoinHint = "if the other peers serve, re-add this one: move raft/ out of its data directory and leave audit/ " +
	"there, start it, " +
	"then 'spikectl cluster remove ID', if it is still a member, and 'spikectl cluster join ID HOST:PORT'. " +
	"If they do not serve, keep everything: docs/recovery.md, 'A majority lost its disks'"

var (
	// ErrDirInUse: another process has the data directory locked.
	ErrDirInUse = errors.New("the data directory is in use by another process")
	// ErrNewerFormat: a newer version of this software wrote the data.
	ErrNewerFormat = errors.New("the data was written by a newer version; run that version, or " + RejoinHint)
	// ErrCorruptSnapshot: the newest snapshot is damaged.
	ErrCorruptSnapshot = errors.New("the newest snapshot of this peer is damaged: " + RejoinHint)
)

// CorruptLogError means that an entry of the Raft log is missing, or that an entry, the term or the
// vote does not match its checksum.
type CorruptLogError struct {
	File   string
	Index  uint64
	Detail string
}

func (e *CorruptLogError) Error() string {
	return fmt.Sprintf("the Raft log %s is damaged at index %d (%s): %s",
		e.File, e.Index, e.Detail, RejoinHint)
}
