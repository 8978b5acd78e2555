package s3policy

import (
	"crypto/sha256"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/internal/policy"
	"github.com/spike-ha/spike-ha/secret"
)

// maxPoliciesPerTranslation bounds a translation, whose size is the product of principals, resources and rights.
const maxPoliciesPerTranslation = 256

// actionsByPermission has the actions that each right of Nexus includes. A statement must allow all of them.
var actionsByPermission = []struct {
	right   secret.Permission
	actions []string
}{
	{secret.Read, readActions},
	{secret.Write, []string{"s3:PutObject", "s3:DeleteObject", "s3:DeleteObjectVersion"}},
	{secret.List, []string{"s3:ListBucket"}},
}

// Translation is a policy in S3's format as policies of Nexus.
type Translation struct {
	// Policies has one policy for each principal, path and right. A part's name depends on its
	// content, so the parts that two editions share have equal names.
	Policies         []secret.Policy
	IgnoredPartNotes []string // what has no meaning for secrets, and grants nothing
}

var translatedNameSuffix = regexp.MustCompile(`^-s3-[0-9a-f]{16}$`)

// IsTranslatedPolicyName reports whether decryptPolicyName is a name that TranslateToSecretPolicies(name) gives to its
// policies.
func IsTranslatedPolicyName(policyName, name string) bool {
	suffix, ok := strings.CutPrefix(policyName, name)
	return ok && translatedNameSuffix.MatchString(suffix)
}

// TranslateToSecretPolicies reads the resources as paths of secrets, whose first segment is the bucket.
//
// The result never grants more than p. Nexus has no Deny, no conditions and coarser rights, so
// Translate refuses a policy that needs any of these.
func (p *Policy) TranslateToSecretPolicies(name string) (Translation, error) {
	var t Translation
	if _, err := secret.ParseName("policy name", name); err != nil {
		return t, err
	}
	for _, s := range p.statements {
		if err := t.addStatement(name, s); err != nil {
			return Translation{}, s.wrapError(err)
		}
	}
	return t, nil
}

func (t *Translation) addStatement(name string, s statement) error {
	ignore := func(format string, args ...any) {
		t.IgnoredPartNotes = append(t.IgnoredPartNotes, s.formatNote(format, args...))
	}
	var conditions []condition
	for _, c := range s.conditions {
		switch {
		case c.key != "aws:securetransport":
			conditions = append(conditions, c)
		case !c.isMet([]string{"true"}, s.effect):
			ignore("the statement never applies, because Nexus always uses TLS")
			return nil
		}
	}
	if s.effect == Deny {
		return invalidErrorf("a Deny statement cannot be translated, because Nexus policies only allow; " +
			"allow only the paths that are needed")
	}
	granted, idle, err := s.grantedPermissions()
	if err != nil {
		return err
	}
	for _, action := range idle {
		ignore("the action %s has no meaning for these paths of secrets", action)
	}
	listed, err := listablePrefixes(conditions, granted)
	if err != nil {
		return err
	}
	var ids []string
	for _, p := range s.principals {
		if p.kind == principalBySPIFFEID || p.kind == everyCaller {
			ids = append(ids, p.name)
		} else {
			ignore("the principal %s has no meaning for secrets: Nexus knows only SPIFFE ids", p)
		}
	}
	for _, resource := range s.resources {
		paths, fitting := []string{resource}, granted&^secret.List
		if !strings.Contains(resource, "/") {
			paths, fitting = nil, granted&secret.List
			for _, keys := range listed {
				paths = append(paths, resource+"/"+keys)
			}
		}
		if fitting == 0 {
			ignore("no action applies to the resource %q", resource)
			continue
		}
		for _, path := range paths {
			if err := t.addPolicies(name, ids, path, fitting); err != nil {
				return err
			}
		}
	}
	return nil
}

