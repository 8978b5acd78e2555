package s3policy

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/spike-ha/spike-ha/secret"
)

// MaxPolicyBytes is the size of the largest policy, as at AWS.
const MaxPolicyBytes = 20 << 10

const (
	resourcePrefix         = "arn:aws:s3:::"
	currentLanguageVersion = "2012-10-17"
)

// Parse reads a policy. It refuses unknown and repeated fields, unknown actions, operators and
// condition keys, and policy variables. NotPrincipal, NotAction and NotResource count as unknown.
// Errors have secret.CodeInvalid or secret.CodeTooLarge, and may quote the text.
func Parse(text []byte) (*Policy, error) {
	if len(text) > MaxPolicyBytes {
		return nil, secret.Errorf(secret.CodeTooLarge, "a policy must not exceed %d bytes", MaxPolicyBytes)
	}
	if !utf8.Valid(text) {
		return nil, invalidErrorf("the policy is not UTF-8")
	}
	var whole json.RawMessage
	if err := json.Unmarshal(text, &whole); err != nil {
		return nil, invalidErrorf("the policy is not JSON: %v", err)
	}
	fields, err := readObject("the policy", whole, "Version", "Id", "Statement")
	if err != nil {
		return nil, err
	}
	if _, err := readString("Id", fields); err != nil {
		return nil, err
	}
	p := &Policy{}
	if p.version, err = readString("Version", fields); err != nil {
		return nil, err
	}
	if fields["Version"] != nil && p.version != currentLanguageVersion && p.version != "2008-10-17" {
		return nil, invalidErrorf("the policy's Version is unknown; use %q", currentLanguageVersion)
	}
	list, err := readList("Statement", fields["Statement"])
	if err != nil {
		return nil, err
	}
	for i, raw := range list {
		s := statement{name: fmt.Sprintf("#%d", i+1)}
		if err := s.parse(raw); err != nil {
			return nil, s.wrapError(err)
		}
		p.statements = append(p.statements, s)
	}
	if p.wildcardScanCount() > maxWildcardScansPerPolicy {
		return nil, invalidErrorf(`the policy takes too long to evaluate; use at most %d patterns with several "*", `+
			`and avoid "?" between two "*"`, maxWildcardScansPerPolicy)
	}
	return p, nil
}

func (s *statement) parse(raw json.RawMessage) error {
	fields, err := readObject("the statement", raw,
		"Sid", "Effect", "Principal", "Action", "Resource", "Condition")
	if err != nil {
		return err
	}
	switch sid, err := readString("Sid", fields); {
	case err != nil || !secret.IsPrintable(sid):
		return invalidErrorf("Sid must be a string of printable characters")
	case sid != "":
		s.name = sid
	}
	switch effect, _ := readString("Effect", fields); effect {
	case "Allow":
		s.effect = Allow
	case "Deny":
		s.effect = Deny
	default:
		return invalidErrorf(`Effect must be "Allow" or "Deny"`)
	}
	if err := s.parsePrincipals(fields["Principal"]); err != nil {
		return err
	}
	if s.actions, err = readStrings("Action", fields["Action"]); err != nil {
		return err
	}
	for _, action := range s.actions {
		if !matchesAnyAction(action, allActions) {
			return invalidErrorf("the action %q is unknown", action)
		}
	}
	if err := s.parseResources(fields["Resource"]); err != nil {
		return err
	}
	s.conditions, err = parseConditions(fields["Condition"])
	return err
}

func (s *statement) parsePrincipals(raw json.RawMessage) error {
	s.principalsLackAWSWrapper = !bytes.HasPrefix(raw, []byte("{"))
	if !s.principalsLackAWSWrapper {
		fields, err := readObject("Principal", raw, "AWS")
		if err != nil {
			return err
		}
		raw = fields["AWS"]
	}
	texts, err := readStrings("Principal", raw)
	if err != nil {
		return err
	}
	for _, text := range texts {
		p, err := parsePrincipal(text)
		if err != nil {
			return err
		}
		s.principals = append(s.principals, p)
	}
	return nil
}

