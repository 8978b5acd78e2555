package secret_test

import (
	"bytes"
	"encoding/json"
	"maps"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/secret"
)

func mustParse(t *testing.T, object string, binary ...string) secret.Values {
	t.Helper()
	values, err := secret.ParseValues([]byte(object), binary)
	if err != nil {
		t.Fatalf("%s: %v", object, err)
	}
	return values
}

// The plaintexts of secrets are in every cluster and archive, so their form stays.
func TestPlaintext(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		values secret.Values
		plain  string
	}{
		{nil, `{}`},
		{
			secret.Texts(map[string]string{"user": "app", "password": "<&>\u2028é\n"}),
			`{"password":"<&>\u2028é\n","user":"app"}`,
		},
		{
			mustParse(t, ` { "b" : [ 1.0 , 9007199254740993 , null ] , "a" : { "z" : "\u0041" , "Z" : `+
				`1e400 } , "c" : " a  b " } `),
			`{"a":{"z":"\u0041","Z":1e400},"b":[1.0,9007199254740993,null],"c":" a  b "}`,
		},
		{
			secret.Values{
				"tls.key": secret.Bytes([]byte{0, 0xff}),
				"a":       secret.Bytes(nil),
				"é":       secret.Text("x"),
				"<":       secret.Text("\xff"),
			},
			`{"<":"/w==","a":"","tls.key":"AP8=","é":"x"}` + "\n" + `["<","a","tls.key"]`,
		},
	} {
		plain, err := c.values.EncodePlaintext()
		if err != nil || string(plain) != c.plain {
			t.Errorf("%s\nwant %s, %v", plain, c.plain, err)
		}
		object, binary, err := secret.ParsePlaintext(plain)
		if err != nil {
			t.Fatal(err)
		}
		if again := mustParse(t, string(object), binary...); !maps.Equal(again, c.values) {
			t.Errorf("%s became %v", plain, again)
		}
	}
}

func TestValue(t *testing.T) {
	t.Parallel()
	values := mustParse(t,
		`{"text":"a\"b","bytes":"AP8=","number":12345678901234567890,"object":{"a":[true]},"null":null}`, "bytes")
	for key, want := range map[string]struct{ text, bytes, json string }{
		"text":   {`a"b`, `a"b`, `"a\"b"`},
		"bytes":  {"AP8=", "\x00\xff", `"AP8="`},
		"number": {"12345678901234567890", "12345678901234567890", "12345678901234567890"},
		"object": {`{"a":[true]}`, `{"a":[true]}`, `{"a":[true]}`},
		"null":   {"null", "", "null"},
	} {
		v := values[key]
		if v.Text() != want.text || string(v.Bytes()) != want.bytes || string(v.JSON()) != want.json ||
			v.IsText() != (key == "text") || v.IsBinary() != (key == "bytes") {
			t.Errorf("%s: %q %q %s", key, v.Text(), v.Bytes(), v.JSON())
		}
	}
	if v, err := secret.JSON([]byte(" {\"a\": 1.50} \n")); err != nil || v.Text() != `{"a":1.50}` {
		t.Error(v, err)
	}
	for _, bad := range []string{"", "nul", "1 2", `1,"x":2`, "1}", "\"\xff\"", `"\ud800"`, `{"a":1,"a":2}`} {
		if _, err := secret.JSON([]byte(bad)); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%s: %v", bad, err)
		}
	}
}

