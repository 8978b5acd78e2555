// Package storage keeps Raft's data on disk: the log, the term and the vote, and the snapshots.
//
// It assumes that an fsync which returns is durable, and that only one process uses a directory
// (LockDir). It does not trust the data that it reads. Each entry, term, vote and snapshot has a
// checksum, and so has the description of a snapshot.
//
// It guarantees that a peer gets back the data that it wrote, or an error that names the damage. It
// never repairs a damaged file, and never replaces it by an older one. The lost data may have been
// a vote or an acknowledged entry.
package storage

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	hclog "github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

// RaftStores is the open data directory of one peer.
type RaftStores struct {
	Log       *Log
	Cache     *raft.LogCache // the log, with its newest entries in memory
	Snapshots *SnapshotStore
}

// Options are the options of Open.
type Options struct {
	// IsNewPeer says that the peer has never promised anything based on this data. Open then replaces a
	// log file that a crash left without content.
	IsNewPeer bool
	// SnapshotAfterLogBytes is the least total size of new entries after which Log.SnapshotDue receives a value: see
	// Log.SetSnapshotSize.
	SnapshotAfterLogBytes int64
	// BeforeWriteHook is called before entries, terms and votes are stored, for tests with slow or failing
	// disks.
	BeforeWriteHook func() error
	Logger          hclog.Logger
}

// Open opens the data in dir. It checks the newest snapshot and every entry of the log. It removes
// incomplete snapshots that a crash left, and entries that contradict the newest snapshot.
func Open(ctx context.Context, dir string, o Options) (*RaftStores, error) {
	snapshots, err := openSnapshots(dir, o.Logger)
	if err != nil {
		return nil, err
	}
	index, term, err := snapshots.newestIndexAndTerm()
	if err != nil {
		return nil, err
	}
	if o.IsNewPeer {
		if err := removeIfUninitialized(filepath.Join(dir, LogFile)); err != nil {
			return nil, err
		}
	}
	log, err := OpenLog(dir, o.SnapshotAfterLogBytes)
	if err != nil {
		return nil, err
	}
	log.beforeWriteHook = o.BeforeWriteHook
	err = log.dropDivergingEntries(index, term)
	if err == nil {
		err = log.verifyEntries(ctx, index)
	}
	var cache *raft.LogCache
	if err == nil {
		cache, err = raft.NewLogCache(LogCacheEntries, log)
	}
	if err != nil {
		return nil, errors.Join(err, log.Close())
	}
	return &RaftStores{log, cache, snapshots}, nil
}

// HasRaftState reports whether the data has an entry, a snapshot or a term.
func (d *RaftStores) HasRaftState() (bool, error) {
	return raft.HasExistingState(d.Log, d.Log.Stable, d.Snapshots)
}

// Close closes the files. The caller must not use the data after that.
func (d *RaftStores) Close() error { return d.Log.Close() }

// newestIndexAndTerm reads and checks the whole newest snapshot, and returns its index and term. The
// library would fall back to an older snapshot, but the log after that one has been compacted away.
func (s *SnapshotStore) newestIndexAndTerm() (index, term uint64, err error) {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return 0, 0, err
	}
	for _, e := range entries {
		if e.IsDir() && strings.HasSuffix(e.Name(), tempDirSuffix) { // a crash left it incomplete
			if err := os.RemoveAll(filepath.Join(s.dir, e.Name())); err != nil {
				return 0, 0, err
			}
		}
	}
	list, err := s.List()
	if err != nil || len(list) == 0 {
		return 0, 0, err
	}
	meta, rc, err := s.Open(list[0].ID)
	if err != nil {
		return 0, 0, err
	}
	defer func() { _ = rc.Close() }()
	if _, _, err := ReadSnapshotHeader(rc); err != nil {
		return 0, 0, fmt.Errorf("%s: %w", filepath.Join(s.dir, list[0].ID), err)
	}
	return meta.Index, meta.Term, nil
}
