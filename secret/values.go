package secret

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"slices"
	"unicode/utf8"

	"github.com/go-json-experiment/json/jsontext"
)

// Limits of values.
const (
	// MaxElementsPerContainer is the largest number of elements of an object or a list, the secret itself included.
	// SPIKE has no such limit. This one bounds the cost of decrypting and encoding a secret.
	MaxElementsPerContainer = 1024
	// MaxElementsPerSecret is the largest number of elements of all objects and lists of a secret together.
	MaxElementsPerSecret = 8 * MaxElementsPerContainer
	// MaxValueDepth is the deepest nesting of objects and lists in one value.
	MaxValueDepth = 32
	// MaxKeyBytes is the longest key of a secret.
	MaxKeyBytes = 512
)

// Values are the keys and values of one version of a secret. Their JSON form is an object of
// the values. It does not tell bytes from text: the names of the keys with bytes travel beside
// it, as BinaryKeys returns them and ParseValues takes them.
type Values map[string]Value

// Value is one value of a secret: text, bytes, or any other JSON. Values are equal if they were
// written as the same text.
type Value struct {
	json   string // without white space between tokens; a string of base64 for bytes
	binary bool
}

// Text returns the value of a text. JSON cannot hold a text that is not valid UTF-8, so that one
// becomes bytes.
func Text(text string) Value {
	if !utf8.ValidString(text) {
		return Bytes([]byte(text))
	}
	return Value{json: quoteJSON(text)}
}

// Bytes returns the value of any bytes.
func Bytes(b []byte) Value {
	return Value{json: `"` + base64.StdEncoding.EncodeToString(b) + `"`, binary: true}
}

// JSON returns the value of a JSON text. The value keeps the text as it is, except white space
// between its tokens.
func JSON(text []byte) (Value, error) {
	if err := checkJSON(text, MaxValueDepth); err != nil {
		return Value{}, err
	}
	return valueFromValidJSON(text), nil
}

// Texts returns the values of texts.
func Texts(texts map[string]string) Values {
	values := make(Values, len(texts))
	for key, text := range texts {
		values[key] = Text(text)
	}
	return values
}

// IsText reports whether the value is a text.
func (v Value) IsText() bool { return !v.binary && v.isString() }

// IsBinary reports whether the value was stored as bytes.
func (v Value) IsBinary() bool { return v.binary }

func (v Value) isString() bool { return len(v.json) > 0 && v.json[0] == '"' }

// JSON returns the value as JSON: a string of base64 for bytes.
func (v Value) JSON() json.RawMessage { return json.RawMessage(v.json) }

// Text returns a text itself, base64 for bytes, and the JSON text of any other value. SPIKE's
// protocol shows values in this form.
func (v Value) Text() string {
	if !v.isString() {
		return v.json
	}
	var text string
	_ = json.Unmarshal([]byte(v.json), &text) // it was parsed before
	return text
}

// Bytes returns what a file with this value holds: the bytes, the text in UTF-8, or the JSON text
// of any other value. The file of null is empty, so that no program gets the password "null".
func (v Value) Bytes() []byte {
	if v.json == "null" {
		return []byte{}
	}
	if v.binary {
		b, _ := base64.StdEncoding.DecodeString(v.Text()) // it was parsed before
		return b
	}
	return []byte(v.Text())
}

// Texts returns every value as its Text.
func (v Values) Texts() map[string]string {
	texts := make(map[string]string, len(v))
	for key, value := range v {
		texts[key] = value.Text()
	}
	return texts
}

// BinaryKeys returns the keys whose values are bytes, sorted.
func (v Values) BinaryKeys() (keys []string) {
	for _, key := range v.sortedKeys() {
		if v[key].binary {
			keys = append(keys, key)
		}
	}
	return keys
}

func (v Values) sortedKeys() []string { return slices.Sorted(maps.Keys(v)) }

// ParseValues returns the values of a JSON object. The keys in binary hold base64 of bytes.
func ParseValues(object []byte, binary []string) (Values, error) {
	var values Values
	if err := json.Unmarshal(object, &values); err != nil {
		if syntax := (*json.SyntaxError)(nil); errors.As(err, &syntax) {
			err = errNotJSON()
		}
		return nil, err
	}
	return values, values.MarkBinary(binary)
}

// MarkBinary makes bytes of the values of these keys, which hold base64.
func (v Values) MarkBinary(keys []string) error {
	for _, key := range keys {
		value, ok := v[key]
		if !ok || value.binary {
			return Invalid("binary", "each listed key must be a key of the values, and be listed once")
		}
		text := value.Text()
		b, err := base64.StdEncoding.DecodeString(text)
		if !value.isString() || err != nil || base64.StdEncoding.EncodeToString(b) != text {
			return Invalid("binary", "the value of each listed key must be standard base64, with padding")
		}
		value.binary = true
		v[key] = value
	}
	return nil
}

