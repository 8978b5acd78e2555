package fsm

import (
	"crypto/sha256"
	"encoding/binary"
	"math/bits"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// multisetHash is a 256-bit number: the sum modulo 2^256 of the SHA-256 hashes of a multiset of records.
// Adding or removing a record is one addition or subtraction, and the order of changes leaves no
// trace. Sums detect divergence, not forgery, because an adversary who chooses records can make two
// multisets collide with less work than SHA-256 promises. Forged commands are stopped before Apply.
type multisetHash [4]uint64 // least significant first

func (s multisetHash) plus(t multisetHash) (r multisetHash) {
	var c uint64
	for i := range s {
		r[i], c = bits.Add64(s[i], t[i], c)
	}
	return r
}

func (s multisetHash) minus(t multisetHash) (r multisetHash) {
	var b uint64
	for i := range s {
		r[i], b = bits.Sub64(s[i], t[i], b)
	}
	return r
}

// bytes returns the number big-endian.
func (s multisetHash) bytes() (b [32]byte) {
	for i, w := range s {
		binary.BigEndian.PutUint64(b[24-8*i:], w)
	}
	return b
}

func multisetHashFromBytes(b [32]byte) (s multisetHash) {
	for i := range s {
		s[i] = binary.BigEndian.Uint64(b[24-8*i:])
	}
	return s
}

// stateHashes are the parts of the state hashes. Data, anchors and window change with each record. Seal,
// settings, drills, quotas and staging are computed again after each change.
type stateHashes struct {
	dataHash, auditAnchorsHash, dedupWindowHash, sealStateHash     multisetHash
	settingsHash, restoreDrillsHash, quotasHash, stagedRestoreHash multisetHash
}

func (s *stateHashes) total(counters multisetHash) multisetHash {
	return s.dataHash.plus(s.auditAnchorsHash).plus(s.dedupWindowHash).plus(s.sealStateHash).plus(s.settingsHash).
		plus(s.restoreDrillsHash).plus(s.quotasHash).
		plus(s.stagedRestoreHash).plus(counters)
}

// Kinds of hashed records. The golden log pins them and the rest of the encoding below. Changing
// any of it needs a new format level.
const (
	hashKindSecret byte = iota + 1
	hashKindVersion
	hashKindPolicy
	hashKindAuditAnchor
	hashKindDedupWindow
	hashKindSealState
	hashKindSettings
	hashKindCounters
	hashKindStagedRestore
	hashKindRestoreDrills byte = 32
	hashKindQuotas        byte = 33
)

// recordHasher computes the hashes of records over an encoding of its own. It writes one byte for the
// kind, then each field in order. Numbers are 8 bytes big-endian, and byte strings follow their
// length. The protobuf encoding would not do, because it may differ between builds. Only one
// goroutine may use a hasher.
type recordHasher struct {
	buf []byte
}

func newHasher() recordHasher { return recordHasher{buf: make([]byte, 0, 1024)} }

func (h *recordHasher) begin(kind byte) {
	if cap(h.buf) > 256<<10 { // left large by a big keyring
		h.buf = make([]byte, 0, 1024)
	}
	h.buf = append(h.buf[:0], kind)
}

func (h *recordHasher) writeUint(n uint64) { h.buf = binary.BigEndian.AppendUint64(h.buf, n) }

func (h *recordHasher) writeBool(f bool) {
	if f {
		h.writeUint(1)
	} else {
		h.writeUint(0)
	}
}

func (h *recordHasher) writeBytes(b []byte) {
	h.writeUint(uint64(len(b)))
	h.buf = append(h.buf, b...)
}

func (h *recordHasher) writeString(s string) {
	h.writeUint(uint64(len(s)))
	h.buf = append(h.buf, s...)
}

func (h *recordHasher) end() multisetHash { return multisetHashFromBytes(sha256.Sum256(h.buf)) }

// hashSecret hashes a secret without its versions.
func (h *recordHasher) hashSecret(s *fsmpb.Secret) multisetHash {
	h.begin(hashKindSecret)
	h.writeBytes(s.Token)
	h.writeBytes(s.PathKeyId)
	h.writeBytes(s.Name)
	h.writeUint(s.Revision)
	h.writeUint(s.Current)
	h.writeUint(s.Oldest)
	h.writeUint(uint64(s.MaxVersions))
	h.writeUint(uint64(s.Created))
	h.writeUint(uint64(s.Updated))
	h.writeBool(s.CasRequired)
	h.writeUint(s.DeleteAfter)
	h.writeBytes(s.Custom)
	h.writeUint(uint64(len(s.Versions)))
	h.writeUint(s.Quota)
	return h.end()
}

// hashVersion hashes one version of a secret, with the digest of its value in place of the value. So a
// change that keeps the value costs the same for values of any size.
func (h *recordHasher) hashVersion(t LookupToken, v *fsmpb.Version, value valueDigest) multisetHash {
	h.begin(hashKindVersion)
	h.writeBytes(t[:])
	h.writeUint(v.Version)
	h.writeUint(uint64(v.Created))
	h.writeUint(uint64(v.Deleted))
	h.writeUint(uint64(v.Expires))
	h.writeBool(v.Destroyed)
	h.writeBytes(value[:])
	return h.end()
}

func (h *recordHasher) hashPolicy(p *fsmpb.Policy) multisetHash {
	h.begin(hashKindPolicy)
	h.writeBytes(p.Token)
	h.writeUint(p.Revision)
	h.writeUint(uint64(p.Created))
	h.writeUint(uint64(p.Updated))
	h.writeBytes(p.Body)
	h.writeUint(uint64(p.Steps))
	return h.end()
}

func (h *recordHasher) hashAuditAnchor(a *fsmpb.Anchor) multisetHash {
	h.begin(hashKindAuditAnchor)
	h.writeString(a.Peer)
	h.writeUint(a.Count)
	h.writeBytes(a.Head)
	h.writeString(a.File)
	h.writeUint(a.FirstCount)
	h.writeUint(a.Index)
	h.writeUint(uint64(a.Time))
	return h.end()
}

func (h *recordHasher) hashDedupEntry(e *dedupEntry) multisetHash {
	h.begin(hashKindDedupWindow)
	h.writeBytes(e.writeID[:])
	h.writeUint(e.writeIDIndex)
	h.writeBytes(e.fingerprintBytes())
	h.writeUint(e.appliedIndex)
	h.writeUint(e.revision)
	h.writeUint(uint64(len(e.packedOpResults)))
	for _, n := range e.packedOpResults {
		h.writeUint(n)
	}
	if r := e.refusal; r != nil {
		h.writeString(r.Code)
		h.writeUint(r.Current)
		h.writeUint(uint64(r.Operation))
	}
	return h.end()
}

func (h *recordHasher) hashSealState(s *fsmpb.SealState) multisetHash {
	h.begin(hashKindSealState)
	h.writeBool(s.Sealed)
	h.writeUint(s.Generation)
	for _, set := range []*fsmpb.ShareSet{s.Committed, s.Pending} {
		h.writeBool(set != nil)
		h.writeBytes(set.GetId())
		h.writeUint(uint64(set.GetShares()))
		h.writeUint(uint64(set.GetThreshold()))
		h.writeUint(uint64(len(set.GetFingerprints())))
		for _, f := range set.GetFingerprints() {
			h.writeBytes(f)
		}
		h.writeUint(uint64(len(set.GetKeepers())))
		for _, k := range set.GetKeepers() {
			h.writeString(k)
		}
	}
	h.writeBytes(s.Keyring)
	h.writeUint(uint64(len(s.Epochs)))
	for _, e := range s.Epochs {
		h.writeString(e.Purpose)
		h.writeBytes(e.Id)
	}
	h.writeUint(s.RecoveryIndex)
	h.writeUint(uint64(s.RecoveryTime))
	return h.end()
}

func (h *recordHasher) hashSettings(s *fsmpb.Settings) multisetHash {
	h.begin(hashKindSettings)
	h.writeUint(uint64(s.MaxVersions))
	h.writeUint(s.StateLimitBytes)
	h.writeUint(s.SecretLimitBytes)
	h.writeBool(s.WireRecovery)
	h.writeBool(s.IndexReads)
	h.writeUint(s.WindowEntries)
	h.writeUint(s.WindowBytes)
	if s.Archive != nil {
		h.hashArchiveSchedule(s.Archive)
	}
	return h.end()
}

func (h *recordHasher) hashCounters(s *stateHeader) multisetHash {
	h.begin(hashKindCounters)
	h.writeBytes(s.clusterID)
	h.writeUint(s.incarnation)
	h.writeUint(s.settingsRevision)
	h.writeUint(s.lastRevision)
	h.writeUint(s.policyRevision)
	h.writeUint(s.quotaRevision)
	h.writeUint(s.dedupResultMinIndex)
	h.writeUint(s.dedupRefusalMinIndex)
	h.writeUint(uint64(s.formatLevel))
	if r := s.lastRestore; r != nil {
		h.writeBytes(r.Id)
		h.writeBytes(r.Request)
		h.writeUint(r.Index)
	}
	return h.end()
}

// hashStagedRestore hashes the staging area, with the data hash in place of its records.
func (h *recordHasher) hashStagedRestore(s *fsmpb.StagingArea) multisetHash {
	h.begin(hashKindStagedRestore)
	h.writeBytes(s.Begun.Id)
	h.writeBytes(s.Begun.Request)
	h.writeBytes(s.Begun.DataHash)
	h.writeUint(s.Begun.Secrets)
	h.writeUint(s.Begun.Versions)
	h.writeUint(s.Begun.Policies)
	h.writeUint(s.Begun.Revision)
	h.writeUint(s.Next)
	h.writeBool(s.Partial)
	h.writeUint(s.Secrets)
	h.writeUint(s.Versions)
	h.writeUint(s.Policies)
	h.writeBytes(s.DataHash)
	return h.end()
}
