package secretfile_test

import (
	"maps"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/cli/internal/secretfile"
	"github.com/spike-ha/spike-ha/secret"
)

func value(t *testing.T, json string) secret.Value {
	t.Helper()
	v, err := secret.JSON([]byte(json))
	if err != nil {
		t.Fatal(err)
	}
	return v
}

// parse reads a file in the format that its name implies.
func parse(name string, content []byte) (secret.Values, error) {
	file, err := secretfile.Parse(secretfile.FormatOf(name), content)
	return file.Values, err
}

func TestParse(t *testing.T) {
	t.Parallel()
	manifest := secret.Values{
		"tls.crt": secret.Text("cert\n"),
		"tls.key": secret.Text("over"),
		"bin":     secret.Bytes([]byte{0xff}),
	}
	for _, c := range []struct {
		name, content string
		want          secret.Values
	}{
		{
			"tls-secret.yaml",
			"apiVersion: v1\nkind: Secret\nmetadata: {name: x, annotations: {}, creationTimestamp: null}\ntype: " +
				"kubernetes.io/tls\ndata:\n  tls.crt: Y2VydAo=\n  tls.key: b2xk\n  bin: |\n    /w\n    ==\n" +
				"stringData:\n  tls.key: over\n", manifest,
		},
		{
			"-", `{"apiVersion":"v1","kind":"Secret","data":{"tls.crt":"Y2VydAo=","bin":"/w=="},` +
				`"stringData":{"tls.key":"over"},"immutable":true}`, manifest,
		},
		{
			"application.yaml",
			"spring:\n  datasource:\n    password: \"0123\"\n    url: jdbc:x:y\n  ports: [1, 2.50]\n  'on': 'yes'\n" +
				"server.ssl: true\nempty:\nday: 2001-01-01\n",
			secret.Values{
				"spring.datasource.password": secret.Text("0123"),
				"spring.datasource.url":      secret.Text("jdbc:x:y"),
				"spring.ports[0]":            value(t, "1"),
				"spring.ports[1]":            value(t, "2.5"),
				"spring.on":                  secret.Text("yes"),
				"server.ssl":                 value(t, "true"),
				"empty":                      secret.Text(""),
				"day":                        secret.Text("2001-01-01"),
			},
		},
		{
			"x.json", `{"auths":{"r":{"auth":"x"}},"n":1.0}`,
			secret.Values{"auths": value(t, `{"r":{"auth":"x"}}`), "n": value(t, "1.0")},
		},
		{
			"application.properties",
			"# comment é\nspring.datasource.password = pa\\u00e9 ${x}\nurl: a=b\\\n  c\n\nempty",
			secret.Values{
				"spring.datasource.password": secret.Text("paé ${x}"),
				"url":                        secret.Text("a=bc"),
				"empty":                      secret.Text(""),
			},
		},
		{
			".env.production",
			"\ufeff# comment\r\n\nexport A=1 # one\nB='a $b \\c #d'\nC=\"it's\"\n D=http://u:p@h/?a=b&c=d e \nE=\n" +
				"F='l1\nl2'\nG=''",
			secret.Values{
				"A": secret.Text("1"),
				"B": secret.Text(`a $b \c #d`),
				"C": secret.Text("it's"),
				"D": secret.Text("http://u:p@h/?a=b&c=d e"),
				"E": secret.Text(""),
				"F": secret.Text("l1\nl2"),
				"G": secret.Text(""),
			},
		},
	} {
		if got, err := parse("some/"+c.name, []byte(c.content)); err != nil || !maps.Equal(got, c.want) {
			t.Errorf("%s: %v\n%v\nwant\n%v", c.name, err, got.Texts(), c.want.Texts())
		}
	}
}

const secretManifest = "apiVersion: v1\nkind: Secret\nmetadata: {name: s}\nstringData: {k: v}\n"

