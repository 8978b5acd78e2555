package store

import (
	"context"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// AdminOp is an operation on the cluster itself rather than on its contents.
type AdminOp struct {
	AuditOp      string        // name in the audit log
	AllowedRoles []secret.Role // roles that may do it; no policy can grant it (SPIKE ADR-0029)
	ObjectName   string        // name that it is about; the audit log gets its hash
	AuditDetail  string        // more, for the audit log; its length must not depend on the caller
}

// AuthorizeAdminRead authorizes and records a request to look at the cluster. It asks no other peer and needs
// no keys, so that operators can look at a broken cluster. That does not hold for a caller with a token.
func (s *Store) AuthorizeAdminRead(r Request, a AdminOp) error {
	return s.authorizeAdminOp(r, a, audit.PhaseDecision)
}

// RunAdminOp runs do, which changes the cluster. It records the intent first and the outcome
// afterwards. do may add details of the outcome to a.Detail.
func (s *Store) RunAdminOp(r Request, a *AdminOp, action func() error) error {
	err := s.authorizeAdminOp(r, *a, audit.PhaseIntent)
	if !isAuditRecordAccepted(err) || !slices.Contains(a.AllowedRoles, r.Caller.Role) {
		return err
	}
	if err == nil {
		err = r.checkNotBeforeFreeze()
	}
	if err == nil {
		err = action()
	}
	return s.auditOutcome(r, audit.Record{Op: a.AuditOp, Decision: audit.DecisionAllow, Detail: a.AuditDetail}, err)
}

func (s *Store) authorizeAdminOp(r Request, a AdminOp, phase string) error {
	if !slices.Contains(a.AllowedRoles, r.Caller.Role) {
		return s.auditAndDeny(r, a.AuditOp, a.ObjectName, nil)
	}
	if r.Caller.Session != nil { // unlike a certificate, a session can be revoked
		if _, err := s.confirmSession(context.Background(), r, a.AuditOp); err != nil {
			return err
		}
	}
	record := audit.Record{
		Op:        a.AuditOp,
		Phase:     phase,
		Path:      a.ObjectName,
		Decision:  audit.DecisionAllow,
		GrantedBy: "role " + string(r.Caller.Role),
		Detail:    a.AuditDetail,
		RaftIndex: s.ReadStateIndex(),
	}
	return s.writeAudit(r, record, phase == audit.PhaseIntent)
}

// RunSystemOp runs act, which this peer does without a request, and records it. The reason, by,
// is a setting or an earlier request. id is the request id in the audit log.
func (s *Store) RunSystemOp(requestID, op, triggeredBy, detail string, action func() error) error {
	r := Request{ID: requestID, Caller: s.cfg.SelfIdentity}
	a := audit.Record{
		Op:        op,
		Phase:     audit.PhaseIntent,
		Decision:  audit.DecisionAllow,
		GrantedBy: triggeredBy,
		Detail:    detail,
		RaftIndex: s.ReadStateIndex(),
	}
	err := s.writeAudit(r, a, true)
	if !isAuditRecordAccepted(err) {
		return err
	}
	if err == nil {
		err = action()
	}
	return s.auditOutcome(r, a, err)
}

// AuditCommittedChange durably records a change that the log committed at index, whichever peer asked for it.
func (s *Store) AuditCommittedChange(op, detail string, index uint64) error {
	a := audit.Record{
		Op:        op,
		Phase:     audit.PhaseDecision,
		Decision:  audit.DecisionAllow,
		GrantedBy: "the log",
		Detail:    detail,
		RaftIndex: index,
	}
	return s.writeAudit(Request{ID: "log", Caller: s.cfg.SelfIdentity}, a, true)
}

// auditOutcome records the outcome of a change whose intent was recorded.
func (s *Store) auditOutcome(r Request, outcome audit.Record, err error) error {
	outcome.Phase, outcome.Result, outcome.GrantedBy, outcome.RaftIndex = audit.PhaseOutcome,
		"ok", "", s.ReadStateIndex()
	if err != nil {
		outcome.Decision, outcome.Result = auditResultOf(err)
	}
	if auditErr := s.writeAudit(r, outcome, true); auditErr != nil {
		if outcome.Decision != audit.DecisionRefuse { // the change may have been made, so the answer must not deny it
			return unknownOutcomeError(auditErr)
		}
		return auditErr
	}
	return err
}

// CanListAll reports whether caller may know the names of all secrets, by its role or by a policy. It
// records nothing: the operation that shows the names has a record. A policy counts only if a quorum
// confirms it within a second.
func (s *Store) CanListAll(ctx context.Context, caller secret.Caller) bool {
	if caller.Session == nil && policy.RoleGrantsFullAccess(caller.Role, secret.SystemSecretsPath) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	p, err := s.linearizableState(ctx)
	return err == nil && p.policies.Decide(caller, secret.List, secret.SystemSecretsPath).Allowed
}

// Sealed reports whether the store is shut: this process has no keys, or does not follow the
// state yet.
func (s *Store) Sealed() bool { return s.currentReadState.Load() == nil }

// AuditSealedRefusal records and returns the refusal of a request that cannot be examined, because
// this peer has no keys.
func (s *Store) AuditSealedRefusal(r Request) error {
	_, err := s.localState()
	if err == nil { // unsealed in the meantime: the caller may retry
		err = secret.Errorf(secret.CodeUnavailable, "this peer has only just been unsealed; retry")
	}
	return s.rejectBeforeAuthorization(r, "sealed", "", err)
}

// RejectInvalidPolicy answers a request to write an invalid policy. Callers that may write policies
// get the error invalid. All others get a denial.
func (s *Store) RejectInvalidPolicy(ctx context.Context, r Request, name string, invalid error) error {
	_, err := s.executeWrite(ctx, r, writeOp{
		auditOp:                 "policy.put",
		requestFingerprintParts: fingerprintOf(name, invalid.Error()),
		accessChecks: []accessCheck{
			{
				auditOp:    "policy.put",
				objectName: name,
				path:       secret.SystemPoliciesPath,
				decide:     decideAnyAdministration(secret.Write),
			},
		},
		validate: func() error { return invalid },
	})
	return err
}
