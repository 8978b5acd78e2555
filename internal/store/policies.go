package store

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"strings"
	"sync"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/secret"
)

// Limits for the administrators of one folder, so that they cannot use up what all share.
const maxPoliciesPerDelegatedFolder, maxQuotasPerDelegatedFolder = 256, 64

// decideAnyAdministration allows the administrators of the whole tree, and those of any folder.
func decideAnyAdministration(wanted secret.Permission) decideFunc {
	return func(p *readState, caller secret.Caller) policy.Decision {
		return p.policies.DecideAnyBelow(caller, wanted, secret.SystemPoliciesPath)
	}
}

// decideAboutPolicy allows the administrators of the folder that a policy is about. If there is no policy of this
// name, it allows all administrators.
func decideAboutPolicy(name string, wanted secret.Permission) decideFunc {
	return func(p *readState, caller secret.Caller) policy.Decision {
		folder, exists := p.policies.Folder(name)
		if !exists {
			return decideAnyAdministration(wanted)(p, caller)
		}
		return p.policies.DecideAdministration(caller, wanted, folder)
	}
}

// checkDelegatedPolicyCount returns an error if caller administers only a part of the tree, and has filled it.
func (a accessRules) checkDelegatedPolicyCount(caller secret.Caller, name, folder string) error {
	teamFolder := a.limitedFolder(caller, folder)
	if _, exists := a.Folder(name); exists || teamFolder == "" {
		return nil
	}
	count := 0
	for _, other := range a.List() {
		if folder, _ := a.Folder(other.Name); isWithinPrefix(folder, teamFolder) {
			count++
		}
	}
	if count >= maxPoliciesPerDelegatedFolder {
		return secret.Errorf(secret.CodeStateFull, "the folder that you administer has 256 policies; delete one first")
	}
	return nil
}

// PutPolicy creates or replaces a policy. A replaced policy keeps its creation time. The caller must administer the
// folder of the new policy, and that of the replaced one.
func (s *Store) PutPolicy(ctx context.Context, r Request, p secret.Policy) (WriteResult, error) {
	var token fsm.LookupToken
	var steps int
	folder := sync.OnceValue(func() string { return policy.FolderOf(p.Path) })
	check := accessCheck{
		auditOp:    "policy.put",
		objectName: p.Name,
		path:       secret.SystemPoliciesPath,
		decide: func(at *readState, caller secret.Caller) policy.Decision {
			d := decideAboutPolicy(p.Name, secret.Write)(at, caller)
			if d.Allowed {
				d = at.policies.DecideAdministration(caller, secret.Write, folder())
			}
			return d
		},
		isIndependentOfPolicies: r.Caller.Session == nil &&
			policy.RoleGrantsFullAccess(r.Caller.Role, secret.SystemPoliciesPath),
	}
	result, err := s.executeWrite(ctx, r, writeOp{
		auditOp:      "policy.put",
		accessChecks: []accessCheck{check},
		requestFingerprintParts: func() ([][]byte, error) {
			request, err := json.Marshal(p)
			return [][]byte{[]byte(p.Name), request}, err
		},
		needsLinearizableRead: true, // the creation time comes from the view
		validate: func() error {
			var err error
			if steps, err = policy.Validate(p); err != nil {
				return err
			}
			token, _, err = s.cfg.Crypter.LookupTokenFor(replica.KindPolicy, p.Name)
			return err
		},
		buildCommand: func(at *readState, now *fsmpb.Current) (*fsmpb.Command, error) {
			if err := at.policies.checkDelegatedPolicyCount(r.Caller, p.Name, folder()); err != nil {
				return nil, err
			}
			body := policyBody{
				Name:        p.Name,
				SPIFFEID:    p.SPIFFEID,
				Path:        p.Path,
				Permissions: uint8(p.Permissions),
				Updated:     s.cfg.Clock.Now().UTC(),
			}
			body.Created = body.Updated
			if had, ok := at.policies.Get(p.Name); ok {
				body.Created = had.CreatedAt
			}
			plain, err := json.Marshal(body)
			if err != nil {
				return nil, err
			}
			sealed, err := s.cfg.Crypter.Encrypt(replica.KindPolicy, token, 0, plain)
			if err != nil {
				return nil, err
			}
			return &fsmpb.Command{Op: &fsmpb.Command_PutPolicy{PutPolicy: &fsmpb.PutPolicy{
				Token:            token[:],
				ExpectedRevision: policyRevision(at, now, token),
				Body:             sealed,
				Steps:            uint32(steps),
			}}}, nil
		},
	})
	if err != nil {
		return WriteResult{}, err
	}
	return WriteResult{RaftIndex: result.Index}, nil
}

