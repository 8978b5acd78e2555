package jsonyaml_test

import (
	"encoding/json"
	"maps"
	"testing"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"

	"github.com/spike-ha/spike-ha/cli/internal/jsonyaml"
)

// TestInteropYAMLOutput of package secretfile has the real parsers of YAML 1.1.
func TestMarshalQuotesWhatYAML11Misreads(t *testing.T) {
	t.Parallel()
	got, err := jsonyaml.Marshal(json.RawMessage(`{"on":["yes","12:30","=","plain text",1e3,null],"a":{}}`))
	want := "\"on\":\n  - \"yes\"\n  - \"12:30\"\n  - \"=\"\n  - plain text\n  - 1.0e+3\n  - null\na: {}\n"
	if err != nil || string(got) != want {
		t.Errorf("%s%v", got, err)
	}
}

func FuzzStringsStayStrings(f *testing.F) {
	for _, text := range []string{"<<", "null", "0123", "true", "*x", "", "a: b", "\x7f", "\u0085", " a\n"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if !utf8.ValidString(text) {
			return
		}
		want := map[string]any{text: text}
		out, err := jsonyaml.Marshal(want)
		if err != nil {
			t.Fatal(err)
		}
		var got map[string]any
		if err := yaml.Unmarshal(out, &got); err != nil || !maps.Equal(got, want) {
			t.Errorf("%q became %q: %v", text, out, err)
		}
	})
}
