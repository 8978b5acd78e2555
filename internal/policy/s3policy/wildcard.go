package s3policy

import (
	"slices"
	"strings"
	"unicode/utf8"
)

// These limits bound the time of a decision. A pattern is read once, except for its parts between two "*", which are
// searched in the text. So the time is linear in the policy's size, plus maxWildcardScansPerPolicy passes over a key or
// a value.
const (
	maxWildcardScansPerPolicy = 128
	maxConditionValueSize     = 2 << 10 // bytes of a request's value
)

// wildcardScanCount returns the number of passes over a text that the policy's patterns need at most.
func (p *Policy) wildcardScanCount() (cost int) {
	for _, s := range p.statements {
		patterns := slices.Concat(s.actions, s.resources)
		for _, principal := range s.principals {
			patterns = append(patterns, principal.name)
		}
		for _, c := range s.conditions {
			if strings.HasSuffix(c.operator, "Like") || strings.HasPrefix(c.operator, "Arn") {
				patterns = append(patterns, c.values...)
			}
		}
		for _, pattern := range patterns {
			cost += patternScanCount(pattern)
		}
	}
	return cost
}

func patternScanCount(pattern string) (cost int) {
	parts := strings.Split(pattern, "*")
	for i := 1; i < len(parts)-1; i++ {
		if cost = max(cost, 1); strings.Contains(parts[i], "?") {
			cost = max(cost, len(parts[i]))
		}
	}
	return cost
}

// matchesWildcard reports whether the whole text matches pattern. There "*" stands for any characters, "/"
// included, and "?" for one.
func matchesWildcard(pattern, text string) bool {
	part, pattern, hasStar := strings.Cut(pattern, "*")
	text, ok := cutMatchingPrefix(text, part)
	if !ok || !hasStar {
		return ok && text == ""
	}
	for {
		if part, pattern, hasStar = strings.Cut(pattern, "*"); !hasStar {
			return hasMatchingSuffix(text, part)
		}
		if text, ok = cutThroughFirstMatch(text, part); !ok {
			return false
		}
	}
}

// cutMatchingPrefix returns the text after part, if it begins with it. A part of a pattern has no "*".
func cutMatchingPrefix(text, part string) (rest string, ok bool) {
	for i := range len(part) {
		switch {
		case text == "":
			return "", false
		case part[i] == '?':
			_, width := utf8.DecodeRuneInString(text)
			text = text[width:]
		case part[i] == text[0]:
			text = text[1:]
		default:
			return "", false
		}
	}
	return text, true
}

// cutThroughFirstMatch returns the text after the first occurrence of part.
func cutThroughFirstMatch(text, part string) (rest string, ok bool) {
	if !strings.Contains(part, "?") {
		_, rest, ok = strings.Cut(text, part)
		return rest, ok
	}
	for start := range text {
		if rest, ok = cutMatchingPrefix(text[start:], part); ok {
			return rest, true
		}
	}
	return "", false
}

func hasMatchingSuffix(text, part string) bool {
	start := len(text)
	for range part {
		_, width := utf8.DecodeLastRuneInString(text[:start])
		start -= width
	}
	rest, ok := cutMatchingPrefix(text[start:], part)
	return ok && rest == ""
}
