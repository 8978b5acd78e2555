package storage

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"path/filepath"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bbolterrors "go.etcd.io/bbolt/errors"
)

const (
	LogFile         = "log.db"
	LogCacheEntries = 64 // newest entries that stay in memory; 16 MiB when each has 256 KiB

	// An entry is stored in the form of raft-boltdb. Its field Extensions holds checksumFormat and the
	// checksum. Raft and the other peers never see them.
	checksumFormat      = 1
	entryChecksumDomain = "spike-ha raft entry 1\x00"
)

// Log keeps the Raft log in bbolt, with a SHA-256 for each entry. Neither bbolt nor the library has
// such a checksum. Without it, a peer could send a flipped bit to the others as if they had agreed
// on it. Safe for concurrent use.
type Log struct {
	Stable *StableStore // term and vote, in the same file
	// Capacity 1. Receives a value when the entries since the last snapshot reach the limit.
	SnapshotDue chan struct{}

	bolt *raftboltdb.BoltStore
	path string

	bytesSinceSnapshot        atomic.Int64 // total size of the entries stored since the last snapshot
	entriesSinceSnapshot      atomic.Int64 // number of these entries
	minSnapshotThresholdBytes int64        // Options.SnapshotAfterLogBytes
	snapshotThresholdBytes    atomic.Int64 // value of bytes at which SnapshotDue receives a value

	// Number of times that a write of the main loop began or ended. Odd during a write.
	writeBeginEndCount atomic.Uint64

	commitMu    sync.Mutex    // held while committed is written to the disk
	commitIndex atomic.Uint64 // greatest index that is recorded as committed

	beforeWriteHook func() error // see Options.BeforeWriteHook
}

// trackWrite records that the library's main loop waits for the disk. The wait ends when the caller calls
// the returned function.
func (s *Log) trackWrite() (done func()) {
	s.writeBeginEndCount.Add(1)
	return func() { s.writeBeginEndCount.Add(1) }
}

// callBeforeWriteHook calls Options.BeforeWriteHook.
func (s *Log) callBeforeWriteHook() error {
	if s.beforeWriteHook == nil {
		return nil
	}
	return s.beforeWriteHook()
}

// WriteBeginEndCount returns how many times a write of the main loop began or ended. The number is odd during a
// write.
func (s *Log) WriteBeginEndCount() uint64 { return s.writeBeginEndCount.Load() }

// GrowthSinceSnapshot returns the total size and the number of the entries stored since the last snapshot.
func (s *Log) GrowthSinceSnapshot() (bytes, entries int64) {
	return s.bytesSinceSnapshot.Load(), s.entriesSinceSnapshot.Load()
}

// SubtractSnapshottedGrowth subtracts the entries that a new snapshot covers from these counters.
func (s *Log) SubtractSnapshottedGrowth(bytes, entries int64) {
	s.bytesSinceSnapshot.Add(-bytes)
	s.entriesSinceSnapshot.Add(-entries)
}

// maxCheapSnapshotBytes is the largest size of a snapshot whose cost does not matter.
const maxCheapSnapshotBytes = 16 << 20

// SetSnapshotSize tells the log the size of the newest snapshot. After a large one, the next one is due
// when the log has grown by half its size. So the work for snapshots stays in proportion to that for
// new entries, however large the state is. A longer log would make starts slower.
func (s *Log) SetSnapshotSize(size int64) {
	if size <= maxCheapSnapshotBytes {
		size = 0
	}
	s.snapshotThresholdBytes.Store(max(s.minSnapshotThresholdBytes, size/2))
}

// IsSnapshotDue reports whether the next snapshot is due.
func (s *Log) IsSnapshotDue() bool {
	return s.bytesSinceSnapshot.Load() >= s.snapshotThresholdBytes.Load()
}

// RawBoltStore returns the log without checksums, for tests that damage it.
func (s *Log) RawBoltStore() *raftboltdb.BoltStore { return s.bolt }

// Close closes the file, which also holds term and vote.
func (s *Log) Close() error { return s.bolt.Close() }

