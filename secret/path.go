package secret

import (
	"strings"
	"unicode"
	"unicode/utf8"
)

// Limits of names, in bytes. They are SPIKE's limits, which its SDK checks too.
const (
	MaxPathBytes       = 500
	MaxPolicyNameBytes = 250
)

// ReservedPrefix begins the paths that cannot hold secrets. Policies on these paths grant
// rights to operations (see the System paths).
const ReservedPrefix = "spike/system/"

// System paths stand for operations, so that policies can grant them. SystemPoliciesPath, a slash and a folder stand
// for the policies and quotas of that folder.
const (
	SystemPoliciesPath Path = "spike/system/acl"
	SystemSecretsPath  Path = "spike/system/secret"
	SystemCipherPath   Path = "spike/system/cipher/exec"
	// SystemTransitPath, a slash and a name stand for a named key.
	SystemTransitPath Path = "spike/system/transit"
)

// SystemPaths lists all system paths.
var SystemPaths = []Path{SystemPoliciesPath, SystemSecretsPath, SystemCipherPath}

// Path is a canonical secret path: 1 to MaxPathBytes bytes of printable characters in UTF-8. Single
// slashes separate its segments. No segment is empty, "." or "..". A path is never normalized: "é"
// of one code point and "é" of two are different paths.
type Path string

// ParsePath checks s and returns it unchanged as a Path. It refuses a path that is not
// canonical with CodeInvalid. If two layers could read a name differently, policies could be
// bypassed.
func ParsePath(s string) (Path, error) {
	switch {
	case s == "":
		return "", Invalid("path", "the path is empty")
	case len(s) > MaxPathBytes:
		return "", Invalid("path", "the path is longer than 500 bytes")
	case s[0] == '/':
		return "", Invalid("path", "the path begins with a slash; write it without one")
	case s[len(s)-1] == '/':
		return "", Invalid("path", "the path ends with a slash")
	case !IsPrintable(s):
		return "", Invalid("path", "the path contains a character that is not printable")
	}
	for rest := s; ; {
		segment, tail, more := strings.Cut(rest, "/")
		switch segment {
		case "":
			return "", Invalid("path", "the path has an empty segment (two slashes in a row)")
		case ".", "..":
			return "", Invalid("path", "the path has a segment \".\" or \"..\"")
		}
		if !more {
			return Path(s), nil
		}
		rest = tail
	}
}

// ParsePrefix checks s as the beginning of paths: "" (all paths), a path, or a path and one
// slash.
func ParsePrefix(s string) (string, error) {
	if s == "" {
		return "", nil
	}
	if _, err := ParsePath(strings.TrimSuffix(s, "/")); err != nil {
		return "", err
	}
	return s, nil
}

// IsReserved reports whether p is one of the paths that cannot hold secrets.
func (p Path) IsReserved() bool {
	return strings.HasPrefix(string(p), ReservedPrefix) || string(p) == strings.TrimSuffix(ReservedPrefix, "/")
}

// IsPrintable reports whether text is valid UTF-8 that shows as itself: no control characters, no
// invisible ones, and no other space than " ".
func IsPrintable(text string) bool {
	for _, r := range text {
		if !unicode.IsPrint(r) {
			return false
		}
	}
	return utf8.ValidString(text)
}

// ParseName checks the name of a policy: 1 to MaxPolicyNameBytes bytes of letters, digits, "-", "_" and
// spaces (SPIKE's rule).
func ParseName(what, s string) (string, error) {
	if s == "" || len(s) > MaxPolicyNameBytes {
		return "", Invalid(what, "a name must have 1 to 250 bytes")
	}
	for i := 0; i < len(s); i++ {
		switch c := s[i]; {
		case 'a' <= c && c <= 'z', 'A' <= c && c <= 'Z', '0' <= c && c <= '9', c == '-', c == '_', c == ' ':
		default:
			return "", Invalid(what, "a name may contain only letters, digits, '-', '_' and spaces")
		}
	}
	return s, nil
}
