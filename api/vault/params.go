package vault

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/spike-ha/spike-ha/api"
	"github.com/spike-ha/spike-ha/secret"
)

// maxParams bounds the fields of one JSON object of parameters, and so the warning about unknown ones.
const maxParams = 64

// params are the parameters of a request, or of an object in it. Like Vault, the getters take numbers and booleans
// also as text. Each getter removes its parameter, and keeps the first error in err. So a handler reads all
// parameters, and then checks err once.
type params struct {
	valueByName map[string]json.RawMessage
	ignored     []string // names that the handler does not see
	err         error
}

// parseParams returns the query of a request that reads or deletes, and the body of any other one.
func parseParams(x *api.Exchange) (*params, error) {
	body, err := x.Body()
	if err != nil {
		return nil, err
	}
	p, err := parseObject("request body", body)
	if err != nil {
		return nil, err
	}
	query, err := url.ParseQuery(x.HTTP.URL.RawQuery)
	if err != nil || len(query) > maxParams {
		return nil, secret.Invalid("query", "cannot be parsed")
	}
	if method := x.HTTP.Method; slices.Contains(writeMethods, method) || method == http.MethodPatch {
		p.ignored = slices.Collect(maps.Keys(query))
		return p, nil
	}
	for name, values := range query {
		if len(values) > 1 || p.valueByName[name] != nil {
			return nil, secret.Invalid("query", "has the same parameter twice")
		}
		p.valueByName[name], _ = json.Marshal(values[0]) // a string always has a JSON form
	}
	return p, nil
}

// parseObject takes an empty text and null for an empty object. It refuses a name that occurs twice, at any depth.
func parseObject(subject string, text []byte) (*params, error) {
	p := &params{valueByName: map[string]json.RawMessage{}}
	if text = bytes.TrimSpace(text); len(text) == 0 || string(text) == "null" {
		return p, nil
	}
	errInvalid := secret.Invalid(subject, "must be one JSON object in UTF-8, with at most 64 fields and no name twice")
	decoder := jsontext.NewDecoder(bytes.NewBuffer(text))
	if token, err := decoder.ReadToken(); err != nil || token.Kind() != '{' {
		return nil, errInvalid
	}
	for decoder.PeekKind() == '"' && len(p.valueByName) < maxParams {
		token, err := decoder.ReadToken()
		if err != nil {
			return nil, errInvalid
		}
		name := token.String()
		value, err := decoder.ReadValue()
		if err != nil {
			return nil, errInvalid
		}
		end := decoder.InputOffset()
		p.valueByName[name] = text[end-int64(len(value)) : end] // no copy, so it is wiped with the body
	}
	if token, err := decoder.ReadToken(); err != nil || token.Kind() != '}' ||
		decoder.InputOffset() != int64(len(text)) {
		return nil, errInvalid
	}
	return p, nil
}

func (p *params) fail(name, message string) {
	if p.err == nil {
		p.err = secret.Invalid(name, message)
	}
}

// has reports whether a parameter is there, and not null.
func (p *params) has(name string) bool {
	return p.valueByName[name] != nil && string(p.valueByName[name]) != "null"
}

// take returns a parameter as JSON, or nil if it is missing or null.
func (p *params) take(name string) (value json.RawMessage) {
	if p.has(name) {
		value = p.valueByName[name]
	}
	delete(p.valueByName, name)
	return value
}

// scalarText returns a JSON string without its quotes, and a number or a boolean as it is written.
func scalarText(value json.RawMessage) (text string, ok bool) {
	if len(value) > 0 && value[0] == '"' {
		return text, json.Unmarshal(value, &text) == nil
	}
	return string(value), len(value) == 0 || value[0] != '{' && value[0] != '['
}

func (p *params) text(name string) string {
	text, ok := scalarText(p.take(name))
	if !ok {
		p.fail(name, "must be a text")
		return ""
	}
	return text
}

// number returns a whole number that is not negative. A missing one is 0.
func (p *params) number(name string) uint64 {
	text := p.text(name)
	n, err := strconv.ParseUint(text, 10, 63)
	if err != nil && text != "" {
		p.fail(name, "must be a whole number that is not negative")
		return 0
	}
	return n
}

func (p *params) boolean(name string) bool {
	text := p.text(name)
	value, err := strconv.ParseBool(text)
	if err != nil && text != "" {
		p.fail(name, "must be true or false")
	}
	return value
}

// duration takes seconds, days as in "7d", and the form of time.ParseDuration.
func (p *params) duration(name string) time.Duration {
	text := p.text(name)
	if seconds, err := strconv.ParseUint(text, 10, 32); err == nil || text == "" {
		return time.Duration(seconds) * time.Second
	}
	if days, err := strconv.ParseUint(strings.TrimSuffix(text, "d"), 10, 16); err == nil {
		return time.Duration(days) * 24 * time.Hour
	}
	d, err := time.ParseDuration(text)
	if err != nil || d < 0 {
		p.fail(name, "must be a duration such as 30m")
	}
	return d
}

func (p *params) base64(name string) []byte {
	decoded, err := base64.StdEncoding.DecodeString(p.text(name))
	if err != nil {
		p.fail(name, "illegal base64 data")
	}
	return decoded
}

// list returns at most limit elements of a JSON list. A single value is a list of one.
func (p *params) list(name string, limit int) (elements []json.RawMessage) {
	value := p.take(name)
	if value == nil {
		return nil
	}
	if value[0] != '[' {
		return []json.RawMessage{value}
	}
	decoder := jsontext.NewDecoder(bytes.NewBuffer(value))
	_, _ = decoder.ReadToken() // parseObject has checked the syntax
	for decoder.PeekKind() != ']' {
		element, err := decoder.ReadValue()
		if err != nil || len(elements) == limit {
			p.fail(name, "must have at most "+strconv.Itoa(limit)+" elements")
			return nil
		}
		end := decoder.InputOffset()
		elements = append(elements, value[end-int64(len(element)):end])
	}
	return elements
}

// texts returns a list of texts or numbers.
func (p *params) texts(name string, limit int) (texts []string) {
	for _, element := range p.list(name, limit) {
		text, ok := scalarText(element)
		if !ok {
			p.fail(name, "must be a list of texts or numbers")
		}
		texts = append(texts, text)
	}
	return texts
}

// object returns the parameters in a JSON object. It is never nil.
func (p *params) object(name string) *params {
	inner, err := parseObject(name, p.take(name))
	if err != nil {
		p.fail(name, "must be a JSON object with at most 64 fields")
		return &params{}
	}
	return inner
}

// refuse fails if one of these parameters asks for something. Clients also send the ones that they do not use.
func (p *params) refuse(hint string, names ...string) {
	for _, name := range names {
		switch strings.Trim(string(p.take(name)), `"`) {
		case "", "0", "0s", "false", "[]", "{}":
		default:
			p.fail(name, "is not supported; "+hint)
		}
	}
}

// accept removes parameters that make no difference here.
func (p *params) accept(names ...string) {
	for _, name := range names {
		p.take(name)
	}
}

// unusedNames returns the parameters that no getter has read, sorted.
func (p *params) unusedNames() []string {
	return slices.Sorted(slices.Values(slices.AppendSeq(slices.Clone(p.ignored), maps.Keys(p.valueByName))))
}
