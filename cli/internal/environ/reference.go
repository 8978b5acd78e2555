package environ

import (
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
)

// SecretReference gives the variable VariableName the value of one key of a secret.
type SecretReference struct{ VariableName, Path, Key string }

const (
	quotedStringPattern = `"(?:[^"\\]|\\["\\])*"`
	pathOrKeyPattern    = `(` + quotedStringPattern + `|[^"#][^#]*)`
)

var (
	variableNameRegexp   = regexp.MustCompile(`^[^\s=]+$`)
	pathAndKeyRegexp     = regexp.MustCompile(`^` + pathOrKeyPattern + `#` + pathOrKeyPattern + `$`)
	variablePrefixRegexp = regexp.MustCompile(`^[\w.-]*$`)
	// quotedLineRegexp matches a line with quotes around the whole of PATH#KEY, as .env files often have.
	quotedLineRegexp = regexp.MustCompile(`^([^=]*=)(?:"([^"\\]*)"|'([^']*)')$`)
)

// ParseReference parses NAME=PATH#KEY. A path or key that contains "#", or begins with a double quote, is written in
// double quotes, with \" and \\ as escapes. The error does not quote text, which may be a password by mistake.
func ParseReference(text string) (SecretReference, error) {
	name, target, _ := strings.Cut(text, "=")
	parts := pathAndKeyRegexp.FindStringSubmatch(target)
	if parts == nil || !variableNameRegexp.MatchString(name) || !secret.IsPrintable(text) {
		return SecretReference{}, errors.New(
			`expected NAME=PATH#KEY; put a path or key that contains "#" in double quotes: NAME="a#b"#key`)
	}
	r := SecretReference{VariableName: name, Path: unquote(parts[1]), Key: unquote(parts[2])}
	if _, err := secret.ParsePath(r.Path); err != nil {
		return SecretReference{}, err
	}
	if _, err := secret.ParseKey(r.Key); err != nil {
		return SecretReference{}, err
	}
	return r, nil
}

func unquote(part string) string {
	if text, err := strconv.Unquote(part); err == nil && part[0] == '"' {
		return text
	}
	return part
}

// ParseFile parses a file with one reference on each line. As in .env files, there may be blank lines, lines of
// comments, "export " before the name, and quotes around PATH#KEY. Space around a line is ignored.
func ParseFile(content string) ([]SecretReference, error) {
	var references []SecretReference
	for i, line := range strings.Split(strings.TrimPrefix(content, "\ufeff"), "\n") {
		if line = strings.TrimSpace(line); line == "" || line[0] == '#' {
			continue
		}
		r, err := ParseReference(quotedLineRegexp.ReplaceAllString(strings.TrimPrefix(line, "export "), "$1$2$3"))
		if err != nil {
			return nil, fmt.Errorf("line %d: %w", i+1, err)
		}
		references = append(references, r)
	}
	return references, nil
}

// Import stands for all keys of a secret. Each name begins with VariablePrefix.
type Import struct{ VariablePrefix, Path string }

// ParseImport parses PATH or PREFIX=PATH. A prefix has only letters, digits, "_", "." and "-", and may be empty. So
// "a/b=c" is a path, and the path "b=c" is written "=b=c".
func ParseImport(text string) (Import, error) {
	prefix, path, ok := strings.Cut(text, "=")
	if !ok || !variablePrefixRegexp.MatchString(prefix) {
		prefix, path = "", text
	}
	_, err := secret.ParsePath(path)
	return Import{prefix, path}, err
}
