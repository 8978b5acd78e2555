package harness

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime/debug"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"

	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// ErrLogsDiffer means that the Raft logs of two peers contradict each other.
var ErrLogsDiffer = errors.New("the Raft logs of two peers differ")

// entryDigest identifies an entry. Two logs must agree about it.
type entryDigest struct {
	term uint64
	sum  [sha256.Size]byte // hash of kind, data and checksum
}

// CompareLogs compares the Raft logs in the data directories of stopped peers, each with each. It
// returns ErrLogsDiffer if they violate one of Raft's guarantees:
//
//   - Entries with the same index and term are equal.
//   - If two logs have an entry with the same index and term, all earlier entries are equal too.
//   - All logs are equal up to applied, an index that all state machines have reached. It is 0 if
//     unknown.
//
// Compacted entries and missing logs are not compared. Another error means that a log is damaged
// and cannot be read, or that there are fewer than two.
func CompareLogs(applied uint64, dirs ...string) error {
	logs := map[string]map[uint64]entryDigest{}
	for _, dir := range dirs {
		file := filepath.Join(dir, "raft", "log.db")
		if _, err := os.Stat(file); errors.Is(err, os.ErrNotExist) {
			continue
		}
		entries, err := readLog(file)
		if err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
		for other, theirs := range logs {
			if err := findLogConflict(entries, theirs, applied); err != nil {
				return fmt.Errorf("%w: %s and %s: %w", ErrLogsDiffer, filepath.Base(other), filepath.Base(dir), err)
			}
		}
		logs[dir] = entries
	}
	if len(logs) < 2 {
		return fmt.Errorf("%d Raft logs are nothing to compare", len(logs))
	}
	return nil
}

func findLogConflict(a, b map[uint64]entryDigest, applied uint64) error {
	matching := uint64(0) // last index at which both logs have the same term
	for i, e := range a {
		if o, ok := b[i]; ok && o.term == e.term {
			matching = max(matching, i)
		}
	}
	for i, e := range a {
		o, ok := b[i]
		switch {
		case !ok:
		case e.term == o.term && e.sum != o.sum:
			return fmt.Errorf("two entries of index %d and term %d", i, e.term)
		case e.term != o.term && i <= applied:
			return fmt.Errorf("index %d was applied, and is of terms %d and %d", i, e.term, o.term)
		case e.term != o.term && i <= matching:
			return fmt.Errorf("index %d is of terms %d and %d, but %d is the same", i, e.term, o.term, matching)
		}
	}
	return nil
}

// readLog reads a copy of a log. bbolt maps its file into memory. If this process serves the file
// through faultfs, reading that memory could wait for the process itself forever. With a damaged
// file, bbolt may panic.
func readLog(file string) (entries map[uint64]entryDigest, err error) {
	scratch, err := os.MkdirTemp("", "log")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(scratch)
	raw, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	file = filepath.Join(scratch, "log.db")
	if err := os.WriteFile(file, raw, 0o600); err != nil {
		return nil, err
	}
	// Bbolt may read a page beyond the end of the file.
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("damaged: %v", p)
		}
	}()
	store, err := raftboltdb.New(raftboltdb.Options{
		Path:                    file,
		MsgpackUseNewTimeFormat: true,
		BoltOptions:             &bbolt.Options{ReadOnly: true, Timeout: time.Second},
	})
	if err != nil {
		return nil, err
	}
	defer store.Close()
	first, err := store.FirstIndex()
	if err != nil {
		return nil, err
	}
	last, err := store.LastIndex()
	if err != nil {
		return nil, err
	}
	entries = map[uint64]entryDigest{}
	for i := first; i <= last; i++ {
		var l raft.Log
		err := store.GetLog(i, &l)
		if errors.Is(err, raft.ErrLogNotFound) {
			continue // a snapshot covers this gap
		}
		if err != nil {
			return nil, err
		}
		head := binary.BigEndian.AppendUint64([]byte{byte(l.Type)}, uint64(len(l.Data)))
		entries[i] = entryDigest{l.Term, sha256.Sum256(append(append(head, l.Data...), l.Extensions...))}
	}
	return entries, nil
}

// CompareLogs kills all peers and compares their logs. See the function CompareLogs.
func (c *Cluster) CompareLogs(applied uint64) (failed error) {
	var dirs []string
	for i, p := range c.peers {
		p.Thaw()
		if err := p.Kill(); !errors.Is(err, process.ErrNotRunning) {
			failed = errors.Join(failed, err)
		}
		dirs = append(dirs, c.DataDir(i))
	}
	if failed != nil {
		return failed
	}
	return CompareLogs(applied, dirs...)
}
