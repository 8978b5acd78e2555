// Package policy decides whether a caller may do something to a path.
//
// A decision depends only on the caller, the wanted rights, the path and a Set of policies. The
// package does no I/O and keeps no other state. Access is denied unless a role or a policy
// grants it.
//
// A Set is immutable and safe for concurrent use. Package store publishes one with each view of
// the data, so every read is decided on the policies of its own view.
package policy

import (
	"maps"
	"sort"
	"sync"

	"github.com/spike-ha/spike-ha/secret"
)

// Compiled is a checked policy, ready for matching.
type Compiled struct {
	secret.Policy
	spiffeIDMatcher, pathMatcher matcher
	folder                       string // see FolderOf
}

// Validate returns the size of p's patterns when compiled. It refuses a policy that Compile refuses, one
// that is larger than MaxPatternStepsPerPolicy, and one that cannot match as meant. The peer that a writer asks calls
// it. All others take the policy as it was accepted, because two releases of Go may count differently.
func Validate(p secret.Policy) (size int, err error) {
	spiffe, err := patternComplexity("SPIFFE id pattern", p.SPIFFEID)
	if err != nil {
		return 0, err
	}
	path, err := patternComplexity("path pattern", p.Path)
	if err != nil {
		return 0, err
	}
	if spiffe+path > MaxPatternStepsPerPolicy {
		return 0, secret.Invalid("patterns",
			"the patterns are too complex: a character or a wildcard is one step, a repetition {n} counts n times, "+
				"and both patterns together have at most 512")
	}
	compiled, err := Compile(p)
	if err != nil {
		return 0, err
	}
	return spiffe + path, compiled.checkPatternsCanMatch()
}

// Compile checks the name, the patterns and the permissions of p, and compiles the patterns.
func Compile(p secret.Policy) (*Compiled, error) {
	if _, err := secret.ParseName("policy name", p.Name); err != nil {
		return nil, err
	}
	if p.Permissions == 0 {
		return nil, secret.Invalid("permissions", "a policy needs at least one permission")
	}
	spiffe, err := compilePattern("SPIFFE id pattern", p.SPIFFEID)
	if err != nil {
		return nil, err
	}
	path, err := compilePattern("path pattern", p.Path)
	if err != nil {
		return nil, err
	}
	return &Compiled{p, spiffe, path, FolderOf(p.Path)}, nil
}

// matchesPath reports whether the policy applies to path. Reserved paths stand for privileges, so no wildcard
// reaches them by accident: the pattern must begin with their name.
func (c *Compiled) matchesPath(path secret.Path) bool {
	return (!path.IsReserved() || c.hasReservedPrefix()) && c.pathMatcher.match(string(path))
}

// hasReservedPrefix reports whether the path pattern begins with the name of the reserved paths.
func (c *Compiled) hasReservedPrefix() bool {
	return secret.Path(c.pathMatcher.literalPrefix).IsReserved()
}

// Set is an immutable collection of policies. It selects the rules of a caller once and keeps
// them. So a decision costs the same with ten policies as with thousands.
type Set struct {
	byName            map[string]*Compiled
	policiesByCaller  sync.Map // caller id → *rules; at most maxCachedCallers entries
	mu                sync.Mutex
	cachedCallerCount int // guarded by mu

	sortOnce       sync.Once
	sortedPolicies []secret.Policy // see List
}

// maxCachedCallers bounds the number of callers whose rules are kept. Applications have few
// identities, and a stranger with many must not fill the memory.
const maxCachedCallers = 4096

// callerPolicies are the policies of one caller, indexed by the literal with which their paths begin.
type callerPolicies struct {
	byPathPrefix      map[string][]*Compiled
	pathPrefixLengths []int                 // distinct lengths of the literals, ascending
	listableRanges    func() ListableRanges // see Set.ListableRanges
}

// NewSet returns a set of the policies. If two have the same name, the later one counts.
func NewSet(policies ...*Compiled) *Set {
	s := &Set{byName: make(map[string]*Compiled, len(policies))}
	for _, p := range policies {
		s.byName[p.Name] = p
	}
	return s
}

