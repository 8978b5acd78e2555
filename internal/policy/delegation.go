package policy

import (
	"strings"

	"github.com/spike-ha/spike-ha/secret"
)

// delegationPrefix begins the paths that stand for the policies and quotas of one folder.
const delegationPrefix = string(secret.SystemPoliciesPath) + "/"

// FolderOf returns the deepest folder that holds everything on which a path pattern can grant a right, or "" if
// there is none. The right to administer a folder is in the folder above, so that a team cannot change what it was
// given. Other reserved paths are in none.
func FolderOf(pattern secret.Pattern) string {
	var literal string
	switch {
	case len(pattern.Text) > MaxPatternBytes:
		return ""
	case pattern.Kind == secret.Exact, pattern.Kind == secret.Prefix,
		pattern.Kind == secret.Glob && !strings.Contains(pattern.Text, "*"):
		if literal = strings.TrimSuffix(pattern.Text, "/"); !strings.HasPrefix(literal, delegationPrefix) {
			literal += "/"
		}
	case pattern.Kind == secret.Glob:
		literal, _, _ = strings.Cut(pattern.Text, "*")
	case pattern.Kind == secret.Regexp:
		literal = literalPrefix(FormatSpikePattern(pattern))
	}
	if literal = strings.TrimPrefix(literal, delegationPrefix); secret.Path(literal).IsReserved() {
		return ""
	}
	return literal[:max(0, strings.LastIndexByte(literal, '/'))]
}

// DecideAdministration decides whether caller has the wanted rights on the policies of a folder. The right comes
// from secret.SystemPoliciesPath, or from that path followed by the folder or by one above it.
func (s *Set) DecideAdministration(caller secret.Caller, wanted secret.Permission, folder string) Decision {
	d := s.Decide(caller, wanted, secret.SystemPoliciesPath)
	for end := 1; !d.Allowed && end <= len(folder) && len(folder) <= secret.MaxPathBytes; end++ {
		if end == len(folder) || folder[end] == '/' {
			d = s.Decide(caller, wanted, secret.Path(delegationPrefix+folder[:end]))
		}
	}
	return d
}

// TeamFolder returns the highest folder, at or above the given one, whose administration a policy delegates to any
// identity. It returns "" if there is none. A team cannot change it by passing parts of its folder on.
func (s *Set) TeamFolder(folder string) string {
	for end := 1; end <= len(folder); end++ {
		if end < len(folder) && folder[end] != '/' {
			continue
		}
		for _, p := range s.byName {
			if p.Permissions.Grants(secret.Write) && p.matchesPath(secret.Path(delegationPrefix+folder[:end])) &&
				!p.matchesPath(secret.SystemPoliciesPath) {
				return folder[:end]
			}
		}
	}
	return ""
}

// DecideAnyBelow decides whether caller has the wanted rights on a reserved path, or on some path below it.
func (s *Set) DecideAnyBelow(caller secret.Caller, wanted secret.Permission, path secret.Path) Decision {
	d := s.Decide(caller, wanted, path)
	if d.Allowed || !isSubjectToPolicies(caller.Role) {
		return d
	}
	for literal, list := range s.policiesFor(caller.ID).byPathPrefix {
		for _, p := range list {
			if p.Permissions.Grants(wanted) &&
				(strings.HasPrefix(literal, string(path)+"/") || p.matchesPath(path+"/example")) {
				return Decision{true, "policies"}
			}
		}
	}
	return d
}

// Folder returns FolderOf the path pattern of a policy, and whether the policy exists.
func (s *Set) Folder(name string) (folder string, exists bool) {
	if p, ok := s.byName[name]; ok {
		return p.folder, true
	}
	return "", false
}

// NamesFor returns the names of the policies whose SPIFFE id pattern matches id, sorted.
func (s *Set) NamesFor(id string) (names []string) {
	for _, p := range s.List() {
		if s.byName[p.Name].spiffeIDMatcher.match(id) {
			names = append(names, p.Name)
		}
	}
	return names
}
