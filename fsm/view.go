package fsm

import (
	"iter"

	"github.com/tidwall/btree"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// LookupToken identifies a secret or a policy: a keyed hash of its name, 32 bytes.
type LookupToken [32]byte

// View is the state after one Raft entry. It never changes. Its methods take no lock, and any
// goroutine may call them. All callers share the returned records, and must not change them or the
// slices in them.
type View struct {
	index, term uint64
	stateHeader
	secrets       recordTree[*secretRecord]
	policies      recordTree[*policyRecord]
	auditAnchors  *btree.BTreeG[*fsmpb.Anchor]
	quotas        *btree.BTreeG[*Quota]
	dedupResults  []*dedupEntry  // results, oldest first; entries never change
	dedupRefusals []*dedupEntry  // refusals, oldest first; entries never change
	stagedRestore *stagedRestore // nil if no restore is staged
	dataHash      multisetHash
	stateHash     multisetHash
}

// Index returns the Raft index of the last applied entry, or 0 if there is none.
func (v *View) Index() uint64 { return v.index }

// Term returns the Raft term of the last applied entry.
func (v *View) Term() uint64 { return v.term }

// IsBootstrapped reports whether the state has an identity. Without one, every command but Found is
// refused.
func (v *View) IsBootstrapped() bool { return len(v.clusterID) != 0 }

// ClusterIdentity returns the cluster's id of 16 bytes and its incarnation. Before founding they are nil
// and 0.
func (v *View) ClusterIdentity() (id []byte, incarnation uint64) { return v.clusterID, v.incarnation }

// FormatLevel returns the cluster's format level. Commands must not use a newer one.
func (v *View) FormatLevel() uint32 { return v.formatLevel }

// Settings returns the settings in force, with the defaults filled in. It is never nil.
func (v *View) Settings() *fsmpb.Settings { return v.settings }

// SettingsRevision returns the revision that the next PutSettings must expect.
func (v *View) SettingsRevision() uint64 { return v.settingsRevision }

// Secret returns the secret with this token.
func (v *View) Secret(t LookupToken) (*fsmpb.Secret, bool) {
	r, ok := v.secrets.get(t)
	if !ok {
		return nil, false
	}
	return &r.pb, true
}

// Secrets ranges over all secrets in the order of their tokens.
func (v *View) Secrets() iter.Seq[*fsmpb.Secret] {
	return func(yield func(*fsmpb.Secret) bool) {
		v.secrets.scan(func(r *secretRecord) bool { return yield(&r.pb) })
	}
}

// SecretCount returns the number of secrets, including wholly deleted ones.
func (v *View) SecretCount() int { return v.secrets.len() }

// Policy returns the policy with this token.
func (v *View) Policy(t LookupToken) (*fsmpb.Policy, bool) {
	r, ok := v.policies.get(t)
	if !ok {
		return nil, false
	}
	return &r.pb, true
}

// Policies ranges over all policies in the order of their tokens.
func (v *View) Policies() iter.Seq[*fsmpb.Policy] {
	return func(yield func(*fsmpb.Policy) bool) {
		v.policies.scan(func(r *policyRecord) bool { return yield(&r.pb) })
	}
}

// PolicyRevision returns the revision of the last change of any policy. It never repeats.
func (v *View) PolicyRevision() uint64 { return v.policyRevision }

// PolicyCount returns the number of policies.
func (v *View) PolicyCount() int { return v.policies.len() }

// Seal returns the state of the seal. It is never nil.
func (v *View) Seal() *fsmpb.SealState { return v.sealState }

// AuditAnchor returns the last audit anchor of a peer.
func (v *View) AuditAnchor(peer string) (*fsmpb.Anchor, bool) {
	return v.auditAnchors.Get(&fsmpb.Anchor{Peer: peer})
}

// AuditAnchors ranges over the peers that have anchored, in the order of their ids.
func (v *View) AuditAnchors() iter.Seq2[string, *fsmpb.Anchor] {
	return func(yield func(string, *fsmpb.Anchor) bool) {
		v.auditAnchors.Scan(func(a *fsmpb.Anchor) bool { return yield(a.Peer, a) })
	}
}

// StateHashes returns the two state hashes. data covers secrets and policies, and all covers the whole
// replicated state. Machines that applied the same entries have equal hashes at equal indexes. The
// hashes detect divergence, not forgery.
func (v *View) StateHashes() (data, all [32]byte) { return v.dataHash.bytes(), v.stateHash.bytes() }

// SizeBytes returns the size of the state, computed by a formula, and its limit. Commands that would
// grow the state above the limit are refused. The write-id window has its own bounds and does not
// count.
func (v *View) SizeBytes() (bytes, limit uint64) { return v.sizeBytes, v.settings.GetStateLimitBytes() }

// MinAcceptedWriteIDIndex returns the index below which write ids are refused.
func (v *View) MinAcceptedWriteIDIndex() uint64 { return v.dedupMinIndex() }

// DedupWindowLen returns the number of results that are stored for retries.
func (v *View) DedupWindowLen() int { return len(v.dedupResults) }
