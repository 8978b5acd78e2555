package policy

import (
	"regexp"
	"regexp/syntax"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
)

// MaxPatternBytes is the longest text of a pattern: SPIKE's limit for paths.
const MaxPatternBytes = 500

// MaxPatternStepsPerPolicy bounds the cost of a policy: the memory of its patterns on every peer, and the time for
// each byte of a name. It holds for both patterns together. The worst policy then takes 2 ms of a
// decision and 90 KiB (BenchmarkWorstPolicy), and usual ones a microsecond and 5 KiB.
const MaxPatternStepsPerPolicy = 512

// ReasonUnanchored is the reason of the error for a SPIKE pattern that can match part of a
// name.
const ReasonUnanchored = "pattern_not_anchored"

// matcher is a compiled pattern. Every name that it matches begins with literal, which serves
// as an index in a Set.
type matcher struct {
	literalPrefix string
	match         func(string) bool
}

// compilePattern checks p and prepares it for matching. Matching takes time linear in the length of
// the name, for every pattern. Go's regexp package guarantees that.
func compilePattern(fieldName string, p secret.Pattern) (matcher, error) {
	if p.Text == "" || len(p.Text) > MaxPatternBytes {
		return matcher{}, secret.Invalid(fieldName, "a pattern must be 1 to 500 bytes long")
	}
	if !secret.IsPrintable(p.Text) {
		return matcher{}, secret.Invalid(fieldName, "a pattern must contain only printable characters")
	}
	switch p.Kind {
	case secret.Exact:
		text := p.Text
		return matcher{text, func(s string) bool { return s == text }}, nil
	case secret.Prefix:
		text := strings.TrimSuffix(p.Text, "/")
		if text == "" {
			return matcher{}, secret.Invalid(fieldName, "a prefix of \"/\" matches nothing")
		}
		return matcher{text, func(s string) bool {
			return strings.HasPrefix(s, text) && (len(s) == len(text) || s[len(text)] == '/')
		}}, nil
	case secret.Glob:
		literal, _, _ := strings.Cut(p.Text, "*")
		return newRegexpMatcher(fieldName, globToRegexp(p.Text), literal)
	case secret.Regexp:
		expression := p.Text
		// Check the expression alone first. "a)|(b" is invalid, but valid between the parentheses
		// added below, where it would escape the anchors.
		if _, err := parseRegexp(fieldName, expression); err != nil {
			return matcher{}, err
		}
		if !isRegexpAnchored(expression) {
			expression = "^(" + expression + ")$"
		}
		return newRegexpMatcher(fieldName, expression, literalPrefix(expression))
	}
	return matcher{}, secret.Invalid(fieldName, "a pattern's kind must be one of exact, prefix, glob, regexp")
}

func newRegexpMatcher(fieldName, expression, literal string) (matcher, error) {
	re, err := regexp.Compile(expression)
	if err != nil {
		return matcher{}, secret.Invalid(fieldName, "the pattern is not a valid regular expression")
	}
	return matcher{literal, re.MatchString}, nil
}

// parseRegexp does not return the parser's errors, because they contain the pattern, and patterns are
// secret.
func parseRegexp(fieldName, expression string) (*syntax.Regexp, error) {
	parsed, err := syntax.Parse(expression, syntax.Perl)
	if err != nil {
		return nil, secret.Invalid(fieldName, "the pattern is not a valid regular expression")
	}
	return parsed, nil
}

// patternComplexity returns the size of a pattern when compiled, without compiling it. Exact texts and
// prefixes need no expression, and cost nothing.
func patternComplexity(fieldName string, p secret.Pattern) (int, error) {
	expression := p.Text
	switch {
	case len(p.Text) > MaxPatternBytes, p.Kind != secret.Glob && p.Kind != secret.Regexp: // compile refuses wrong ones
		return 0, nil
	case p.Kind == secret.Glob:
		expression = globToRegexp(p.Text)
	}
	parsed, err := parseRegexp(fieldName, expression)
	if err != nil {
		return 0, err
	}
	return regexpComplexity(parsed), nil
}

// charClassBoundsPerStep is the number of bounds of a class's ranges that take as much memory as a step.
const charClassBoundsPerStep = 16

// regexpComplexity estimates the size of a compiled expression. It counts about one step for each
// character, class and choice, times its repetitions. It stops counting above MaxPatternStepsPerPolicy.
func regexpComplexity(re *syntax.Regexp) int {
	n := 1
	switch re.Op {
	case syntax.OpLiteral:
		n = len(re.Rune)
	case syntax.OpCharClass: // a copy at each repetition, and \pL has 1300 bounds
		n += len(re.Rune) / charClassBoundsPerStep
	case syntax.OpCapture:
		n = 2 // one at each edge
	case syntax.OpRepeat:
		n = 0
	}
	for _, sub := range re.Sub {
		n = min(n+regexpComplexity(sub), MaxPatternStepsPerPolicy+1)
	}
	if re.Op == syntax.OpRepeat {
		n *= max(re.Min, re.Max, 1)
	}
	return min(n, MaxPatternStepsPerPolicy+1)
}

