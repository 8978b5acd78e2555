package vault

import (
	"bytes"
	"encoding/json"
	"testing"
)

// What parseObject accepts, encoding/json reads the same way. No getter panics on it, and each one removes its name.
func FuzzParams(f *testing.F) {
	for _, seed := range []string{
		``, `null`, `{"a":1,"a":2}`, `{} x`, `[1]`, `{"data":{"a":{"b":null}},"options":{"cas":"2"}}`,
		`{"versions":[1, "2",[]],"ttl":"7d","b":true,"t":"AA==","\u0061" : -1.5e3 ,"long":"999999999999h"}`,
	} {
		f.Add([]byte(seed))
	}
	getters := []func(*params, string){
		func(p *params, name string) { p.number(name) },
		func(p *params, name string) { p.boolean(name) },
		func(p *params, name string) { p.base64(name) },
		func(p *params, name string) { p.texts(name, 3) },
		func(p *params, name string) { p.object(name).unusedNames() },
		func(p *params, name string) { p.refuse("", name) },
		func(p *params, name string) {
			if d := p.duration(name); d < 0 && p.err == nil {
				panic("a negative duration was accepted")
			}
		},
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		var want map[string]json.RawMessage
		p, err := parseObject("body", text)
		if text = bytes.TrimSpace(text); err != nil || len(text) == 0 {
			return
		}
		if err := json.Unmarshal(text, &want); err != nil || len(want) != len(p.valueByName) {
			t.Fatalf("%d parameters; encoding/json has %d, %v", len(p.valueByName), len(want), err)
		}
		for name, value := range want {
			if !bytes.Equal(value, p.valueByName[name]) {
				t.Fatalf("%q is %s, want %s", name, p.valueByName[name], value)
			}
			for _, get := range getters {
				one := &params{valueByName: map[string]json.RawMessage{name: value}}
				if get(one, name); len(one.unusedNames()) > 0 {
					t.Fatalf("%q is still unused", name)
				}
			}
		}
	})
}
