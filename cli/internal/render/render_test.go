package render_test

import (
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/cli/internal/render"
	"github.com/spike-ha/spike-ha/secret"
)

func fill(t *testing.T, text string) (string, error) {
	t.Helper()
	template, err := render.Parse("file", text)
	if err != nil {
		t.Fatal(err)
	}
	out, err := template.Render(func(path string) (secret.Values, error) {
		switch path {
		case "p":
			return secret.Values{"k": secret.Text("hidden<\"\nb\n")}, nil
		case "binary":
			return secret.Values{"k": secret.Bytes([]byte{0xff})}, nil
		}
		return nil, secret.Errorf(secret.CodeDenied, "denied")
	})
	return string(out), err
}

func TestFunctions(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		`{{ secret "binary" "k" }}`:                    "\xff",
		`{{ secret "binary" "k" | base64 }}`:           "/w==",
		`{{ (secrets "p").k | trim | indent 2 }}`:      "  hidden<\"\n  b",
		`{{ index (secrets "p") "k" | json }}`:         `"hidden<\"\nb\n"`,
		`{{ with secrets "p" }}{{ json . }}{{ end }}.`: `{"k":"hidden<\"\nb\n"}.`,
	} {
		if got, err := fill(t, text); got != want || err != nil {
			t.Errorf("%s: %q, %v", text, got, err)
		}
	}
}

// What is missing is an error, and no error shows a value.
func TestErrors(t *testing.T) {
	t.Parallel()
	for _, text := range []string{
		`{{ secret "p" "none" }}`, `{{ (secrets "p").none }}`, `{{ index (secrets "p") "none" }}`, `{{ .none }}`,
		`{{ range secret "p" "k" }}{{ end }}`, `{{ eq (secrets "p") (secrets "p") }}`, `{{ secrets "binary" | json }}`,
		`{{ secret "p" "k" | secrets }}`,
	} {
		if _, err := fill(t, text); err == nil || strings.Contains(err.Error(), "hidden") ||
			!strings.Contains(err.Error(), "file:1:") {
			t.Errorf("%s: %v", text, err)
		}
	}
	if _, err := fill(t, `{{ secrets "other" }}`); secret.CodeOf(err) != secret.CodeDenied {
		t.Error(err)
	}
}