// Each of these files has one meaning for its readers.
func TestOrdinaryFilesAreAccepted(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ name, content, key, want string }{
		{"a.yml", "a: &x v\nb: *x", "b", "v"},
		{"a.yml", "a: &x {k: v, l: 1}\nb: {l: 2, <<: *x}", "b.l", "2"},
		{"a.yml", "k: []\nl: {}", "k", ""},
		{"a.yml", "---\nk: v\n---\n# end\n", "k", "v"},
		{"a.yml", "k: {404: True}", "k[404]", "true"},
		{"a.yml", "k: n", "k", "n"},
		{"a.yml", "apiVersion: v1\nkind: Service\n---\n" + secretManifest, "k", "v"},
		{".env.yaml", "k: v", "k", "v"},
		{"A.JSON", "\ufeff{\"k\": {\"l\": 1}}", "k", `{"l":1}`},
		{"a.json", "\xff\xfe{\x00\"\x00k\x00\"\x00:\x00[\x00]\x00}\x00", "k", "[]"},
		{"-", `{"apiVersion":"v1","kind":"List","items":[{"kind":"Secret","data":{"k":"dg=="}}]}`, "k", "v"},
		{"-", "# comment\nk=a: b\n", "k", "a: b"},
		{"-", "k: a=b\n", "k", "a=b"},
		{"a.properties", `k=\ud83d\udd11`, "k", "🔑"},
		{"a.properties", "k=caf\xe9\\\r\n  s\r\n", "k", "cafés"},
		{".env", `k="a\nb"`, "k", "a\nb"},
		{".env", "k=1\rk = it's C:\\x\r", "k", `it's C:\x`},
		{"a.env.local", `a.b-c={"a": 1}`, "a.b-c", `{"a": 1}`},
	} {
		values, err := parse(c.name, []byte(c.content))
		if got, ok := values[c.key]; err != nil || !ok || got.Text() != c.want {
			t.Errorf("%s %q: %v, %v", c.name, c.content, values.Texts(), err)
		}
	}
}

func TestTrimLineEnd(t *testing.T) {
	t.Parallel()
	for _, input := range []string{"pw", "pw\n", "pw\r\n"} {
		if got := secretfile.TrimLineEnd(input); got != "pw" {
			t.Errorf("%q became %q", input, got)
		}
	}
	for _, input := range []string{"a\nb\n", "a\r\nb\r\n", "a\n\n", "a\r", "\xff\n", "\x00\n"} {
		if got := secretfile.TrimLineEnd(input); got != input {
			t.Errorf("%q became %q", input, got)
		}
	}
}

// What readers of a format read differently is refused, and no error repeats it.
func TestRefused(t *testing.T) {
	t.Parallel()
	for _, c := range [][2]string{
		{"a.yaml", "- hunter2"},
		{"a.yaml", "hunter2"},
		{"a.yaml", ""},
		{"a.yaml", "a: hunter2\n---\nb: 1"},
		{"a.yaml", "a: hunter2\na: 2"},
		{"a.yaml", "a: *hunter2"},
		{"a.yaml", "a: &x [hunter2, *x]"},
		{"a.yaml", "a: &x hunter2\nb:\n  <<: *x"},
		{"a.yaml", "a: !vault hunter2"},
		{"a.yaml", "on: hunter2"},
		{"a.yaml", "a: 12e34"},
		{"a.yaml", "a: 0.12345678901234567890"},
		{"a.yaml", secretManifest + "---\n" + secretManifest},
		{"a.yaml", secretManifest + "---\na: hunter2"},
		{"a.yaml", secretManifest + "stringdata: {a: hunter2}"},
		{"a.yaml", secretManifest + "data: {y: aGk=}"},
		{"a.json", `{"a":"hunter2",}`},
		{"a.json", `{"a":"hunter2" /* comment */}`},
		{"a.json", "a: hunter2"},
		{"a.json", "null"},
		{"-", `{"a":"hunter2",}`},
		{"-", `A="hunter2"`},
		{"-", `A=hunter2\t`},
		{"a.yaml", "a.b: 1\na: {b: hunter2}"},
		{"a.yaml", "a: 0123"},
		{"a.yaml", "a: yes"},
		{"a.yaml", "a: 1_000"},
		{"a.yaml", "a: 12:30:45"},
		{"a.yaml", "a: .inf"},
		{"a.yaml", "a: !!binary hunter2"},
		{"a.yaml", "[a]: hunter2"},
		{"a.yaml", "apiVersion: v1\nkind: ConfigMap\ndata: {a: hunter2}"},
		{"a.yaml", "apiVersion: v1\nkind: Secret\ndata: {a: hunter2}"},
		{"a.yaml", "apiVersion: v1\nkind: Secret\ndata: [hunter2]"},
		{"a.json", `{"apiVersion":"v1","kind":"List","items":[{"data":{"a":"hunter2"}}]}`},
		{"a.json", `{"a":"hunter2","a":1}`},
		{"a.json", `["hunter2"]`},
		{"a.properties", "a=hunter2é"},
		{"a.properties", "a=hunter2\\ud83d"},
		{"a.properties", "\ufeffa=hunter2"},
		{"a.properties", "a=hunter2\\uxx"},
		{".env", "hunter2"},
		{".env", "A='${hunter2}'"},
		{".env", "A=hunter2$B"},
		{".env", `A="hunter2\t"`},
		{".env", "A='hunter2"},
		{".env", "A='hunter2'x"},
		{".env", "A=hunter2#x"},
		{".env", `A='hunter2\\'`},
		{".env", "A= # hunter2"},
	} {
		if got, err := parse(c[0], []byte(c[1])); err == nil || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s %q: %v, %v", c[0], c[1], got.Texts(), err)
		}
	}
}

