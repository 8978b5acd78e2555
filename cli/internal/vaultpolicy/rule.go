package vaultpolicy

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/hcl"
	"github.com/hashicorp/hcl/hcl/ast"
)

// rule is a path block of a policy. Blocks with the same path are one rule.
type rule struct {
	policy, path string
	pattern      pattern // for a template, it matches all that the template may become
	capabilities []string
	isTemplate   bool
	constraint   string // name of a setting that limits the capabilities, or ""
}

func (r *rule) isDeny() bool { return slices.Contains(r.capabilities, "deny") }

// grants reports whether the rule gives a capability without any condition.
func (r *rule) grants(capability string) bool {
	return !r.isDeny() && r.constraint == "" && slices.Contains(r.capabilities, capability)
}

// legacyCapabilities are the meanings of the setting "policy".
var legacyCapabilities = map[string][]string{
	"deny":  {"deny"},
	"read":  {"read", "list"},
	"write": {"create", "read", "update", "delete", "list"},
	"sudo":  {"create", "read", "update", "delete", "list", "sudo"},
}

// parseRules reads a policy in HCL or JSON, with the parser that Vault uses.
func parseRules(name, text string) (rules []*rule, err error) {
	defer func() {
		if recover() != nil { // the parser panics on some malformed literals
			rules, err = nil, errors.New("it is not valid HCL or JSON")
		}
	}()
	file, err := hcl.Parse(text)
	if err != nil {
		return nil, err
	}
	for _, item := range file.Node.(*ast.ObjectList).Filter("path").Items {
		r, err := parseRule(item)
		if err != nil {
			return nil, err
		}
		if at := slices.IndexFunc(rules, func(other *rule) bool { return other.path == r.path }); at >= 0 {
			rules[at].capabilities = append(rules[at].capabilities, r.capabilities...)
			rules[at].constraint = cmp.Or(rules[at].constraint, r.constraint)
		} else {
			r.policy, rules = name, append(rules, r)
		}
	}
	return rules, nil
}

func parseRule(item *ast.ObjectItem) (*rule, error) {
	body, ok := item.Val.(*ast.ObjectType)
	if !ok || len(item.Keys) == 0 {
		return nil, errors.New("a path has no name, or is not a block")
	}
	var settings struct {
		Policy       string   `hcl:"policy"`
		Capabilities []string `hcl:"capabilities"`
	}
	r := &rule{path: strings.TrimPrefix(fmt.Sprint(item.Keys[0].Token.Value()), "/")}
	if err := hcl.DecodeObject(&settings, body); err != nil {
		return nil, fmt.Errorf("path %q: %w", r.path, err)
	}
	r.capabilities = slices.Concat(settings.Capabilities, legacyCapabilities[settings.Policy])
	keys := slices.Clone(item.Keys[1:]) // the parser of JSON moves the names of nested objects here
	for _, setting := range body.List.Items {
		keys = append(keys, setting.Keys[0])
	}
	for _, key := range keys {
		if name := fmt.Sprint(key.Token.Value()); !slices.Contains([]string{"capabilities", "policy", "comment"},
			name) {
			r.constraint = name
		}
	}
	text, _, isTemplate := strings.Cut(r.path, "{{")
	if r.isTemplate = isTemplate; isTemplate {
		text = strings.TrimSuffix(text, "+") + "*"
	}
	r.pattern = parsePattern(text)
	return r, nil
}

// pattern is a set of paths. The segment "+" stands for any one segment.
type pattern struct {
	segments []string
	isPrefix bool // the last segment is the beginning of a segment, which any others may follow
}

func parsePattern(text string) pattern {
	text, isPrefix := strings.CutSuffix(text, "*")
	return pattern{strings.Split(text, "/"), isPrefix}
}

func (p pattern) String() string {
	if p.isPrefix {
		return strings.Join(p.segments, "/") + "*"
	}
	return strings.Join(p.segments, "/")
}

func (p pattern) isOpenAt(i int) bool { return p.isPrefix && i == len(p.segments)-1 }

func (p pattern) isExact() bool { return !p.isPrefix && !slices.Contains(p.segments, "+") }

// inFolder returns the paths of p with folder before them.
func (p pattern) inFolder(folder string) pattern {
	return pattern{slices.Concat(strings.Split(folder, "/"), p.segments), p.isPrefix}
}

// below returns the rest of those paths of p that are in folder.
func (p pattern) below(folder string) (rest pattern, ok bool) {
	names := strings.Split(folder, "/")
	for i, name := range names {
		switch {
		case p.isOpenAt(i):
			return parsePattern("*"), strings.HasPrefix(name, p.segments[i])
		case i == len(p.segments)-1, p.segments[i] != "+" && p.segments[i] != name:
			return rest, false
		}
	}
	return pattern{p.segments[len(names):], p.isPrefix}, true
}

// overlaps reports whether a path may be in both sets.
func (p pattern) overlaps(q pattern) bool {
	for i := range min(len(p.segments), len(q.segments)) {
		a, b := p.segments[i], q.segments[i]
		matches := a == b || a == "+" || b == "+" ||
			p.isOpenAt(i) && strings.HasPrefix(b, a) || q.isOpenAt(i) && strings.HasPrefix(a, b)
		if !matches || p.isOpenAt(i) || q.isOpenAt(i) {
			return matches
		}
	}
	return len(p.segments) == len(q.segments)
}

// contains reports whether each path of q is in p.
func (p pattern) contains(q pattern) bool {
	for i := range min(len(p.segments), len(q.segments)) {
		a, b := p.segments[i], q.segments[i]
		if p.isOpenAt(i) {
			return a == "" || b != "+" && strings.HasPrefix(b, a)
		}
		if q.isOpenAt(i) || a != "+" && a != b {
			return false
		}
	}
	return len(p.segments) == len(q.segments)
}

// comparePriority is positive if Vault applies p to a path that both match. The order is that of "Priority matching" in
// Vault's documentation of policies.
func comparePriority(p, q pattern) int {
	rank := func(p pattern) []int {
		text, plus := p.String(), slices.Index(p.segments, "+")
		firstWildcard, isExact, isClosed, wildcards := len(text)-1, 0, 1, 0
		if p.isExact() {
			isExact = 1
		}
		if p.isPrefix {
			isClosed = 0
		}
		if plus >= 0 {
			firstWildcard = len(strings.Join(p.segments[:plus+1], "/")) - 1
		}
		for _, segment := range p.segments {
			if segment == "+" {
				wildcards++
			}
		}
		return []int{isExact, firstWildcard, isClosed, -wildcards, len(text)}
	}
	return cmp.Or(slices.Compare(rank(p), rank(q)), cmp.Compare(p.String(), q.String()))
}