func TestParseValues(t *testing.T) {
	t.Parallel()
	nested := func(depth int) string { return `{"k":` + strings.Repeat("[", depth) + strings.Repeat("]", depth) + `}` }
	list := func(n int) string { return "[" + strings.Repeat("0,", n-1) + "0]" }
	lists := func(n int) string { // n elements in all
		s := `{"k":` + list(n%1024)
		for i := range n / 1024 {
			s += `,"` + string(rune('a'+i)) + `":` + list(1023)
		}
		return s + "}"
	}
	for _, good := range []string{
		`{}`, `null`, `{"k":"1","K":"2"}`, `{"a":{"k":1,"K":2}}`, `{"e\u0301":1,"\u00e9":2}`, `{"k":"\ud83d\udd11"}`,
		nested(32), `{"k":` + list(1024) + `}`, lists(8191),
	} {
		mustParse(t, good)
	}
	for _, bad := range []string{
		``, `[]`, `"text"`, `1`, `{"k":1`, `{"k":1}{}`, `{"k":01}`, `{"k":"1","k":"2"}`, `{"k":1,"\u006b":2}`,
		`{"a":{"k":1,"\u006b":2}}`, `{"a":[{"k":{"":1,"":2}}]}`,
		"{\"k\":\"\xff\"}", "{\"\xff\":1}", `{"k":"\ud800"}`, `{"k":["\udd11\ud83d"]}`, `{"\ud83dx":1}`, nested(
			33), nested(100_000), `{"k":` + list(1025) + `}`, lists(8193),
	} {
		if _, err := secret.ParseValues([]byte(bad), nil); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%.50s: %v", bad, err)
		}
	}
	const object = `{"good":"AP8=","empty":"","escaped":"\/w==","number":1,"text":"?","url":"_w==","line":"AP8\n=",` +
		`"short":"/w","loose":"/x=="}`
	mustParse(t, object, "good", "empty", "escaped")
	for _, binary := range [][]string{
		{"missing"}, {"good", "good"}, {"number"}, {"text"}, {"url"}, {"line"}, {"short"}, {"loose"},
	} {
		if _, err := secret.ParseValues([]byte(object), binary); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%v: %v", binary, err)
		}
	}
}

func TestKeys(t *testing.T) {
	t.Parallel()
	for key, good := range map[string]bool{
		"tls.crt": true, ".dockerconfigjson": true, "spring.datasource.password": true, "a b": true, "a/b=c:d": true,
		"é": true, "e\u0301": true, "漢字 🔑": true,
		strings.Repeat("k", 512): true, strings.Repeat("é", 256): true, "": false, strings.Repeat("k",
			513): false, "a\n": false, "a\x00": false, "\x7f": false, "\u202e": false, "\u00a0": false, "\u200b": false,
		"\xff": false,
	} {
		if plain, err := (secret.Values{key: secret.Text("x")}).EncodePlaintext(); (err == nil) != good ||
			err != nil && secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%q: %s, %v", key, plain, err)
		}
	}
}

// A text has the JSON that encoding/json writes.
func FuzzText(f *testing.F) {
	for _, text := range []string{"", "plain", `"\`, "<&>", "\x7f", "\n", "é\u2028", "\xff"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		value := secret.Text(text)
		var want bytes.Buffer
		encoder := json.NewEncoder(&want)
		encoder.SetEscapeHTML(false)
		if err := encoder.Encode(text); err != nil {
			t.Fatal(err)
		}
		if got := string(value.JSON()); value.IsText() && got+"\n" != want.String() {
			t.Fatalf("%q became %s, not %s", text, got, want.Bytes())
		}
	})
}

// What is parsed is written back as it was: each value token for token.
func FuzzValues(f *testing.F) {
	for _, object := range []string{
		`{}`, `null`, `{"k":"\u00e9<"}`, `{"a":{"b":[1, 2.50, 1e9999, null]},"A":""}`,
		`{"k":"AP8="}`, `{"k":"\ud83d\udd11"}`, `{"":{"":1,"":2}}`, "{\"\xff\":1}",
	} {
		f.Add([]byte(object), "k")
	}
	f.Fuzz(func(t *testing.T, object []byte, binary string) {
		var named []string
		if binary != "" {
			named = []string{binary}
		}
		values, err := secret.ParseValues(object, named)
		if err != nil {
			if secret.CodeOf(err) != secret.CodeInvalid {
				t.Fatalf("%s: an error of code %q", object, secret.CodeOf(err))
			}
			return
		}
		var sent map[string]json.RawMessage
		if err := json.Unmarshal(object, &sent); err != nil || len(sent) != len(values) {
			t.Fatalf("%s: %d values: %v", object, len(values), err)
		}
		for key, raw := range sent {
			var compact bytes.Buffer
			if err := json.Compact(&compact, raw); err != nil || !bytes.Equal(values[key].JSON(), compact.Bytes()) {
				t.Fatalf("%s became %s", raw, values[key].JSON())
			}
		}
		plain, err := values.EncodePlaintext()
		if err != nil {
			return // a key that no secret has
		}
		again, list, err := secret.ParsePlaintext(plain)
		if err != nil {
			t.Fatal(err)
		}
		if second, err := secret.ParseValues(again, list); err != nil || !maps.Equal(second, values) {
			t.Fatalf("%s became %s: %v", object, plain, err)
		}
	})
}
