// Package raftfsm feeds committed entries to the state machine, and writes its state to snapshots.
//
// It assumes that the Raft library calls it from one goroutine, in log order. It guarantees that
// the state machine sees each entry once in a run of the process. After an error of the state
// machine, the peer stops, and applies, acknowledges and writes nothing more.
package raftfsm

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/metrics"
)

// ErrStopped: the state machine refused an entry or a snapshot, and the peer stops.
var ErrStopped = errors.New("the Raft state machine has stopped after a fatal error and applies no more log entries")

// ErrUnreadableSnapshot: the newest snapshot is intact, but the state machine cannot read it. The
// other peers may have the same snapshot.
var ErrUnreadableSnapshot = errors.New("the newest snapshot of this peer is intact, but this version cannot read it; " +
	"keep the data of every peer, and start this one with a version that can")

// StateMachine is the state that the cluster replicates. Its methods must not keep or change the
// byte slices that they get, because the Raft library shares them.
type StateMachine interface {
	// Apply applies the commands of one Raft entry, in order, and returns one result per command.
	// One goroutine calls it once for each entry, in log order. Its results must depend only on the
	// state and the commands.
	//
	// An error means that this peer cannot continue. Apply must not have applied any part of the
	// entry. The peer acknowledges nothing, and stops with that error.
	Apply(index, term uint64, commands [][]byte) ([][]byte, error)
	// Snapshot captures the current state in O(1). The goroutine of Apply calls it. Another
	// goroutine writes the result while Apply continues.
	Snapshot() (StateSnapshot, error)
	// Restore replaces the whole state, or returns an error and changes nothing. An error stops the
	// peer.
	Restore(io.Reader) error
}

// StateSnapshot is a captured state that can be written.
type StateSnapshot interface {
	Write(io.Writer) error
}

// Adapter connects the library to the StateMachine. It implements the library's raft.FSM. The
// library calls those methods from its goroutine for the state machine. At a start, it calls
// Restore from the goroutine of Start. Any goroutine may call the other methods.
type Adapter struct {
	stateMachine    StateMachine
	failPeer        func(error) // stops the peer
	onConfiguration func(index uint64, c raft.Configuration)
	applyLatency    prometheus.Histogram

	stopped bool // owned by the library's goroutine
	term    uint64

	appliedIndex       atomic.Uint64 // greatest index of a command that sm has applied or restored
	applyBeginEndCount atomic.Uint64 // number of times that Apply began or ended; odd during a call

	mu      sync.Mutex // guards waiters
	waiters []applyWaiter
}

type applyWaiter struct {
	index uint64
	ch    chan struct{}
}

// New returns a Adapter for the empty state machine sm. fail must stop the peer. configured gets
// each committed configuration from the library; it may be nil when the library does not run.
func New(sm StateMachine, failPeer func(error), onConfiguration func(index uint64, c raft.Configuration)) *Adapter {
	latency := metrics.NewLatencyHistogram("spike_raft_apply_seconds",
		"Time that the state machine took to apply a Raft entry.")
	return &Adapter{stateMachine: sm, failPeer: failPeer, onConfiguration: onConfiguration, applyLatency: latency}
}

// StoreConfiguration implements raft.ConfigurationStore.
func (m *Adapter) StoreConfiguration(index uint64, c raft.Configuration) { m.onConfiguration(index, c) }

// Result is the outcome of an entry. The library returns it to the proposer.
type Result struct {
	Term           uint64
	CommandResults [][]byte // one per command
	Err            error    // if set, no part of the entry was applied
}

// AppliedIndex returns the index of the last command that was applied or restored.
func (m *Adapter) AppliedIndex() uint64 { return m.appliedIndex.Load() }

// ApplyBeginEndCount returns how many times Apply began or ended. The number is odd during a call.
func (m *Adapter) ApplyBeginEndCount() uint64 { return m.applyBeginEndCount.Load() }

// ApplyLatency returns how long the state machine took for entries.
func (m *Adapter) ApplyLatency() prometheus.Histogram { return m.applyLatency }

