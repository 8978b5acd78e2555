package api

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"strconv"
	"strings"
	"unicode"

	"github.com/spike-ha/spike-ha/api/client"
	"github.com/spike-ha/spike-ha/secret"
)

// Limits of JSON bodies.
const (
	// maxDepth is the deepest nesting, apart from the values of secrets.
	maxDepth = 8
	// maxElements is the largest number of elements of a list or an object. No route needs more, and
	// a few bytes of JSON can become a large object.
	maxElements = secret.MaxKeys
	// maxAll is the largest number of elements of all lists and objects together. It bounds the time
	// that a caller without rights can take: a transaction alone could have 65,536 keys.
	maxAll = 8 * maxElements
	// DefaultBodyLimit is the largest request body. The limit applies to the encoded size. So a
	// secret of 1 MiB does not fit if JSON escapes each byte as six.
	DefaultBodyLimit = 1<<20 + 64<<10
)

var errBodyTooLarge = &secret.Error{Code: secret.CodeTooLarge, Subject: "request body", Message: "it is larger than this server reads"}

// readBody reads at most limit bytes. If the Content-Length is larger, it reads nothing and
// returns an error.
func readBody(w http.ResponseWriter, r *http.Request, limit int64) ([]byte, error) {
	if r.ContentLength > limit {
		return nil, errBodyTooLarge
	}
	if b, ok := r.Body.(*received); ok && b.err == io.EOF && int64(len(b.data)) <= limit {
		return b.data, nil
	}
	body, err := io.ReadAll(http.MaxBytesReader(inner(w), r.Body, limit))
	var tooLarge *http.MaxBytesError
	if errors.As(err, &tooLarge) {
		return nil, errBodyTooLarge
	}
	if err != nil {
		return nil, secret.Invalid("request body", "it could not be read to its end")
	}
	return body, nil
}

// decode reads one JSON object into v. It refuses duplicate keys, even if they differ only in
// case, because encoding/json treats them as equal. It also refuses bodies beyond the limits
// above, text that decoding would change, and data after the object. If strict is set, it
// refuses unknown fields too. Its errors never repeat the body.
func decode(body []byte, v any, strict bool) error {
	if decodePlain(body, v) {
		return nil
	}
	if err := weigh(body); err != nil {
		return err
	}
	if err := scan(body, strict); err != nil {
		return err
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	if strict {
		decoder.DisallowUnknownFields()
	}
	if err := decoder.Decode(v); err != nil {
		if refused := (*secret.Error)(nil); errors.As(err, &refused) { // secret.Values refused a value
			return refused
		}
		if strict && strings.HasPrefix(err.Error(), "json: unknown field") {
			return secret.Invalid("request body", "it has a field that this route does not know")
		}
		return secret.Invalid("request body", "it does not have the form that this route expects")
	}
	return nil
}

// fold maps all names that encoding/json takes for the same field to one name. These are the
// names that are equal under Unicode's simple folding, such as "ſ" and "s".
func fold(name string) string {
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

// ofSecrets is the field with the values of a secret. The type secret.Values checks them, because
// their keys are the caller's and not names of fields.
var ofSecrets = fold("values")

// skipped reads any JSON and keeps nothing.
type skipped struct{}

func (skipped) UnmarshalJSON([]byte) error { return nil }

// weigh checks how much a body holds, before anything is allocated for it. It reads no further
// than the top object, and leaves invalid JSON to scan.
func weigh(body []byte) error {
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
				return secret.Invalid("request body", "it is nested too deeply")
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
			if all++; elements[depth-1] > maxElements || all >= maxAll {
				return secret.Invalid("request body", "it has too many elements: a list or an object has at most 1024, and all together 8192")
			}
		}
	}
	return nil
}

// scan checks the structure of a body that weigh has accepted, and refuses a key that an object has
// twice. Like encoding/json, it ignores the case of keys: in all objects if strict is set, otherwise
// only in the top one. It skips the values of secrets.
func scan(body []byte, strict bool) error {
	if !secret.Faithful(body) {
		return secret.Invalid("request body", "it is not valid UTF-8")
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.UseNumber()
	type level struct {
		keys  map[string]bool // nil in arrays
		fold  bool
		isKey bool
	}
	var stack []level
	for {
		token, err := decoder.Token()
		if err == io.EOF && len(stack) == 0 {
			return secret.Invalid("request body", "it is empty")
		}
		if err != nil {
			return errNotJSON()
		}
		if len(stack) == 0 && token != json.Delim('{') {
			return secret.Invalid("request body", "it is not a JSON object")
		}
		if n := len(stack); n > 0 && stack[n-1].isKey {
			if key, ok := token.(string); ok {
				folded := fold(key)
				if stack[n-1].fold {
					key = folded
				}
				if stack[n-1].keys[key] {
					return secret.Invalid("request body", "it has a key twice")
				}
				stack[n-1].keys[key] = true
				if stack[n-1].isKey = folded == ofSecrets; stack[n-1].isKey {
					if err := decoder.Decode(&skipped{}); err != nil {
						return errNotJSON()
					}
				}
				continue
			}
		}
		switch token {
		case json.Delim('{'), json.Delim('['):
			if len(stack) == maxDepth {
				return secret.Invalid("request body", "it is nested too deeply")
			}
			if token == json.Delim('{') {
				stack = append(stack, level{keys: map[string]bool{}, isKey: true, fold: len(stack) == 0 || strict})
			} else {
				stack = append(stack, level{})
			}
			continue
		case json.Delim('}'), json.Delim(']'):
			stack = stack[:len(stack)-1]
			if len(stack) == 0 {
				if _, err := decoder.Token(); err != io.EOF {
					return secret.Invalid("request body", "something follows the JSON object")
				}
				return nil
			}
		}
		if top := &stack[len(stack)-1]; top.keys != nil {
			top.isKey = true // the value is complete: a key comes next
		}
	}
}

func errNotJSON() error { return secret.Invalid("request body", "it is not valid JSON") }

// send writes v as JSON, with the headers of the SPIKE protocol.
func send(w http.ResponseWriter, status int, v any) {
	body, err := marshal(v)
	if err != nil {
		status, body = http.StatusInternalServerError, []byte(`{"err":"api_internal_error","code":"internal"}`)
	}
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	announce(w)
	answering(w, len(body))
	w.WriteHeader(status)
	w.Write(body)
	clear(body)
}

// announce sets the headers of every answer in JSON.
func announce(w http.ResponseWriter) {
	h := w.Header()
	h.Set("Content-Type", "application/json")
	h.Set("Cache-Control", "no-store, no-cache, must-revalidate, private")
	h.Set("Pragma", "no-cache")
	h.Set("Expires", "0")
}

// marshal encodes v without a trailing newline. It does not escape HTML, because no client
// displays the JSON as HTML.
func marshal(v any) ([]byte, error) {
	switch answer := v.(type) {
	case client.SecretAnswer:
		if body, ok := encodePlain(answer); ok {
			return body, nil
		}
	case client.MetadataAnswer:
		return encodeMetadata(answer)
	case *wireMetadata:
		return encodeWireMetadata(answer)
	}
	return secret.EncodeJSON(v)
}
