package fsm

import (
	"crypto/sha256"
	"slices"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// plan is the effect of one operation on one secret. Making a plan changes nothing, so a
// transaction can make all of its plans before it enacts any.
type plan struct {
	kind fsmpb.Operation_Kind
	// old is nil for a new secret, and n is nil for a purge. Both are nil when nothing changes,
	// which is not an error.
	old, n  *secretRecord
	gain    sum // change of the data hash by the versions of n and old
	result  *fsmpb.OperationResult
	refused *fsmpb.Result // if set, no other field is
}

func refusal(code fsmpb.Code, reason string) plan { return plan{refused: refuse(code, reason)} }

// grows returns the bytes that the plan adds to the state and the bytes that it removes.
func (p *plan) grows() (more, less uint64) {
	if p.n != nil {
		more = p.n.size
	}
	if p.old != nil {
		less = p.old.size
	}
	return more, less
}

// transaction enacts all of its operations or none. They name different secrets, so it plans each
// of them on the same state.
func (a *applier) transaction(t *fsmpb.Transaction) *fsmpb.Result {
	a.plans = a.plans[:0]
	var more, less uint64
	for i, o := range t.Operations {
		p := a.plan(o)
		if p.refused != nil {
			p.refused.Operation = uint32(i + 1)
			return p.refused
		}
		m, l := p.grows()
		more, less = more+m, less+l
		a.plans = append(a.plans, p)
	}
	if !a.room(more, less) {
		return refuse(fsmpb.Code_STATE_FULL, "")
	}
	if at := a.exceeded(a.plans); at > 0 {
		return &fsmpb.Result{Code: fsmpb.Code_QUOTA_FULL, Operation: at}
	}
	r := &fsmpb.Result{Code: fsmpb.Code_OK, Operations: make([]*fsmpb.OperationResult, len(a.plans))}
	for i := range a.plans {
		a.enact(&a.plans[i])
		r.Operations[i] = a.plans[i].result
	}
	return r
}

// room reports whether the state may change by so many bytes. Changes that do not grow it are
// always allowed.
func (a *applier) room(more, less uint64) bool {
	return more <= less || a.size-less+more <= a.settings.StateLimitBytes
}

// enact applies a plan to the state.
func (a *applier) enact(p *plan) {
	if p.old == nil && p.n == nil {
		return
	}
	revision := a.revise()
	a.count(p.old, p.n)
	a.sums.data = a.sums.data.plus(p.gain)
	if p.old != nil {
		a.sums.data = a.sums.data.minus(p.old.head)
		a.size -= p.old.size
	}
	act := Act{Kind: p.kind, Secret: p.old.message(), Versions: p.result.Versions, Time: a.time}
	if n := p.n; n != nil {
		n.pb.Revision = revision
		n.head = a.hash.secret(&n.pb)
		n = a.beside.share(n)
		a.sums.data = a.sums.data.plus(n.head)
		a.size += n.size
		a.secrets.set(n)
		a.changes.secrets.add(n.token, p.old.message(), &n.pb)
		act.Secret = &n.pb
	} else {
		a.secrets.delete(p.old)
		a.changes.secrets.add(p.old.token, &p.old.pb, nil)
	}
	if p.kind == fsmpb.Operation_PUT {
		act.Versions = []uint64{p.result.Version}
	}
	a.changes.act(act)
	a.dirty.secrets = true
}

// plan makes the plan of one operation. It refuses the operation if the secret changed since the
// proposer's decision.
func (a *applier) plan(o *fsmpb.Operation) plan {
	old, exists := a.secrets.get(Token(o.Token))
	switch {
	case !exists && o.Kind != fsmpb.Operation_PUT && o.Kind != fsmpb.Operation_CONFIGURE:
		return refusal(fsmpb.Code_NOT_FOUND, "")
	case o.ExpectedRevision != old.message().GetRevision():
		return refusal(fsmpb.Code_CONFLICT, "the secret changed")
	}
	var p plan
	switch o.Kind {
	case fsmpb.Operation_PUT:
		p = a.planPut(old, o)
	case fsmpb.Operation_DELETE:
		p = a.planVersions(old, o.Versions, deletion)
	case fsmpb.Operation_UNDELETE:
		p = a.planVersions(old, o.Versions, undeletion(o.Expires))
	case fsmpb.Operation_DESTROY:
		p = a.planVersions(old, o.Versions, destruction)
	case fsmpb.Operation_PURGE:
		p = a.planPurge(old)
	case fsmpb.Operation_CONFIGURE:
		p = a.planConfigure(old, o)
	default:
		// Unreachable: decode refuses such commands.
		return refusal(fsmpb.Code_INVALID, "no operation")
	}
	if p.n != nil && (o.Kind == fsmpb.Operation_PUT || o.Kind == fsmpb.Operation_CONFIGURE) {
		p.n.pb.Quota = o.Quota
	}
	p.kind = o.Kind
	return p
}

// planPut writes a version. If old is nil, the version begins a new secret.
func (a *applier) planPut(old *secretRecord, o *fsmpb.Operation) plan {
	if o.Version != NextVersion(old.message()) {
		return refusal(fsmpb.Code_CONFLICT, "the value is sealed under another version number")
	}
	if uint64(len(o.Value)) > a.settings.SecretLimitBytes {
		return refusal(fsmpb.Code_TOO_LARGE, "")
	}
	put := &fsmpb.Version{Version: o.Version, Created: a.time, Expires: o.Expires, Value: o.Value}
	value := digest(sha256.Sum256(o.Value))
	p := plan{old: old, gain: a.hash.version(Token(o.Token), put, value), result: &fsmpb.OperationResult{Version: o.Version}}
	if old == nil {
		head := a.create(o)
		if head == nil {
			return refusal(fsmpb.Code_INVALID, "a new secret without a name")
		}
		head.Updated, head.Current, head.Oldest = a.time, o.Version, o.Version
		p.n = newSecretRecord(head, 1)
		p.n.addVersion(put, value)
		return p
	}

	versions := old.pb.Versions
	drop := max(0, len(versions)+1-int(old.pb.MaxVersions)) // number of the lowest versions to drop
	p.n = old.next(len(versions) + 1 - drop)
	for i, v := range versions {
		if i < drop {
			p.gain = p.gain.minus(a.hash.version(old.token, v, old.values[i]))
		} else {
			p.n.addVersion(v, old.values[i])
		}
	}
	p.n.addVersion(put, value)
	p.n.pb.Updated, p.n.pb.Current = a.time, o.Version
	switch {
	case drop > 0:
		p.n.pb.Oldest = p.n.pb.Versions[0].Version
	case p.n.pb.Oldest == 0:
		p.n.pb.Oldest = o.Version
	}
	return p
}

// create returns the head of a new secret, or nil if the operation has no name for it.
func (a *applier) create(o *fsmpb.Operation) *fsmpb.Secret {
	if len(o.Name) == 0 {
		return nil
	}
	return &fsmpb.Secret{Token: o.Token, PathKeyId: o.PathKeyId, Name: o.Name, MaxVersions: a.settings.MaxVersions, Created: a.time}
}

// planConfigure replaces the settings and the custom metadata of a secret. If old is nil, it creates a
// secret without versions. A lower limit of versions drops none before the next put.
func (a *applier) planConfigure(old *secretRecord, o *fsmpb.Operation) plan {
	var head *fsmpb.Secret
	if old != nil {
		head = headOf(&old.pb)
	} else if head = a.create(o); head == nil {
		return refusal(fsmpb.Code_INVALID, "a new secret without a name")
	}
	head.Updated, head.CasRequired, head.DeleteAfter, head.Custom = a.time, o.CasRequired, o.DeleteAfter, o.Custom
	if head.MaxVersions = o.MaxVersions; o.MaxVersions == 0 {
		head.MaxVersions = a.settings.MaxVersions
	}
	versions := old.message().GetVersions()
	n := newSecretRecord(head, len(versions))
	for i, v := range versions {
		n.addVersion(v, old.values[i])
	}
	return plan{old: old, n: n, result: &fsmpb.OperationResult{}}
}

// planPurge removes a secret with all its versions.
func (a *applier) planPurge(old *secretRecord) plan {
	var gain sum
	for i, v := range old.pb.Versions {
		gain = gain.minus(a.hash.version(old.token, v, old.values[i]))
	}
	return plan{old: old, gain: gain, result: &fsmpb.OperationResult{}}
}

// versionChange is the difference between delete, undelete and destroy.
type versionChange struct {
	// pick chooses the versions when the operation names none.
	pick func(*fsmpb.Secret) []uint64
	// change returns the changed version, or nil if the version stays as it is.
	change func(v *fsmpb.Version, now int64) *fsmpb.Version
	// must makes an operation that changes nothing NOT_FOUND instead of OK.
	must bool
}

// deletion hides versions. Deleting a version again updates its time. A destroyed version keeps its
// times.
var deletion = versionChange{
	pick: func(s *fsmpb.Secret) []uint64 { return []uint64{s.Current} },
	change: func(v *fsmpb.Version, now int64) *fsmpb.Version {
		if v.Destroyed {
			return nil
		}
		return &fsmpb.Version{Version: v.Version, Created: v.Created, Deleted: mark(now), Value: v.Value}
	},
}

// undeletion makes deleted versions live again. An operation without numbers applies to a wholly
// deleted secret only. It restores the highest version that was not destroyed. expires is the new
// time of deletion of these versions, or 0.
func undeletion(expires int64) versionChange {
	return versionChange{
		pick: func(s *fsmpb.Secret) []uint64 {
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
		must: true,
	}
}

// destruction removes values permanently. The number and the times stay. A live version also gets
// the current time as its time of deletion.
var destruction = versionChange{
	change: func(v *fsmpb.Version, now int64) *fsmpb.Version {
		if v.Destroyed {
			return nil
		}
		d := &fsmpb.Version{Version: v.Version, Created: v.Created, Deleted: v.Deleted, Destroyed: true}
		if d.Deleted == 0 {
			d.Deleted = mark(now)
		}
		return d
	},
}

// mark returns now, or 1 if now is 0. A deletion time of 0 means live, and a proposer's clock that
// reads 0 must not undo a deletion.
func mark(now int64) int64 {
	if now == 0 {
		return 1
	}
	return now
}

// planVersions deletes, undeletes or destroys versions of a secret.
func (a *applier) planVersions(old *secretRecord, numbers []uint64, c versionChange) plan {
	if len(numbers) == 0 {
		numbers = c.pick(&old.pb)
	}
	for i, v := range numbers {
		if v == 0 {
			numbers[i] = old.pb.Current // 0 if there is none, which matches no version
		}
	}
	slices.Sort(numbers)

	n := old.next(len(old.pb.Versions))
	n.pb.Updated = a.time
	var gain sum
	r := &fsmpb.OperationResult{}
	for i, v := range old.pb.Versions {
		value := old.values[i]
		if _, meant := slices.BinarySearch(numbers, v.Version); meant {
			if changed := c.change(v, a.time); changed != nil {
				gain = gain.minus(a.hash.version(old.token, v, value))
				if changed.Destroyed {
					value = digest{}
				}
				gain = gain.plus(a.hash.version(old.token, changed, value))
				r.Versions = append(r.Versions, v.Version)
				v = changed
			}
		}
		n.addVersion(v, value)
	}
	switch {
	case len(r.Versions) > 0:
	case c.must:
		return refusal(fsmpb.Code_NOT_FOUND, "nothing to undelete")
	default: // nothing changed, which is not an error
		return plan{result: r}
	}
	n.live()
	return plan{old: old, n: n, gain: gain, result: r}
}
