// Package journal is a state machine for tests. It is apart from package clustertest, so that the tests
// inside package cluster can import it.
package journal

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
)

// FSM is a state machine that keeps every command in order. Safe for concurrent use.
type FSM struct {
	mu      sync.Mutex
	entries [][]byte
	index   uint64
	refuse  string        // Apply fails on this command
	hold    chan struct{} // when set, Apply waits for it

	holdRestore <-chan struct{} // when set, Restore waits for it
	restores    int             // snapshots whose restore has begun
	restored    []uint64        // indexes of the snapshots that were restored
}

func (j *FSM) Apply(index, term uint64, commands [][]byte) ([][]byte, error) {
	j.mu.Lock()
	hold := j.hold
	j.mu.Unlock()
	if hold != nil {
		<-hold
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, c := range commands {
		if j.refuse != "" && string(c) == j.refuse {
			return nil, errors.New("unknown level")
		}
	}
	out := make([][]byte, len(commands))
	for i, c := range commands {
		j.entries = append(j.entries, bytes.Clone(c))
		out[i] = fmt.Appendf(nil, "%d:%s", len(j.entries), c[:min(len(c), 32)])
	}
	j.index = index
	return out, nil
}

func (j *FSM) Snapshot() (raftfsm.StateSnapshot, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return Snapshot{slices.Clip(j.entries), j.index}, nil
}

// Snapshot is a state of an FSM.
type Snapshot struct {
	Entries [][]byte
	Index   uint64
}

func (s Snapshot) Write(w io.Writer) error {
	b := binary.BigEndian.AppendUint64(nil, s.Index)
	b = binary.BigEndian.AppendUint64(b, uint64(len(s.Entries)))
	for _, e := range s.Entries {
		b = binary.BigEndian.AppendUint32(b, uint32(len(e)))
		b = append(b, e...)
	}
	_, err := w.Write(b)
	return err
}

func (j *FSM) Restore(r io.Reader) error {
	j.mu.Lock()
	j.restores++
	hold := j.holdRestore
	j.mu.Unlock()
	if hold != nil {
		<-hold
	}
	b, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	if len(b) < 16 {
		return errors.New("short journal")
	}
	index, n := binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:])
	b = b[16:]
	var entries [][]byte
	for range n {
		l := binary.BigEndian.Uint32(b)
		entries = append(entries, b[4:4+l])
		b = b[4+l:]
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	j.index, j.entries = index, entries
	j.restored = append(j.restored, index)
	return nil
}

// All returns the applied commands.
func (j *FSM) All() []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	out := make([]string, len(j.entries))
	for i, e := range j.entries {
		out[i] = string(e)
	}
	return out
}

// Last returns the index of the last applied entry.
func (j *FSM) Last() uint64 {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.index
}

// Has reports whether the command s was applied.
func (j *FSM) Has(s string) bool {
	for _, e := range j.All() {
		if e == s {
			return true
		}
	}
	return false
}

// HoldApply makes Apply wait until release is closed. nil ends that for later entries.
func (j *FSM) HoldApply(release chan struct{}) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.hold = release
}

// HoldRestore makes Restore wait until release is closed.
func (j *FSM) HoldRestore(release <-chan struct{}) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.holdRestore = release
}

// FailOn makes Apply fail on this command.
func (j *FSM) FailOn(command string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.refuse = command
}

// RestoresBegun returns the number of calls of Restore.
func (j *FSM) RestoresBegun() int {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.restores
}

// RestoredIndexes returns the indexes of the snapshots that were restored.
func (j *FSM) RestoredIndexes() []uint64 {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Clone(j.restored)
}
