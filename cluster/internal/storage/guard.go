package storage

import (
	"errors"
	"fmt"
	"io"
	"runtime"
	"sync/atomic"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"github.com/spike-ha/spike-ha/internal/failpoint"
)

// FailStopGuard gives the stores to the Raft library, and stops the peer when the disk fails or returns
// damaged data. The library would panic, or continue as a leader that cannot write.
//
// Guard also ends the goroutine that called the store. Its deferred functions refuse the request
// that it was about to answer. So nothing is acknowledged after the disk has failed.
type FailStopGuard struct {
	raft     atomic.Pointer[raft.Raft] // nil until SetRaft; before that, errors are returned to the caller
	failPeer func(error)               // stops the peer
	data     *RaftStores
}

// Guard returns the stores for the library. fail must stop the peer.
func (d *RaftStores) Guard(failPeer func(error)) *FailStopGuard {
	return &FailStopGuard{failPeer: failPeer, data: d}
}

// SetRaft tells the guard that the library's goroutines run.
func (g *FailStopGuard) SetRaft(r *raft.Raft) { g.raft.Store(r) }

// Log returns the log for the library.
func (g *FailStopGuard) Log() raft.LogStore { return guardedLog{g.data.Cache, g} }

// Stable returns term and vote for the library.
func (g *FailStopGuard) Stable() raft.StableStore { return guardedStable{g.data.Log.Stable, g} }

// Snapshots returns the snapshots for the library, and for all other users while the peer runs. It
// stops the peer when the newest snapshot is damaged.
func (g *FailStopGuard) Snapshots() raft.SnapshotStore {
	return guardedSnapshots{g.data.Snapshots, g.failPeer}
}

// failPeerAndExitGoroutine stops the peer and ends the calling goroutine. It does nothing before SetRaft.
func (g *FailStopGuard) failPeerAndExitGoroutine(err error) {
	if g.raft.Load() != nil {
		g.failPeer(err)
		runtime.Goexit()
	}
}

type guardedLog struct {
	*raft.LogCache
	guard *FailStopGuard
}

func (s guardedLog) GetLog(index uint64, l *raft.Log) error {
	err := s.LogCache.GetLog(index, l)
	if err != nil && !errors.Is(err, raft.ErrLogNotFound) {
		s.guard.failPeerAndExitGoroutine(err)
	}
	return err
}

func (s guardedLog) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

func (s guardedLog) StoreLogs(logs []*raft.Log) error {
	failpoint.Hit(failpoint.BeforeRaftLogWrite)
	err := s.LogCache.StoreLogs(logs)
	if err != nil {
		s.guard.failPeerAndExitGoroutine(fmt.Errorf("failed to write the Raft log: %w", err))
	}
	failpoint.Hit(failpoint.AfterRaftLogWrite)
	return err
}

func (s guardedLog) DeleteRange(lo, hi uint64) error {
	err := s.guard.checkDeletable(lo, hi)
	if err != nil {
		s.guard.failPeerAndExitGoroutine(err)
		return err
	}
	if err = s.LogCache.DeleteRange(lo, hi); err != nil {
		s.guard.failPeerAndExitGoroutine(fmt.Errorf("failed to truncate the Raft log: %w", err))
	}
	return err
}

type guardedStable struct {
	*StableStore
	guard *FailStopGuard
}

func (s guardedStable) Get(k []byte) ([]byte, error) {
	v, err := s.StableStore.Get(k)
	s.abortOnReadError(err)
	return v, err
}

func (s guardedStable) GetUint64(k []byte) (uint64, error) {
	v, err := s.StableStore.GetUint64(k)
	s.abortOnReadError(err)
	return v, err
}

// abortOnReadError stops a peer that cannot read its term or vote. The library would continue, and never vote
// again.
func (s guardedStable) abortOnReadError(err error) {
	if err != nil && !errors.Is(err, raftboltdb.ErrKeyNotFound) {
		s.guard.failPeerAndExitGoroutine(fmt.Errorf("failed to read the Raft term or vote: %w", err))
	}
}

func (s guardedStable) Set(k, v []byte) error {
	return s.write(func() error { return s.StableStore.Set(k, v) })
}

func (s guardedStable) SetUint64(k []byte, v uint64) error {
	return s.write(func() error { return s.StableStore.SetUint64(k, v) })
}

func (s guardedStable) write(store func() error) error {
	defer s.guard.data.Log.trackWrite()()
	failpoint.Hit(failpoint.BeforeRaftVoteWrite)
	err := s.guard.data.Log.callBeforeWriteHook()
	if err == nil {
		err = store()
	}
	if err != nil {
		s.guard.failPeerAndExitGoroutine(fmt.Errorf("failed to write the Raft term or vote: %w", err))
	}
	failpoint.Hit(failpoint.AfterRaftVoteWrite)
	return err
}

// guardedSnapshots stops the peer when a snapshot is damaged. The library would continue without the
// snapshot. As a leader, it could then never bring a follower up to date.
type guardedSnapshots struct {
	*SnapshotStore
	failPeer func(error)
}

func (s guardedSnapshots) List() ([]*raft.SnapshotMeta, error) {
	list, err := s.SnapshotStore.List()
	s.failIfCorrupt(err)
	return list, err
}

func (s guardedSnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, rc, err := s.SnapshotStore.Open(id)
	s.failIfCorrupt(err)
	return meta, rc, err
}

func (s guardedSnapshots) failIfCorrupt(err error) {
	if errors.Is(err, ErrCorruptSnapshot) || errors.Is(err, ErrNewerFormat) {
		s.failPeer(err)
	}
}
