package store

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/login"
	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

const (
	maxLoginRules = 1024
	// maxLoginDetailBytes bounds the reason of a refused login in the audit log.
	maxLoginDetailBytes = 1024
)

// unauthenticatedCaller stands for all strangers in the audit log. Their refusals are counted together, so a flood
// from many addresses cannot fill it.
var unauthenticatedCaller = secret.Caller{ID: "unauthenticated"}

var errLoginRuleNotFound = secret.Errorf(secret.CodeNotFound, "there is no login rule of this name")

// HasLoginRules reports whether this peer is unsealed and knows a login rule. It asks no other peer.
func (s *Store) HasLoginRules() bool {
	p := s.currentReadState.Load()
	return p != nil && len(p.policies.loginRules) > 0
}

// PutLoginRule creates or replaces a login rule, which ends its sessions. A rule makes identities, so only
// superusers may write one.
func (s *Store) PutLoginRule(ctx context.Context, r Request, rule types.LoginRule) (types.LoginRuleResponse, error) {
	var response types.LoginRuleResponse
	result, err := s.changeAccessRecord(ctx, r, accessRecordChange{
		check:      accessCheck{auditOp: "login.rule.put", objectName: rule.Name, requiredRole: secret.RoleSuperuser},
		recordName: loginRuleRecordPrefix + rule.Name,
		request:    rule,
		build: func(rules accessRules) (*accessRecord, error) {
			rule, err := login.CompleteRule(rule)
			if err != nil {
				return nil, err
			}
			if rules.loginRules[rule.Name] == nil && len(rules.loginRules) >= maxLoginRules {
				return nil, secret.Errorf(secret.CodeStateFull, "the cluster has 1024 login rules; delete one first")
			}
			for _, other := range sortedRecords(rules.loginRules) {
				if other.LoginRule.Name != rule.Name && login.CanCollide(rule, *other.LoginRule) {
					return nil, secret.Invalid("identity", fmt.Sprintf("the rule %s can give the same id to another "+
						"user; let the two identities differ in a fixed segment", other.LoginRule.Name))
				}
			}
			if path := login.ExamplePath(rule); path != "" {
				response.ExampleID = s.cfg.TrustDomains.ParseCaller(s.cfg.TrustDomains.Login, path).ID
				response.MatchingPolicies = rules.NamesFor(response.ExampleID)
			}
			return &accessRecord{LoginRule: &rule}, nil
		},
	})
	response.Index = result.RaftIndex
	return response, err
}

// DeleteLoginRule removes a login rule, which ends its sessions. Only superusers may.
func (s *Store) DeleteLoginRule(ctx context.Context, r Request, name string) (WriteResult, error) {
	return s.changeAccessRecord(ctx, r, accessRecordChange{
		check:      accessCheck{auditOp: "login.rule.delete", objectName: name, requiredRole: secret.RoleSuperuser},
		recordName: loginRuleRecordPrefix + name,
		build: func(rules accessRules) (*accessRecord, error) {
			if rules.loginRules[name] == nil {
				return nil, errLoginRuleNotFound
			}
			return nil, nil
		},
	})
}

// decideLoginAdministration allows those who may see login rules and end sessions.
func decideLoginAdministration(p *readState, caller secret.Caller) policy.Decision {
	return p.policies.decideByRole(caller, secret.RoleSuperuser, secret.RoleAdmin)
}

// ListLoginRules returns all login rules to superusers and admins, sorted by name.
func (s *Store) ListLoginRules(ctx context.Context, r Request) ([]types.LoginRule, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.authorizeReadWith(ctx, r, "login.rule.list", "", decideLoginAdministration, nil)
	if err != nil {
		return nil, err
	}
	return p.policies.selectLoginRules(""), nil
}

// LoginProviders returns where people log in. It shows nothing that the address of a login page would not show, so it
// needs no right and has no audit record.
func (s *Store) LoginProviders(ctx context.Context) ([]types.LoginProvider, error) {
	p, err := s.linearizableStateWithTimeout(ctx)
	if err != nil {
		return nil, err
	}
	providers := []types.LoginProvider{}
	for _, rule := range p.policies.selectLoginRules("") {
		if rule.Provider != types.ProviderOIDC {
			continue
		}
		i := slices.IndexFunc(providers, func(other types.LoginProvider) bool {
			return other.Issuer == rule.Issuer && other.ClientID == rule.Audience
		})
		if i < 0 {
			i, providers = len(providers), append(providers,
				types.LoginProvider{Issuer: rule.Issuer, ClientID: rule.Audience})
		}
		providers[i].Scopes = slices.Compact(
			slices.Sorted(slices.Values(slices.Concat(providers[i].Scopes, rule.Scopes))))
		providers[i].AllowDeviceFlow = providers[i].AllowDeviceFlow || rule.AllowDeviceFlow
	}
	return providers, nil
}

