package fsm

import (
	"bytes"
	"crypto/sha256"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// replaceKeyring replaces the keyring by another one under the committed root key. It refuses while
// a share set is pending, because the keyring of that set may be older than this one.
func (a *applier) replaceKeyring(r *fsmpb.ReplaceKeyring) *fsmpb.Result {
	if why := a.keyringConflict(r); why != "" {
		return failureResult(fsmpb.Code_CONFLICT, why)
	}
	return a.updateSealState(func(s *fsmpb.SealState) { s.Keyring, s.Epochs = r.Keyring, r.Epochs })
}

// keyringConflict returns the reason why r cannot replace the current keyring, or an empty string. The
// keyring must be the one that r was made from.
func (a *applier) keyringConflict(r *fsmpb.ReplaceKeyring) string {
	present := sha256.Sum256(a.sealState.Keyring)
	switch {
	case a.sealState.Pending != nil:
		return "a share set is pending"
	case !bytes.Equal(r.Committed, a.sealState.Committed.GetId()):
		return "another share set is committed"
	case !bytes.Equal(r.Replaces, present[:]):
		return "the keyring changed"
	}
	return ""
}

// applyReencryptedRecords replaces the ciphertexts of records that did not change since the caller read them.
// It skips the others, and the caller looks for them again. The revisions stay, so no writer has to
// decide again. Replacing a ciphertext twice does no harm.
func (a *applier) applyReencryptedRecords(r *fsmpb.Reseal) *fsmpb.Result {
	result := &fsmpb.Result{Code: fsmpb.Code_OK}
	for rest := r.Versions; len(rest) > 0; {
		// Number of adjacent versions of one secret; together they cost one copy of its record.
		n := 1
		for n < len(rest) && bytes.Equal(rest[n].Token, rest[0].Token) && rest[n].Revision == rest[0].Revision {
			n++
		}
		result.Resealed += a.applyReencryptedSecret(rest[:n])
		rest = rest[n:]
	}
	for _, p := range r.Policies {
		result.Resealed += a.applyReencryptedPolicy(p)
	}
	return result
}

func (a *applier) applyReencryptedSecret(list []*fsmpb.ResealedVersion) (resealed uint64) {
	old, ok := a.secrets.get(LookupToken(list[0].Token))
	if !ok || old.pb.Revision != list[0].Revision {
		return 0
	}
	// One for each version; nil if the version stays as it is.
	values := make([]*fsmpb.ResealedVersion, len(old.pb.Versions))
	custom := old.pb.Custom
	for _, r := range list {
		if r.Version == 0 && len(custom) > 0 {
			custom = r.Value
		}
		first := NextVersion(&old.pb) - uint64(len(values)) // numbers have no gaps
		if at := r.Version - first; r.Version >= first && at < uint64(len(values)) && !old.pb.Versions[at].Destroyed {
			values[at] = r
		}
	}
	head := metadataOf(&old.pb)
	if head.Custom = custom; !bytes.Equal(custom, old.pb.Custom) {
		resealed++
	}
	n := newSecretRecord(head, len(values))
	var gain multisetHash
	for i, v := range old.pb.Versions {
		value := old.valueDigests[i]
		if r := values[i]; r != nil {
			resealed++
			gain = gain.minus(a.hasher.hashVersion(old.token, v, value))
			v = &fsmpb.Version{
				Version: v.Version,
				Created: v.Created,
				Deleted: v.Deleted,
				Expires: v.Expires,
				Value:   r.Value,
			}
			value = sha256.Sum256(r.Value)
			gain = gain.plus(a.hasher.hashVersion(old.token, v, value))
		}
		n.addVersion(v, value)
	}
	if resealed == 0 || !a.fitsStateLimit(n.sizeBytes, old.sizeBytes) {
		return 0
	}
	n.metadataHash = a.hasher.hashSecret(&n.pb)
	a.hashes.dataHash = a.hashes.dataHash.plus(gain).plus(n.metadataHash).minus(old.metadataHash)
	a.sizeBytes += n.sizeBytes - old.sizeBytes
	a.updateQuotaUsage(old, n)
	a.secrets.set(n)
	a.dirty.secretsChanged = true
	a.changes.secrets.add(n.token, &old.pb, &n.pb)
	return resealed
}

func (a *applier) applyReencryptedPolicy(r *fsmpb.ResealedPolicy) (resealed uint64) {
	old, ok := a.policies.get(LookupToken(r.Token))
	if !ok || old.pb.Revision != r.Revision {
		return 0
	}
	n := &policyRecord{token: old.token}
	n.pb.Token, n.pb.Body, n.pb.Revision = n.token[:], r.Body, old.pb.Revision
	n.pb.Created, n.pb.Updated, n.pb.Steps = old.pb.Created, old.pb.Updated, old.pb.Steps
	if n.sizeBytes = policySize(&n.pb); !a.fitsStateLimit(n.sizeBytes, old.sizeBytes) {
		return 0
	}
	n.hash = a.hasher.hashPolicy(&n.pb)
	a.hashes.dataHash = a.hashes.dataHash.plus(n.hash).minus(old.hash)
	a.sizeBytes += n.sizeBytes - old.sizeBytes
	a.policies.set(n)
	a.dirty.policiesChanged = true
	a.changes.policies.add(n.token, &old.pb, &n.pb)
	return 1
}
