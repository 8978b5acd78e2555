package fsm

import (
	"bytes"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
)

// RequiredFormatLevel returns the lowest format level that supports the command.
func RequiredFormatLevel(c *fsmpb.Command) uint32 {
	if raise, ok := c.Op.(*fsmpb.Command_RaiseLevel); ok {
		return raise.RaiseLevel.GetLevel()
	}
	return FirstFormatLevel
}

// EncodeCommand marshals a command for proposing. It replaces a level of 0 by that of RequiredFormatLevel. The only
// possible error is a string that is not UTF-8.
func EncodeCommand(c *fsmpb.Command) ([]byte, error) {
	if c.Level == 0 {
		c.Level = RequiredFormatLevel(c)
	}
	return proto.Marshal(c)
}

// DecodeResult decodes a result that Apply returned for one command.
func DecodeResult(b []byte) (*fsmpb.Result, error) {
	r := new(fsmpb.Result)
	if err := proto.Unmarshal(b, r); err != nil {
		return nil, err
	}
	return r, nil
}

func encodeResult(r *fsmpb.Result) []byte {
	b, err := proto.Marshal(r)
	if err != nil {
		// Marshal fails only for strings that are not UTF-8. The strings in a result are constants
		// of this package or were decoded from a command.
		panic("fsm: result not encodable: " + err.Error())
	}
	return b
}

// applier applies the commands of one entry to the state.
type applier struct {
	*workingState
	hasher         *recordHasher
	changes        *changeSet
	secretInterner secretInterner // see Options.InternSecretsFrom
	commandTime    int64          // time of the current command
	opPlans        []opPlan       // plans of the current transaction; the memory is reused
}

// applyCommand applies one command and returns its result. The order of its checks is part of the format
// level.
func (a *applier) applyCommand(b []byte, s commandPrescan) *fsmpb.Result {
	c, bad := decodeCommand(b, s)
	if bad == "" && c.WriteId != nil && c.WriteId.Index >= a.index {
		// Such an id would stay above the floor after the window dropped its result.
		bad = "write id carries an index that was not published yet"
	}
	if bad != "" {
		return a.reject(nil, fsmpb.Code_INVALID, bad)
	}
	switch c.Op.(type) {
	case *fsmpb.Command_Found: // sets the level of the cluster
	default:
		switch {
		case len(a.clusterID) == 0:
			return a.reject(c, fsmpb.Code_NOT_FOUNDED, "")
		case c.Level > a.formatLevel && c.GetRaiseLevel() == nil:
			return a.reject(c, fsmpb.Code_LEVEL_TOO_LOW, "")
		}
	}
	if w := c.WriteId; w != nil {
		if e, ok := a.dedupWindow.byWriteID[[16]byte(w.Id)]; ok {
			if !bytes.Equal(e.fingerprintBytes(), w.Request) {
				return a.reject(c, fsmpb.Code_WRITE_ID_REUSED, "")
			}
			return e.result()
		}
		if w.Index < a.dedupMinIndex() {
			return a.reject(c, fsmpb.Code_WINDOW_EXPIRED, "")
		}
	}
	// A refusal changes no record, so it needs no check of the basis.
	if op, ok := c.Op.(*fsmpb.Command_RefuseWrite); ok {
		e := newDedupEntry(c.WriteId, a.index)
		e.refusal = op.RefuseWrite.Refusal
		a.addToDedupWindow(a.hasher, e)
		r := e.result()
		r.Replayed = false
		return r
	}
	if !a.arePreconditionsMet(c.Basis) {
		return a.reject(c, fsmpb.Code_BASIS_MOVED, "")
	}
	r := a.dispatchCommand(c)
	if r.Code != fsmpb.Code_OK {
		rejected := a.reject(c, r.Code, r.Reason)
		rejected.Operation = r.Operation
		return rejected
	}
	r.Index, r.Revision = a.index, a.lastRevision
	if w := c.WriteId; w != nil {
		e := newDedupEntry(w, a.index)
		e.revision = r.Revision
		e.packOpResults(r.Operations)
		a.addToDedupWindow(a.hasher, e)
	}
	return r
}

// arePreconditionsMet reports whether everything that the proposer based its decision on is unchanged.
func (a *applier) arePreconditionsMet(b *fsmpb.Basis) bool {
	switch {
	case b == nil:
		return true
	case b.PolicyRevision != nil && *b.PolicyRevision != a.policyRevision,
		b.SealGeneration != nil && *b.SealGeneration != a.sealState.Generation,
		b.QuotaRevision != nil && *b.QuotaRevision != a.quotaRevision,
		b.DataEpoch != nil && !bytes.Equal(b.DataEpoch, a.currentDataKeyID()):
		return false
	}
	return true
}

// currentDataKeyID returns the id of the key epoch that encrypts secrets.
func (a *applier) currentDataKeyID() []byte {
	for _, e := range a.sealState.Epochs {
		if e.Purpose == "data" {
			return e.Id
		}
	}
	return nil
}

