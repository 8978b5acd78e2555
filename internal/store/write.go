package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/audit/outcomes"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

// accessCheck is the change of one object. Each act is authorized and audited separately.
type accessCheck struct {
	auditOp      string // name in the audit record: "secret.put", …
	objectName   string // name of the object, as the caller wrote it
	path         secret.Path
	permission   secret.Permission
	requiredRole secret.Role // if set, only this role may do it, and no policy can grant it
	auditDetail  string      // more for the intent; it has no names of secrets, and a bounded length
	// decide, if set, replaces the decision about path and permission.
	decide decideFunc
	// isIndependentOfPolicies is set if no change of another policy or access record can matter.
	isIndependentOfPolicies bool
}

// grantedBy returns the role or policy that lets caller do a, or "" if none does.
func (a accessCheck) grantedBy(p *readState, caller secret.Caller) (by string) {
	switch {
	case a.decide != nil:
		return a.decide(p, caller).GrantedBy
	case a.requiredRole != secret.RoleNone:
		return p.policies.decideByRole(caller, a.requiredRole).GrantedBy
	}
	return p.policies.Decide(caller, a.permission, a.path).GrantedBy
}

// writeOp is a request that writes. It has one act, or several for a transaction.
type writeOp struct {
	auditOp      string // operation as a whole
	accessChecks []accessCheck
	// requestFingerprintParts returns what identifies the request, so that its write id cannot serve for another
	// one. See bindWriteIDToRequest.
	requestFingerprintParts func() ([][]byte, error)
	// isTransaction is set if the caller gave a list of acts. An error about one act then has its number.
	isTransaction bool
	// needsLinearizableRead is set if build needs a new view after a rejection, because the rejection does not
	// carry enough.
	needsLinearizableRead bool
	// validate checks the request, after the caller is known to be allowed.
	validate func() error
	// buildCommand makes the command on p. If now is not nil, it has newer values than p for the objects
	// of the command. A *secret.Error from build is a negative answer.
	buildCommand func(state *readState, conflictState *fsmpb.Current) (*fsmpb.Command, error)
}

// fingerprintOf returns a fingerprint of the given parts.
func fingerprintOf(parts ...string) func() ([][]byte, error) {
	return func() (list [][]byte, _ error) {
		for _, part := range parts {
			list = append(list, []byte(part))
		}
		return list, nil
	}
}

// proposeRetryInterval is the time between attempts while there is no leader, or while the outcome of an
// attempt is unknown. An election takes some hundred milliseconds.
const proposeRetryInterval = 25 * time.Millisecond

// executeWrite carries out c: authorize, queue, decide, audit, propose. If the basis of the decision
// has changed, it decides again. All attempts share one write id, so the change is applied at
// most once.
func (s *Store) executeWrite(ctx context.Context, r Request, c writeOp) (*fsmpb.Result, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	w := &writeAttempt{store: s, req: r, op: c}
	result, err := w.lockAndRun(ctx)
	if err != nil {
		result, err = w.finalizeRefusal(ctx, err)
	}
	if err != nil {
		return nil, w.fail(err)
	}
	r.setResponseIndex(result.Index)
	return result, nil
}

// lockAndRun locks the paths of the change, and then runs the change. A caller without the right to
// write never enters the queue, where it would delay the others.
func (w *writeAttempt) lockAndRun(ctx context.Context) (*fsmpb.Result, error) {
	s := w.store
	var err error
	if w.readState, err = s.localState(); err != nil {
		return nil, err
	}
	if w.grantorPerAccessCheck, err = w.authorize(ctx); err != nil {
		return nil, err
	}
	names := make([]string, len(w.op.accessChecks))
	for i, a := range w.op.accessChecks {
		names[i] = a.objectName
		// All policies have one revision, which most decisions name. Two changes at once would refuse
		// each other again and again.
		if a.path == secret.SystemPoliciesPath {
			names[i] = string(secret.SystemPoliciesPath)
		}
	}
	leave, err := s.pathLocks.LockAll(ctx, names)
	if err != nil {
		return nil, secret.Errorf(secret.CodeOverloaded, "too many writers wait for this path; retry later")
	}
	defer leave()
	// From here on the change continues even if the caller leaves. The audit log must say how the
	// change ended, not only that the caller left.
	ctx, cancel := detachWithDeadline(ctx)
	defer cancel()

	if w.readState, err = s.localState(); err != nil { // newer than the view before the wait
		return nil, err
	}
	w.isStateLinearizable = false
	if err := w.checkIdempotencyIndex(ctx); err != nil {
		return nil, err
	}
	if err := w.assignWriteID(); err != nil {
		return nil, err
	}
	if err := w.bindWriteIDToRequest(); err != nil {
		return nil, err
	}
	return w.run(ctx)
}

