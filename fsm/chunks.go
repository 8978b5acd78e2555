package fsm

import (
	"bytes"
	"iter"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// This file has what a restore needs from two states: the archived one, which another machine
// holds, and the current one, which the restore replaces.

// BeginRestoreCommand returns the command that announces the secrets and policies of v.
func (v *View) BeginRestoreCommand(restoreID, requestID [16]byte) *fsmpb.BeginRestore {
	data := v.dataHash.bytes()
	b := &fsmpb.BeginRestore{
		Id:       restoreID[:],
		Request:  requestID[:],
		DataHash: data[:],
		Secrets:  uint64(v.secrets.len()),
		Policies: uint64(v.policies.len()),
		Revision: v.lastRevision,
	}
	v.secrets.scan(func(r *secretRecord) bool {
		b.Versions += uint64(len(r.pb.Versions))
		return true
	})
	return b
}

// RestoreChunks returns the commands that copy the secrets and policies of v to the staging area.
// Each has at most about size bytes, except when a single version is larger. The commands share
// memory with v.
func (v *View) RestoreChunks(restoreID [16]byte, maxChunkBytes int) iter.Seq[*fsmpb.RestoreChunk] {
	return func(yield func(*fsmpb.RestoreChunk) bool) {
		c := &restoreChunker{restoreID: restoreID, maxChunkBytes: maxChunkBytes, yield: yield, consumerWantsMore: true}
		v.secrets.scan(func(r *secretRecord) bool {
			c.addSecret(&r.pb)
			return c.consumerWantsMore
		})
		v.policies.scan(func(r *policyRecord) bool {
			c.ensureRoom(proto.Size(&r.pb)+recordFramingBytes, 1)
			c.chunk.Policies = append(c.chunk.Policies, &r.pb)
			return c.consumerWantsMore
		})
		c.emitChunk(false)
	}
}

// recordFramingBytes is an upper bound of the bytes that protobuf adds around a record.
const recordFramingBytes = 8

type restoreChunker struct {
	restoreID         [16]byte
	maxChunkBytes     int
	yield             func(*fsmpb.RestoreChunk) bool
	consumerWantsMore bool // the caller wants more chunks
	sequence          uint64
	chunk             *fsmpb.RestoreChunk // nil if the next record begins a new chunk
	chunkBytes        int                 // bytes in chunk
	chunkRecords      int                 // records in chunk
}

// ensureRoom adds a record's size to the current chunk. If the record does not fit, room first emits that
// chunk and begins a new one.
func (c *restoreChunker) ensureRoom(size, count int) {
	if c.chunkRecords > 0 && (c.chunkBytes+size > c.maxChunkBytes || c.chunkRecords+count > MaxRestoreChunkRecords) {
		c.emitChunk(false)
	}
	c.reserveInCurrentChunk(size, count)
}

func (c *restoreChunker) reserveInCurrentChunk(size, count int) {
	if c.chunk == nil {
		c.sequence++
		c.chunk = &fsmpb.RestoreChunk{Id: c.restoreID[:], Sequence: c.sequence}
	}
	c.chunkBytes += size
	c.chunkRecords += count
}

func (c *restoreChunker) emitChunk(partial bool) {
	if c.chunk != nil && c.consumerWantsMore {
		c.chunk.Partial = partial
		c.consumerWantsMore = c.yield(c.chunk)
	}
	c.chunk, c.chunkBytes, c.chunkRecords = nil, 0, 0
}

// addSecret puts a secret into one chunk, or into several if it is too large for one.
func (c *restoreChunker) addSecret(s *fsmpb.Secret) {
	if size := proto.Size(s) + recordFramingBytes; size <= c.maxChunkBytes {
		c.ensureRoom(size, 1+len(s.Versions))
		c.chunk.Secrets = append(c.chunk.Secrets, s)
		return
	}
	c.emitChunk(false)
	// once without versions
	for rest, unsent := s.Versions, true; unsent && c.consumerWantsMore; unsent = len(rest) > 0 {
		part := metadataOf(s)
		c.reserveInCurrentChunk(proto.Size(part)+recordFramingBytes, 1)
		for n := 0; len(rest) > 0; n++ {
			size := proto.Size(rest[0]) + recordFramingBytes
			if n > 0 && c.chunkBytes+size > c.maxChunkBytes {
				break
			}
			c.reserveInCurrentChunk(size, 1)
			part.Versions, rest = append(part.Versions, rest[0]), rest[1:]
		}
		c.chunk.Secrets = []*fsmpb.Secret{part}
		c.emitChunk(len(rest) > 0)
	}
}

// StagedRestore is the progress of a restore that was begun and is not committed.
type StagedRestore struct {
	ID              [16]byte
	NextSequence    uint64 // sequence number of the chunk that the staging area expects
	StagedRecords   uint64 // number of staged secrets and policies
	ExpectedRecords uint64
	StagedBytes     uint64 // size of the staged records, computed as in SizeBytes
}

// StagedRestore returns the progress of the staged restore; ok is false if there is none.
func (v *View) StagedRestore() (s StagedRestore, ok bool) {
	if v.stagedRestore == nil {
		return s, false
	}
	a := v.stagedRestore.beginCommand
	return StagedRestore{
		ID:              [16]byte(a.Id),
		NextSequence:    v.stagedRestore.nextSequence,
		StagedRecords:   uint64(v.stagedRestore.secrets.len() + v.stagedRestore.policies.len()),
		ExpectedRecords: a.Secrets + a.Policies,
		StagedBytes:     v.stagedRestore.sizeBytes,
	}, true
}

// LastRestore returns the last restore that was committed, or nil.
func (v *View) LastRestore() *fsmpb.Restored { return v.lastRestore }

// Diff counts the differences between two states.
type Diff struct {
	Secrets, Policies ChangeCounts
	// NewestChangeTime is the time of the newest change in the first state, in Unix nanoseconds by the clock
	// of the proposer. It is 0 if that state is empty.
	NewestChangeTime int64
}

// ChangeCounts count the records that are added, removed and changed on the way from one state to
// another.
type ChangeCounts struct{ Added, Removed, Changed uint64 }

// DiffTo returns what replacing v by to would change. It compares revisions and times, not
// ciphertexts. So a record that was only encrypted again counts as unchanged.
func (v *View) DiffTo(target *View) Diff {
	secrets, policies, newest := v.diff(target)
	return Diff{Secrets: secrets.count(), Policies: policies.count(), NewestChangeTime: newest}
}

// ChangedLookupTokens has the tokens of the records that ChangeCounts counts, in their order.
type ChangedLookupTokens struct{ Added, Removed, Changed []LookupToken }

func (t ChangedLookupTokens) count() ChangeCounts {
	return ChangeCounts{Added: uint64(len(t.Added)), Removed: uint64(len(t.Removed)), Changed: uint64(len(t.Changed))}
}

// ChangedTokensTo returns the records that DiffTo counts.
func (v *View) ChangedTokensTo(target *View) (secrets, policies ChangedLookupTokens) {
	secrets, policies, _ = v.diff(target)
	return secrets, policies
}

func (v *View) diff(target *View) (secrets, policies ChangedLookupTokens, newestChangeTime int64) {
	secrets = diffTrees(v.secrets, target.secrets, func(a, b *secretRecord) bool {
		newestChangeTime = max(newestChangeTime, a.pb.Updated)
		return b == nil || a.metadataHash == b.metadataHash
	})
	policies = diffTrees(v.policies, target.policies, func(a, b *policyRecord) bool {
		newestChangeTime = max(newestChangeTime, a.pb.Updated)
		return b == nil || a.pb.Revision == b.pb.Revision && a.pb.Created == b.pb.Created &&
			a.pb.Updated == b.pb.Updated
	})
	return secrets, policies, newestChangeTime
}

// diffTrees walks two trees at once. It calls same for each record of the first tree, with the record
// of the same token in the second tree or with nil.
func diffTrees[R recordWithLookupToken](from, to recordTree[R], same func(a, b R) bool) (c ChangedLookupTokens) {
	var none R
	next, stop := iter.Pull(func(yield func(R) bool) { to.scan(yield) })
	defer stop()
	other, ok := next()
	from.scan(func(r R) bool {
		for ok && bytes.Compare(other.lookupToken()[:], r.lookupToken()[:]) < 0 {
			c.Added = append(c.Added, *other.lookupToken())
			other, ok = next()
		}
		if !ok || *other.lookupToken() != *r.lookupToken() {
			same(r, none)
			c.Removed = append(c.Removed, *r.lookupToken())
			return true
		}
		if !same(r, other) {
			c.Changed = append(c.Changed, *r.lookupToken())
		}
		other, ok = next()
		return true
	})
	for ; ok; other, ok = next() {
		c.Added = append(c.Added, *other.lookupToken())
	}
	return c
}
