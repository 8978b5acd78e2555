package strictjson_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/strictjson"
	"github.com/spike-ha/spike-ha/secret"
)

// The length of a list in a request is limited, because two bytes of JSON take eight bytes or
// more in memory.
func TestListLengthIsLimited(t *testing.T) {
	t.Parallel()
	for n, taken := range map[int]bool{1: true, 1024: true, 1025: false, 100_000: false} {
		var v struct{ Versions []uint64 }
		body := `{"versions":[` + strings.Repeat("7,", n-1) + `7]}`
		if err := strictjson.Decode([]byte(body), &v); (err == nil) != taken || taken && len(v.Versions) != n {
			t.Errorf("a list of %d numbers: %v", n, err)
		}
	}
}

// A body with too many elements is refused before anything is allocated for them, so that strangers
// cannot take much time with it.
func TestLimitsAreCheckedBeforeAllocation(t *testing.T) {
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
	for name, body := range map[string][]byte{
		"many keys":        values(1, 1025),
		"very many keys":   values(1, 60_000),
		"many keys in all": values(64, 1000),
	} {
		var err error
		if n := testing.AllocsPerRun(1, func() { err = strictjson.Decode(body, &request{}) }); err == nil || n > 10 {
			t.Errorf("%s: %v after %.0f allocations", name, err, n)
		}
	}
	if err := strictjson.Decode(values(1, 1024), &request{}); err != nil {
		t.Error(err)
	}
	if err := strictjson.Decode(values(64, 120), &request{}); err != nil {
		t.Error(err)
	}
}

// Each rule for bodies refuses by itself, and each limit is exact.
func TestEachRuleRejectsByItself(t *testing.T) {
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
		err := strictjson.Decode([]byte(body), &v)
		if (err == nil) != (why == "") || err != nil && !strings.Contains(err.Error(), why) {
			t.Errorf("%.40q: %v, want %q", body, err, why)
		}
	}
	for why, bodies := range map[string][]string{
		"": {
			`{}`, deep("a", 8), deep("values", 40), seven + list(1024) + "]}", `{"a":"\"` + commas + `"}`,
			`{"a":["a","a","a"]}`, `{"a":"a","values":{"k":1,"K":2},"n":1}`,
			`{"values":{"k":null},"custom":{"k":null,"K":"","values":null}}`,
		},
		"nested too deeply":     {deep("a", 9), deep("values", 41)},
		"too many elements":     {seven + list(1024) + ",0]}", "{" + commas, `{"":[],"\\":` + list(1025) + "}"},
		"not be empty":          {"", " "},
		"be valid UTF-8":        {"{\"a\":\"\xff\"}"},
		"be valid JSON":         {",", "]", "{", `{"a`, `{"a":`, `{"values":}`, `{"values":[1,]}`},
		"must be a JSON object": {"[]", "null", "1,2"},
		"unexpected data":       {"{}{}", "{}x", "{}" + list(1025)},
		"duplicate key": {
			`{"a":1,"A":1}`, `{"a":[{}],"a":1}`, `{"values":1,"valueſ":1}`, `{"a":{"k":1,"K":1}}`,
			`{"custom":{"k":1,"k":1}}`,
		},
		"unknown field": {`{"b":1}`},
		"null is not allowed": {
			`{"n":null}`, `{"a":[1,null]}`, `{"a":[{"k":null}]}`, `{"values":null}`,
			`{"custom":null}`,
		},
		"not have the structure": {`{"n":"x"}`, `{"n":1e999}`},
	} {
		for _, body := range bodies {
			check(body, why)
		}
	}
}

// FuzzDecode checks that every accepted body can be read in only one way.
func FuzzDecode(f *testing.F) {
	for _, s := range []string{
		``, `{}`, `{"path":"a","values":{"k":"v"}}`, `{"path":"a","PATH":"b"}`, `{"a":[{"b":1},{"b":2}]}`,
		`{"k":"\ud83d\udd11"}`,
		`{"k":"\ud800"}`, `{"values":{"a":"1","A":"2"}}`, `[[[[[[[[[[`, `{"a":1}{}`, `nul`,
		`{"operations":[{"op":"put","path":"a","values":{"a":"1","A":"2"}},{"op":"purge","OP":"put"}]}`, "{\"\xff\":1}",
		`{"ver\u017fions":[],"versions":[]}`, `{"\\u":"\\ud800"}`,
		`{"x":{"values":{"a":1,"a":2}}}`, `{"values":{"values":{"a":1,"a":2}}}`, `{"values":{"a":"&","0":"0"}}`,
		`{"values":{"<":["<>\u0026` + "\u2028" + `"]}}`,
	} {
		f.Add([]byte(s))
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		sent := bytes.Clone(body)
		var put types.PutRequest
		err := strictjson.Decode(body, &put)
		if !bytes.Equal(body, sent) {
			t.Fatal("the body was changed")
		}
		var versions types.VersionsRequest
		strictjson.Decode(body, &versions)
		var policy types.Policy
		strictjson.Decode(body, &policy)
		var transaction types.TransactRequest
		strictjson.Decode(body, &transaction)
		if err != nil {
			if secret.CodeOf(err) != secret.CodeInvalid {
				t.Fatalf("an error of code %q", secret.CodeOf(err))
			}
			return
		}
		if !json.Valid(body) {
			t.Fatal("what is not JSON was decoded")
		}
		// Decoding is lossless: encoding and decoding again gives the same value. A value keeps its
		// text, so json.Marshal does not serve here: it writes & as \u0026.
		again, err := secret.EncodeJSON(put)
		if err != nil {
			t.Fatal(err)
		}
		var second types.PutRequest
		if err := strictjson.Decode(again, &second); err != nil {
			t.Fatalf("%s decoded to %s, which is refused: %v", body, again, err)
		}
		if second.Path != put.Path || len(second.Values) != len(put.Values) {
			t.Fatalf("%s: %+v became %+v", body, put, second)
		}
		for k, v := range put.Values {
			if second.Values[k] != v {
				t.Fatalf("%s: %+v became %+v", body, put, second)
			}
		}
		// No key occurs twice, according to a separate check.
		walk := json.NewDecoder(bytes.NewReader(body))
		walk.UseNumber()
		if hasDuplicateKey(walk) {
			t.Fatalf("%s has a key twice", body)
		}
	})
}

// hasDuplicateKey reports whether the next value has a duplicate key. The keys in path lead to the value.
// Values below another field do not count: a put has none there, so the server does not read them.
func hasDuplicateKey(d *json.Decoder, path ...string) bool {
	unread := slices.IndexFunc(path, func(key string) bool { return strings.EqualFold(key, "values") }) > 0
	token, err := d.Token()
	if err != nil {
		return false
	}
	keys := map[string]bool{}
	switch token {
	case json.Delim('{'):
		for d.More() {
			key, _ := d.Token()
			if keys[key.(string)] && !unread {
				return true
			}
			keys[key.(string)] = true
			if hasDuplicateKey(d, append(path, key.(string))...) {
				return true
			}
		}
		d.Token()
	case json.Delim('['):
		for d.More() {
			if hasDuplicateKey(d, path...) {
				return true
			}
		}
		d.Token()
	}
	return false
}