// detachWithDeadline returns a context with the deadline of ctx. It does not end when the caller leaves.
func detachWithDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, _ := ctx.Deadline()
	return context.WithDeadline(context.WithoutCancel(ctx), deadline)
}

// assignWriteID gives the change its write id, unless it has one. All attempts share this id. It
// returns errInvalidIdempotencyIndex for a keyed id that checkIdempotencyIndex refuses: nothing was ever decided under
// it.
func (w *writeAttempt) assignWriteID() error {
	if w.writeID != nil {
		return nil
	}
	if id := w.req.WriteID; id.IsIdempotencyKey &&
		(id.IndexBeforeFirstAttempt == 0 || id.IndexBeforeFirstAttempt > w.readState.view.Index()) {
		return errInvalidIdempotencyIndex
	}
	w.clientWriteID, w.writeID = w.store.writeIDForLog(w.req, w.readState.view.Index())
	return nil
}

// bindWriteIDToRequest adds a MAC to the write id that binds it to the request. That takes time for a large request,
// so denied callers get there only within their budget for refusals.
//
// The MAC covers the values. Its key is as old as the cluster, so an attacker may know it. For that
// reason the MAC also covers the id that the client sent, of which the log has only a hash. Without
// that id the MAC tells nothing about a value: neither whether a guess is right, nor whether two
// values are equal.
func (w *writeAttempt) bindWriteIDToRequest() error {
	if w.writeID.Request != nil {
		return nil
	}
	parts, err := w.op.requestFingerprintParts()
	if err == nil {
		w.writeID.Request, err = w.store.cfg.Crypter.Fingerprint(
			append([][]byte{w.clientWriteID[:], []byte(w.op.auditOp)},
				parts...)...)
	}
	return err
}

var errInvalidIdempotencyIndex = errors.New("the idempotency key has no valid index (the Raft index after its dot)")

// checkIdempotencyIndex refuses a keyed id if its index says nothing about the past.
func (w *writeAttempt) checkIdempotencyIndex(ctx context.Context) error {
	id := w.req.WriteID
	switch {
	case !id.IsIdempotencyKey:
		return nil
	case id.IndexBeforeFirstAttempt == 0:
		return secret.Errorf(secret.CodeIdempotencyIndexRequired,
			"an idempotency key needs a Spike-Index from before its first attempt: "+
				"for a first attempt, use the Spike-Index of this response, and send the same one with every retry")
	case id.IndexBeforeFirstAttempt > w.readState.view.Index(): // this peer may only be behind
		if err := w.refreshState(ctx); err != nil {
			return err
		}
		if id.IndexBeforeFirstAttempt > w.readState.view.Index() {
			return secret.Invalid("Spike-Index", "this cluster has never returned this index")
		}
	}
	return nil
}

// writeAttempt is one run of a change.
type writeAttempt struct {
	store               *Store
	req                 Request
	op                  writeOp
	writeID             *fsmpb.WriteID
	clientWriteID       [16]byte // id that the client sent, or a random one; id has only its hash
	readState           *readState
	isStateLinearizable bool           // p was taken after a read-index round
	conflictState       *fsmpb.Current // values newer than p, from a rejection
	// roles or policies that allowed each act, when the caller was last allowed all; nil before
	grantorPerAccessCheck []string
	deniedCheckIndex      int  // index of the act that the caller was denied
	auditedIntentCount    int  // number of acts whose intent is in the audit log
	outcomesAudited       bool // their outcomes are in the audit log
	mayHaveApplied        bool // an attempt may have taken effect
}

func (w *writeAttempt) run(ctx context.Context) (*fsmpb.Result, error) {
	for {
		command, err := w.buildCommand(ctx)
		if err != nil {
			return nil, err
		}
		result, err := w.propose(ctx, command)
		if err != nil {
			return nil, err
		}
		switch result.Code {
		case fsmpb.Code_OK:
			return result, w.auditSuccess(result)
		case fsmpb.Code_CONFLICT:
			w.conflictState = result.Current
			if w.op.needsLinearizableRead {
				if err := w.refreshState(ctx); err != nil {
					return nil, err
				}
			}
		case fsmpb.Code_BASIS_MOVED:
			if err := w.refreshState(ctx); err != nil {
				return nil, err
			}
		default:
			return nil, w.resultError(result)
		}
	}
}