// globToRegexp returns the regular expression that matches the same whole names as the glob.
func globToRegexp(glob string) string {
	var b strings.Builder
	b.WriteByte('^')
	for rest := glob; rest != ""; {
		switch {
		case strings.HasPrefix(rest, "**"):
			b.WriteString(".*")
			rest = rest[2:]
		case rest[0] == '*':
			b.WriteString("[^/]*")
			rest = rest[1:]
		default:
			literal, _, _ := strings.Cut(rest, "*")
			b.WriteString(regexp.QuoteMeta(literal))
			rest = rest[len(literal):]
		}
	}
	b.WriteByte('$')
	return b.String()
}

// isRegexpAnchored reports whether the expression matches only whole names. Then each alternative
// begins and ends with a text anchor. With the multi-line flag, "^" and "$" are line anchors
// and do not count.
func isRegexpAnchored(expression string) bool {
	parsed, err := syntax.Parse(expression, syntax.Perl)
	return err == nil && hasRegexpAnchorAtEdge(parsed, syntax.OpBeginText) &&
		hasRegexpAnchorAtEdge(parsed, syntax.OpEndText)
}

// hasRegexpAnchorAtEdge reports whether every match of re has the anchor at its edge. The edge is the first
// element for OpBeginText, and the last for OpEndText.
func hasRegexpAnchorAtEdge(re *syntax.Regexp, anchor syntax.Op) bool {
	switch re.Op {
	case anchor:
		return true
	case syntax.OpCapture:
		return hasRegexpAnchorAtEdge(re.Sub[0], anchor)
	case syntax.OpConcat:
		if len(re.Sub) == 0 {
			return false
		}
		edge := re.Sub[0]
		if anchor == syntax.OpEndText {
			edge = re.Sub[len(re.Sub)-1]
		}
		return hasRegexpAnchorAtEdge(edge, anchor)
	case syntax.OpAlternate:
		for _, sub := range re.Sub {
			if !hasRegexpAnchorAtEdge(sub, anchor) {
				return false
			}
		}
		return true
	}
	return false
}

// literalPrefix returns a text with which every match of an anchored expression begins. It
// returns "" if there is none, or none that is easy to find.
func literalPrefix(expression string) string {
	parsed, err := syntax.Parse(expression, syntax.Perl)
	if err != nil || parsed.Op != syntax.OpConcat || len(parsed.Sub) < 2 || parsed.Sub[0].Op != syntax.OpBeginText {
		return ""
	}
	for parsed.Sub[1].Op == syntax.OpCapture {
		parsed.Sub[1] = parsed.Sub[1].Sub[0]
	}
	first := parsed.Sub[1]
	if first.Op == syntax.OpConcat && len(first.Sub) > 0 {
		first = first.Sub[0]
	}
	if first.Op != syntax.OpLiteral || first.Flags&syntax.FoldCase != 0 {
		return ""
	}
	return string(first.Rune)
}

// spikePathAlphabet and spikeSPIFFEIDAlphabet are the alphabets that SPIKE's clients accept. This
// package refuses the same patterns as they do.
var (
	spikePathAlphabet     = regexp.MustCompile(`^[a-zA-Z0-9._\-/^$()?+*|[\]{}\\]+$`)
	spikeSPIFFEIDAlphabet = regexp.MustCompile(
		`^\^?spiffe://[\\a-zA-Z0-9.\-*()+?\[\]]+(/[\\/a-zA-Z0-9._\-*()+?\[\]]+)*\$?$`)
)

// ParseSpikePattern reads a pattern of the SPIKE protocol: a regular expression that must be anchored on
// both sides. SPIKE itself matches substrings, so an unanchored pattern grants more than it
// seems to. ParseSpikePattern refuses such a pattern with ReasonUnanchored, rather than silently anchor
// it.
func ParseSpikePattern(fieldName, text string, isSPIFFEID bool) (secret.Pattern, error) {
	alphabet := spikePathAlphabet
	if isSPIFFEID {
		alphabet = spikeSPIFFEIDAlphabet
	}
	if len(text) > MaxPatternBytes || !alphabet.MatchString(text) {
		return secret.Pattern{}, secret.Invalid(fieldName,
			"the pattern is empty, too long or holds characters that SPIKE does not allow")
	}
	if _, err := parseRegexp(fieldName, text); err != nil {
		return secret.Pattern{}, err
	}
	if !isRegexpAnchored(text) {
		return secret.Pattern{}, &secret.Error{
			Code:    secret.CodeInvalid,
			Subject: fieldName,
			Message: "the pattern is not anchored: begin each alternative with ^ and end it with $",
			Reason:  ReasonUnanchored,
		}
	}
	return secret.Pattern{Kind: secret.Regexp, Text: text}, nil
}

// FormatSpikePattern returns p in the form of the SPIKE protocol: an anchored regular expression.
func FormatSpikePattern(p secret.Pattern) string {
	switch p.Kind {
	case secret.Exact:
		return "^" + regexp.QuoteMeta(p.Text) + "$"
	case secret.Prefix:
		return "^" + regexp.QuoteMeta(strings.TrimSuffix(p.Text, "/")) + "(/.*)?$"
	case secret.Glob:
		return globToRegexp(p.Text)
	}
	if isRegexpAnchored(p.Text) {
		return p.Text
	}
	return "^(" + p.Text + ")$"
}
