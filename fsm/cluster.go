package fsm

import (
	"bytes"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// putPolicy creates or replaces a policy.
func (a *applier) putPolicy(p *fsmpb.PutPolicy, now int64) *fsmpb.Result {
	old, exists := a.policies.get(LookupToken(p.Token))
	n := &policyRecord{token: LookupToken(p.Token)}
	n.pb.Token, n.pb.Body, n.pb.Steps, n.pb.Created, n.pb.Updated = n.token[:], p.Body, p.Steps, now, now
	n.sizeBytes = policySize(&n.pb)
	var was, revision uint64
	if exists {
		was, revision, n.pb.Created = old.sizeBytes, old.pb.Revision, old.pb.Created
	}
	if p.ExpectedRevision != revision {
		return failureResult(fsmpb.Code_CONFLICT, "the policy changed")
	}
	if n.sizeBytes > was && a.sizeBytes-was+n.sizeBytes > a.settings.StateLimitBytes {
		return failureResult(fsmpb.Code_STATE_FULL, "")
	}
	a.policyRevision = a.nextRevision()
	n.pb.Revision = a.policyRevision
	n.hash = a.hasher.hashPolicy(&n.pb)
	a.hashes.dataHash = a.hashes.dataHash.plus(n.hash)
	if exists {
		a.hashes.dataHash = a.hashes.dataHash.minus(old.hash)
	}
	a.sizeBytes += n.sizeBytes - was
	a.policies.set(n)
	a.dirty.policiesChanged = true
	a.changes.policies.add(n.token, old.toProto(), &n.pb)
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

// deletePolicy removes a policy.
func (a *applier) deletePolicy(p *fsmpb.DeletePolicy) *fsmpb.Result {
	old, ok := a.policies.get(LookupToken(p.Token))
	if !ok {
		return failureResult(fsmpb.Code_NOT_FOUND, "")
	}
	if p.ExpectedRevision != old.pb.Revision {
		return failureResult(fsmpb.Code_CONFLICT, "the policy changed")
	}
	a.policyRevision = a.nextRevision()
	a.hashes.dataHash = a.hashes.dataHash.minus(old.hash)
	a.sizeBytes -= old.sizeBytes
	a.policies.delete(old)
	a.dirty.policiesChanged = true
	a.changes.policies.add(old.token, &old.pb, nil)
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

// applyBootstrap gives the state its identity and its format level. A repeated command is accepted if the
// identity is the same. It does not compare the settings, because they may have changed since.
func (a *applier) applyBootstrap(f *fsmpb.Found, level uint32) *fsmpb.Result {
	if len(a.clusterID) != 0 {
		if bytes.Equal(a.clusterID, f.ClusterId) && a.incarnation == f.Incarnation {
			return &fsmpb.Result{Code: fsmpb.Code_OK}
		}
		return failureResult(fsmpb.Code_CONFLICT, "founded as another cluster")
	}
	a.clusterID, a.incarnation, a.formatLevel = f.ClusterId, f.Incarnation, level
	return a.applySettings(f.Settings)
}

// putSettings replaces the settings. It accepts a limit below the current size: from then on only
// commands that grow the state are refused. A smaller write-id window drops results at once.
func (a *applier) putSettings(p *fsmpb.PutSettings) *fsmpb.Result {
	if p.ExpectedRevision != a.settingsRevision {
		return failureResult(fsmpb.Code_CONFLICT, "the settings changed")
	}
	return a.applySettings(p.Settings)
}

func (a *applier) applySettings(s *fsmpb.Settings) *fsmpb.Result {
	settings, bad := settingsWithDefaults(s)
	if bad != "" {
		return failureResult(fsmpb.Code_INVALID, bad) // unreachable: decode refuses such commands
	}
	a.settings = settings
	a.settingsRevision = a.nextRevision()
	a.dirty.settingsChanged = true
	a.trimDedupWindow(a.hasher)
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

// raiseFormatLevel allows commands to use a newer level. Builds that do not know the level have already
// stopped at this command.
func (a *applier) raiseFormatLevel(r *fsmpb.RaiseLevel) *fsmpb.Result {
	a.formatLevel = max(a.formatLevel, r.Level)
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

// updateSealState replaces the state of the seal with a changed copy.
func (a *applier) updateSealState(change func(*fsmpb.SealState)) *fsmpb.Result {
	old := a.sealState
	n := &fsmpb.SealState{
		Sealed:        old.Sealed,
		Generation:    old.Generation,
		Committed:     old.Committed,
		Pending:       old.Pending,
		Keyring:       old.Keyring,
		Epochs:        old.Epochs,
		RecoveryIndex: old.RecoveryIndex,
		RecoveryTime:  old.RecoveryTime,
	}
	change(n)
	a.sizeBytes += sealStateSize(n) - sealStateSize(old)
	a.sealState = n
	a.dirty.sealStateChanged = true
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}

// beginShareSet makes a share set pending and replaces any other pending one. The caller must name
// the committed set.
func (a *applier) beginShareSet(b *fsmpb.BeginShareSet) *fsmpb.Result {
	var supersedes []byte
	if isValidID(b.Supersedes) {
		supersedes = b.Supersedes
	}
	committed := a.sealState.Committed.GetId()
	if !bytes.Equal(supersedes, committed) {
		return failureResult(fsmpb.Code_CONFLICT, "another share set is committed")
	}
	if bytes.Equal(b.Set.Id, committed) {
		return failureResult(fsmpb.Code_CONFLICT, "this share set is committed already")
	}
	return a.updateSealState(func(s *fsmpb.SealState) { s.Pending = b.Set })
}

// commitShareSet makes the pending share set the committed one, and stores the keyring that is
// encrypted under its root key.
func (a *applier) commitShareSet(c *fsmpb.CommitShareSet) *fsmpb.Result {
	if !bytes.Equal(c.Id, a.sealState.Pending.GetId()) {
		return failureResult(fsmpb.Code_SUPERSEDED, "")
	}
	if c.Incarnation != 0 {
		if c.Incarnation < a.incarnation {
			return failureResult(fsmpb.Code_CONFLICT, "the incarnation would fall")
		}
		a.incarnation = c.Incarnation
	}
	return a.updateSealState(func(s *fsmpb.SealState) {
		s.Committed, s.Pending, s.Keyring, s.Epochs = s.Pending, nil, c.Keyring, c.Epochs
		// Recovery shares of the previous set no longer open anything.
		s.RecoveryIndex, s.RecoveryTime = 0, 0
	})
}

// abandonShareSet drops the pending share set.
func (a *applier) abandonShareSet(c *fsmpb.AbandonShareSet) *fsmpb.Result {
	if !bytes.Equal(c.Id, a.sealState.Pending.GetId()) {
		return failureResult(fsmpb.Code_SUPERSEDED, "")
	}
	return a.updateSealState(func(s *fsmpb.SealState) { s.Pending = nil })
}

// applyOperatorSeal seals or unseals the cluster by order of an operator.
func (a *applier) applyOperatorSeal(p *fsmpb.SetSeal) *fsmpb.Result {
	if p.ExpectedGeneration != a.sealState.Generation {
		return failureResult(fsmpb.Code_CONFLICT, "the seal changed")
	}
	if len(p.Committed) != 0 && !bytes.Equal(p.Committed, a.sealState.Committed.GetId()) {
		return failureResult(fsmpb.Code_CONFLICT, "another share set is committed")
	}
	return a.updateSealState(func(s *fsmpb.SealState) { s.Sealed, s.Generation = p.Sealed, s.Generation+1 })
}

// markRecoverySharesWritten records that people hold recovery shares of the committed set.
func (a *applier) markRecoverySharesWritten(p *fsmpb.RecordRecovery, now int64) *fsmpb.Result {
	if !bytes.Equal(p.Committed, a.sealState.Committed.GetId()) {
		return failureResult(fsmpb.Code_SUPERSEDED, "")
	}
	return a.updateSealState(func(s *fsmpb.SealState) { s.RecoveryIndex, s.RecoveryTime = a.index, now })
}

// recordAuditChainHead records the head of a peer's audit chain. It works while the cluster is sealed and
// when the state is full, because peers without anchors cannot audit, and so cannot answer.
func (a *applier) recordAuditChainHead(p *fsmpb.AnchorAudit, now int64) *fsmpb.Result {
	n := &fsmpb.Anchor{
		Peer:       p.Peer,
		Count:      p.Count,
		Head:       p.Head,
		File:       p.File,
		FirstCount: p.FirstCount,
		Index:      a.index,
		Time:       now,
	}
	old, exists := a.auditAnchors.Get(n)
	switch {
	case exists && p.Count <= old.Count:
		return failureResult(fsmpb.Code_CONFLICT, "the audit chain is anchored further on")
	case exists:
		a.hashes.auditAnchorsHash = a.hashes.auditAnchorsHash.minus(a.hasher.hashAuditAnchor(old))
		a.sizeBytes -= auditAnchorSize(old)
	case a.auditAnchors.Len() >= MaxAuditAnchors:
		return failureResult(fsmpb.Code_TOO_LARGE, "too many peers have anchored")
	}
	a.hashes.auditAnchorsHash = a.hashes.auditAnchorsHash.plus(a.hasher.hashAuditAnchor(n))
	a.sizeBytes += auditAnchorSize(n)
	a.auditAnchors.Set(n)
	a.dirty.auditAnchorsChanged = true
	return &fsmpb.Result{Code: fsmpb.Code_OK}
}