// Apply implements raft.FSM. It returns a *Result.
func (m *Adapter) Apply(l *raft.Log) any {
	if m.stopped {
		return &Result{Err: ErrStopped}
	}
	commands, err := DecodeCommands(l.Data)
	if err != nil {
		return m.stop(fmt.Errorf(
			"failed to decode Raft log entry %d: %w; this peer cannot skip the entry and must stop", l.Index, err))
	}
	failpoint.Hit(failpoint.BeforeRaftApply)
	m.applyBeginEndCount.Add(1)
	begun := time.Now()
	results, err := m.stateMachine.Apply(l.Index, l.Term, commands)
	m.applyLatency.Observe(time.Since(begun).Seconds())
	m.applyBeginEndCount.Add(1)
	if err == nil && len(results) != len(commands) {
		err = fmt.Errorf("the state machine returned %d results for %d commands", len(results), len(commands))
	}
	if err != nil {
		return m.stop(fmt.Errorf("failed to apply log entry %d: %w", l.Index, err))
	}
	m.setApplied(l.Index, l.Term)
	failpoint.Hit(failpoint.AfterRaftApply)
	return &Result{Term: l.Term, CommandResults: results}
}

func (m *Adapter) stop(err error) *Result {
	m.stopped = true
	m.failPeer(err)
	return &Result{Err: ErrStopped}
}

func (m *Adapter) setApplied(index, term uint64) {
	m.term = term
	m.mu.Lock()
	defer m.mu.Unlock()
	m.appliedIndex.Store(index)
	kept := m.waiters[:0]
	for _, w := range m.waiters {
		if w.index <= index {
			close(w.ch)
		} else {
			kept = append(kept, w)
		}
	}
	clear(m.waiters[len(kept):])
	m.waiters = kept
}

// WaitApplied returns a channel that is closed once index is applied. The caller must call the returned
// function when it no longer waits.
func (m *Adapter) WaitApplied(index uint64) (<-chan struct{}, func()) {
	ch := make(chan struct{})
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.appliedIndex.Load() >= index {
		close(ch)
		return ch, func() {}
	}
	m.waiters = append(m.waiters, applyWaiter{index, ch})
	return ch, func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		for i, w := range m.waiters {
			if w.ch == ch {
				m.waiters = append(m.waiters[:i], m.waiters[i+1:]...)
				return
			}
		}
	}
}

// Snapshot implements raft.FSM.
func (m *Adapter) Snapshot() (raft.FSMSnapshot, error) {
	if m.stopped {
		return nil, ErrStopped
	}
	s, err := m.stateMachine.Snapshot()
	if err != nil {
		return nil, err
	}
	return fsmSnapshot{s, m.appliedIndex.Load(), m.term}, nil
}

// Restore implements raft.FSM.
func (m *Adapter) Restore(rc io.ReadCloser) error {
	if m.stopped {
		return ErrStopped // this also prevents a fallback to an older snapshot
	}
	failpoint.Hit(failpoint.BeforeRaftSnapshotRestore)
	index, term, err := storage.ReadSnapshotHeader(rc)
	if err == nil && index < m.appliedIndex.Load() { // a reader may have seen later commands
		err = fmt.Errorf("snapshot index %d is older than the applied index %d", index, m.appliedIndex.Load())
	}
	if err == nil {
		// The store has checked every byte, so the data is not damaged.
		if err = m.stateMachine.Restore(rc); err != nil && !storage.IsFileReadError(err) {
			err = fmt.Errorf("%w: %w", ErrUnreadableSnapshot, err)
		}
	}
	if err != nil {
		err = fmt.Errorf("failed to restore a snapshot: %w", err)
		m.stop(err)
		return err
	}
	m.setApplied(index, term)
	failpoint.Hit(failpoint.AfterRaftSnapshotRestore)
	return nil
}

// fsmSnapshot is a state with the index and term of its last command.
type fsmSnapshot struct {
	state       StateSnapshot
	index, term uint64
}

func (s fsmSnapshot) Persist(sink raft.SnapshotSink) error {
	return WriteSnapshot(sink, s.state, s.index, s.term)
}
func (fsmSnapshot) Release() {}

// WriteSnapshot writes a snapshot of state to sink. index and term belong to the last command in state.
func WriteSnapshot(sink raft.SnapshotSink, state StateSnapshot, index, term uint64) error {
	failpoint.Hit(failpoint.BeforeRaftSnapshotWrite)
	w := bufio.NewWriterSize(sink, 256<<10)
	_, err := w.Write(storage.EncodeSnapshotHeader(index, term))
	if err == nil {
		err = state.Write(w)
	}
	if err == nil {
		err = w.Flush()
	}
	failpoint.Hit(failpoint.AfterRaftSnapshotWrite)
	if err != nil {
		_ = sink.Cancel()
		return err
	}
	return sink.Close()
}