func TestWrite(t *testing.T) {
	t.Parallel()
	secrets := secret.Values{"tls.key": secret.Text("k\n"), "tls.crt": secret.Bytes([]byte{0xff})}
	if got, err := secretfile.EncodeKubernetes("web", "", secrets); err != nil ||
		string(got) != "apiVersion: v1\nkind: Secret\nmetadata:\n  name: web\ntype: kubernetes.io/tls\ndata:\n"+
			"  tls.crt: /w==\n  tls.key: awo=\n" {
		t.Errorf("%s%v", got, err)
	}
	if got, err := secretfile.EncodeJSON(secret.Values{"b": value(t, "[1.0]"), "a": secret.Text("<")}); err != nil ||
		string(got) != "{\n  \"a\": \"<\",\n  \"b\": [\n    1.0\n  ]\n}\n" {
		t.Errorf("%s%v", got, err)
	}
	for name, write := range map[string]func(secret.Values) ([]byte, error){
		"env":        secretfile.EncodeEnv,
		"properties": secretfile.EncodeProperties,
		"yaml":       secretfile.EncodeYAML,
		"json":       secretfile.EncodeJSON,
	} {
		if got, err := write(secrets); err == nil {
			t.Errorf("%s holds binary values: %q", name, got)
		}
	}
	for _, bad := range []secret.Values{
		{"a.b": secret.Text("x")},
		{"A": secret.Text(`it's "quoted"`)},
		{"A": secret.Text(`'$x`)},
		{"A": secret.Text("${x}")},
	} {
		if got, err := secretfile.EncodeDotenv(bad); err == nil {
			t.Errorf("%s", got)
		}
	}
	if _, err := secretfile.EncodeKubernetes("Web", "", secrets); err == nil {
		t.Error("a name that is none")
	}
	if _, err := secretfile.EncodeKubernetes("web", "", secret.Values{"a b": secret.Text("")}); err == nil {
		t.Error("a key that is none")
	}
}

// What is written is read back as it was, or is refused.
func FuzzWrite(f *testing.F) {
	for _, text := range []string{
		"", "x", " x ", "it's", `a\nb`, "a\nb\r\n", "é", "🔑", "yes", "0123", "1:30", "null", "~", "a # b",
		"$HOME", "#", "=", "%", "\u2028", "\x00", "- a", "*x", "\t", "\\", "\"", "\u0085", "\ufeff",
	} {
		f.Add("key", text)
		f.Add(text, "")
	}
	f.Add("<<", "<<")
	f.Fuzz(func(t *testing.T, key, text string) {
		if _, err := secret.ParseKey(key); err != nil {
			return
		}
		values := secret.Values{key: secret.Text(text), "Z": secret.Text("z")}
		for name, write := range map[string]func(secret.Values) ([]byte, error){
			".env":         secretfile.EncodeEnv,
			"quoted.env":   secretfile.EncodeDotenv,
			"x.properties": secretfile.EncodeProperties,
			"x.yaml":       secretfile.EncodeYAML,
			"x.json":       secretfile.EncodeJSON,
			"-":            func(v secret.Values) ([]byte, error) { return secretfile.EncodeKubernetes("x", "", v) },
		} {
			file, err := write(values)
			if err != nil {
				continue
			}
			if got, err := parse(name, file); err != nil || !maps.Equal(got, values) {
				t.Errorf("%s: %v became\n%s\nand then %v: %v", name, values.Texts(), file, got.Texts(), err)
			}
		}
	})
}

// No input makes a parser panic, and each value that it returns is valid JSON.
func FuzzParse(f *testing.F) {
	g := newGenerator()
	for _, entry := range []func() string{g.property, g.variable, g.yamlMember} {
		for range 10 {
			f.Add(g.encode(g.file(entry)))
		}
	}
	f.Add([]byte(secretManifest))
	f.Add([]byte(`{"apiVersion":"v1","kind":"List","items":[{"kind":"Secret","data":{"k":"dg=="}}]}`))
	f.Fuzz(func(t *testing.T, content []byte) {
		for format := range strings.SplitSeq(secretfile.Formats, ", ") {
			file, err := secretfile.Parse(format, content)
			if err != nil {
				continue
			}
			for key, v := range file.Values {
				if _, err := secret.JSON(v.JSON()); err != nil {
					t.Errorf("%s: the value of %q: %v", format, key, err)
				}
			}
		}
	})
}
