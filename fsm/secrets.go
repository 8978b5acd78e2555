package fsm

import (
	"crypto/sha256"
	"slices"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// opPlan is the effect of one operation on one secret. Making a plan changes nothing, so a
// transaction can make all of its plans before it applies any.
type opPlan struct {
	kind fsmpb.Operation_Kind
	// oldRecord is nil for a new secret, and n is nil for a purge. Both are nil when nothing changes,
	// which is not an error.
	oldRecord, newRecord *secretRecord
	hashDelta            multisetHash // change of the data hash by the versions of n and old
	result               *fsmpb.OperationResult
	failure              *fsmpb.Result // if set, no other field is
}

func failedPlan(code fsmpb.Code, reason string) opPlan {
	return opPlan{failure: failureResult(code, reason)}
}

// sizeChange returns the bytes that the plan adds to the state and the bytes that it removes.
func (p *opPlan) sizeChange() (addedBytes, freedBytes uint64) {
	if p.newRecord != nil {
		addedBytes = p.newRecord.sizeBytes
	}
	if p.oldRecord != nil {
		freedBytes = p.oldRecord.sizeBytes
	}
	return addedBytes, freedBytes
}

// applyTransaction applies all of its operations or none. They name different secrets, so it plans each
// of them on the same state.
func (a *applier) applyTransaction(t *fsmpb.Transaction) *fsmpb.Result {
	a.opPlans = a.opPlans[:0]
	var more, less uint64
	for i, o := range t.Operations {
		p := a.planOperation(o)
		if p.failure != nil {
			p.failure.Operation = uint32(i + 1)
			return p.failure
		}
		m, l := p.sizeChange()
		more, less = more+m, less+l
		a.opPlans = append(a.opPlans, p)
	}
	if !a.fitsStateLimit(more, less) {
		return failureResult(fsmpb.Code_STATE_FULL, "")
	}
	if at := a.firstOpOverQuota(a.opPlans); at > 0 {
		return &fsmpb.Result{Code: fsmpb.Code_QUOTA_FULL, Operation: at}
	}
	r := &fsmpb.Result{Code: fsmpb.Code_OK, Operations: make([]*fsmpb.OperationResult, len(a.opPlans))}
	for i := range a.opPlans {
		a.applyPlan(&a.opPlans[i])
		r.Operations[i] = a.opPlans[i].result
	}
	return r
}

// fitsStateLimit reports whether the state may change by so many bytes. Changes that do not grow it are
// always allowed.
func (a *applier) fitsStateLimit(addedBytes, freedBytes uint64) bool {
	return addedBytes <= freedBytes || a.sizeBytes-freedBytes+addedBytes <= a.settings.StateLimitBytes
}

// applyPlan applies a plan to the state.
func (a *applier) applyPlan(p *opPlan) {
	if p.oldRecord == nil && p.newRecord == nil {
		return
	}
	revision := a.nextRevision()
	a.updateQuotaUsage(p.oldRecord, p.newRecord)
	a.hashes.dataHash = a.hashes.dataHash.plus(p.hashDelta)
	if p.oldRecord != nil {
		a.hashes.dataHash = a.hashes.dataHash.minus(p.oldRecord.metadataHash)
		a.sizeBytes -= p.oldRecord.sizeBytes
	}
	act := SecretEvent{
		Kind:      p.kind,
		Secret:    p.oldRecord.toProto(),
		Versions:  p.result.Versions,
		UnixNanos: a.commandTime,
	}
	if n := p.newRecord; n != nil {
		n.pb.Revision = revision
		n.metadataHash = a.hasher.hashSecret(&n.pb)
		n = a.secretInterner.intern(n)
		a.hashes.dataHash = a.hashes.dataHash.plus(n.metadataHash)
		a.sizeBytes += n.sizeBytes
		a.secrets.set(n)
		a.changes.secrets.add(n.token, p.oldRecord.toProto(), &n.pb)
		act.Secret = &n.pb
	} else {
		a.secrets.delete(p.oldRecord)
		a.changes.secrets.add(p.oldRecord.token, &p.oldRecord.pb, nil)
	}
	if p.kind == fsmpb.Operation_PUT {
		act.Versions = []uint64{p.result.Version}
	}
	a.changes.addEvent(act)
	a.dirty.secretsChanged = true
}

// planOperation makes the plan of one operation. It refuses the operation if the secret changed since the
// proposer's decision.
func (a *applier) planOperation(o *fsmpb.Operation) opPlan {
	old, exists := a.secrets.get(LookupToken(o.Token))
	switch {
	case !exists && o.Kind != fsmpb.Operation_PUT && o.Kind != fsmpb.Operation_CONFIGURE:
		return failedPlan(fsmpb.Code_NOT_FOUND, "")
	case o.ExpectedRevision != old.toProto().GetRevision():
		return failedPlan(fsmpb.Code_CONFLICT, "the secret changed")
	}
	var p opPlan
	switch o.Kind {
	case fsmpb.Operation_PUT:
		p = a.planPut(old, o)
	case fsmpb.Operation_DELETE:
		p = a.planVersionChange(old, o.Versions, deleteTransition)
	case fsmpb.Operation_UNDELETE:
		p = a.planVersionChange(old, o.Versions, undeleteTransition(o.Expires))
	case fsmpb.Operation_DESTROY:
		p = a.planVersionChange(old, o.Versions, destroyTransition)
	case fsmpb.Operation_PURGE:
		p = a.planPurge(old)
	case fsmpb.Operation_CONFIGURE:
		p = a.planConfigure(old, o)
	default:
		// Unreachable: decode refuses such commands.
		return failedPlan(fsmpb.Code_INVALID, "no operation")
	}
	if p.newRecord != nil && (o.Kind == fsmpb.Operation_PUT || o.Kind == fsmpb.Operation_CONFIGURE) {
		p.newRecord.pb.Quota = o.Quota
	}
	p.kind = o.Kind
	return p
}

// planPut writes a version. If old is nil, the version begins a new secret.
func (a *applier) planPut(old *secretRecord, o *fsmpb.Operation) opPlan {
	if o.Version != NextVersion(old.toProto()) {
		return failedPlan(fsmpb.Code_CONFLICT, "the value is sealed under another version number")
	}
	if uint64(len(o.Value)) > a.settings.SecretLimitBytes {
		return failedPlan(fsmpb.Code_TOO_LARGE, "")
	}
	put := &fsmpb.Version{Version: o.Version, Created: a.commandTime, Expires: o.Expires, Value: o.Value}
	value := valueDigest(sha256.Sum256(o.Value))
	p := opPlan{
		oldRecord: old,
		hashDelta: a.hasher.hashVersion(LookupToken(o.Token), put, value),
		result:    &fsmpb.OperationResult{Version: o.Version},
	}
	if old == nil {
		head := a.newSecretMetadata(o)
		if head == nil {
			return failedPlan(fsmpb.Code_INVALID, "a new secret without a name")
		}
		head.Updated, head.Current, head.Oldest = a.commandTime, o.Version, o.Version
		p.newRecord = newSecretRecord(head, 1)
		p.newRecord.addVersion(put, value)
		return p
	}

	versions := old.pb.Versions
	drop := max(0, len(versions)+1-int(old.pb.MaxVersions)) // number of the lowest versions to drop
	p.newRecord = old.cloneWithoutVersions(len(versions) + 1 - drop)
	for i, v := range versions {
		if i < drop {
			p.hashDelta = p.hashDelta.minus(a.hasher.hashVersion(old.token, v, old.valueDigests[i]))
		} else {
			p.newRecord.addVersion(v, old.valueDigests[i])
		}
	}
	p.newRecord.addVersion(put, value)
	p.newRecord.pb.Updated, p.newRecord.pb.Current = a.commandTime, o.Version
	switch {
	case drop > 0:
		p.newRecord.pb.Oldest = p.newRecord.pb.Versions[0].Version
	case p.newRecord.pb.Oldest == 0:
		p.newRecord.pb.Oldest = o.Version
	}
	return p
}

// newSecretMetadata returns the head of a new secret, or nil if the operation has no name for it.
func (a *applier) newSecretMetadata(o *fsmpb.Operation) *fsmpb.Secret {
	if len(o.Name) == 0 {
		return nil
	}
	return &fsmpb.Secret{
		Token:       o.Token,
		PathKeyId:   o.PathKeyId,
		Name:        o.Name,
		MaxVersions: a.settings.MaxVersions,
		Created:     a.commandTime,
	}
}

// planConfigure replaces the settings and the custom metadata of a secret. If old is nil, it creates a
// secret without versions. A lower limit of versions drops none before the next put.
func (a *applier) planConfigure(old *secretRecord, o *fsmpb.Operation) opPlan {
	var head *fsmpb.Secret
	if old != nil {
		head = metadataOf(&old.pb)
	} else if head = a.newSecretMetadata(o); head == nil {
		return failedPlan(fsmpb.Code_INVALID, "a new secret without a name")
	}
	head.Updated, head.CasRequired, head.DeleteAfter, head.Custom = a.commandTime, o.CasRequired, o.DeleteAfter,
		o.Custom
	if head.MaxVersions = o.MaxVersions; o.MaxVersions == 0 {
		head.MaxVersions = a.settings.MaxVersions
	}
	versions := old.toProto().GetVersions()
	n := newSecretRecord(head, len(versions))
	for i, v := range versions {
		n.addVersion(v, old.valueDigests[i])
	}
	return opPlan{oldRecord: old, newRecord: n, result: &fsmpb.OperationResult{}}
}

// planPurge removes a secret with all its versions.
func (a *applier) planPurge(old *secretRecord) opPlan {
	var gain multisetHash
	for i, v := range old.pb.Versions {
		gain = gain.minus(a.hasher.hashVersion(old.token, v, old.valueDigests[i]))
	}
	return opPlan{oldRecord: old, hashDelta: gain, result: &fsmpb.OperationResult{}}
}

// versionTransition is the difference between delete, undelete and destroy.
type versionTransition struct {
	// defaultVersions chooses the versions when the operation names none.
	defaultVersions func(*fsmpb.Secret) []uint64
	// change returns the changed version, or nil if the version stays as it is.
	change func(v *fsmpb.Version, now int64) *fsmpb.Version
	// failIfUnchanged makes an operation that changes nothing NOT_FOUND instead of OK.
	failIfUnchanged bool
}

// deleteTransition hides versions. Deleting a version again updates its time. A destroyed version keeps its
// times.
var deleteTransition = versionTransition{
	defaultVersions: func(s *fsmpb.Secret) []uint64 { return []uint64{s.Current} },
	change: func(v *fsmpb.Version, now int64) *fsmpb.Version {
		if v.Destroyed {
			return nil
		}
		return &fsmpb.Version{Version: v.Version, Created: v.Created, Deleted: nonZeroTime(now), Value: v.Value}
	},
}

// undeleteTransition makes deleted versions live again. An operation without numbers applies to a wholly
// deleted secret only. It restores the highest version that was not destroyed. expires is the new
// time of deletion of these versions, or 0.
func undeleteTransition(expires int64) versionTransition {
	return versionTransition{
		defaultVersions: func(s *fsmpb.Secret) []uint64 {
			if s.Current != 0 {
				return nil
			}
			for _, v := range slices.Backward(s.Versions) {
				if !v.Destroyed {
					return []uint64{v.Version}
				}
			}
			return nil
		},
		change: func(v *fsmpb.Version, _ int64) *fsmpb.Version {
			if v.Destroyed || v.Deleted == 0 {
				return nil
			}
			return &fsmpb.Version{Version: v.Version, Created: v.Created, Expires: expires, Value: v.Value}
		},
		failIfUnchanged: true,
	}
}

// destroyTransition removes values permanently. The number and the times stay. A live version also gets
// the current time as its time of deletion.
var destroyTransition = versionTransition{
	change: func(v *fsmpb.Version, now int64) *fsmpb.Version {
		if v.Destroyed {
			return nil
		}
		d := &fsmpb.Version{Version: v.Version, Created: v.Created, Deleted: v.Deleted, Destroyed: true}
		if d.Deleted == 0 {
			d.Deleted = nonZeroTime(now)
		}
		return d
	},
}

// nonZeroTime returns now, or 1 if now is 0. A deletion time of 0 means live, and a proposer's clock that
// reads 0 must not undo a deletion.
func nonZeroTime(now int64) int64 {
	if now == 0 {
		return 1
	}
	return now
}

// planVersionChange deletes, undeletes or destroys versions of a secret.
func (a *applier) planVersionChange(old *secretRecord, versionNumbers []uint64, c versionTransition) opPlan {
	if len(versionNumbers) == 0 {
		versionNumbers = c.defaultVersions(&old.pb)
	}
	for i, v := range versionNumbers {
		if v == 0 {
			versionNumbers[i] = old.pb.Current // 0 if there is none, which matches no version
		}
	}
	slices.Sort(versionNumbers)

	n := old.cloneWithoutVersions(len(old.pb.Versions))
	n.pb.Updated = a.commandTime
	var gain multisetHash
	r := &fsmpb.OperationResult{}
	for i, v := range old.pb.Versions {
		value := old.valueDigests[i]
		if _, meant := slices.BinarySearch(versionNumbers, v.Version); meant {
			if changed := c.change(v, a.commandTime); changed != nil {
				gain = gain.minus(a.hasher.hashVersion(old.token, v, value))
				if changed.Destroyed {
					value = valueDigest{}
				}
				gain = gain.plus(a.hasher.hashVersion(old.token, changed, value))
				r.Versions = append(r.Versions, v.Version)
				v = changed
			}
		}
		n.addVersion(v, value)
	}
	switch {
	case len(r.Versions) > 0:
	case c.failIfUnchanged:
		return failedPlan(fsmpb.Code_NOT_FOUND, "nothing to undelete")
	default: // nothing changed, which is not an error
		return opPlan{result: r}
	}
	n.updateLiveVersionRange()
	return opPlan{oldRecord: old, newRecord: n, hashDelta: gain, result: r}
}