func (s *statement) parseResources(raw json.RawMessage) error {
	texts, err := readStrings("Resource", raw)
	if err != nil {
		return err
	}
	for _, text := range texts {
		pattern, ok := strings.CutPrefix(text, resourcePrefix)
		if !ok || pattern == "" || pattern[0] == '/' {
			return invalidErrorf("%q is not a resource; use %sBUCKET or %[2]sBUCKET/KEY",
				text, resourcePrefix)
		}
		if err := checkNoPolicyVariable(text); err != nil {
			return err
		}
		s.resources = append(s.resources, pattern)
	}
	return nil
}

// wrapError returns err as an error about this statement.
func (s *statement) wrapError(err error) error {
	return secret.Invalid("statement "+s.name, err.Error())
}

func checkNoPolicyVariable(text string) error {
	if strings.Contains(text, "${") {
		return invalidErrorf("%q has a policy variable, which is not supported; write its value", text)
	}
	return nil
}

// jsonObject holds the fields of a JSON object.
type jsonObject map[string]json.RawMessage

func (o jsonObject) names() []string { return slices.Sorted(maps.Keys(o)) }

// readObject splits valid JSON into its fields. If known names are given, it refuses others.
// json.Unmarshal does not do: it ignores case, and keeps only the last of two equal names.
func readObject(fieldName string, raw json.RawMessage, allowedFields ...string) (jsonObject, error) {
	decoder := json.NewDecoder(bytes.NewReader(raw))
	if first, _ := decoder.Token(); first != json.Delim('{') {
		return nil, invalidErrorf("%s must be a JSON object", fieldName)
	}
	fields := jsonObject{}
	for decoder.More() {
		token, err := decoder.Token()
		name, _ := token.(string)
		var value json.RawMessage
		switch {
		case err != nil || decoder.Decode(&value) != nil:
			return nil, invalidErrorf("%s must be a JSON object", fieldName)
		case allowedFields != nil && !slices.Contains(allowedFields, name):
			return nil, invalidErrorf("%s has the unsupported field %q; use only %s",
				fieldName, name, strings.Join(allowedFields, ", "))
		case fields[name] != nil:
			return nil, invalidErrorf("%s has the field %q twice; merge them", fieldName, name)
		}
		fields[name] = value
	}
	return fields, nil
}

// readList returns the elements of a list. Any other value is a list of one.
func readList(fieldName string, raw json.RawMessage) ([]json.RawMessage, error) {
	if len(raw) > 0 && raw[0] != '[' {
		return []json.RawMessage{raw}, nil
	}
	var list []json.RawMessage
	if json.Unmarshal(raw, &list) != nil || len(list) == 0 {
		return nil, invalidErrorf("%s is missing or empty", fieldName)
	}
	return list, nil
}

// readString returns the string in a field, or "" if the field is absent.
func readString(name string, fields jsonObject) (text string, err error) {
	if raw := fields[name]; raw != nil && (raw[0] != '"' || json.Unmarshal(raw, &text) != nil) {
		return "", invalidErrorf("%s must be a string", name)
	}
	return text, nil
}

// readStrings reads a value or a list of values. Numbers and booleans become their text.
func readStrings(fieldName string, raw json.RawMessage) ([]string, error) {
	list, err := readList(fieldName, raw)
	if err != nil {
		return nil, err
	}
	texts := make([]string, len(list))
	for i, element := range list {
		if first := element[0]; first == '{' || first == '[' || first == 'n' {
			return nil, invalidErrorf("%s must be a string or a list of strings", fieldName)
		}
		if json.Unmarshal(element, &texts[i]) != nil {
			texts[i] = string(element)
		}
	}
	return texts, nil
}

func invalidErrorf(format string, args ...any) error {
	return secret.Errorf(secret.CodeInvalid, format, args...)
}
