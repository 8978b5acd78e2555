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

	"github.com/go-json-experiment/json/jsontext"

	"github.com/spike-ha/spike-ha/secret"
)

// Limits of JSON bodies.
const (
	// maxDepth is the deepest nesting, apart from the values of secrets.
	maxDepth = 8
	// maxElementsPerContainer is the largest number of elements of a list or an object. No route needs more, and
	// a few bytes of JSON can become a large object.
	maxElementsPerContainer = secret.MaxElementsPerContainer
	// maxTotalElements is the largest number of elements of all lists and objects together. It bounds the time
	// that a caller without rights can take: a transaction alone could have 65,536 keys.
	maxTotalElements = 8 * maxElementsPerContainer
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
	if err := rejectAmbiguousJSON(body, nullable); err != nil {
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
		return secret.Invalid("request body", "unknown field for this route; docs/http.md lists the allowed fields")
	}
	return secret.Invalid("request body", "the JSON does not have the structure that this route expects")
}

// foldFieldName maps all names that encoding/json takes for the same field to one name. These are the
// names that are equal under Unicode's simple folding, such as "ſ" and "s".
func foldFieldName(name string) string {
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

// secretValuesField is the field with the values of a secret. The type secret.Values checks them, because
// their keys are the caller's and not names of fields.
var secretValuesField = foldFieldName("values")

// customMetadataField is the field with custom metadata. Its keys are the caller's too, and null removes one.
var customMetadataField = foldFieldName("custom")

// checkLimits checks how much a body holds, before anything is allocated for it. It reads no further
// than the top object, and leaves invalid JSON to rejectAmbiguousJSON.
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
			if all++; elements[depth-1] > maxElementsPerContainer || all >= maxTotalElements {
				return secret.Invalid("request body",
					"too many elements: a list or an object may have at most 1024, and the whole body 8192")
			}
		}
	}
	return nil
}

// rejectAmbiguousJSON checks a body that checkLimits has accepted. It rejects duplicate keys, nulls and invalid UTF-8.
func rejectAmbiguousJSON(body []byte, nullable []string) error {
	// The decoder reads a Buffer without a copy. Its own check of names would not ignore their case.
	c := structureChecker{jsontext.NewDecoder(bytes.NewBuffer(body), jsontext.AllowDuplicateNames(true)), nullable}
	switch kind := c.decoder.PeekKind(); {
	case len(bytes.TrimSpace(body)) == 0:
		return secret.Invalid("request body", "must not be empty")
	case strings.ContainsRune(`["0tfn`, rune(kind)): // the kinds of other values
		return secret.Invalid("request body", "must be a JSON object")
	}
	switch err := c.checkValue("", false); {
	case secret.CodeOf(err) == secret.CodeInvalid:
		return err
	case err != nil && json.Valid(body):
		return secret.Invalid("request body", "must be valid UTF-8")
	case err != nil:
		return secret.Invalid("request body", "must be valid JSON")
	}
	if _, err := c.decoder.ReadToken(); err != io.EOF {
		return secret.Invalid("request body", "unexpected data after the JSON object")
	}
	return nil
}

type structureChecker struct {
	decoder        *jsontext.Decoder
	nullableFields []string
}

// checkValue reads one value. field is its folded name, or "" if it is not the value of a field.
func (c structureChecker) checkValue(field string, allowNull bool) error {
	if field == secretValuesField && c.decoder.PeekKind() != 'n' {
		return c.decoder.SkipValue()
	}
	token, err := c.decoder.ReadToken()
	switch kind := token.Kind(); {
	case err != nil:
		return err
	case kind == 'n' && !allowNull:
		return secret.Invalid("request body", "null is not allowed; give a value, or omit the field")
	case c.decoder.StackDepth() > maxDepth:
		return secret.Invalid("request body", "the JSON is nested too deeply")
	case kind == '{':
		err = c.checkMembers(field == customMetadataField && c.decoder.StackDepth() == 2)
	case kind == '[':
		for err == nil && c.decoder.PeekKind() != ']' {
			err = c.checkValue("", false)
		}
	default:
		return nil
	}
	if err == nil {
		_, err = c.decoder.ReadToken() // the closing bracket
	}
	return err
}

// checkMembers reads the members of an object. In a map, the keys are the caller's. Otherwise they are names of fields,
// whose case encoding/json ignores.
func (c structureChecker) checkMembers(isMap bool) error {
	seen := map[string]bool{}
	for c.decoder.PeekKind() != '}' {
		token, err := c.decoder.ReadToken()
		if err != nil {
			return err
		}
		key, field := token.String(), ""
		if !isMap {
			key = foldFieldName(key)
			field = key
		}
		if seen[key] {
			return secret.Invalid("request body", "duplicate key in a JSON object")
		}
		seen[key] = true
		isField := func(name string) bool { return strings.EqualFold(name, key) }
		allowNull := isMap || c.decoder.StackDepth() == 1 && slices.ContainsFunc(c.nullableFields, isField)
		if err := c.checkValue(field, allowNull); err != nil {
			return err
		}
	}
	return nil
}
