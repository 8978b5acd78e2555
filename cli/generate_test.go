package cli

import (
	"regexp"
	"strings"
	"testing"
)

func TestGenerateValue(t *testing.T) {
	t.Parallel()
	for item, want := range map[string]string{
		"a,b":         `^[A-Za-z0-9]{32}$`,
		"k=8":         `^[A-Za-z0-9]{8}$`,
		"k=hex:16":    `^[0-9a-f]{32}$`,
		"k=base64:32": `^[A-Za-z0-9+/]{43}=$`,
	} {
		_, first, err := generateValue(item)
		_, second, _ := generateValue(item)
		if err != nil || first == second || !regexp.MustCompile(want).MatchString(first) {
			t.Errorf("%s: %q, then %q, %v", item, first, second, err)
		}
	}
	for _, bad := range []string{"=32", "k=", "k=7", "k=4097", "k=hex", "k=words:9", "k=hunter2"} {
		if _, _, err := generateValue(bad); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: %v", bad, err)
		}
	}
}

func FuzzGenerateValue(f *testing.F) {
	f.Add("k=hex:16")
	f.Fuzz(func(t *testing.T, item string) {
		if key, text, err := generateValue(item); err == nil && (key == "" || len(text) < minGeneratedLength) {
			t.Errorf("%q gives %q the value %q", item, key, text)
		}
	})
}
