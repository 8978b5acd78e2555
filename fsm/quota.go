package fsm

import (
	"github.com/tidwall/btree"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// A quota limits the secrets below one prefix of their names. The state machine knows no names. So
// each put says which quota the secret counts towards, and the record of the secret keeps that. Quotas
// never overlap. Basis.quota_revision makes a writer that did not know of a quota decide again.
//
// Secrets that are older than their quota count after an AssignQuota that names them. A peer with keys
// proposes it whenever the quota revision has moved.

// Bounds of quotas. They decide results, and so belong to the format level.
const (
	MaxQuotas                = 1024
	MaxSecretsPerQuotaAssign = 4096 // secrets in one AssignQuota
	quotaOverheadBytes       = 256
)

// Quota is a quota with its current use. It is immutable.
type Quota struct {
	*fsmpb.Quota
	UsedBytes, UsedSecrets uint64 // size and number of its secrets
}

func newQuotas() *btree.BTreeG[*Quota] {
	return btree.NewBTreeGOptions(func(a, b *Quota) bool { return a.Id < b.Id }, btree.Options{NoLocks: true})
}

func quotaSize(q *fsmpb.Quota) uint64 { return quotaOverheadBytes + uint64(len(q.Token)+len(q.Name)) }

// Quotas returns all quotas, in the order in which they were first set.
func (v *View) Quotas() []*Quota { return v.quotas.Items() }

// FullestQuotaFraction returns the highest used part of any limit: 1 for a quota that is full.
func (v *View) FullestQuotaFraction() (fraction float64) {
	for _, q := range v.Quotas() {
		if q.MaxBytes > 0 {
			fraction = max(fraction, float64(q.UsedBytes)/float64(q.MaxBytes))
		}
		if q.MaxSecrets > 0 {
			fraction = max(fraction, float64(q.UsedSecrets)/float64(q.MaxSecrets))
		}
	}
	return fraction
}

// quotaLimits returns the quotas without their use.
func (v *View) quotaLimits() (list []*fsmpb.Quota) {
	for _, q := range v.Quotas() {
		list = append(list, q.Quota)
	}
	return list
}

// QuotaRevision returns the revision of the last change of any quota. It never repeats.
func (v *View) QuotaRevision() uint64 { return v.quotaRevision }

func (s *workingState) quota(id uint64) (*Quota, bool) {
	if id == 0 {
		return nil, false
	}
	return s.quotas.Get(&Quota{Quota: &fsmpb.Quota{Id: id}})
}

// putQuota sets a quota, or changes its limits. A limit below the current use is accepted: from then
// on only writes that grow the use are refused.
func (a *applier) putQuota(p *fsmpb.PutQuota) *fsmpb.Result {
	if p.ExpectedRevision != a.quotaRevision {
		return failureResult(fsmpb.Code_CONFLICT, "the quotas changed")
	}
	n := &Quota{Quota: &fsmpb.Quota{Token: p.Token, Name: p.Name, MaxBytes: p.MaxBytes, MaxSecrets: p.MaxSecrets}}
	var was uint64
	if old, ok := a.quotaByToken(LookupToken(p.Token)); ok {
		n.Id, n.UsedBytes, n.UsedSecrets, was = old.Id, old.UsedBytes, old.UsedSecrets, quotaSize(old.Quota)
	} else if a.quotas.Len() >= MaxQuotas {
		return failureResult(fsmpb.Code_TOO_LARGE, "there are too many quotas")
	}
	if !a.fitsStateLimit(quotaSize(n.Quota), was) {
		return failureResult(fsmpb.Code_STATE_FULL, "")
	}
	a.quotaRevision = a.nextRevision()
	if n.Id == 0 {
		n.Id = a.quotaRevision
	}
	a.sizeBytes += quotaSize(n.Quota) - was
	a.quotas.Set(n)
	a.dirty.quotaLimitsOrUsageChanged, a.dirty.quotaLimitsChanged = true, true
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

// deleteQuota removes a quota. Its secrets keep its id, which no other quota ever gets.
func (a *applier) deleteQuota(p *fsmpb.DeleteQuota) *fsmpb.Result {
	old, ok := a.quotaByToken(LookupToken(p.Token))
	if !ok {
		return failureResult(fsmpb.Code_NOT_FOUND, "")
	}
	a.quotaRevision = a.nextRevision()
	a.sizeBytes -= quotaSize(old.Quota)
	a.quotas.Delete(old)
	a.dirty.quotaLimitsOrUsageChanged, a.dirty.quotaLimitsChanged = true, true
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

func (a *applier) quotaByToken(t LookupToken) (found *Quota, ok bool) {
	a.quotas.Scan(func(q *Quota) bool {
		found, ok = q, LookupToken(q.Token) == t
		return !ok
	})
	return found, ok
}

// assignQuota counts existing secrets to a quota, whatever its limits. It skips secrets that do not
// exist any more. Their revisions stay, because no decision depends on the quota of a secret.
func (a *applier) assignQuota(p *fsmpb.AssignQuota) *fsmpb.Result {
	if _, ok := a.quota(p.Id); !ok {
		return failureResult(fsmpb.Code_NOT_FOUND, "")
	}
	for _, token := range p.Tokens {
		old, ok := a.secrets.get(LookupToken(token))
		if !ok || old.pb.Quota == p.Id {
			continue
		}
		n := old.cloneWithoutVersions(len(old.pb.Versions))
		for i, v := range old.pb.Versions {
			n.addVersion(v, old.valueDigests[i])
		}
		n.pb.Quota = p.Id
		n.metadataHash = a.hasher.hashSecret(&n.pb)
		a.hashes.dataHash = a.hashes.dataHash.minus(old.metadataHash).plus(n.metadataHash)
		a.updateQuotaUsage(old, n)
		a.secrets.set(n)
		a.dirty.secretsChanged = true
		a.changes.secrets.add(n.token, &old.pb, &n.pb)
	}
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

// renumberQuotas gives every quota a new id, so that no secret counts towards any. The secrets of an
// archive name the quotas of their time. In another history of the cluster, the same id may mean
// another quota.
func (a *applier) renumberQuotas() {
	list := a.quotas.Items()
	a.quotas.Clear()
	for _, q := range list {
		a.quotaRevision = a.nextRevision()
		a.quotas.Set(&Quota{
			Quota: &fsmpb.Quota{
				Id:         a.quotaRevision,
				Token:      q.Token,
				Name:       q.Name,
				MaxBytes:   q.MaxBytes,
				MaxSecrets: q.MaxSecrets,
			},
		})
	}
	a.dirty.quotaLimitsOrUsageChanged, a.dirty.quotaLimitsChanged = true, true
}

// updateQuotaUsage updates the quotas for a secret that changes from old to n. Either may be nil.
func (a *applier) updateQuotaUsage(old, updated *secretRecord) {
	add := func(r *secretRecord, sign uint64) {
		if r == nil {
			return
		}
		if q, ok := a.quota(r.pb.Quota); ok {
			a.quotas.Set(&Quota{q.Quota, q.UsedBytes + sign*r.sizeBytes, q.UsedSecrets + sign})
			a.dirty.quotaLimitsOrUsageChanged = true
		}
	}
	add(old, ^uint64(0)) // -1
	add(updated, 1)
}

// firstOpOverQuota returns the number of the first operation that grows a quota beyond a limit, or 0. plans
// are those of the whole transaction, because one operation may make room for another.
func (a *applier) firstOpOverQuota(plans []opPlan) (operation uint32) {
	if a.quotas.Len() == 0 {
		return 0
	}
	type growth struct{ bytes, secrets int64 }
	grows := map[uint64]growth{} // for look-ups only, because map order is random
	add := func(r *secretRecord, sign int64) {
		if r != nil && r.pb.Quota != 0 {
			g := grows[r.pb.Quota]
			grows[r.pb.Quota] = growth{g.bytes + sign*int64(r.sizeBytes), g.secrets + sign}
		}
	}
	for i := range plans {
		add(plans[i].oldRecord, -1)
		add(plans[i].newRecord, 1)
	}
	for i := range plans {
		old, n := plans[i].oldRecord, plans[i].newRecord
		if n == nil || old != nil && old.pb.Quota == n.pb.Quota && old.sizeBytes >= n.sizeBytes {
			continue // another operation is the one that grows the quota
		}
		q, ok := a.quota(n.pb.Quota)
		if !ok {
			continue
		}
		over := func(grows int64, used, limit uint64) bool {
			return grows > 0 && limit > 0 && used+uint64(grows) > limit
		}
		if g := grows[n.pb.Quota]; over(g.bytes, q.UsedBytes, q.MaxBytes) ||
			over(g.secrets, q.UsedSecrets, q.MaxSecrets) {
			return uint32(i + 1)
		}
	}
	return 0
}

func checkQuota(token, name []byte, maxBytes, maxSecrets uint64) string {
	switch {
	case len(token) != len(LookupToken{}):
		return "token is not 32 bytes"
	case len(name) == 0 || len(name) > MaxEncryptedNameBytes:
		return "name empty or too long"
	case maxBytes == 0 && maxSecrets == 0:
		return "a quota without a limit"
	case maxBytes > 1<<62 || maxSecrets > 1<<62:
		return "limit too high"
	}
	return ""
}

func checkAssignQuota(p *fsmpb.AssignQuota) string {
	if hasUnknownFields(p) {
		return "unknown field"
	}
	if p.Id == 0 || len(p.Tokens) == 0 || len(p.Tokens) > MaxSecretsPerQuotaAssign {
		return "no quota, or not 1 to 4096 secrets"
	}
	for _, t := range p.Tokens {
		if len(t) != len(LookupToken{}) {
			return "token is not 32 bytes"
		}
	}
	return ""
}

// loadQuotas loads the quotas in the header of a snapshot. Their use follows from the secrets.
func (r *snapshotRestorer) loadQuotas(h *fsmpb.SnapshotHeader) string {
	last := uint64(0)
	if len(h.Quotas) > MaxQuotas || h.QuotaRevision > h.Revision {
		return "too many quotas, or a wrong revision"
	}
	tokens := map[LookupToken]bool{}
	for _, q := range h.Quotas {
		if bad := checkQuota(q.Token, q.Name, q.MaxBytes, q.MaxSecrets); bad != "" || hasUnknownFields(q) {
			return "a bad quota: " + bad
		}
		if q.Id <= last || q.Id > h.QuotaRevision || tokens[LookupToken(q.Token)] {
			return "quotas out of order"
		}
		last, tokens[LookupToken(q.Token)] = q.Id, true
		r.quotas.Set(&Quota{Quota: q})
		r.sizeBytes += quotaSize(q)
	}
	r.quotaRevision = h.QuotaRevision
	return ""
}

// recomputeQuotaUsage computes the use of all quotas from the secrets.
func (s *workingState) recomputeQuotaUsage() {
	if s.quotas.Len() == 0 {
		return
	}
	used := map[uint64]Quota{} // for look-ups only
	s.secrets.scan(func(r *secretRecord) bool {
		if r.pb.Quota != 0 {
			u := used[r.pb.Quota]
			used[r.pb.Quota] = Quota{UsedBytes: u.UsedBytes + r.sizeBytes, UsedSecrets: u.UsedSecrets + 1}
		}
		return true
	})
	for _, q := range s.quotas.Items() {
		s.quotas.Set(&Quota{q.Quota, used[q.Id].UsedBytes, used[q.Id].UsedSecrets})
	}
	s.dirty.quotaLimitsOrUsageChanged = true
}

// hashQuotas hashes all quotas, without their use. The hash of an empty list is zero.
func (h *recordHasher) hashQuotas(quotas *btree.BTreeG[*Quota]) (hash multisetHash) {
	if quotas.Len() == 0 {
		return hash
	}
	h.begin(hashKindQuotas)
	h.writeUint(uint64(quotas.Len()))
	quotas.Scan(func(q *Quota) bool {
		h.writeUint(q.Id)
		h.writeBytes(q.Token)
		h.writeBytes(q.Name)
		h.writeUint(q.MaxBytes)
		h.writeUint(q.MaxSecrets)
		return true
	})
	return h.end()
}