// OpenLog opens only the log, without the checks of Open.
func OpenLog(dir string, snapshotThreshold int64) (*Log, error) {
	path := filepath.Join(dir, LogFile)
	if err := checkBoltPages(path); err != nil {
		return nil, err
	}
	log := &Log{path: path, minSnapshotThresholdBytes: snapshotThreshold, SnapshotDue: make(chan struct{}, 1)}
	log.snapshotThresholdBytes.Store(snapshotThreshold)
	err := openCatchingPanics(path, func(string) (err error) {
		log.bolt, err = raftboltdb.New(raftboltdb.Options{
			Path: path,
			BoltOptions: &bbolt.Options{
				NoFreelistSync: true, // otherwise each commit would rewrite the whole list
				FreelistType:   bbolt.FreelistMapType,
				Timeout:        5 * time.Second,
			},
			MsgpackUseNewTimeFormat: true,
		})
		return err
	})
	if err != nil {
		return nil, err
	}
	if log.Stable, err = openStable(log.bolt, path); err == nil {
		err = log.loadCommitIndex()
	}
	if err != nil {
		return nil, errors.Join(err, log.bolt.Close())
	}
	return log, nil
}

// openCatchingPanics calls open, and returns an error when bbolt meets a damaged file. bbolt may return errors
// of its own, panic, or cause a fault in mapped memory when a page number is wrong.
func openCatchingPanics(path string, open func(path string) error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = &CorruptLogError{File: path, Detail: "the bbolt pages are inconsistent"}
		}
	}()
	switch err := open(path); {
	case err == nil:
		return nil
	case errors.Is(err, bbolterrors.ErrInvalid), errors.Is(err, bbolterrors.ErrChecksum),
		errors.Is(err, bbolterrors.ErrVersionMismatch):
		return &CorruptLogError{File: path, Detail: err.Error()}
	default:
		return fmt.Errorf("failed to open the Raft log %s: %w", path, err)
	}
}

func entryChecksum(h hash.Hash, l *raft.Log) []byte {
	var head [17]byte
	binary.BigEndian.PutUint64(head[0:], l.Index)
	binary.BigEndian.PutUint64(head[8:], l.Term)
	head[16] = byte(l.Type)
	h.Reset()
	h.Write([]byte(entryChecksumDomain))
	h.Write(head[:])
	h.Write(l.Data)
	return h.Sum([]byte{checksumFormat})
}

// FirstIndex and the methods below implement raft.LogStore.
func (s *Log) FirstIndex() (uint64, error) { return s.bolt.FirstIndex() }
func (s *Log) LastIndex() (uint64, error)  { return s.bolt.LastIndex() }

// maxEntriesPerDelete is the largest number of entries that one write to the disk deletes in a compaction.
const maxEntriesPerDelete = 512

// DeleteRange deletes a large part of the oldest entries in steps, so that new entries need not wait for
// all of it. A crash between two steps leaves entries that a snapshot covers.
func (s *Log) DeleteRange(lo, hi uint64) error {
	for {
		first, last, err := s.IndexRange()
		if err != nil {
			return err
		}
		if compaction := lo <= first && hi < last; !compaction || first+maxEntriesPerDelete > hi {
			return s.bolt.DeleteRange(lo, hi)
		}
		if err := s.bolt.DeleteRange(first, first+maxEntriesPerDelete-1); err != nil {
			return err
		}
	}
}

func (s *Log) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

func (s *Log) StoreLogs(logs []*raft.Log) error {
	h := sha256.New()
	stored := make([]*raft.Log, len(logs))
	size := int64(0)
	for i, l := range logs {
		c := *l // a copy, because the cache and the other peers also use the caller's entry
		c.Extensions = entryChecksum(h, l)
		stored[i] = &c
		size += int64(len(l.Data))
	}
	defer s.trackWrite()()
	if err := s.callBeforeWriteHook(); err != nil {
		return err
	}
	if err := s.bolt.StoreLogs(stored); err != nil {
		return err
	}
	s.entriesSinceSnapshot.Add(int64(len(logs)))
	s.bytesSinceSnapshot.Add(size)
	if s.IsSnapshotDue() {
		select {
		case s.SnapshotDue <- struct{}{}:
		default:
		}
	}
	return nil
}

