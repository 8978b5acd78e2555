package fsm

import (
	"crypto/sha256"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// valueDigest is the SHA-256 of an encrypted value; zero for a destroyed one.
type valueDigest [sha256.Size]byte

// secretRecord is a secret with its hashes and its size. It embeds the protobuf message to save one
// allocation per secret, which counts with a hundred thousand secrets. It is immutable once it is
// in the tree.
type secretRecord struct {
	pb           fsmpb.Secret // pb.Token is token[:]
	token        LookupToken
	valueDigests []valueDigest // one digest for each of pb.Versions
	metadataHash multisetHash  // hash of pb without its versions
	sizeBytes    uint64        // size by the formula below
}

// policyRecord is a policy with its hash and its size.
type policyRecord struct {
	pb        fsmpb.Policy
	token     LookupToken
	hash      multisetHash
	sizeBytes uint64
}

func (r *secretRecord) lookupToken() *LookupToken { return &r.token }
func (r *policyRecord) lookupToken() *LookupToken { return &r.token }

// toProto returns the protobuf message of r, or nil if r is nil.
func (r *secretRecord) toProto() *fsmpb.Secret {
	if r == nil {
		return nil
	}
	return &r.pb
}

func (r *policyRecord) toProto() *fsmpb.Policy {
	if r == nil {
		return nil
	}
	return &r.pb
}

// Bytes that count for each record in addition to its variable parts. Together they are about the
// memory that the record takes. They decide STATE_FULL, and so belong to the format level.
const (
	secretOverheadBytes       = 384
	versionOverheadBytes      = 160
	policyOverheadBytes       = 256
	bytesPerPolicyPatternStep = 192 // a step of a policy's patterns, on a peer with keys (policy.BenchmarkWorstPolicy)
	auditAnchorOverheadBytes  = 256
	dedupEntryOverheadBytes   = 192
)

func metadataSize(s *fsmpb.Secret) uint64 {
	return secretOverheadBytes + uint64(len(s.PathKeyId)+len(s.Name)+len(s.Custom))
}

func versionSize(v *fsmpb.Version) uint64 { return versionOverheadBytes + uint64(len(v.Value)) }

func policySize(p *fsmpb.Policy) uint64 {
	return policyOverheadBytes + uint64(len(p.Body)) + bytesPerPolicyPatternStep*uint64(p.Steps)
}

func auditAnchorSize(a *fsmpb.Anchor) uint64 {
	return auditAnchorOverheadBytes + uint64(len(a.Peer)+len(a.Head)+len(a.File))
}

func sealStateSize(s *fsmpb.SealState) uint64 {
	n := len(s.Keyring)
	for _, e := range s.Epochs {
		n += len(e.Purpose) + len(e.Id)
	}
	for _, set := range []*fsmpb.ShareSet{s.Committed, s.Pending} {
		n += len(set.GetId()) + 32*len(set.GetFingerprints())
		for _, k := range set.GetKeepers() {
			n += len(k)
		}
	}
	return uint64(n)
}

// copyMetadata copies everything but the versions of a secret.
func copyMetadata(to, from *fsmpb.Secret) {
	to.Token, to.PathKeyId, to.Name, to.Revision = from.Token, from.PathKeyId, from.Name, from.Revision
	to.Current, to.Oldest, to.Created, to.Updated = from.Current, from.Oldest, from.Created, from.Updated
	to.MaxVersions, to.CasRequired, to.DeleteAfter, to.Custom = from.MaxVersions, from.CasRequired, from.DeleteAfter,
		from.Custom
	to.Quota = from.Quota
}

// metadataOf returns a copy of s without its versions.
func metadataOf(s *fsmpb.Secret) *fsmpb.Secret {
	head := new(fsmpb.Secret)
	copyMetadata(head, s)
	return head
}

// newSecretRecord starts a record with the head of s. The caller adds the versions with addVersion.
func newSecretRecord(s *fsmpb.Secret, versionCapacity int) *secretRecord {
	r := &secretRecord{token: LookupToken(s.Token), sizeBytes: metadataSize(s)}
	copyMetadata(&r.pb, s)
	r.pb.Token = r.token[:]
	r.pb.Versions = make([]*fsmpb.Version, 0, versionCapacity)
	r.valueDigests = make([]valueDigest, 0, versionCapacity)
	return r
}

// cloneWithoutVersions starts the successor of r: the same secret, still without versions.
func (r *secretRecord) cloneWithoutVersions(versionCapacity int) *secretRecord {
	return newSecretRecord(&r.pb, versionCapacity)
}

func (r *secretRecord) addVersion(v *fsmpb.Version, d valueDigest) {
	r.pb.Versions = append(r.pb.Versions, v)
	r.valueDigests = append(r.valueDigests, d)
	r.sizeBytes += versionSize(v)
}

// updateLiveVersionRange recomputes current and oldest: the highest and the lowest live version.
func (r *secretRecord) updateLiveVersionRange() {
	r.pb.Current, r.pb.Oldest = 0, 0
	for _, v := range r.pb.Versions {
		if v.Deleted == 0 {
			r.pb.Current = v.Version
			if r.pb.Oldest == 0 {
				r.pb.Oldest = v.Version
			}
		}
	}
}

// NextVersion returns the number of the next version of s. The put must carry this number, and the
// value must be encrypted under it. s is nil for a secret that does not exist. A number is used once,
// even if its version was deleted: what has read version 3 never finds another value there.
func NextVersion(s *fsmpb.Secret) uint64 {
	versions := s.GetVersions()
	if len(versions) == 0 {
		return 1
	}
	return versions[len(versions)-1].Version + 1
}
