// Package s3policy reads bucket policies in S3's format, and decides requests by them.
//
// Parse refuses everything that Decide cannot evaluate, because an ignored Deny is a hole. The
// package does no I/O and reads no clock. A Policy is immutable and safe for concurrent use.
package s3policy

import (
	"slices"
)

// Effect is what a policy says about a request.
type Effect int

// The effects.
const (
	NoEffect Effect = iota // no statement applies
	Allow
	Deny
)

func (e Effect) String() string {
	switch e {
	case Allow:
		return "Allow"
	case Deny:
		return "Deny"
	}
	return "None"
}

// Request is one action of one caller on one bucket or object.
type Request struct {
	AccessKeyID string // the caller's access key id, or ""
	SPIFFEID    string // the caller's SPIFFE id, or ""
	Tenant      string // the caller's tenant
	Action      string // such as "s3:GetObject"
	Bucket      string
	ObjectKey   string // "" for the bucket itself
	// ConditionValues returns the values of a condition key, or nil if the request has none. It gets the
	// key in lower case. If ConditionValues is nil, all keys are absent.
	ConditionValues func(key string) []string
}

// Decision is an effect with its reason.
type Decision struct {
	Effect Effect
	// StatementName is the Sid of the deciding statement, or its position from 1, such as "#2".
	StatementName string
}

// Policy is a checked bucket policy.
type Policy struct {
	version    string
	statements []statement
}

type statement struct {
	name                     string // see Decision.StatementName
	effect                   Effect
	principals               []principal
	principalsLackAWSWrapper bool     // whether the principals stand without {"AWS": …}
	actions                  []string // patterns, as written
	resources                []string // patterns, without resourcePrefix
	conditions               []condition
}

// Decide returns the first Deny that applies to r, or else the first Allow, or else NoEffect.
// A nil Policy returns NoEffect.
func (p *Policy) Decide(r Request) Decision {
	var decision Decision
	if p == nil {
		return decision
	}
	resource := r.Bucket
	if r.ObjectKey != "" {
		resource += "/" + r.ObjectKey
	}
	for i := range p.statements {
		s := &p.statements[i]
		if s.effect == decision.Effect || !s.appliesTo(r, resource) {
			continue
		}
		decision = Decision{s.effect, s.name}
		if s.effect == Deny {
			break
		}
	}
	return decision
}

// HasAllowFor reports whether an Allow names the caller and the action of r, for any resource and conditions. A nil
// Policy has none.
func (p *Policy) HasAllowFor(r Request) bool {
	return p != nil && slices.ContainsFunc(p.statements, func(s statement) bool {
		return s.effect == Allow && s.coversCaller(r) && s.coversAction(r.Action)
	})
}

// IsPublic reports whether the policy allows something to the principal "*", without a condition that names callers or
// networks. A nil Policy is not public.
func (p *Policy) IsPublic() bool {
	return p != nil && slices.ContainsFunc(p.statements, func(s statement) bool {
		return s.effect == Allow && slices.Contains(s.principals, principal{everyCaller, "*"}) &&
			!slices.ContainsFunc(s.conditions, condition.restrictsCallersOrNetworks)
	})
}

// appliesTo reports whether the statement applies to the request.
func (s *statement) appliesTo(r Request, resource string) bool {
	if !s.coversCaller(r) || !s.coversAction(r.Action) || !s.coversResource(resource) {
		return false
	}
	for _, c := range s.conditions {
		var values []string
		if r.ConditionValues != nil {
			values = r.ConditionValues(c.key)
		}
		if !c.isMet(values, s.effect) {
			return false
		}
	}
	return true
}

func (s *statement) coversCaller(r Request) bool {
	return slices.ContainsFunc(s.principals, func(p principal) bool { return p.matchesCaller(r) })
}

func (s *statement) coversAction(action string) bool {
	return slices.ContainsFunc(s.actions, func(p string) bool { return matchesAction(p, action) })
}

func (s *statement) coversResource(resource string) bool {
	return slices.ContainsFunc(s.resources, func(p string) bool { return matchesWildcard(p, resource) })
}