// WithChanges returns a copy of s without the policies named in drop, and with those in put. A policy
// in put replaces the policy of the same name.
func (s *Set) WithChanges(put []*Compiled, drop []string) *Set {
	next := &Set{byName: maps.Clone(s.byName)}
	for _, name := range drop {
		delete(next.byName, name)
	}
	for _, p := range put {
		next.byName[p.Name] = p
	}
	return next
}

// Get returns the policy with this name, and whether it exists.
func (s *Set) Get(name string) (secret.Policy, bool) {
	if p, ok := s.byName[name]; ok {
		return p.Policy, true
	}
	return secret.Policy{}, false
}

// List returns all policies, sorted by name. The caller must not change the slice.
func (s *Set) List() []secret.Policy {
	s.sortOnce.Do(func() {
		for _, p := range s.byName {
			s.sortedPolicies = append(s.sortedPolicies, p.Policy)
		}
		sort.Slice(s.sortedPolicies, func(i, j int) bool { return s.sortedPolicies[i].Name < s.sortedPolicies[j].Name })
	})
	return s.sortedPolicies
}

// Decision is an answer with its reason, for the audit record.
type Decision struct {
	Allowed   bool
	GrantedBy string // "role superuser", "policy web-reader"; "" when denied
}

// Decide decides whether caller has every right in wanted on path.
func (s *Set) Decide(caller secret.Caller, wanted secret.Permission, path secret.Path) Decision {
	if RoleGrantsFullAccess(caller.Role, path) {
		return Decision{true, "role " + string(caller.Role)}
	}
	if !isSubjectToPolicies(caller.Role) {
		return Decision{}
	}
	r := s.policiesFor(caller.ID)
	for _, n := range r.pathPrefixLengths {
		if n > len(path) {
			break
		}
		for _, p := range r.byPathPrefix[string(path[:n])] {
			if p.Permissions.Grants(wanted) && p.matchesPath(path) {
				return Decision{true, "policy " + p.Name}
			}
		}
	}
	return Decision{}
}

// isSubjectToPolicies reports whether policies apply to callers with this role. The system's own
// identities are not applications. No policy grants them anything, however wide its pattern.
func isSubjectToPolicies(role secret.Role) bool {
	switch role {
	case secret.RoleNone, secret.RoleAdmin, secret.RoleOperator, secret.RoleLite:
		return true
	}
	return false
}

// RoleGrantsFullAccess reports whether a role has all rights on path, whatever the policies are.
func RoleGrantsFullAccess(role secret.Role, path secret.Path) bool {
	switch role {
	case secret.RoleSuperuser:
		return true
	case secret.RoleAdmin:
		return path == secret.SystemPoliciesPath
	case secret.RoleOperator:
		return !path.IsReserved() || path == secret.SystemSecretsPath
	case secret.RoleLite:
		return path == secret.SystemCipherPath
	}
	return false
}

func (s *Set) policiesFor(id string) *callerPolicies {
	if r, ok := s.policiesByCaller.Load(id); ok {
		return r.(*callerPolicies)
	}
	r := &callerPolicies{byPathPrefix: map[string][]*Compiled{}}
	for _, p := range s.byName {
		if p.spiffeIDMatcher.match(id) {
			r.byPathPrefix[p.pathMatcher.literalPrefix] = append(r.byPathPrefix[p.pathMatcher.literalPrefix], p)
		}
	}
	seen := map[int]bool{}
	for literal, list := range r.byPathPrefix {
		// Sorted by name, so that the same policy is always given as the reason.
		sort.Slice(list, func(i, j int) bool { return list[i].Name < list[j].Name })
		if !seen[len(literal)] {
			seen[len(literal)] = true
			r.pathPrefixLengths = append(r.pathPrefixLengths, len(literal))
		}
	}
	sort.Ints(r.pathPrefixLengths)
	r.listableRanges = sync.OnceValue(r.computeListableRanges)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cachedCallerCount < maxCachedCallers {
		if _, dup := s.policiesByCaller.LoadOrStore(id, r); !dup {
			s.cachedCallerCount++
		}
	}
	return r
}