// auditSuccess records that the change was made. The record needs no fsync before the answer: the intent is
// durable, and package outcomes completes the log after a power loss.
func (w *writeAttempt) auditSuccess(result *fsmpb.Result) error {
	w.mayHaveApplied = true // until the record is written, the outcome must be reported as unknown
	return w.auditOutcomes(false, func(i int) audit.Record {
		r := audit.Record{
			Phase:     audit.PhaseOutcome,
			Decision:  audit.DecisionAllow,
			Result:    "ok",
			RaftIndex: result.Index,
		}
		if i < len(result.Operations) { // a policy has no versions
			r.Version = result.Operations[i].Version
		}
		return r
	})
}

// buildCommand authorizes, validates and builds the command on the current view. If the answer would
// be negative and that view may be stale, it decides again on a fresh one.
func (w *writeAttempt) buildCommand(ctx context.Context) (*fsmpb.Command, error) {
	s := w.store
	for {
		if err := w.req.checkNotBeforeFreeze(); err != nil {
			return nil, err
		}
		by, err := w.authorize(ctx)
		if err != nil {
			return nil, err
		}
		w.grantorPerAccessCheck = by
		if w.op.validate != nil {
			if err := w.op.validate(); err != nil {
				return nil, err
			}
		}
		// Take the epoch before anything is encrypted, because a rotation may happen at any moment.
		// Otherwise a value encrypted under an older key than the command names would be accepted
		// unnoticed.
		epoch, err := s.cfg.Crypter.CurrentDataKeyID()
		if err != nil {
			return nil, err
		}
		command, err := w.op.buildCommand(w.readState, w.conflictState)
		var negative *secret.Error
		if errors.As(err, &negative) && negative.Code != secret.CodeSealed && !w.isStateLinearizable &&
			w.conflictState == nil {
			if err := w.refreshState(ctx); err != nil {
				return nil, err
			}
			continue
		}
		if err != nil {
			return nil, err
		}
		if err := w.auditIntent(); err != nil {
			return nil, err
		}
		command.TimeUnixNano = s.cfg.Clock.Now().UnixNano()
		command.WriteId = w.writeID
		command.Basis = &fsmpb.Basis{
			PolicyRevision: proto.Uint64(w.readState.view.PolicyRevision()),
			SealGeneration: proto.Uint64(w.readState.view.Seal().Generation),
			DataEpoch:      epoch,
			QuotaRevision:  proto.Uint64(w.readState.view.QuotaRevision()),
		}
		if w.op.accessChecks[0].isIndependentOfPolicies {
			// No other policy had a part in this decision. With their revision, writers at the leader
			// would make those at other peers decide again until their time is up.
			command.Basis.PolicyRevision = nil
		}
		return command, nil
	}
}

// authorize returns the role or policy that allows each act, or errDenied if an act is not
// allowed. It denies only on a fresh view.
func (w *writeAttempt) authorize(ctx context.Context) ([]string, error) {
	for {
		by := make([]string, 0, len(w.op.accessChecks))
		for _, a := range w.op.accessChecks {
			why := a.grantedBy(w.readState, w.req.Caller)
			if why == "" {
				break
			}
			by = append(by, why)
		}
		switch w.deniedCheckIndex = len(by); {
		case len(by) == len(w.op.accessChecks):
			return by, nil
		case w.isStateLinearizable:
			return nil, errDenied
		}
		if err := w.refreshState(ctx); err != nil {
			return nil, err
		}
	}
}