// grantedPermissions returns the rights that the statement's actions make up, and the actions that belong
// to no right.
func (s *statement) grantedPermissions() (granted secret.Permission, unmappedActions []string, err error) {
	unmappedActions = slices.Clone(s.actions)
	for _, r := range actionsByPermission {
		missing := slices.DeleteFunc(slices.Clone(r.actions), s.coversAction)
		isFitting := func(resource string) bool {
			return strings.Contains(resource, "/") == (r.right != secret.List)
		}
		if len(missing) == len(r.actions) || !slices.ContainsFunc(s.resources, isFitting) {
			continue
		}
		if len(missing) > 0 {
			return 0, nil, invalidErrorf("the right %q of Nexus also includes %s; add that if it is intended",
				r.right, strings.Join(missing, " and "))
		}
		granted |= r.right
		unmappedActions = slices.DeleteFunc(unmappedActions, func(action string) bool {
			return matchesAnyAction(action, r.actions)
		})
	}
	return granted, unmappedActions, nil
}

// listablePrefixes returns the patterns of the keys that a statement lets its principals list. It
// refuses every condition but the usual one on the prefix of a listing.
func listablePrefixes(conditions []condition, granted secret.Permission) ([]string, error) {
	if len(conditions) == 0 || granted == 0 {
		return []string{"*"}, nil
	}
	c := conditions[0]
	isClosed := func(prefix string) bool { return !strings.HasSuffix(prefix, "*") }
	if len(conditions) > 1 || granted != secret.List || c.key != "s3:prefix" ||
		c.operator != "StringLike" || slices.ContainsFunc(c.values, isClosed) {
		return nil, invalidErrorf("Nexus cannot enforce this Condition; it supports only StringLike on " +
			`s3:prefix, ending in "*", for s3:ListBucket alone`)
	}
	return c.values, nil
}

func (t *Translation) addPolicies(name string, ids []string, path string, granted secret.Permission) error {
	// Rights on the reserved paths would let a caller write policies, or list all secrets.
	switch start := literalPrefix(path); {
	case !strings.Contains(start, "/"):
		return invalidErrorf(
			"the resource path %q has a wildcard in its first segment (the bucket); list each bucket by name", path)
	case secret.Path(start).IsReserved(), start != path && strings.HasPrefix(secret.ReservedPrefix, start):
		return invalidErrorf("the resource %q reaches %s, which holds no secrets; narrow it",
			path, secret.ReservedPrefix)
	}
	for _, id := range ids {
		for _, r := range actionsByPermission {
			if granted&r.right == 0 {
				continue
			}
			sum := sha256.Sum256(fmt.Appendf(nil, "%q %q %q", id, path, r.right))
			part := secret.Policy{
				Name:        fmt.Sprintf("%s-s3-%x", name, sum[:8]),
				SPIFFEID:    toPattern(id),
				Path:        toPattern(path),
				Permissions: r.right,
			}
			if slices.Contains(t.Policies, part) {
				continue
			}
			if _, err := policy.Validate(part); err != nil {
				return err
			}
			if t.Policies = append(t.Policies, part); len(t.Policies) > maxPoliciesPerTranslation {
				return invalidErrorf("the policy file translates to more than %d Nexus policies; split it",
					maxPoliciesPerTranslation)
			}
		}
	}
	return nil
}

// toPattern returns the pattern of Nexus that matches the same names. It is never a prefix,
// because prefix:a/ also matches "a", and "a/*" does not.
func toPattern(text string) secret.Pattern {
	switch {
	case !hasWildcard(text):
		return secret.Pattern{Kind: secret.Exact, Text: text}
	case !strings.ContainsAny(text, "?[]{}"): // policy.Validate refuses these in a glob
		return secret.Pattern{Kind: secret.Glob, Text: strings.ReplaceAll(text, "*", "**")}
	}
	wildcards := strings.NewReplacer(`\\`, `\\`, `\*`, ".*", `\?`, ".")
	return secret.Pattern{Kind: secret.Regexp, Text: "^" + wildcards.Replace(regexp.QuoteMeta(text)) + "$"}
}
