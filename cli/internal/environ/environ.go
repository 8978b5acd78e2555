// Package environ decides which environment variables a program gets from secrets.
//
// It assumes that the writer of a secret is trusted with values, but not with the reader's process. So the caller
// may choose any name, while a stored key may not choose a name that controls a process. Errors hold no values.
package environ

import (
	"bytes"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/spike-ha/spike-ha/secret"
)

// VariableMapping is the variables of one program, over all its restarts. It is not safe for concurrent use.
type VariableMapping struct {
	References []SecretReference
	Imports    []Import

	// the keys that the imports had at the first successful Resolve; nil before
	initiallyImportedKeys map[SecretReference]bool
}

// Resolve reads the secrets, and returns the variables by their names. The first successful call fixes the names.
// Later calls leave out keys that were added since then, and return them as ignored.
//
// It fails if a referenced key is missing, if two values get one name, or if a value has a NUL byte. The first
// call also fails if an imported name is inherited or controls processes, unless a SecretReference names that key.
func (m *VariableMapping) Resolve(
	read func(path string) (secret.Values, error),
) (variables map[string]string, ignored []SecretReference, err error) {
	imported, ignored, err := m.expandImports(read)
	if err != nil {
		return nil, nil, err
	}
	variables = map[string]string{}
	sources := map[string]SecretReference{}
	for _, r := range slices.Concat(m.References, imported) {
		if other, taken := sources[r.VariableName]; taken && other != r {
			return nil, nil, fmt.Errorf("two values would both be named %s; use --secret PREFIX=PATH or "+
				"--env NAME=PATH#KEY to tell them apart", r.VariableName)
		}
		sources[r.VariableName] = r
		// These errors name only the variable: what looks like PATH#KEY may be a password in an ordinary .env file.
		values, err := read(r.Path)
		if err != nil {
			return nil, nil, fmt.Errorf("failed to read the secret for the variable %s: %w", r.VariableName, err)
		}
		value, ok := values[r.Key]
		if !ok {
			return nil, nil, secret.Errorf(secret.CodeNotFound, "the secret for %s has no such key", r.VariableName)
		}
		if bytes.IndexByte(value.Bytes(), 0) >= 0 {
			return nil, nil, fmt.Errorf("the value for %s contains a NUL byte, which an environment variable "+
				"cannot hold; use --files", r.VariableName)
		}
		variables[r.VariableName] = string(value.Bytes())
	}
	if m.initiallyImportedKeys == nil {
		m.initiallyImportedKeys = map[SecretReference]bool{}
		for _, r := range imported {
			m.initiallyImportedKeys[r] = true
		}
	}
	return variables, ignored, nil
}

// expandImports returns a SecretReference for each key of the imports.
func (m *VariableMapping) expandImports(
	read func(string) (secret.Values, error),
) (imported, ignored []SecretReference, err error) {
	for _, i := range m.Imports {
		values, err := read(i.Path)
		if err != nil {
			return nil, nil, fmt.Errorf("%s: %w", i.Path, err)
		}
		for _, key := range slices.Sorted(maps.Keys(values)) {
			r := SecretReference{VariableName: variableName(i.VariablePrefix + key), Path: i.Path, Key: key}
			switch objection := whyVariableIsForbidden(r.VariableName); {
			case objection != "" && m.isReferenced(r): // the caller has chosen its name
			case m.initiallyImportedKeys != nil && !m.initiallyImportedKeys[r]:
				ignored = append(ignored, r)
			case objection != "":
				return nil, nil, fmt.Errorf("%s: the key %q would set %s, which %s; use --secret PREFIX=PATH, or "+
					"choose its name with --env NAME=PATH#KEY", r.Path, key, r.VariableName, objection)
			default:
				imported = append(imported, r)
			}
		}
	}
	return imported, ignored, nil
}

func (m *VariableMapping) isReferenced(r SecretReference) bool {
	return slices.ContainsFunc(m.References, func(o SecretReference) bool { return o.Path == r.Path && o.Key == r.Key })
}

// whyVariableIsForbidden returns why a stored key may not choose this name, or "".
func whyVariableIsForbidden(name string) string {
	if IsProcessControlVariable(name) {
		return "controls how programs run"
	}
	if _, inherited := os.LookupEnv(name); inherited {
		return "is already set"
	}
	return ""
}

// variableName returns the name for an imported key: capital letters, digits and "_".
func variableName(key string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r >= 'a' && r <= 'z':
			return r - 'a' + 'A'
		case r >= 'A' && r <= 'Z', r >= '0' && r <= '9':
			return r
		}
		return '_'
	}, key)
}
