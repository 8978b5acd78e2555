package secret

import (
	"strings"
	"time"
)

// Version numbers the contents of one secret, from 1. A number is used once. In requests, 0 means "the
// newest version". In answers, it means "none".
type Version uint64

// Permission is a set of rights that a policy grants.
type Permission uint8

// The rights. Super implies all others.
const (
	Read Permission = 1 << iota
	Write
	List
	Execute
	Super
)

var permissionNames = []struct {
	name string
	bit  Permission
}{{"read", Read}, {"write", Write}, {"list", List}, {"execute", Execute}, {"super", Super}}

// ParsePermissions returns the rights with these names. It refuses unknown names and an empty
// list.
func ParsePermissions(names []string) (Permission, error) {
	var set Permission
next:
	for _, name := range names {
		for _, p := range permissionNames {
			if p.name == name {
				set |= p.bit
				continue next
			}
		}
		return 0, Invalid("permissions", "a permission must be one of read, write, list, execute, super")
	}
	if set == 0 {
		return 0, Invalid("permissions", "a policy needs at least one permission")
	}
	return set, nil
}

// Grants reports whether the set includes every right in wanted.
func (p Permission) Grants(wanted Permission) bool {
	return p&Super != 0 || p&wanted == wanted
}

// Names returns the names of the rights in the set, in a fixed order.
func (p Permission) Names() []string {
	names := make([]string, 0, len(permissionNames))
	for _, n := range permissionNames {
		if p&n.bit != 0 {
			names = append(names, n.name)
		}
	}
	return names
}

// String returns the names, separated by commas.
func (p Permission) String() string { return strings.Join(p.Names(), ",") }

// MatchKind says how the text of a Pattern is interpreted.
type MatchKind string

// The kinds. Every pattern must name its kind. SPIKE's patterns have none and match substrings,
// so "system" also granted "spike/system/acl".
const (
	Exact  MatchKind = "exact"  // the text itself
	Prefix MatchKind = "prefix" // the text, and every name below it after a slash
	Glob   MatchKind = "glob"   // '*' within a segment, '**' across segments
	Regexp MatchKind = "regexp" // a Go regular expression that matches the whole name
)

// Pattern selects SPIFFE ids or paths.
type Pattern struct {
	Kind MatchKind `json:"kind" yaml:"kind"`
	Text string    `json:"text" yaml:"text"`
}

// Policy grants Permissions on certain paths to certain callers. Path selects the paths, and
// SPIFFEID the callers. Policies never deny, and one matching policy is enough.
type Policy struct {
	Name        string
	SPIFFEID    Pattern
	Path        Pattern
	Permissions Permission
	CreatedAt   time.Time
	UpdatedAt   time.Time
}
