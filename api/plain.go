package api

import (
	"strconv"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/secret"
)

// Most requests get or put texts, in the form in which client.Client writes them. The code in this file
// reads and writes only that form, at a tenth of the cost of encoding/json. Whatever it does not know, it
// leaves to encoding/json: white space, escapes, and other fields, values or orders.

// decodePlain reads a request in the plain form into v. If it returns false, v is unchanged.
func decodePlain(body []byte, v any) bool {
	p := plain{body}
	switch v := v.(type) {
	case *types.GetRequest:
		var q types.GetRequest
		ok := p.skip(`{"path":`) && p.text(&q.Path) && (!p.skip(`,"version":`) || p.number(&q.Version)) && p.end()
		if ok {
			*v = q
		}
		return ok
	case *types.PutRequest:
		q := types.PutRequest{Values: secret.Values{}}
		ok := p.skip(`{"path":`) && p.text(&q.Path) && p.skip(`,"values":{`) && p.values(q.Values) && p.end()
		if ok {
			*v = q
		}
		return ok
	}
	return false
}

// plain is the unread rest of a body. Its methods return false if another text follows.
type plain struct{ rest []byte }

func (p *plain) skip(text string) bool {
	if len(p.rest) < len(text) || string(p.rest[:len(text)]) != text {
		return false
	}
	p.rest = p.rest[len(text):]
	return true
}

func (p *plain) end() bool { return string(p.rest) == "}" }

// text reads a string of printable ASCII characters without escapes.
func (p *plain) text(s *string) bool {
	if !p.skip(`"`) {
		return false
	}
	for i, c := range p.rest {
		switch {
		case c == '"':
			*s, p.rest = string(p.rest[:i]), p.rest[i+1:]
			return true
		case c < ' ' || c > '~' || c == '\\':
			return false
		}
	}
	return false
}

func (p *plain) number(n *secret.Version) bool {
	digits := 0
	for digits < len(p.rest) && '0' <= p.rest[digits] && p.rest[digits] <= '9' {
		digits++
	}
	value, err := strconv.ParseUint(string(p.rest[:digits]), 10, 64)
	if err != nil || digits > 1 && p.rest[0] == '0' {
		return false
	}
	*n, p.rest = secret.Version(value), p.rest[digits:]
	return true
}

// values reads the texts of a secret, after the brace that opens their object.
func (p *plain) values(values secret.Values) bool {
	for len(values) < secret.MaxKeys {
		var key, text string
		if !p.text(&key) || !p.skip(`:`) || !p.text(&text) {
			return false
		}
		if _, twice := values[key]; twice {
			return false
		}
		values[key] = secret.Text(text)
		if p.skip(`}`) {
			return true
		}
		if !p.skip(`,`) {
			return false
		}
	}
	return false
}

// encodePlain returns the JSON of an answer without bytes. Its values must be compact JSON, as the store
// returns them.
func encodePlain(a types.SecretResponse) ([]byte, bool) {
	if len(a.Values) == 0 || len(a.Binary) > 0 {
		return nil, false
	}
	b := make([]byte, 0, len(a.Values)+128)
	b = append(append(b, `{"values":`...), a.Values...)
	b = strconv.AppendUint(append(b, `,"version":`...), uint64(a.Version), 10)
	b, err := a.Created.AppendText(append(b, `,"createdTime":"`...))
	b = strconv.AppendUint(append(b, `","index":`...), a.Index, 10)
	return append(b, '}'), err == nil
}
