package store

import (
	"errors"
	"strings"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/secret"
)

// writeAudit writes one audit record. It replaces names (the path, the deciding policy) by keyed
// hashes, unless the operator chose clear names. While this peer is sealed, there is no key for
// the hash, and names are left out.
func (s *Store) writeAudit(r Request, a audit.Record, durable bool) error {
	return s.auditFailureError(s.cfg.AuditLog.Append(s.withCallerAndHashedNames(r, a), durable))
}

// auditDenial records the decision about a caller that has shown no right so far. After the first ones,
// such decisions are counted in series.
func (s *Store) auditDenial(r Request, a audit.Record) error {
	a.Phase = audit.PhaseDecision
	return s.auditFailureError(s.denialRecorder.Record(s.withCallerAndHashedNames(r, a)))
}

// withCallerAndHashedNames returns a with the caller of r, and with hidden names.
func (s *Store) withCallerAndHashedNames(r Request, a audit.Record) audit.Record {
	a.RequestID, a.Caller = r.ID, r.Caller.ID
	if r.Caller.Session != nil {
		a.Login = r.Caller.Session.Login
	}
	path := a.Path
	a.Path = s.hashNameForAudit(path)
	if a.Path != path && len(path) <= secret.MaxPathBytes && strings.HasPrefix(a.Op, "secret.") {
		a.EncryptedPath, _ = s.cfg.Crypter.EncryptAuditPath(path) // empty while sealed, like the hash
	}
	if name, ok := strings.CutPrefix(a.GrantedBy, "policy "); ok {
		a.GrantedBy = "policy " + s.hashNameForAudit(name)
	}
	return a
}

// auditFailureError returns the error for a request whose record could not be written, or nil if err is nil.
func (s *Store) auditFailureError(err error) error {
	if err == nil {
		return nil
	}
	if now := s.cfg.Now().Unix(); s.auditErrorLoggedAtUnix.Swap(now) != now { // callers must not fill this log instead
		s.cfg.Logger.Error("rejected a request because its audit record could not be written", "error", err)
	}
	return &secret.Error{
		Code:    secret.CodeUnavailable,
		Message: "the audit log of this peer cannot be written, so it rejects all requests; use another peer",
		Cause:   err,
	}
}

// isAuditRecordAccepted reports whether the audit log has a record, or will have it, after this result of record.
func isAuditRecordAccepted(err error) bool {
	return err == nil || errors.Is(err, audit.ErrWriteDeferred)
}

// auditResultOf returns the decision and the result of a change that ended with err.
func auditResultOf(err error) (decision, result string) {
	code := secret.CodeOf(err)
	if code == secret.CodeOutcomeUnknown {
		return audit.DecisionOutcomeUnknown, string(code)
	}
	return audit.DecisionRefuse, string(code)
}

func (s *Store) hashNameForAudit(name string) string {
	// A text that is too long for a name is always hashed, so that callers cannot choose the size
	// of a record.
	if name == "" || s.cfg.AuditPlaintextPaths && len(name) <= secret.MaxPathBytes && !s.cfg.Crypter.IsSealed() {
		return name
	}
	hashed, err := s.cfg.Crypter.HashPath(name)
	if err != nil {
		return ""
	}
	return hashed
}

// auditAndDeny records and returns a refusal for lack of rights. Its text is the same whether or not
// the object exists.
func (s *Store) auditAndDeny(r Request, op, object string, p *readState) error {
	a := audit.Record{Op: op, Path: object, Decision: audit.DecisionDeny}
	if p != nil {
		a.RaftIndex = p.view.Index()
	}
	if err := s.auditDenial(r, a); err != nil {
		return err
	}
	return accessDeniedError()
}

func accessDeniedError() *secret.Error {
	return secret.Errorf(secret.CodeDenied,
		"permission denied for this identity; an administrator can grant it with a policy")
}

// rejectBeforeAuthorization records that an operation could not be decided, and returns why. The caller may have no
// right to it.
func (s *Store) rejectBeforeAuthorization(r Request, op, object string, cause error) error {
	if err := s.auditDenial(r, audit.Record{
		Op:       op,
		Path:     object,
		Decision: audit.DecisionRefuse,
		Result:   string(secret.CodeOf(cause)),
	}); err != nil {
		return err
	}
	return cause
}

// rejectAfterAuthorization records that the request of an allowed caller is invalid, and returns why.
func (s *Store) rejectAfterAuthorization(r Request, op, object string, cause error) error {
	a := audit.Record{
		Op:       op,
		Phase:    audit.PhaseDecision,
		Path:     object,
		Decision: audit.DecisionRefuse,
		Result:   string(secret.CodeOf(cause)),
	}
	if err := s.writeAudit(r, a, false); err != nil {
		return err
	}
	return cause
}
