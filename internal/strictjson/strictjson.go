// Package strictjson decodes the JSON of requests. It refuses every part that encoding/json would ignore or
// reinterpret, because the rest of such a request may destroy what the caller meant to keep.
package strictjson

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"slices"
	"strings"
	"unicode"

	"github.com/spike-ha/spike-ha/secret"
)

// Limits of JSON bodies.
const (
	// maxDepth is the deepest nesting, apart from the values of secrets.
	maxDepth = 8
	// maxElements is the largest number of elements of a list or an object. No route needs more, and
	// a few bytes of JSON can become a large object.
	maxElements = secret.MaxKeys
	// maxTotalElements is the largest number of elements of all lists and objects together. It bounds the time
	// that a caller without rights can take: a transaction alone could have 65,536 keys.
	maxTotalElements = 8 * maxElements
)

// Decode reads one JSON object into v. Names of fields are matched without regard to case. It refuses:
//
//   - a field that v does not have, and a field that is given twice
//   - null, except inside "values" and "custom", and as the value of a top-level field in nullable
//   - text that decoding would change, and data after the object
//   - a depth over 8, a list or an object of more than 1,024 elements, and more than 8,192 in all
//
// Its errors have secret.CodeInvalid, and never repeat the body.
func Decode(body []byte, v any, nullable ...string) error {
	if err := checkLimits(body); err != nil {
		return err
	}
	if err := checkStructure(body, nullable); err != nil {
		return err
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.DisallowUnknownFields()
	var refused *secret.Error
	switch err := decoder.Decode(v); {
	case err == nil:
		return nil
	case errors.As(err, &refused): // secret.Values refused a value
		return refused
	case strings.HasPrefix(err.Error(), "json: unknown field"):
		return secret.Invalid("request body", "unknown field for this route")
	}
	return secret.Invalid("request body", "the JSON does not have the structure that this route expects")
}

// foldName maps all names that encoding/json takes for the same field to one name. These are the
// names that are equal under Unicode's simple folding, such as "ſ" and "s".
func foldName(name string) string {
	return strings.Map(func(r rune) rune {
		for {
			next := unicode.SimpleFold(r)
			if next <= r {
				return next
			}
			r = next
		}
	}, name)
}

// valuesField is the field with the values of a secret. The type secret.Values checks them, because
// their keys are the caller's and not names of fields.
var valuesField = foldName("values")

// customField is the field with custom metadata. Its keys are the caller's too, and null removes one.
var customField = foldName("custom")

// skippedValue reads any JSON, and keeps only whether it is null.
type skippedValue struct{ isNull bool }

func (s *skippedValue) UnmarshalJSON(text []byte) error {
	s.isNull = string(text) == "null"
	return nil
}

// checkLimits checks how much a body holds, before anything is allocated for it. It reads no further
// than the top object, and leaves invalid JSON to scan.
func checkLimits(body []byte) error {
	var elements [maxDepth + secret.MaxValueDepth]int // of the open lists and objects
	depth, all := 0, 0
	for i := 0; i < len(body); i++ {
		switch body[i] {
		case '"':
			for i++; i < len(body) && body[i] != '"'; i++ {
				if body[i] == '\\' {
					i++
				}
			}
		case '{', '[':
			if depth == len(elements) {
				return secret.Invalid("request body", "the JSON is nested too deeply")
			}
			elements[depth] = 1
			depth++
		case '}', ']':
			if depth--; depth <= 0 {
				return nil
			}
		case ',':
			if depth == 0 {
				return nil
			}
			elements[depth-1]++
			if all++; elements[depth-1] > maxElements || all >= maxTotalElements {
				return secret.Invalid("request body", "too many elements: a list or an object may have at most 1024, and the whole body 8192")
			}
		}
	}
	return nil
}

// checkStructure checks the structure of a body that weigh has accepted, and refuses a key that an object has
// twice, and nulls. Like encoding/json, it ignores the case of the names of fields. It skips the values
// of secrets.
func checkStructure(body []byte, nullable []string) error {
	if !secret.IsLosslessJSON(body) {
		return secret.Invalid("request body", "must be valid UTF-8")
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.UseNumber()
	type level struct {
		keys  map[string]bool // nil in arrays
		isMap bool            // the keys are the caller's, not names of fields
		last  string          // the latest key
		isKey bool
	}
	var stack []level
	isNullable := func() bool {
		top := stack[len(stack)-1]
		isLast := func(name string) bool { return strings.EqualFold(name, top.last) }
		return top.isMap || len(stack) == 1 && slices.ContainsFunc(nullable, isLast)
	}
	for {
		token, err := decoder.Token()
		if err == io.EOF && len(stack) == 0 {
			return secret.Invalid("request body", "must not be empty")
		}
		if err != nil {
			return errNotJSON()
		}
		if len(stack) == 0 && token != json.Delim('{') {
			return secret.Invalid("request body", "must be a JSON object")
		}
		if n := len(stack); n > 0 && stack[n-1].isKey {
			if key, ok := token.(string); ok {
				if !stack[n-1].isMap {
					key = foldName(key)
				}
				if stack[n-1].keys[key] {
					return secret.Invalid("request body", "duplicate key in a JSON object")
				}
				stack[n-1].keys[key], stack[n-1].last = true, key
				if stack[n-1].isKey = key == valuesField && !stack[n-1].isMap; stack[n-1].isKey {
					var values skippedValue
					if err := decoder.Decode(&values); err != nil {
						return errNotJSON()
					}
					if values.isNull && !isNullable() {
						return errNull()
					}
				}
				continue
			}
		}
		switch token {
		case nil:
			if !isNullable() {
				return errNull()
			}
		case json.Delim('{'), json.Delim('['):
			if len(stack) == maxDepth {
				return secret.Invalid("request body", "the JSON is nested too deeply")
			}
			if token == json.Delim('{') {
				isMap := len(stack) == 1 && stack[0].last == customField
				stack = append(stack, level{keys: map[string]bool{}, isKey: true, isMap: isMap})
			} else {
				stack = append(stack, level{})
			}
			continue
		case json.Delim('}'), json.Delim(']'):
			stack = stack[:len(stack)-1]
			if len(stack) == 0 {
				if _, err := decoder.Token(); err != io.EOF {
					return secret.Invalid("request body", "unexpected data after the JSON object")
				}
				return nil
			}
		}
		if top := &stack[len(stack)-1]; top.keys != nil {
			top.isKey = true // the value is complete: a key comes next
		}
	}
}

func errNull() error {
	return secret.Invalid("request body", "null is not allowed; give a value, or omit the field")
}

func errNotJSON() error { return secret.Invalid("request body", "must be valid JSON") }
