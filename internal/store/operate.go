package store

import (
	"context"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// Act is an operation on the cluster itself rather than on its contents.
type Act struct {
	Op     string        // name in the audit log
	Roles  []secret.Role // roles that may do it; no policy can grant it (SPIKE ADR-0029)
	Object string        // name that it is about; the audit log gets its hash
	Detail string        // more, for the audit log; its length must not depend on the caller
}

// Ask authorises and records a request to look at the cluster. It asks no other peer and needs
// no keys, so that operators can look at a broken cluster.
func (s *Store) Ask(r Request, a Act) error { return s.permit(r, a, audit.PhaseDecision) }

// Operate runs do, which changes the cluster. It records the intent first and the outcome
// afterwards. do may add details of the outcome to a.Detail.
func (s *Store) Operate(r Request, a *Act, do func() error) error {
	err := s.permit(r, *a, audit.PhaseIntent)
	if !isOnRecord(err) || !slices.Contains(a.Roles, r.Caller.Role) {
		return err
	}
	if err == nil {
		err = r.outdated()
	}
	if err == nil {
		err = do()
	}
	return s.outcome(r, audit.Record{Op: a.Op, Decision: audit.Allow, Detail: a.Detail}, err)
}

func (s *Store) permit(r Request, a Act, phase string) error {
	if !slices.Contains(a.Roles, r.Caller.Role) {
		return s.deny(r, a.Op, a.Object, nil)
	}
	record := audit.Record{Op: a.Op, Phase: phase, Path: a.Object, Decision: audit.Allow, By: "role " + string(r.Caller.Role), Detail: a.Detail, Index: s.Index()}
	return s.record(r, record, phase == audit.PhaseIntent)
}

// OfOwnAccord runs act, which this peer does without a request, and records it. The reason, by,
// is a setting or an earlier request. id is the request id in the audit log.
func (s *Store) OfOwnAccord(id, op, by, detail string, act func() error) error {
	r := Request{ID: id, Caller: s.cfg.Self}
	a := audit.Record{Op: op, Phase: audit.PhaseIntent, Decision: audit.Allow, By: by, Detail: detail, Index: s.Index()}
	err := s.record(r, a, true)
	if !isOnRecord(err) {
		return err
	}
	if err == nil {
		err = act()
	}
	return s.outcome(r, a, err)
}

// Observed durably records a change that the log committed at index, whichever peer asked for it.
func (s *Store) Observed(op, detail string, index uint64) error {
	a := audit.Record{Op: op, Phase: audit.PhaseDecision, Decision: audit.Allow, By: "the log", Detail: detail, Index: index}
	return s.record(Request{ID: "log", Caller: s.cfg.Self}, a, true)
}

// outcome records the outcome of a change whose intent was recorded.
func (s *Store) outcome(r Request, outcome audit.Record, err error) error {
	outcome.Phase, outcome.Result, outcome.By, outcome.Index = audit.PhaseOutcome, "ok", "", s.Index()
	if err != nil {
		outcome.Decision, outcome.Result = failure(err)
	}
	if auditErr := s.record(r, outcome, true); auditErr != nil {
		if outcome.Decision != audit.Refuse { // the change may have been made, so the answer must not deny it
			return unknownOutcome(auditErr)
		}
		return auditErr
	}
	return err
}

// CanListAll reports whether caller may know the names of all secrets, by its role or by a policy. It
// records nothing: the operation that shows the names has a record. A policy counts only if a quorum
// confirms it within a second.
func (s *Store) CanListAll(ctx context.Context, caller secret.Caller) bool {
	if policy.RoleGrants(caller.Role, secret.SystemSecrets) {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	p, err := s.fresh(ctx)
	return err == nil && p.policies.Decide(caller, secret.List, secret.SystemSecrets).Allowed
}

// Sealed reports whether the store is shut: this process has no keys, or does not follow the
// state yet.
func (s *Store) Sealed() bool { return s.public.Load() == nil }

// RefuseSealed records and returns the refusal of a request that cannot be examined, because
// this peer has no keys.
func (s *Store) RefuseSealed(r Request) error {
	_, err := s.current()
	if err == nil { // unsealed in the meantime: the caller may retry
		err = secret.Errorf(secret.CodeUnavailable, "this peer was sealed until this moment; ask again")
	}
	return s.refuse(r, "sealed", "", err)
}

// RefusePolicy answers a request to write an invalid policy. Callers that may write policies
// get the error invalid. All others get a denial.
func (s *Store) RefusePolicy(ctx context.Context, r Request, name string, invalid error) error {
	_, err := s.change(ctx, r, change{op: "policy.put", fingerprint: request(name, invalid.Error()),
		acts: []act{{op: "policy.put", object: name, on: secret.SystemPolicies, want: secret.Write}}, validate: func() error { return invalid }})
	return err
}