// dispatchCommand makes the remaining checks and changes the state. When the result is not OK, do changed
// nothing, and reject completes the result.
func (a *applier) dispatchCommand(c *fsmpb.Command) *fsmpb.Result {
	now := c.TimeUnixNano
	a.commandTime = now
	switch op := c.Op.(type) {
	case *fsmpb.Command_Found:
		return a.applyBootstrap(op.Found, c.Level)
	case *fsmpb.Command_PutSettings:
		return a.putSettings(op.PutSettings)
	case *fsmpb.Command_BeginShareSet:
		return a.beginShareSet(op.BeginShareSet)
	case *fsmpb.Command_CommitShareSet:
		return a.commitShareSet(op.CommitShareSet)
	case *fsmpb.Command_AbandonShareSet:
		return a.abandonShareSet(op.AbandonShareSet)
	case *fsmpb.Command_SetSeal:
		return a.applyOperatorSeal(op.SetSeal)
	case *fsmpb.Command_RecordRecovery:
		return a.markRecoverySharesWritten(op.RecordRecovery, now)
	case *fsmpb.Command_AnchorAudit:
		return a.recordAuditChainHead(op.AnchorAudit, now)
	case *fsmpb.Command_RaiseLevel:
		return a.raiseFormatLevel(op.RaiseLevel)
	case *fsmpb.Command_AbandonRestore:
		return a.abandonRestore(op.AbandonRestore)
	}
	// The other commands change secrets, policies or keys. They are refused while an operator has
	// sealed the cluster.
	if a.sealState.Sealed {
		return failureResult(fsmpb.Code_SEALED, "")
	}
	switch op := c.Op.(type) {
	case *fsmpb.Command_Transaction:
		return a.applyTransaction(op.Transaction)
	case *fsmpb.Command_PutPolicy:
		return a.putPolicy(op.PutPolicy, now)
	case *fsmpb.Command_DeletePolicy:
		return a.deletePolicy(op.DeletePolicy)
	case *fsmpb.Command_ReplaceKeyring:
		return a.replaceKeyring(op.ReplaceKeyring)
	case *fsmpb.Command_Reseal:
		return a.applyReencryptedRecords(op.Reseal)
	case *fsmpb.Command_PutQuota:
		return a.putQuota(op.PutQuota)
	case *fsmpb.Command_DeleteQuota:
		return a.deleteQuota(op.DeleteQuota)
	case *fsmpb.Command_AssignQuota:
		return a.assignQuota(op.AssignQuota)
	case *fsmpb.Command_RecordDrill:
		return a.recordRestoreDrill(op.RecordDrill.Drill, now)
	case *fsmpb.Command_BeginRestore:
		return a.beginRestore(op.BeginRestore)
	case *fsmpb.Command_RestoreChunk:
		return a.stageRestoreChunk(op.RestoreChunk)
	case *fsmpb.Command_CommitRestore:
		return a.commitRestore(op.CommitRestore)
	}
	return failureResult(fsmpb.Code_INVALID, "no operation") // unreachable: decode refuses such commands
}

func failureResult(code fsmpb.Code, reason string) *fsmpb.Result {
	return &fsmpb.Result{Code: code, Reason: reason}
}

// nextRevision returns the next revision. One counter serves all records. It advances with each change,
// not with each entry, so that two changes of one record in one entry have different revisions.
func (a *applier) nextRevision() uint64 {
	a.lastRevision++
	return a.lastRevision
}

// reject completes a rejection with what the writer needs to decide again. The command is nil if it
// could not be decoded.
func (a *applier) reject(c *fsmpb.Command, code fsmpb.Code, reason string) *fsmpb.Result {
	cur := &fsmpb.Current{
		PolicyRevision:   a.policyRevision,
		SealGeneration:   a.sealState.Generation,
		Sealed:           a.sealState.Sealed,
		DataEpoch:        a.currentDataKeyID(),
		PendingSet:       a.sealState.Pending.GetId(),
		CommittedSet:     a.sealState.Committed.GetId(),
		SettingsRevision: a.settingsRevision,
		WindowFloor:      a.dedupMinIndex(),
		ClusterId:        a.clusterID,
		Incarnation:      a.incarnation,
	}
	if a.stagedRestore != nil {
		cur.StagedNext = a.stagedRestore.nextSequence
	}
	switch op := c.GetOp().(type) {
	case *fsmpb.Command_Transaction:
		for _, o := range op.Transaction.Operations {
			cur.Secrets = append(cur.Secrets, a.currentSecret(LookupToken(o.Token)))
		}
	case *fsmpb.Command_PutPolicy:
		a.fillCurrentPolicy(cur, op.PutPolicy.Token)
	case *fsmpb.Command_DeletePolicy:
		a.fillCurrentPolicy(cur, op.DeletePolicy.Token)
	case *fsmpb.Command_AnchorAudit:
		if old, ok := a.auditAnchors.Get(&fsmpb.Anchor{Peer: op.AnchorAudit.Peer}); ok {
			cur.AnchorCount = old.Count
		}
	}
	return &fsmpb.Result{Code: code, Index: a.index, Reason: reason, Current: cur}
}

func (a *applier) currentSecret(t LookupToken) *fsmpb.CurrentSecret {
	r, _ := a.secrets.get(t)
	s := r.toProto()
	return &fsmpb.CurrentSecret{
		Revision:    s.GetRevision(),
		NextVersion: NextVersion(s),
		CasRequired: s.GetCasRequired(),
		DeleteAfter: s.GetDeleteAfter(),
	}
}

func (a *applier) fillCurrentPolicy(cur *fsmpb.Current, token []byte) {
	if r, ok := a.policies.get(LookupToken(token)); ok {
		cur.PolicyBodyRevision = r.pb.Revision
	}
}