// selectLoginRules returns the rule of this name, or all rules for "". For an unknown name it returns the rules for
// JWT-SVIDs, because Vault's clients must name a role even where the JWT names the identity.
func (a accessRules) selectLoginRules(name string) []types.LoginRule {
	if record := a.loginRules[name]; record != nil {
		return []types.LoginRule{*record.LoginRule}
	}
	rules := []types.LoginRule{}
	for _, record := range sortedRecords(a.loginRules) {
		if name == "" || record.LoginRule.Provider == types.ProviderSPIFFE {
			rules = append(rules, *record.LoginRule)
		}
	}
	return rules
}

// ExplainLogin returns what each rule makes of a JWT, to superusers and admins. It makes no session.
func (s *Store) ExplainLogin(ctx context.Context, r Request, q types.LoginRequest) ([]types.LoginRuleResult, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	p, err := s.authorizeReadWith(ctx, r, "login.explain", q.Rule, decideLoginAdministration, nil)
	if err != nil {
		return nil, err
	}
	if q.Rule != "" && p.policies.loginRules[q.Rule] == nil {
		return nil, errLoginRuleNotFound
	}
	attempt, err := login.ParseAttempt(q)
	if err != nil {
		return nil, secret.Invalid("jwt", err.Error())
	}
	results := []types.LoginRuleResult{}
	for _, rule := range p.policies.selectLoginRules(q.Rule) {
		result := attempt.Evaluate(ctx, rule, s.cfg.ProviderKeys, s.cfg.TrustDomains, s.cfg.Clock.Now())
		explained := types.LoginRuleResult{Rule: rule.Name, SPIFFEID: result.Caller.ID}
		if result.Err != nil {
			explained.Problem = result.Err.Error()
		}
		results = append(results, explained)
	}
	return results, nil
}

// Login returns a token for a JWT that exactly one rule accepts. It writes nothing to the Raft log.
//
// Errors: CodeDenied, whose reason only the audit log has; CodeConflict with types.ReasonSeveralRules; and
// CodeUnavailable if this peer cannot fetch the provider's keys.
func (s *Store) Login(ctx context.Context, r Request, q types.LoginRequest) (Token, error) {
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	r.Caller = unauthenticatedCaller
	attempt, err := login.ParseAttempt(q)
	if err != nil {
		return Token{}, s.refuseLogin(r, login.Result{Err: err})
	}
	p, err := s.linearizableState(ctx)
	if err != nil {
		return Token{}, s.rejectBeforeAuthorization(r, "login", "", err)
	}
	var acceptingRules []string
	var accepted login.Result
	refused := login.Result{Err: errors.New("no login rule knows the issuer and the signature of the JWT")}
	for _, rule := range p.policies.selectLoginRules(q.Rule) {
		result := attempt.Evaluate(ctx, rule, s.cfg.ProviderKeys, s.cfg.TrustDomains, s.cfg.Clock.Now())
		switch {
		case result.Err == nil:
			accepted, acceptingRules = result, append(acceptingRules, rule.Name)
		case result.Description != "" || errors.Is(result.Err, login.ErrKeysUnavailable):
			refused = login.Result{
				Description: result.Description,
				Err:         fmt.Errorf("rule %s: %w", rule.Name, result.Err),
			}
		}
	}
	switch len(acceptingRules) {
	case 0:
		return Token{}, s.refuseLogin(r, refused)
	case 1:
		rule := p.policies.loginRules[acceptingRules[0]].LoginRule
		accepted.Caller.Session = &secret.Session{
			Rule:  rule.Name,
			Login: "rule=" + rule.Name + " " + accepted.Description,
		}
		r.Caller = accepted.Caller
		return s.issueToken(r, p, "login", time.Duration(rule.LifetimeSeconds)*time.Second)
	}
	return Token{}, s.rejectBeforeAuthorization(r, "login", "", &secret.Error{
		Code:    secret.CodeConflict,
		Reason:  types.ReasonSeveralRules,
		Message: "several login rules accept this JWT; choose one of " + strings.Join(acceptingRules, ", "),
	})
}

// refuseLogin records why a login failed, and returns an error that does not say it. JWTs with a valid signature
// have a series of their own, so that a flood of others does not hide them.
func (s *Store) refuseLogin(r Request, result login.Result) error {
	record := audit.Record{Op: "login", Decision: audit.DecisionRefuse, Login: result.Description}
	record.Detail = result.Err.Error()
	record.Detail = strings.ToValidUTF8(record.Detail[:min(len(record.Detail), maxLoginDetailBytes)], "")
	if result.Description != "" {
		record.Decision = audit.DecisionDeny
	}
	if err := s.auditDenial(r, record); err != nil {
		return err
	}
	if errors.Is(result.Err, login.ErrKeysUnavailable) {
		return secret.Errorf(secret.CodeUnavailable,
			"this peer cannot fetch the keys of the identity provider; retry, or see the peer's log")
	}
	return secret.Errorf(secret.CodeDenied,
		"permission denied for this login; an administrator finds the reason with 'spikectl login explain'")
}
