package storage

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"

	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
)

// The library uses these names for term and vote.
var (
	keyTerm          = []byte("CurrentTerm")
	keyVoteTerm      = []byte("LastVoteTerm")
	keyVoteCandidate = []byte("LastVoteCand")
)

// The file uses these names. The vote is one record: see Stable.
var (
	keyVote        = []byte("Vote")
	keyCommitIndex = []byte("Committed")
	stableKeys     = [][]byte{keyTerm, keyVote, keyCommitIndex}
)

// StableStore keeps term and vote, and how far the log is committed. It closes two gaps of the library:
//
//   - The library writes the term of a vote first, and then the candidate. After a crash in
//     between, the peer would have voted in the new term for the candidate of the previous one. It
//     would confirm that vote to a candidate that lacks committed entries (hashicorp/raft#661).
//     Stable waits for the candidate, and writes both as one record.
//   - The library does not notice a flipped bit. A peer that goes back to a lower term, or forgets
//     its vote, helps to elect two leaders in one term. So each record has a checksum. checkBoltPages
//     finds a damaged name or length.
//
// The term is a uint64, and so is the committed index. A vote is the uint64 of its term, followed by the name of the
// candidate. After each record come:
//
//	1 byte    format: 1
//	32 bytes  SHA-256 of stableChecksumDomain, the length of the name, the name, and the value
//
// The library votes for an empty name when a candidate does not send its name. Stable keeps such a
// vote like any other, because a refusal would let a message stop this peer. Only one goroutine at
// a time may use a StableStore.
type StableStore struct {
	bolt            *raftboltdb.BoltStore
	path            string
	pendingVoteTerm []byte // term of a vote whose candidate has not been written yet, or nil
}

const (
	stableChecksumDomain = "spike-ha raft term and vote 1\x00"
	stableTrailerSize    = 1 + sha256.Size
)

func stableChecksum(key, value []byte) []byte {
	h := sha256.New()
	h.Write([]byte(stableChecksumDomain))
	h.Write(binary.BigEndian.AppendUint64(nil, uint64(len(key))))
	h.Write(key)
	h.Write(value)
	return h.Sum([]byte{checksumFormat})
}

// openStable returns the store after checking its records.
func openStable(bolt *raftboltdb.BoltStore, path string) (*StableStore, error) {
	s := &StableStore{bolt: bolt, path: path}
	for _, key := range stableKeys {
		if _, err := s.readCheckedValue(key); err != nil && !errors.Is(err, raftboltdb.ErrKeyNotFound) {
			return nil, err
		}
	}
	return s, nil
}

// Term returns the current term, or 0 when there is none yet.
func (s *StableStore) Term() (uint64, error) {
	term, err := s.GetUint64(keyTerm)
	if errors.Is(err, raftboltdb.ErrKeyNotFound) {
		return 0, nil
	}
	return term, err
}

// SetTerm writes the current term durably.
func (s *StableStore) SetTerm(term uint64) error { return s.SetUint64(keyTerm, term) }

// commitIndex returns the greatest index that was recorded as committed.
func (s *StableStore) commitIndex() (uint64, error) {
	b, err := s.readCheckedValue(keyCommitIndex)
	if err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(b), nil
}

func (s *StableStore) setCommitIndex(index uint64) error {
	return s.writeCheckedValue(keyCommitIndex, binary.BigEndian.AppendUint64(nil, index))
}

// readCheckedValue returns a record of the file. Each record begins with a uint64.
func (s *StableStore) readCheckedValue(key []byte) ([]byte, error) {
	b, err := s.bolt.Get(key)
	if err != nil {
		return nil, err
	}
	corrupt := func(detail string) error {
		return &CorruptLogError{File: s.path, Detail: fmt.Sprintf("%s: %s", key, detail)}
	}
	end := len(b) - stableTrailerSize
	switch {
	case end < 8, end != 8 && !bytes.Equal(key, keyVote):
		return nil, corrupt(fmt.Sprintf("%d bytes", len(b)))
	case b[end] > checksumFormat:
		return nil, fmt.Errorf("%s: %s: %w (format %d)", s.path, key, ErrNewerFormat, b[end])
	case !bytes.Equal(b[end:], stableChecksum(key, b[:end])):
		return nil, corrupt("checksum does not match")
	}
	return b[:end], nil
}

func (s *StableStore) writeCheckedValue(key, value []byte) error {
	return s.bolt.Set(key, append(bytes.Clone(value), stableChecksum(key, value)...))
}

// Get returns the candidate of the last vote. The result is not nil when there was a vote, because
// the library treats nil as no vote.
func (s *StableStore) Get(key []byte) ([]byte, error) {
	if !bytes.Equal(key, keyVoteCandidate) {
		return nil, errUnknownStableKey(key)
	}
	vote, err := s.readCheckedValue(keyVote)
	if err != nil {
		return nil, err
	}
	return vote[8:], nil
}

// GetUint64 returns the current term, or the term of the last vote.
func (s *StableStore) GetUint64(key []byte) (uint64, error) {
	if bytes.Equal(key, keyVoteTerm) {
		key = keyVote
	}
	b, err := s.readCheckedValue(key)
	if err != nil {
		return 0, err
	}
	return binary.BigEndian.Uint64(b), nil
}

// Set writes a vote: the candidate, with the term of the previous call of SetUint64.
func (s *StableStore) Set(key, candidate []byte) error {
	if !bytes.Equal(key, keyVoteCandidate) || s.pendingVoteTerm == nil {
		return errUnknownStableKey(key)
	}
	vote := append(s.pendingVoteTerm, candidate...)
	s.pendingVoteTerm = nil
	return s.writeCheckedValue(keyVote, vote)
}

// SetUint64 writes the current term. It only remembers the term of a vote, which Set writes.
func (s *StableStore) SetUint64(key []byte, u uint64) error {
	b := binary.BigEndian.AppendUint64(nil, u)
	switch {
	case bytes.Equal(key, keyVoteTerm):
		s.pendingVoteTerm = b
		return nil
	case bytes.Equal(key, keyTerm):
		return s.writeCheckedValue(keyTerm, b)
	}
	return errUnknownStableKey(key)
}

// errUnknownStableKey returns the error for a key or an order of calls that this version does not know. A
// newer version of the library may cause it.
func errUnknownStableKey(key []byte) error {
	return fmt.Errorf("the Raft library used the stable store key %q in an unsupported way", key)
}