// DeletePolicy removes a policy. It returns CodeNotFound if there is no policy of this name.
func (s *Store) DeletePolicy(ctx context.Context, r Request, name string) (WriteResult, error) {
	var token fsm.LookupToken
	result, err := s.executeWrite(ctx, r, writeOp{
		auditOp: "policy.delete",
		accessChecks: []accessCheck{
			{
				auditOp:    "policy.delete",
				objectName: name,
				path:       secret.SystemPoliciesPath,
				decide:     decideAboutPolicy(name, secret.Write),
			},
		},
		requestFingerprintParts: fingerprintOf(name),
		validate: func() error {
			_, err := secret.ParseName("policy name", name)
			if err == nil {
				token, _, err = s.cfg.Crypter.LookupTokenFor(replica.KindPolicy, name)
			}
			return err
		},
		buildCommand: func(at *readState, now *fsmpb.Current) (*fsmpb.Command, error) {
			revision := policyRevision(at, now, token)
			if revision == 0 {
				return nil, policyNotFoundError()
			}
			return &fsmpb.Command{
				Op: &fsmpb.Command_DeletePolicy{
					DeletePolicy: &fsmpb.DeletePolicy{Token: token[:], ExpectedRevision: revision},
				},
			}, nil
		},
	})
	if err != nil {
		return WriteResult{}, err
	}
	return WriteResult{RaftIndex: result.Index}, nil
}

// GetPolicy returns the policy of this name.
func (s *Store) GetPolicy(ctx context.Context, r Request, name string) (secret.Policy, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.authorizeReadWith(ctx, r, "policy.get", name, decideAboutPolicy(name, secret.Read),
		func(p *readState) error {
			if _, ok := p.policies.Get(name); !ok {
				return policyNotFoundError()
			}
			return nil
		})
	if err != nil {
		return secret.Policy{}, err
	}
	if _, err := secret.ParseName("policy name", name); err != nil {
		return secret.Policy{}, err
	}
	if found, ok := p.policies.Get(name); ok {
		return found, nil
	}
	return secret.Policy{}, policyNotFoundError()
}

// ListPolicies returns the policies of the folders that the caller administers, sorted by name.
// The caller must not change the slice.
func (s *Store) ListPolicies(ctx context.Context, r Request) ([]secret.Policy, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.authorizeReadWith(ctx, r, "policy.list", "", decideAnyAdministration(secret.List), nil)
	if err != nil {
		return nil, err
	}
	if p.policies.Decide(r.Caller, secret.List, secret.SystemPoliciesPath).Allowed {
		return p.policies.List(), nil
	}
	return slices.DeleteFunc(slices.Clone(p.policies.List()), func(other secret.Policy) bool {
		return !decideAboutPolicy(other.Name, secret.List)(p, r.Caller).Allowed
	}), nil
}

// Grant is a permission on a path, and the role or policy that gives it.
type Grant struct {
	Permission secret.Permission
	GrantedBy  string // empty for callers that may not read policies
}

// maxSubjectIDBytes bounds the subject of a check in its audit record. It is the length of the longest SPIFFE id.
const maxSubjectIDBytes = 2048

// EffectivePermissions returns what an identity may do with a path. Every caller may ask about itself. Only a caller
// that may read the policies of that path may ask about others.
func (s *Store) EffectivePermissions(
	ctx context.Context, r Request, subject secret.Caller, path string,
) ([]Grant, error) {
	const op = "policy.check"
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.linearizableState(ctx)
	if err == nil && p.policies.hasEnded(r.Caller) {
		err = invalidTokenError()
	}
	if err != nil {
		return nil, s.rejectBeforeAuthorization(r, op, path, err)
	}
	r.setResponseIndex(p.view.Index())
	reads := p.policies.DecideAdministration(r.Caller, secret.Read,
		policy.FolderOf(secret.Pattern{Kind: secret.Exact, Text: path}))
	a := audit.Record{
		Op:        op,
		Phase:     audit.PhaseDecision,
		Path:      path,
		Decision:  audit.DecisionAllow,
		GrantedBy: reads.GrantedBy,
		RaftIndex: p.view.Index(),
	}
	if subject.ID != r.Caller.ID {
		a.Detail = "subject " + strings.ToValidUTF8(subject.ID[:min(len(subject.ID), maxSubjectIDBytes)], "")
	}
	switch {
	case reads.Allowed:
		err = s.writeAudit(r, a, false)
	case subject.ID == r.Caller.ID: // this needs no right, so it must not fill the log
		err = s.auditDenial(r, a)
	default:
		a.Decision = audit.DecisionDeny
		err = cmp.Or(s.auditDenial(r, a), error(accessDeniedError()))
	}
	if err != nil {
		return nil, err
	}
	if _, err := secret.ParsePath(path); err != nil && !secret.Path(path).IsReserved() {
		return nil, err
	}
	var rights []Grant
	for _, want := range []secret.Permission{secret.Read, secret.Write, secret.List, secret.Execute, secret.Super} {
		d := p.policies.Decide(subject, want, pathForAuthorization(path))
		if !d.Allowed {
			continue
		}
		if !reads.Allowed {
			d.GrantedBy = ""
		}
		rights = append(rights, Grant{want, d.GrantedBy})
	}
	return rights, nil
}

func policyRevision(state *readState, conflictState *fsmpb.Current, token fsm.LookupToken) uint64 {
	if conflictState != nil {
		return conflictState.PolicyBodyRevision
	}
	if record, ok := state.view.Policy(token); ok {
		return record.Revision
	}
	return 0
}

func policyNotFoundError() error {
	return secret.Errorf(secret.CodeNotFound, "there is no policy of this name")
}