// UnmarshalJSON implements json.Unmarshaler. It refuses what two readers could read differently:
// an object with a key twice, invalid UTF-8, and half a surrogate pair. It takes null for "no
// values".
func (v *Values) UnmarshalJSON(object []byte) error {
	if err := checkJSON(object, 1+MaxValueDepth); err != nil {
		return err
	}
	var raw map[string]json.RawMessage
	if json.Unmarshal(object, &raw) != nil {
		return Invalid("values", "the values must be a JSON object")
	}
	if *v = nil; raw != nil {
		*v = make(Values, len(raw))
	}
	for key, text := range raw {
		(*v)[key] = valueFromValidJSON(text)
	}
	return nil
}

// valueFromValidJSON returns the value of a valid JSON text.
func valueFromValidJSON(text []byte) Value {
	var compact bytes.Buffer
	_ = json.Compact(&compact, text)
	return Value{json: compact.String()}
}

// checkJSON returns an error unless text is one JSON value that every reader reads in the same way. The value must be
// within maxDepth, MaxElementsPerContainer and MaxElementsPerSecret.
func checkJSON(text []byte, maxDepth int) error {
	if !json.Valid(text) {
		return errNotJSON()
	}
	decoder := jsontext.NewDecoder(bytes.NewBuffer(text)) // reads a Buffer without a copy
	for elements := 0; ; {
		parent, tokens := decoder.StackIndex(decoder.StackDepth())
		token, err := decoder.ReadToken()
		switch {
		case err == io.EOF:
			return nil
		case errors.Is(err, jsontext.ErrDuplicateName):
			return Invalid("values", "duplicate key in a JSON object")
		case err != nil: // the only other difference from json.Valid
			return Invalid("values", "the values must be valid UTF-8")
		case decoder.StackDepth() > maxDepth:
			return Invalid("values", "a value is nested deeper than 32 levels")
		case parent == '[' && token.Kind() != ']', parent == '{' && tokens%2 == 1:
			if parent == '{' {
				tokens /= 2 // names count as tokens
			}
			if elements++; tokens == MaxElementsPerContainer || elements > MaxElementsPerSecret {
				return errTooManyElements()
			}
		}
	}
}

func errNotJSON() error { return Invalid("values", "a value is not valid JSON") }

func errTooManyElements() error {
	return Invalid("values", "too many elements: an object or a list may have at most 1024, and a secret 8192 in total")
}

// MarshalJSON implements json.Marshaler. The keys are sorted.
func (v Values) MarshalJSON() ([]byte, error) {
	b := []byte{'{'}
	for i, key := range v.sortedKeys() {
		if !utf8.ValidString(key) { // JSON would change it
			return nil, errInvalidKey()
		}
		if v[key].json == "" {
			return nil, Invalid("values", "a value is missing")
		}
		if i > 0 {
			b = append(b, ',')
		}
		b = append(append(append(b, quoteJSON(key)...), ':'), v[key].json...)
	}
	return append(b, '}'), nil
}

// ParseKey checks a key of a secret: 1 to MaxKeyBytes bytes of printable characters. A key is
// never normalized.
func ParseKey(key string) (string, error) {
	if key == "" || len(key) > MaxKeyBytes || !IsPrintable(key) {
		return "", errInvalidKey()
	}
	return key, nil
}

func errInvalidKey() error {
	return Invalid("key", "a key must have 1 to 512 bytes of printable characters, in UTF-8")
}

// EncodePlaintext returns the form in which values are encrypted: the JSON object, and, if some values
// are bytes, a newline and the JSON list of their keys.
func (v Values) EncodePlaintext() ([]byte, error) {
	for key := range v {
		if _, err := ParseKey(key); err != nil {
			return nil, err
		}
	}
	plain, err := v.MarshalJSON()
	if err != nil {
		return nil, err
	}
	if keys := v.BinaryKeys(); len(keys) > 0 {
		plain = append(append(plain, '\n'), mustEncodeJSON(keys)...)
	}
	return plain, nil
}

// ParsePlaintext splits the result of EncodePlaintext into the arguments of ParseValues.
func ParsePlaintext(plain []byte) (object json.RawMessage, binary []string, err error) {
	object, list, _ := bytes.Cut(plain, []byte("\n"))
	if len(list) > 0 {
		err = json.Unmarshal(list, &binary)
	}
	return object, binary, err
}

// quoteJSON returns a text as JSON. It spares most texts the detour through encoding/json.
func quoteJSON(text string) string {
	for i := range len(text) {
		if c := text[i]; c < ' ' || c > '~' || c == '"' || c == '\\' {
			return string(mustEncodeJSON(text))
		}
	}
	return `"` + text + `"`
}

// mustEncodeJSON returns a text, or a list of texts, as JSON.
func mustEncodeJSON(v any) []byte {
	text, _ := EncodeJSON(v) // texts can always be encoded
	return text
}

// EncodeJSON returns v as compact JSON. Use it instead of json.Marshal for what users wrote:
// json.Marshal writes each &, < and > as an escape of six bytes, also inside a Value.
func EncodeJSON(v any) ([]byte, error) {
	var b bytes.Buffer
	encoder := json.NewEncoder(&b)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(v); err != nil {
		return nil, err
	}
	return bytes.TrimSuffix(b.Bytes(), []byte("\n")), nil
}
