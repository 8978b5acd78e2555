package storage

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
)

// Committed entries never change, so no correct leader contradicts them. The Raft library does not
// check this: it deletes whatever contradicts the leader. So a peer whose disk was changed, or is an
// older copy, could win an election and make the others forget what they have acknowledged.
//
// Log therefore knows how far its entries are committed, and Guard stops the peer before one of
// them is deleted. The index is durable, because a restarted peer has to hear from a leader what is
// committed, and that leader may be the wrong one.

// CommitConflictError means that a leader contradicts entries that this peer knows to be committed.
// The peer has deleted none of them.
type CommitConflictError struct {
	Leader        string // the peer that leads, or "" when it is not known
	ConflictIndex uint64 // first index at which the two differ
	CommitIndex   uint64 // greatest index that this peer knows to be committed
}

func (e *CommitConflictError) Error() string {
	leader := e.Leader
	if leader == "" {
		leader = "the leader"
	}
	return fmt.Sprintf("%s contradicts what was committed from index %d to %d: "+
		"the data of one peer was changed, or is an old copy. This peer kept its own data and stopped. "+
		"Delete nothing on any peer. If other peers stopped with this message too, stop %s and start them again; "+
		"if they all serve, re-add this one: docs/recovery.md, 'Peers contradict one another'",
		leader, e.ConflictIndex, e.CommitIndex, leader)
}

// CommitIndex returns the greatest index that was recorded as committed.
func (s *Log) CommitIndex() uint64 { return s.commitIndex.Load() }

// RecordCommitted records durably that the entries up to index are committed. It never goes back.
func (s *Log) RecordCommitted(index uint64) error {
	s.commitMu.Lock()
	defer s.commitMu.Unlock()
	if index <= s.commitIndex.Load() {
		return nil
	}
	if err := s.Stable.setCommitIndex(index); err != nil {
		return fmt.Errorf("failed to persist the commit index: %w", err)
	}
	s.commitIndex.Store(index)
	return nil
}

// loadCommitIndex reads the recorded index when the log is opened.
func (s *Log) loadCommitIndex() error {
	index, err := s.Stable.commitIndex()
	if err != nil && !errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return err
	}
	s.commitIndex.Store(index)
	return nil
}

// checkCommitConflict returns an CommitConflictError when a leader's entry at index, of the given term, is not
// the committed one that the log has.
func (s *Log) checkCommitConflict(index, term, committed uint64) error {
	var l raft.Log
	if index > committed || s.GetLog(index, &l) != nil || l.Term == term {
		return nil // without the entry, nothing can be said
	}
	return &CommitConflictError{ConflictIndex: index, CommitIndex: committed}
}

// commitIndex returns the greatest index that is known to be committed, by the library or from an
// earlier run.
func (g *FailStopGuard) commitIndex() uint64 {
	index := g.data.Log.CommitIndex()
	if r := g.raft.Load(); r != nil {
		index = max(index, r.CommitIndex())
	}
	return index
}

// checkDeletable returns an CommitConflictError when the library is about to delete committed entries at the end
// of the log. At the front, it deletes only what a snapshot covers, and never the newest entry. An empty
// log has nothing to delete, although the library may try: see cluster.Node.checkLogAgainstSnapshot.
func (g *FailStopGuard) checkDeletable(lo, hi uint64) error {
	last, err := g.data.Log.LastIndex()
	committed := g.commitIndex()
	if err != nil || last == 0 || hi < last || lo > committed {
		return err
	}
	return g.recordConflict(&CommitConflictError{ConflictIndex: lo, CommitIndex: committed})
}

// ValidateSnapshot returns an CommitConflictError when a leader's snapshot contradicts a committed entry. index
// and term are those of the last entry that the snapshot covers. The caller must not install it.
func (g *FailStopGuard) ValidateSnapshot(index, term uint64) error {
	err := g.data.Log.checkCommitConflict(index, term, g.commitIndex())
	var found *CommitConflictError
	if errors.As(err, &found) {
		err = g.recordConflict(found)
	}
	return err
}

// recordConflict completes e. It first records what is committed, so that a restarted peer does not
// delete it either.
func (g *FailStopGuard) recordConflict(e *CommitConflictError) error {
	if r := g.raft.Load(); r != nil {
		_, id := r.LeaderWithID()
		e.Leader = string(id)
	}
	return errors.Join(e, g.data.Log.RecordCommitted(e.CommitIndex))
}