func (s *Log) GetLog(index uint64, l *raft.Log) error {
	var stored raft.Log // not l, because a failed read must not leave half an entry there
	if err := s.bolt.GetLog(index, &stored); err != nil {
		if errors.Is(err, raft.ErrLogNotFound) || errors.Is(err, bbolterrors.ErrDatabaseNotOpen) {
			return err
		}
		return s.corruptError(index, "unreadable: "+err.Error())
	}
	if stored.Index != index {
		return s.corruptError(index, fmt.Sprintf("the stored entry has index %d", stored.Index))
	}
	if subtle.ConstantTimeCompare(stored.Extensions, entryChecksum(sha256.New(), &stored)) != 1 {
		if len(stored.Extensions) > 0 && stored.Extensions[0] > checksumFormat {
			return fmt.Errorf("%s: entry %d: %w", s.path, index, ErrNewerFormat)
		}
		return s.corruptError(index, "checksum does not match")
	}
	stored.Extensions = nil
	*l = stored
	return nil
}

func (s *Log) corruptError(index uint64, detail string) error {
	return &CorruptLogError{File: s.path, Index: index, Detail: detail}
}

// dropDivergingEntries drops entries that do not lead to the snapshot with the given index and term. The
// snapshot has the state of all committed entries up to its index.
//
//   - The log has another entry at that index. Then neither that entry nor any later one was
//     committed, and the whole log is dropped.
//   - The log has no entry at that index. It ended before the snapshot, or a restore left a gap.
//     The entries before the index may never have been committed, so they are dropped. Otherwise
//     this peer could one day send them to followers as committed entries.
func (s *Log) dropDivergingEntries(index, term uint64) error {
	var l raft.Log
	err := s.GetLog(index, &l)
	absent := errors.Is(err, raft.ErrLogNotFound)
	if index == 0 || err == nil && l.Term == term || err != nil && !absent {
		return nil // verify reports damage
	}
	if err := s.checkCommitConflict(index, term, s.CommitIndex()); err != nil {
		return err
	}
	first, last, err := s.IndexRange()
	if err != nil {
		return err
	}
	if absent {
		last = min(last, index)
	}
	if first > last || last == 0 {
		return nil
	}
	return s.DeleteRange(first, last)
}

// IndexRange returns the first and the last index, or 0 for an empty log.
func (s *Log) IndexRange() (first, last uint64, err error) {
	if first, err = s.FirstIndex(); err == nil {
		last, err = s.LastIndex()
	}
	return first, last, err
}

// verifyEntries reads every entry, and returns an error when one is missing after the snapshot. Entries up
// to snapshotIndex may be missing, because they only help followers that lag. Entries that were
// recorded as committed must be there. verify also sets the counters of entries that are newer than
// the snapshot.
func (s *Log) verifyEntries(ctx context.Context, snapshotIndex uint64) error {
	first, last, err := s.IndexRange()
	if err != nil {
		return err
	}
	if end := max(last, snapshotIndex); end < s.CommitIndex() {
		return s.corruptError(end+1,
			fmt.Sprintf("the entry is missing, although index %d was committed", s.CommitIndex()))
	}
	if last == 0 {
		return nil
	}
	for i := first; i <= last; i++ {
		if i&1023 == 0 && ctx.Err() != nil {
			return ctx.Err()
		}
		var l raft.Log
		if err := s.GetLog(i, &l); err != nil {
			if !errors.Is(err, raft.ErrLogNotFound) {
				return err
			}
			if i > snapshotIndex {
				return s.corruptError(i, "missing")
			}
			continue
		}
		if i > snapshotIndex {
			s.bytesSinceSnapshot.Add(int64(len(l.Data)))
			s.entriesSinceSnapshot.Add(1)
		}
	}
	if last > snapshotIndex && first > snapshotIndex+1 {
		return s.corruptError(snapshotIndex+1, "missing")
	}
	return nil
}
