package environ_test

import (
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/cli/internal/environ"
	"github.com/spike-ha/spike-ha/secret"
)

// holding returns a reader for which every secret has these keys, each with its own name as the value.
func holding(keys ...string) func(string) (secret.Values, error) {
	values := secret.Values{}
	for _, key := range keys {
		values[key] = secret.Text(key)
	}
	return func(string) (secret.Values, error) { return values, nil }
}

func importing(prefix string) *environ.VariableMapping {
	return &environ.VariableMapping{Imports: []environ.Import{{VariablePrefix: prefix, Path: "p"}}}
}

func TestStoredKeysCannotControlAProcess(t *testing.T) {
	t.Setenv("INHERITED", "")
	for _, key := range strings.Fields(`inherited path home bash_env env ld_preload ld.audit dyld_insert_libraries
		node-options pythonpath pythonstartup perl5opt rubyopt java_tool_options _java_options catalina_opts
		gconv_path https_proxy all_proxy no_proxy ssl_cert_file git_ssh_command dotnet_startup_hooks ps4
		spiffe_endpoint_socket`) {
		if _, _, err := importing("").Resolve(holding(key)); err == nil {
			t.Errorf("%s was imported", key)
		}
		m := importing("")
		m.References = []environ.SecretReference{{VariableName: key, Path: "p", Key: key}}
		if got, _, err := m.Resolve(holding(key)); !maps.Equal(got, map[string]string{key: key}) {
			t.Errorf("%s by reference: %v, %v", key, got, err)
		}
	}
	if _, _, err := importing("L").Resolve(holding("d_preload")); err == nil {
		t.Error("a prefix completed LD_PRELOAD")
	}
	if _, _, err := importing("ANY_").Resolve(holding("path", "home", "options", "git_token")); err != nil {
		t.Error(err)
	}
}

func TestRestartsAddNoNames(t *testing.T) {
	t.Parallel()
	m := importing("ANY_")
	for _, step := range []struct {
		keys, want string
		ignored    int
	}{
		{"a b", "ANY_A ANY_B", 0},
		{"a A c proxy", "ANY_A", 3},
		{"a b", "ANY_A ANY_B", 0},
		{"", "", 0},
	} {
		got, ignored, err := m.Resolve(holding(strings.Fields(step.keys)...))
		if err != nil || strings.Join(slices.Sorted(maps.Keys(got)), " ") != step.want || len(ignored) != step.ignored {
			t.Errorf("%s: %v, %v, %v", step.keys, got, ignored, err)
		}
	}
}

func TestParseFile(t *testing.T) {
	t.Parallel()
	got, err := environ.ParseFile("\ufeff# c\r\n\r\nexport a.b=p=1,2#k\r\n B=\"p#k\" \nC='p#k'\nD=\"p#\"#\"k \"")
	want := []environ.SecretReference{
		{VariableName: "a.b", Path: "p=1,2", Key: "k"},
		{VariableName: "B", Path: "p", Key: "k"},
		{VariableName: "C", Path: "p", Key: "k"},
		{VariableName: "D", Path: "p#", Key: "k "},
	}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("%q, %v", got, err)
	}
	for _, line := range []string{
		"hidden", "A=hidden", "A=hidden#b#c", "=hidden#k", "A=/hidden#k", "A=hidden#", "A B=p#k",
	} {
		if _, err := environ.ParseFile(line); err == nil || strings.Contains(err.Error(), "hidden") {
			t.Errorf("%s: %v", line, err)
		}
	}
}

// Every valid path and key can be written, and no text makes a parser panic.
func FuzzReferences(f *testing.F) {
	f.Add("a/b", "key")
	f.Add(`"a#b=c,\ `, ` #"é'`)
	f.Fuzz(func(t *testing.T, path, key string) {
		_, _ = environ.ParseFile(path + key)
		_, pathErr := secret.ParsePath(path)
		if _, err := secret.ParseKey(key); err != nil || pathErr != nil {
			return
		}
		want := environ.SecretReference{VariableName: "n", Path: path, Key: key}
		got, err := environ.ParseFile("n=" + strconv.Quote(path) + "#" + strconv.Quote(key))
		if err != nil || got[0] != want {
			t.Errorf("in quotes: %q, %v", got, err)
		}
		if got, err := environ.ParseReference("n=" + path + "#" + key); err == nil && got != want &&
			!strings.Contains(path+key, `"`) {
			t.Errorf("without quotes: %q", got)
		}
		if got, err := environ.ParseImport("=" + path); err != nil || got != (environ.Import{Path: path}) {
			t.Errorf("as an import: %q, %v", got, err)
		}
	})
}
