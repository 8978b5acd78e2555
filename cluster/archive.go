package cluster

import (
	"errors"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
)

// This file gives an archive of the log its committed commands, in order.

// ErrCompacted: the log no longer has the requested commands, because a snapshot replaced them.
var ErrCompacted = errors.New("the requested Raft log entries were already compacted")

// Entry is one committed entry of the log. All its commands are applied together.
type Entry struct {
	Index, Term uint64
	Data        []byte // encoded commands: read them with Commands
}

// Commands returns the commands of an entry, in order.
func (e Entry) Commands() ([][]byte, error) { return raftfsm.DecodeCommands(e.Data) }

// Entries returns the entries with commands after the index after, in order, as far as this peer
// has applied them. It stops when they reach maxBytes, but returns at least one.
//
// The list and the entries before it have all commands up to the index through. When there is
// nothing new, through equals after. Errors: ErrCompacted, ErrNotReady.
func (n *Node) Entries(afterIndex uint64, maxBytes int) (entries []Entry, throughIndex uint64, err error) {
	if n.raft.Load() == nil {
		return nil, afterIndex, ErrNotReady
	}
	throughIndex = afterIndex
	last := n.fsm.AppliedIndex()
	if last <= afterIndex {
		return nil, afterIndex, nil
	}
	if first, err := n.raftStores.Log.FirstIndex(); err != nil {
		return nil, afterIndex, err
	} else if first == 0 || afterIndex+1 < first {
		return nil, afterIndex, ErrCompacted
	}
	for size := 0; throughIndex < last && size < maxBytes; {
		var l raft.Log
		switch err := n.raftStores.Cache.GetLog(throughIndex+1, &l); {
		case errors.Is(err, raft.ErrLogNotFound):
			return nil, afterIndex, ErrCompacted
		case err != nil:
			return nil, afterIndex, err
		}
		throughIndex++
		if l.Type == raft.LogCommand {
			entries = append(entries, Entry{l.Index, l.Term, l.Data})
			size += len(l.Data)
		}
	}
	return entries, throughIndex, nil
}
