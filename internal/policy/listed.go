package policy

import (
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
)

// span is a range of names in the order of their bytes. It includes first, and excludes end. With
// an empty end, it has no upper bound.
type span struct{ first, end string }

// Listed are the names that policies may let one caller list: ascending ranges that do not overlap.
// Only the beginnings of patterns count, so Decide may still deny a name in them.
type Listed []span

// Listed returns the names that policies may let caller list. It is empty if there are none.
func (s *Set) Listed(caller secret.Caller) Listed {
	if !takesPolicies(caller.Role) {
		return nil
	}
	return s.rulesOf(caller.ID).listed()
}

// Next returns the first name in l that is not less than from. ok is false if there is none. So a
// list skips the names that no policy can match.
func (l Listed) Next(from string) (name string, ok bool) {
	at, _ := slices.BinarySearchFunc(l, from, func(s span, from string) int {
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
func (l Listed) Has(path secret.Path) bool {
	next, ok := l.Next(string(path))
	return ok && next == string(path)
}

// findListed returns the spans of the policies that grant the right "list".
func (r *rules) findListed() Listed {
	var all []span
	for _, list := range r.byLiteral {
		for _, p := range list {
			if p.Permissions.Grants(secret.List) {
				all = append(all, p.spans()...)
			}
		}
	}
	slices.SortFunc(all, func(a, b span) int { return strings.Compare(a.first, b.first) })
	var apart Listed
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

// spans returns ranges that hold every name that the policy matches.
func (c *Compiled) spans() []span {
	text := c.path.literal
	exact := span{text, text + "\x00"}
	switch c.Path.Kind {
	case secret.Exact:
		return []span{exact}
	case secret.Prefix: // not its siblings, such as "a-b" for "a"
		return []span{exact, withPrefix(text + "/")}
	}
	return []span{withPrefix(text)}
}

// withPrefix returns the range of the names that begin with text.
func withPrefix(text string) span {
	for n := len(text); n > 0; n-- {
		if last := text[n-1]; last < 0xff {
			return span{text, text[:n-1] + string([]byte{last + 1})}
		}
	}
	return span{text, ""}
}
