package cli

import (
	"bytes"
	"maps"
	"testing"

	"go.yaml.in/yaml/v3"
)

func TestYAMLOutputKeepsStringsAsStrings(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"<<", "null", "0123", "true", "*x", ""} {
		var out bytes.Buffer
		var got map[string]any
		want := map[string]any{text: text}
		if err := printYAML(&out, want); err != nil {
			t.Fatal(err)
		}
		if err := yaml.Unmarshal(out.Bytes(), &got); err != nil || !maps.Equal(got, want) {
			t.Errorf("%q became %q: %v", text, &out, err)
		}
	}
}
