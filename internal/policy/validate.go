package policy

import (
	"regexp/syntax"
	"slices"
	"strings"
	"unicode"

	"github.com/spike-ha/spike-ha/secret"
)

// checkPatternsCanMatch refuses a policy whose patterns are valid, but cannot match what their author meant. Such a
// policy would be accepted today, and be found out when an application is denied.
func (c *Compiled) checkPatternsCanMatch() error {
	const ofID, ofPath = "SPIFFE id pattern", "path pattern"
	if err := checkSyntaxFitsKind(ofID, c.SPIFFEID); err != nil {
		return err
	}
	if err := checkSyntaxFitsKind(ofPath, c.Path); err != nil {
		return err
	}
	matches := func(p secret.Path) bool { return c.pathMatcher.match(string(p)) }
	matchesSystem := slices.ContainsFunc(secret.SystemPaths, matches)
	for _, parent := range []secret.Path{secret.SystemPoliciesPath, secret.SystemTransitPath} {
		matchesSystem = matchesSystem || matches(parent+"/example") ||
			strings.HasPrefix(c.pathMatcher.literalPrefix, string(parent)+"/")
	}
	mentionsSystem := strings.Contains(strings.ReplaceAll(c.Path.Text, `\`, ""), "spike/system")
	switch {
	case !canMatchValidPathOrID(c.SPIFFEID, spiffeIDGrammar):
		return secret.Invalid(ofID, "the pattern matches no SPIFFE id; an id is spiffe://DOMAIN/PATH, "+
			"with a domain in lower case and no slash at the end")
	case !canMatchValidPathOrID(c.Path, pathGrammar):
		return secret.Invalid(ofPath, "the pattern matches no path; a path has no slash at its start or end, "+
			`and no segment that is empty, "." or ".."`)
	case c.hasReservedPrefix() && !matchesSystem:
		return secret.Invalid(ofPath,
			"the only paths below spike/system/ are acl, acl/FOLDER, secret, cipher/exec and transit/KEY")
	case !c.hasReservedPrefix() && matchesSystem && mentionsSystem:
		return secret.Invalid(ofPath, "only a pattern that begins with spike/system reaches the reserved paths; "+
			"give them a policy of their own")
	}
	return nil
}

// checkSyntaxFitsKind refuses a pattern with the syntax of another kind, which it would match literally.
func checkSyntaxFitsKind(fieldName string, p secret.Pattern) error {
	switch {
	case p.Kind == secret.Regexp:
	case strings.TrimSpace(p.Text) != p.Text:
		return secret.Invalid(fieldName, "the pattern begins or ends with a space; remove that, or use the kind regexp")
	case strings.HasPrefix(p.Text, "^"):
		return secret.Invalid(fieldName, "the pattern looks like a regular expression; use the kind regexp")
	case p.Kind != secret.Glob && strings.Contains(p.Text, "*"):
		return secret.Invalid(fieldName,
			"* is not a wildcard in exact and prefix patterns; leave it out, or use the kind glob")
	case p.Kind == secret.Glob && strings.ContainsAny(p.Text, "?[]{}"):
		return secret.Invalid(fieldName, "the only wildcards of a glob are * and **; use the kind regexp")
	}
	return nil
}

// A grammar is a finite automaton for valid names. It returns the state after r, or rejected. Names begin in
// state 0, and may end in the state stateInPathSegment.
type pathOrIDAutomaton func(state int, r rune) int

// States of the grammars. The states from 0 to len(scheme) count the bytes of a SPIFFE id's scheme.
const (
	stateRejected = -1 - iota
	stateInTrustDomain
	stateAfterSlash
	stateAfterDot
	stateAfterTwoDots
	stateInPathSegment
)

const spiffeScheme = "spiffe://"

// pathGrammar accepts what secret.ParsePath does, of any length.
func pathGrammar(state int, r rune) int {
	switch {
	case r == '/' && state == stateInPathSegment:
		return stateAfterSlash
	case r == '/' || !unicode.IsPrint(r):
		return stateRejected
	case r == '.' && (state == 0 || state == stateAfterSlash):
		return stateAfterDot
	case r == '.' && state == stateAfterDot:
		return stateAfterTwoDots
	}
	return stateInPathSegment
}

// spiffeIDGrammar accepts the ids of workloads, by section 2 of the SPIFFE ID standard.
func spiffeIDGrammar(state int, r rune) int {
	isLower := 'a' <= r && r <= 'z' || '0' <= r && r <= '9' || r == '.' || r == '-' || r == '_'
	switch {
	case state >= 0 && state < len(spiffeScheme):
		if r == rune(spiffeScheme[state]) {
			return state + 1
		}
	case state == stateInTrustDomain && r == '/':
		return stateAfterSlash
	case state == stateInTrustDomain || state == len(spiffeScheme):
		if isLower {
			return stateInTrustDomain
		}
	case isLower || 'A' <= r && r <= 'Z' || r == '/':
		return pathGrammar(state, r)
	}
	return stateRejected
}

// canMatchValidPathOrID reports whether p, which compiles, matches any name that g accepts. It searches the product of
// the two automata. It takes word boundaries as met, so in doubt it reports true.
func canMatchValidPathOrID(p secret.Pattern, grammar pathOrIDAutomaton) bool {
	parsed, err := syntax.Parse(FormatSpikePattern(p), syntax.Perl)
	if err != nil {
		return true
	}
	program, err := syntax.Compile(parsed.Simplify())
	if err != nil {
		return true
	}
	type position struct {
		programCounter  uint32
		automatonState  int
		passedEndAnchor bool // "$" was passed
	}
	seen := map[position]bool{}
	var search func(position) bool
	search = func(at position) bool {
		if at.automatonState == stateRejected || seen[at] {
			return false
		}
		seen[at] = true
		inst := &program.Inst[at.programCounter]
		next := position{inst.Out, at.automatonState, at.passedEndAnchor}
		switch inst.Op {
		case syntax.InstMatch:
			return at.automatonState == stateInPathSegment
		case syntax.InstFail:
			return false
		case syntax.InstAlt, syntax.InstAltMatch:
			return search(next) || search(position{inst.Arg, at.automatonState, at.passedEndAnchor})
		case syntax.InstCapture, syntax.InstNop:
			return search(next)
		case syntax.InstEmptyWidth:
			anchor := syntax.EmptyOp(inst.Arg)
			next.passedEndAnchor = at.passedEndAnchor || anchor&syntax.EmptyEndText != 0
			return (anchor&syntax.EmptyBeginText == 0 || at.automatonState == 0) && search(next)
		}
		consumes := func(r rune) bool {
			return inst.MatchRune(r) && search(position{inst.Out, grammar(at.automatonState, r), false})
		}
		return !at.passedEndAnchor &&
			(strings.ContainsFunc(charClassSampleRunes, consumes) || slices.ContainsFunc(inst.Rune, consumes))
	}
	return search(position{programCounter: uint32(program.Start)})
}

// charClassSampleRunes stand for the characters inside a class. Its bounds are tried too.
const charClassSampleRunes = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789./:-_ é"
