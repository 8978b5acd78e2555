package api_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api"
)

// The length of a list in a request is limited, because two bytes of JSON take eight bytes or
// more in memory.
func TestListsHaveALimit(t *testing.T) {
	t.Parallel()
	for n, taken := range map[int]bool{1: true, 1024: true, 1025: false, 100_000: false} {
		var v struct{ Versions []uint64 }
		body := `{"versions":[` + strings.Repeat("7,", n-1) + `7]}`
		if err := api.Decode([]byte(body), &v); (err == nil) != taken || taken && len(v.Versions) != n {
			t.Errorf("a list of %d numbers: %v", n, err)
		}
	}
}

// A body with too many elements is refused before anything is allocated for them, so that strangers
// cannot take much time with it.
func TestBodiesAreMeasuredFirst(t *testing.T) {
	values := func(secrets, keys int) []byte {
		var b strings.Builder
		b.WriteString(`{"operations":[`)
		for i := range secrets {
			fmt.Fprintf(&b, `%s{"values":{`, strings.Repeat(",", min(i, 1)))
			for k := range keys {
				fmt.Fprintf(&b, `%s"k%d":"[{\\\"]}"`, strings.Repeat(",", min(k, 1)), k)
			}
			b.WriteString("}}")
		}
		return []byte(b.String() + "]}")
	}
	type request struct {
		Operations []struct{ Values map[string]string }
	}
	for name, body := range map[string][]byte{"many keys": values(1, 1025), "very many keys": values(1, 60_000), "many keys in all": values(64, 1000)} {
		var err error
		if n := testing.AllocsPerRun(1, func() { err = api.Decode(body, &request{}) }); err == nil || n > 10 {
			t.Errorf("%s: %v after %.0f allocations", name, err, n)
		}
	}
	if err := api.Decode(values(1, 1024), &request{}); err != nil {
		t.Error(err)
	}
	if err := api.Decode(values(64, 120), &request{}); err != nil {
		t.Error(err)
	}
}

// Each rule for bodies refuses by itself, and each limit is exact.
func TestRulesOfBodies(t *testing.T) {
	t.Parallel()
	deep := func(key string, n int) string {
		return `{"` + key + `":` + strings.Repeat("[", n-1) + strings.Repeat("]", n-1) + "}"
	}
	list := func(n int) string { return "[" + strings.Repeat("0,", n-1) + "0]" }
	seven := `{"values":[` + strings.Repeat(list(1024)+",", 7)
	commas := strings.Repeat(",", 1024)
	check := func(body string, why string) {
		t.Helper()
		var v struct {
			A, Values, Custom any
			N                 int
		}
		err := api.Decode([]byte(body), &v)
		if (err == nil) != (why == "") || err != nil && !strings.Contains(err.Error(), why) {
			t.Errorf("%.40q: %v, want %q", body, err, why)
		}
	}
	for why, bodies := range map[string][]string{
		"": {`{}`, deep("a", 8), deep("values", 40), seven + list(1024) + "]}", `{"a":"\"` + commas + `"}`,
			`{"a":["a","a","a"]}`, `{"a":"a","values":{"k":1,"K":2},"n":1}`,
			`{"values":{"k":null},"custom":{"k":null,"K":"","values":null}}`},
		"nested too deeply":     {deep("a", 9), deep("values", 41)},
		"too many elements":     {seven + list(1024) + ",0]}", "{" + commas, `{"":[],"\\":` + list(1025) + "}"},
		"not be empty":          {"", " "},
		"be valid UTF-8":        {"{\"a\":\"\xff\"}"},
		"be valid JSON":         {",", "]", "{", `{"a`, `{"a":`, `{"values":}`, `{"values":[1,]}`},
		"must be a JSON object": {"[]", "null", "1,2"},
		"unexpected data":       {"{}{}", "{}x", "{}" + list(1025)},
		"duplicate key": {`{"a":1,"A":1}`, `{"a":[{}],"a":1}`, `{"values":1,"valueſ":1}`, `{"a":{"k":1,"K":1}}`,
			`{"custom":{"k":1,"k":1}}`},
		"unknown field": {`{"b":1}`},
		"null is not allowed": {`{"n":null}`, `{"a":[1,null]}`, `{"a":[{"k":null}]}`, `{"values":null}`,
			`{"custom":null}`},
		"not have the structure": {`{"n":"x"}`, `{"n":1e999}`},
	} {
		for _, body := range bodies {
			check(body, why)
		}
	}
}
