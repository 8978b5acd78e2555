package fsm

import (
	"bytes"
	"math"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// A restore into a running cluster goes through the log:
//
//  1. Begin opens a staging area beside the state.
//  2. Chunks fill the staging area.
//  3. Commit replaces all secrets and policies by the staged ones, in one entry. Its cost does not
//     depend on their number.
//
// So every peer has the same state at the same index, even a peer that joins during the restore.

// MaxRestoreChunkRecords bounds the records of one chunk, versions included.
const MaxRestoreChunkRecords = 8192

// stagedRestore holds the records that a restore has staged so far.
type stagedRestore struct {
	beginCommand     *fsmpb.BeginRestore // never changes
	nextSequence     uint64              // sequence number of the expected chunk
	hasPartialSecret bool                // the next chunk continues the last secret
	recordLoader
}

func newStagedRestore(b *fsmpb.BeginRestore, h *recordHasher, shared secretInterner) *stagedRestore {
	s := &stagedRestore{beginCommand: b, nextSequence: 1, recordLoader: newRecordLoader(h, shared)}
	s.maxRevision, s.maxPolicyRevision = b.Revision, b.Revision
	return s
}

func (s *stagedRestore) clone() *stagedRestore {
	return &stagedRestore{
		beginCommand:     s.beginCommand,
		nextSequence:     s.nextSequence,
		hasPartialSecret: s.hasPartialSecret,
		recordLoader:     s.recordLoader.clone(),
	}
}

// isComplete reports whether exactly the announced records are staged.
func (s *stagedRestore) isComplete() bool {
	data := s.dataHash.bytes()
	return !s.hasPartialSecret && uint64(s.secrets.len()) == s.beginCommand.Secrets &&
		s.versionCount == s.beginCommand.Versions &&
		uint64(s.policies.len()) == s.beginCommand.Policies && bytes.Equal(data[:], s.beginCommand.DataHash)
}

func (s *stagedRestore) toProto() *fsmpb.StagingArea {
	data := s.dataHash.bytes()
	return &fsmpb.StagingArea{
		Begun:    s.beginCommand,
		Next:     s.nextSequence,
		Partial:  s.hasPartialSecret,
		Secrets:  uint64(s.secrets.len()),
		Versions: s.versionCount,
		Policies: uint64(s.policies.len()),
		DataHash: data[:],
	}
}

func (a *applier) isRestoreStaged(restoreID []byte) bool {
	return a.stagedRestore != nil && bytes.Equal(a.stagedRestore.beginCommand.Id, restoreID)
}

func (a *applier) beginRestore(b *fsmpb.BeginRestore) *fsmpb.Result {
	if !a.isRestoreStaged(b.Id) {
		a.stagedRestore = newStagedRestore(b, a.hasher, secretInterner{a.secrets})
		a.dirty.stagedRestoreChanged = true
	}
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

// stageRestoreChunk works on a copy. So a chunk that it refuses halfway changes nothing.
func (a *applier) stageRestoreChunk(c *fsmpb.RestoreChunk) *fsmpb.Result {
	switch {
	case !a.isRestoreStaged(c.Id):
		return failureResult(fsmpb.Code_SUPERSEDED, "this restore is not the staged one")
	case c.Sequence < a.stagedRestore.nextSequence:
		return &fsmpb.Result{Code: fsmpb.Code_OK}
	case c.Sequence > a.stagedRestore.nextSequence:
		return failureResult(fsmpb.Code_CONFLICT, "chunks before it are missing")
	}
	s := a.stagedRestore.clone()
	if bad := s.addChunk(c); bad != "" {
		return failureResult(fsmpb.Code_INVALID, bad)
	}
	if s.sizeBytes > a.settings.StateLimitBytes {
		return failureResult(fsmpb.Code_STATE_FULL, "")
	}
	a.stagedRestore = s
	a.dirty.stagedRestoreChanged = true
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

func (s *stagedRestore) addChunk(c *fsmpb.RestoreChunk) string {
	if s.hasPartialSecret && len(c.Secrets) == 0 || c.Partial && (len(c.Secrets) == 0 || len(c.Policies) > 0) {
		return "a secret is not whole"
	}
	for i, secret := range c.Secrets {
		if bad := s.beginSecret(secret, i == 0 && s.hasPartialSecret); bad != "" {
			return bad
		}
		for _, v := range secret.Versions {
			if bad := s.addVersion(v); bad != "" {
				return bad
			}
		}
		if bad := s.finishSecret(c.Partial && i == len(c.Secrets)-1); bad != "" {
			return bad
		}
	}
	for _, p := range c.Policies {
		if bad := s.addPolicy(p); bad != "" {
			return bad
		}
	}
	if uint64(s.secrets.len()) > s.beginCommand.Secrets || s.versionCount > s.beginCommand.Versions ||
		uint64(s.policies.len()) > s.beginCommand.Policies {
		return "more records than were announced"
	}
	s.hasPartialSecret = c.Partial
	s.nextSequence++
	return ""
}

// commitRestore replaces all secrets and policies by the staged ones. It keeps the settings, the
// quotas, the audit anchors and the results of write ids. So the retry of a write that was
// acknowledged before the restore is still answered with its result.
func (a *applier) commitRestore(c *fsmpb.CommitRestore) *fsmpb.Result {
	s := a.stagedRestore
	switch {
	case !a.isRestoreStaged(c.Id):
		return failureResult(fsmpb.Code_SUPERSEDED, "this restore is not the staged one")
	case !s.isComplete() || !bytes.Equal(c.DataHash, s.beginCommand.DataHash):
		return failureResult(fsmpb.Code_INVALID, "what is staged is not what was announced")
	}
	if why := a.keyringConflict(c.Keyring); why != "" {
		return failureResult(fsmpb.Code_CONFLICT, why)
	}
	size := s.sizeBytes + sealStateSize(a.sealState) + restoreDrillsSize(a.restoreDrills)
	a.quotas.Scan(func(q *Quota) bool {
		size += quotaSize(q.Quota)
		return true
	})
	a.auditAnchors.Scan(func(x *fsmpb.Anchor) bool {
		size += auditAnchorSize(x)
		return true
	})
	if !a.fitsStateLimit(size, a.sizeBytes) {
		return failureResult(fsmpb.Code_STATE_FULL, "")
	}
	a.secrets, a.policies, a.hashes.dataHash, a.sizeBytes = s.secrets, s.policies, s.dataHash, size
	a.dirty.secretsChanged, a.dirty.policiesChanged = true, true
	// The revision is now above every revision in either state, so every earlier decision is stale.
	a.lastRevision = max(a.lastRevision, s.beginCommand.Revision)
	a.policyRevision = a.nextRevision()
	a.renumberQuotas()
	a.lastRestore = &fsmpb.Restored{Id: c.Id, Request: s.beginCommand.Request, Index: a.index}
	a.clearStagedRestore()
	a.changes.stateReplaced = true
	return a.updateSealState(func(s *fsmpb.SealState) {
		s.Keyring, s.Epochs, s.Generation = c.Keyring.Keyring, c.Keyring.Epochs, s.Generation+1
	})
}

func (a *applier) abandonRestore(c *fsmpb.AbandonRestore) *fsmpb.Result {
	if !a.isRestoreStaged(c.Id) {
		return failureResult(fsmpb.Code_SUPERSEDED, "this restore is not the staged one")
	}
	a.clearStagedRestore()
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

func (s *workingState) clearStagedRestore() {
	s.stagedRestore = nil
	s.dirty.stagedRestoreChanged = true
}

// prescanRestoreChunk counts the records of a chunk before anything is allocated for them.
func prescanRestoreChunk(b []byte) string {
	count := 0
	for rest := b; len(rest) > 0; {
		num, typ, n := protowire.ConsumeField(rest)
		if n < 0 {
			return "not a chunk"
		}
		if (num == 3 || num == 4) && typ == protowire.BytesType {
			count++
		}
		if num == 3 && typ == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(rest)
			secret, _ := protowire.ConsumeBytes(rest[tag:])
			for len(secret) > 0 {
				num, _, n := protowire.ConsumeField(secret)
				if n < 0 {
					return "not a chunk"
				}
				if num == 10 {
					count++
				}
				secret = secret[n:]
			}
		}
		if count > MaxRestoreChunkRecords {
			return "too many records in a chunk"
		}
		rest = rest[n:]
	}
	if count == 0 {
		return "an empty chunk"
	}
	return ""
}

func checkBeginRestore(b *fsmpb.BeginRestore) string {
	switch {
	case b == nil:
		return "no restore"
	case hasUnknownFields(b):
		return "unknown field"
	case !isValidID(b.Id) || !isValidID(b.Request):
		return "id or request of a restore not 16 bytes"
	case len(b.DataHash) != 32:
		return "data hash is not 32 bytes"
	case b.Secrets > math.MaxInt64 || b.Versions > math.MaxInt64 || b.Policies > math.MaxInt64 ||
		b.Revision > math.MaxInt64:
		return "numbers too high"
	}
	return ""
}

func checkRestoreChunk(c *fsmpb.RestoreChunk) string {
	switch {
	case hasUnknownFields(c):
		return "unknown field"
	case !isValidID(c.Id) || c.Sequence == 0:
		return "id of a restore not 16 bytes, or no sequence"
	}
	return "" // staging.addChunk checks the records against the staged ones
}

func checkCommitRestore(c *fsmpb.CommitRestore) string {
	switch {
	case hasUnknownFields(c):
		return "unknown field"
	case !isValidID(c.Id) || len(c.DataHash) != 32:
		return "id of a restore not 16 bytes, or data hash not 32"
	case c.Keyring == nil:
		return "no keyring"
	}
	return checkReplaceKeyring(c.Keyring)
}

func isValidRestoreSummary(r *fsmpb.Restored) bool {
	return !hasUnknownFields(r) && isValidID(r.GetId()) && isValidID(r.GetRequest())
}
