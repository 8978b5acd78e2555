package policy

import (
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
)

// pathRange is a range of names in the order of their bytes. It includes first, and excludes end. With
// an empty end, it has no upper bound.
type pathRange struct{ first, end string }

// ListableRanges are the names that policies may let one caller list: ascending ranges that do not overlap.
// Only the beginnings of patterns count, so Decide may still deny a name in them.
type ListableRanges []pathRange

// ListableRanges returns the names that policies may let caller list. It is empty if there are none.
func (s *Set) ListableRanges(caller secret.Caller) ListableRanges {
	if !isSubjectToPolicies(caller.Role) {
		return nil
	}
	return s.policiesFor(caller.ID).listableRanges()
}

// Next returns the first name in l that is not less than from. ok is false if there is none. So a
// list skips the names that no policy can match.
func (l ListableRanges) Next(from string) (name string, ok bool) {
	at, _ := slices.BinarySearchFunc(l, from, func(s pathRange, from string) int {
		if s.end != "" && s.end <= from {
			return -1
		}
		return 1
	})
	if at == len(l) {
		return "", false
	}
	return max(from, l[at].first), true
}

// Has reports whether path is one of the names.
func (l ListableRanges) Has(path secret.Path) bool {
	next, ok := l.Next(string(path))
	return ok && next == string(path)
}

// computeListableRanges returns the spans of the policies that grant the right "list".
func (r *callerPolicies) computeListableRanges() ListableRanges {
	var all []pathRange
	for _, list := range r.byPathPrefix {
		for _, p := range list {
			if p.Permissions.Grants(secret.List) {
				all = append(all, p.pathRanges()...)
			}
		}
	}
	slices.SortFunc(all, func(a, b pathRange) int { return strings.Compare(a.first, b.first) })
	var apart ListableRanges
	for _, s := range all {
		if n := len(apart); n > 0 && (apart[n-1].end == "" || s.first <= apart[n-1].end) {
			if last := &apart[n-1]; last.end != "" && (s.end == "" || s.end > last.end) {
				last.end = s.end
			}
			continue
		}
		apart = append(apart, s)
	}
	return apart
}

// pathRanges returns ranges that hold every name that the policy matches.
func (c *Compiled) pathRanges() []pathRange {
	text := c.pathMatcher.literalPrefix
	exact := pathRange{text, text + "\x00"}
	switch c.Path.Kind {
	case secret.Exact:
		return []pathRange{exact}
	case secret.Prefix: // not its siblings, such as "a-b" for "a"
		return []pathRange{exact, prefixRange(text + "/")}
	}
	return []pathRange{prefixRange(text)}
}

// prefixRange returns the range of the names that begin with text.
func prefixRange(text string) pathRange {
	for n := len(text); n > 0; n-- {
		if last := text[n-1]; last < 0xff {
			return pathRange{text, text[:n-1] + string([]byte{last + 1})}
		}
	}
	return pathRange{text, ""}
}