// auditIntent records the intent of each act, once. All records are in one chain, so the fsync of the
// last makes all of them durable.
func (w *writeAttempt) auditIntent() error {
	for w.auditedIntentCount < len(w.op.accessChecks) {
		err := w.store.writeAudit(w.req, w.intentRecord(w.auditedIntentCount),
			w.auditedIntentCount == len(w.op.accessChecks)-1)
		if isAuditRecordAccepted(err) {
			w.auditedIntentCount++
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// intentRecord returns the record of the intent of one act.
func (w *writeAttempt) intentRecord(i int) audit.Record {
	a := w.op.accessChecks[i]
	r := audit.Record{
		Op:        a.auditOp,
		Path:      a.objectName,
		Detail:    a.auditDetail,
		Phase:     audit.PhaseIntent,
		Decision:  audit.DecisionAllow,
		GrantedBy: w.grantorPerAccessCheck[i],
		RaftIndex: w.readState.view.Index(),
	}
	if i == 0 {
		r.WriteID = outcomes.EncodeWriteID(w.writeID)
	}
	return r
}

// auditOutcomes writes one record for each intent. It continues after an error, because the log keeps
// outcomes until its disk accepts them.
func (w *writeAttempt) auditOutcomes(durable bool, record func(act int) audit.Record) (err error) {
	w.outcomesAudited = true
	for i, a := range w.op.accessChecks[:w.auditedIntentCount] {
		r := record(i)
		r.Op, r.Path = a.auditOp, a.objectName
		err = cmp.Or(err, w.store.writeAudit(w.req, r, durable && i == w.auditedIntentCount-1))
	}
	return err
}

// trackUnknownOutcome leaves the outcome of the change to Config.OutcomeTracker.
func (w *writeAttempt) trackUnknownOutcome() {
	if w.store.cfg.OutcomeTracker == nil {
		return
	}
	var u audit.UnfinishedWrite
	for i := range w.auditedIntentCount {
		u.Intents = append(u.Intents, w.store.withCallerAndHashedNames(w.req, w.intentRecord(i)))
	}
	w.store.cfg.OutcomeTracker.Track(u)
}

var errDenied = errors.New("denied")

func (w *writeAttempt) refreshState(ctx context.Context) error {
	p, err := w.store.linearizableState(ctx)
	if err != nil {
		return err
	}
	w.readState, w.isStateLinearizable, w.conflictState = p, true, nil
	return nil
}

// propose sends the command until it has a result or the time is up. It repeats an attempt with
// an unknown outcome under the same write id. If that attempt did take effect, the state
// machine answers with its result.
func (w *writeAttempt) propose(ctx context.Context, command *fsmpb.Command) (*fsmpb.Result, error) {
	encoded, err := fsm.EncodeCommand(command)
	if err != nil {
		return nil, err
	}
	for {
		if err := w.req.checkNotBeforeFreeze(); err != nil {
			return nil, err
		}
		answer, err := w.store.cfg.RaftLog.Propose(ctx, encoded)
		if err == nil {
			result := &fsmpb.Result{}
			if err := proto.Unmarshal(answer, result); err != nil {
				w.mayHaveApplied = true
				return nil, secret.Errorf(secret.CodeInternal,
					"cannot decode the leader's response; check that all peers run the same version")
			}
			return result, nil
		}
		switch secret.CodeOf(err) {
		case secret.CodeOutcomeUnknown:
			w.mayHaveApplied = true
		case secret.CodeUnavailable:
		default:
			return nil, err
		}
		if !wait.Sleep(ctx, proposeRetryInterval) {
			return nil, err
		}
	}
}

// fail records how the change ended, and returns the error for the caller. Once an attempt may
// have taken effect, the error says "unknown" unless the log has settled the outcome.
func (w *writeAttempt) fail(err error) error {
	err = w.maskIfOutcomeUnknown(err)
	if auditErr := w.auditFailure(err); auditErr != nil {
		return w.maskIfOutcomeUnknown(auditErr)
	}
	return err
}

// auditFailure records why the change was not made, or that its outcome is unknown. Without an
// intent, one record stands for all acts: a request that changes nothing must not fill the log.
func (w *writeAttempt) auditFailure(err error) error {
	decision, result := auditResultOf(err)
	switch {
	case w.outcomesAudited:
		return nil
	case w.auditedIntentCount > 0:
		r := audit.Record{Phase: audit.PhaseOutcome, Decision: decision, Result: result}
		if decision == audit.DecisionOutcomeUnknown {
			r.Phase = audit.PhaseOutcomePending
			defer w.trackUnknownOutcome()
		}
		return w.auditOutcomes(true, func(int) audit.Record { return r })
	}
	a, at := audit.Record{Op: w.op.auditOp, Decision: decision, Result: result}, -1
	if errors.Is(err, errDenied) {
		a.Decision, a.Result, a.RaftIndex, at = audit.DecisionDeny, "", w.readState.view.Index(), w.deniedCheckIndex
	} else if e := (*secret.Error)(nil); errors.As(err, &e) {
		at = e.FailedOperationNumber - 1
	}
	if !w.op.isTransaction {
		a.Op, a.Path = w.op.accessChecks[0].auditOp, w.op.accessChecks[0].objectName
	} else if at >= 0 && at < len(w.op.accessChecks) {
		a.Path, a.Detail = w.op.accessChecks[at].objectName, fmt.Sprintf("operation %d of %d, %s",
			at+1, len(w.op.accessChecks), w.op.accessChecks[at].auditOp)
	}
	if w.grantorPerAccessCheck == nil {
		return w.store.auditDenial(w.req, a)
	}
	a.Phase = audit.PhaseDecision
	return w.store.writeAudit(w.req, a, false)
}

// deniedError returns errDenied in the form that the caller sees.
func (w *writeAttempt) deniedError() *secret.Error {
	e := accessDeniedError()
	if w.auditedIntentCount > 0 {
		e.Message = "this identity may not do that any more; a policy changed during the request"
	}
	e.Cause = errDenied
	return e
}

// maskIfOutcomeUnknown returns err, or "outcome unknown" if the change may have been made. Only a refusal
// that the log has settled can still say "not done" then.
func (w *writeAttempt) maskIfOutcomeUnknown(err error) error {
	var e *secret.Error
	if w.mayHaveApplied && !(errors.As(err, &e) && e.IsFinalRefusal) {
		return unknownOutcomeError(err)
	}
	return err
}

func unknownOutcomeError(cause error) error {
	return &secret.Error{
		Code:    secret.CodeOutcomeUnknown,
		Message: "the outcome is unknown: the change may or may not have been made; read before writing again",
		Cause:   cause,
	}
}

// resultError returns the error for a result that ends the change.
func (w *writeAttempt) resultError(result *fsmpb.Result) error {
	number := 0
	if w.op.isTransaction {
		number = int(result.Operation)
	}
	switch result.Code {
	case fsmpb.Code_NOT_FOUND:
		// Use the same words as for an object that this peer misses before it proposes.
		secrets := result.GetCurrent().GetSecrets()
		switch n := int(result.Operation); {
		case n == 0:
			return policyNotFoundError()
		case n <= len(secrets) && secrets[n-1].Revision == 0:
			return WithOpIndex(number, secretNotFoundError())
		}
		return WithOpIndex(number,
			secret.Errorf(secret.CodeNotFound, "the secret has no version that this operation could change"))
	case fsmpb.Code_SEALED:
		return secret.Errorf(secret.CodeSealed, "the cluster is sealed by an operator")
	case fsmpb.Code_WINDOW_EXPIRED:
		e := secret.Errorf(secret.CodeWriteIDExpired,
			"the write id is too old to know whether an earlier attempt was made: "+
				"if there was none, retry with a new id; otherwise read before writing again")
		if w.mayHaveOtherAttempt() {
			e.Code, e.Reason = secret.CodeOutcomeUnknown, secret.ReasonWriteIDExpired
		}
		return e
	case fsmpb.Code_WRITE_ID_REUSED:
		return finalCopy(secret.Invalid("write id", "this id was already used for another request"))
	case fsmpb.Code_REFUSED:
		return earlierRefusalError(result.Refusal)
	case fsmpb.Code_TOO_LARGE:
		return WithOpIndex(number, secret.Errorf(secret.CodeTooLarge, "the secret is larger than the cluster allows"))
	case fsmpb.Code_QUOTA_FULL:
		return WithOpIndex(number, &secret.Error{
			Code:    secret.CodeStateFull,
			Reason:  ReasonQuotaFull,
			Message: "the quota for this path is used up; purge what is not needed, or have an administrator raise it",
		})
	case fsmpb.Code_STATE_FULL:
		return secret.Errorf(secret.CodeStateFull,
			"the cluster's state has reached its limit; purge what is not needed or raise state_limit_bytes")
	case fsmpb.Code_NOT_FOUNDED:
		return secret.Errorf(secret.CodeUnavailable, "the cluster is still being formed")
	}
	return &secret.Error{
		Code:    secret.CodeInternal,
		Message: "the change was refused by the state machine",
		Reason:  result.Code.String(),
		Cause:   errors.New(result.Reason),
	}
}
