package fsm

import (
	"bytes"
	"crypto/sha256"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// recordLoader builds the trees of secrets and policies from a snapshot or a restore. The records must
// come in the order of their tokens. The loader checks each one, so that the result is a state that
// commands could have made. After an error the loader is unusable.
type recordLoader struct {
	secrets                 recordTree[*secretRecord]
	policies                recordTree[*policyRecord]
	dataHash                multisetHash
	sizeBytes, versionCount uint64
	maxRevision             uint64 // upper bound of all revisions
	maxPolicyRevision       uint64 // upper bound of the revisions of policies

	secretInterner        secretInterner
	hasher                *recordHasher
	secretInProgress      *secretRecord // secret whose versions are being loaded
	secretInProgressProto *fsmpb.Secret // message that began the open secret
}

func newRecordLoader(h *recordHasher, shared secretInterner) recordLoader {
	return recordLoader{
		secrets:        newTree[*secretRecord](),
		policies:       newTree[*policyRecord](),
		secretInterner: shared,
		hasher:         h,
	}
}

// clone returns a loader that continues from the current state of l. l stays as it is.
func (l *recordLoader) clone() recordLoader {
	c := *l
	c.secrets, c.policies = l.secrets.copyOnWriteClone(), l.policies.copyOnWriteClone()
	return c
}

// beginSecret begins a secret; calls of version and finishSecret follow. If resumed is true, s continues
// the last secret, which was closed as partial.
func (l *recordLoader) beginSecret(s *fsmpb.Secret, resumed bool) string {
	switch {
	case hasUnknownFields(s):
		return "unknown field in a secret"
	case len(s.Token) != len(LookupToken{}) || len(s.PathKeyId) > MaxKeyIDBytes || len(s.Name) == 0 ||
		len(s.Name) > MaxEncryptedNameBytes:
		return "bad token, key id or name in a secret"
	case checkSecretSettings(s.MaxVersions, s.DeleteAfter, s.Custom) != "":
		return "bad settings of a secret"
	case s.MaxVersions == 0 || s.Revision == 0 || s.Revision > l.maxRevision:
		return "bad numbers in a secret"
	case l.policies.len() > 0:
		return "a secret after a policy"
	}
	last, ok := l.secrets.last()
	l.secretInProgressProto = s
	if resumed {
		if !ok || !hasSameMetadata(s, &last.pb) {
			return "the chunk does not continue the partial secret"
		}
		l.secretInProgress = last.cloneWithoutVersions(len(last.pb.Versions) + 1)
		for i, v := range last.pb.Versions {
			l.secretInProgress.addVersion(v, last.valueDigests[i])
		}
		l.dataHash = l.dataHash.minus(last.metadataHash)
		l.sizeBytes -= last.sizeBytes
		return ""
	}
	if ok && bytes.Compare(last.token[:], s.Token) >= 0 {
		return "secrets out of order"
	}
	l.secretInProgress = newSecretRecord(s, max(1, len(s.Versions)))
	return ""
}

// hasSameMetadata reports whether two secrets are equal apart from their versions.
func hasSameMetadata(a, b *fsmpb.Secret) bool {
	return proto.Equal(metadataOf(a), metadataOf(b))
}

// addVersion adds the next version to the open secret.
func (l *recordLoader) addVersion(v *fsmpb.Version) string {
	if l.secretInProgress == nil {
		return "a version without its secret"
	}
	n := len(l.secretInProgress.pb.Versions)
	switch {
	case hasUnknownFields(v) || v.Version == 0:
		return "bad version"
	case n >= MaxVersionsPerSecret: // a lower limit of the secret drops none before the next put
		return "too many versions"
	case n > 0 && l.secretInProgress.pb.Versions[n-1].Version != v.Version-1:
		return "versions out of order"
	case v.Expires < 0 || v.Expires != 0 && v.Deleted != 0:
		return "a deleted version that expires"
	case len(v.Value) > MaxSecretValueBytes || v.Destroyed != (len(v.Value) == 0) || v.Destroyed && v.Deleted == 0:
		return "value and times of a version do not fit"
	}
	var value valueDigest
	if !v.Destroyed {
		value = sha256.Sum256(v.Value)
	}
	l.secretInProgress.addVersion(v, value)
	l.dataHash = l.dataHash.plus(l.hasher.hashVersion(l.secretInProgress.token, v, value))
	l.versionCount++
	return ""
}

// finishSecret completes the open secret, if any. A partial secret has more versions in the next
// chunk. So its version numbers can only be checked after that chunk.
func (l *recordLoader) finishSecret(partial bool) string {
	n := l.secretInProgress
	if n == nil {
		return ""
	}
	l.secretInProgress = nil
	n.updateLiveVersionRange()
	if !partial && n.pb.Current != l.secretInProgressProto.Current {
		return "versions and current version do not fit"
	}
	if o := l.secretInProgressProto.Oldest; !partial &&
		((o == 0) != (n.pb.Current == 0) || o != 0 && (o < n.pb.Versions[0].Version || o > n.pb.Current)) {
		return "versions and oldest version do not fit"
	}
	n.pb.Current, n.pb.Oldest = l.secretInProgressProto.Current, l.secretInProgressProto.Oldest
	n.metadataHash = l.hasher.hashSecret(&n.pb)
	l.dataHash = l.dataHash.plus(n.metadataHash)
	l.sizeBytes += n.sizeBytes
	l.secrets.set(l.secretInterner.intern(n))
	return ""
}

func (l *recordLoader) addPolicy(p *fsmpb.Policy) string {
	if hasUnknownFields(p) || len(p.Token) != len(LookupToken{}) || len(p.Body) == 0 ||
		len(p.Body) > MaxEncryptedPolicyBytes ||
		p.Revision == 0 || p.Revision > l.maxPolicyRevision {
		return "bad policy"
	}
	if last, ok := l.policies.last(); ok && bytes.Compare(last.token[:], p.Token) >= 0 {
		return "policies out of order"
	}
	n := &policyRecord{token: LookupToken(p.Token), sizeBytes: policySize(p), hash: l.hasher.hashPolicy(p)}
	n.pb.Token, n.pb.Body, n.pb.Revision = n.token[:], p.Body, p.Revision
	n.pb.Created, n.pb.Updated, n.pb.Steps = p.Created, p.Updated, p.Steps
	l.dataHash = l.dataHash.plus(n.hash)
	l.sizeBytes += n.sizeBytes
	l.policies.set(n)
	return ""
}
