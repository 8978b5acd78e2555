package secretfile_test

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/cli/internal/jsonyaml"
	"github.com/spike-ha/spike-ha/cli/internal/secretfile"
	"github.com/spike-ha/spike-ha/internal/testutil/interop"
	"github.com/spike-ha/spike-ha/secret"
)

// sample is a file, and the values that this package sees in it.
type sample struct {
	content []byte
	want    map[string]any
}

// reader is a command. It prints one line of JSON for each file: the values, or null for an invalid file.
type reader []string

func java(format string) reader {
	jars := "/usr/share/java/snakeyaml.jar:/usr/share/java/spring3-beans.jar:/usr/share/java/spring3-core.jar:" +
		"/usr/share/java/commons-logging.jar"
	return reader{"java", "-XX:TieredStopAtLevel=1", "-cp", jars, "testdata/Read.java", format}
}

// python is the interpreter that has Debian's modules.
func python(format string) reader { return reader{"/usr/bin/python3", "testdata/read.py", format} }

var node = reader{"node", "testdata/read.cjs"}

func writeFile(t *testing.T, name string, content []byte) string {
	t.Helper()
	if err := os.WriteFile(name, content, 0o600); err != nil {
		t.Fatal(err)
	}
	return name
}

func run(t *testing.T, command ...string) []byte {
	t.Helper()
	interop.Require(t, command[0])
	var stderr bytes.Buffer
	cmd := exec.CommandContext(t.Context(), command[0], command[1:]...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v; tools/install-interop installs what it needs\n%s", command[0], err, &stderr)
	}
	return out
}

func decodeAll[T any](t *testing.T, stream []byte) (all []T) {
	t.Helper()
	for decoder := json.NewDecoder(bytes.NewReader(stream)); ; {
		var next T
		if err := decoder.Decode(&next); errors.Is(err, io.EOF) {
			return all
		} else if err != nil {
			t.Fatal(err)
		}
		all = append(all, next)
	}
}

// compare checks that the reader sees the same values in each sample. The reader may reject at most
// maxRejected samples.
func (r reader) compare(t *testing.T, samples []sample, maxRejected int) {
	t.Helper()
	command, dir := slices.Clone(r), t.TempDir()
	for i, s := range samples {
		command = append(command, writeFile(t, filepath.Join(dir, fmt.Sprint(i)), s.content))
	}
	results := decodeAll[map[string]any](t, run(t, command...))
	if len(results) != len(samples) || len(samples) < 50 {
		t.Fatalf("%s: %d results for %d files", r[0], len(results), len(samples))
	}
	var rejected []string
	for i, got := range results {
		if got == nil {
			rejected = append(rejected, string(samples[i].content))
		} else if !reflect.DeepEqual(got, samples[i].want) {
			t.Errorf("%s reads %q as\n%#v, want\n%#v", r[0], samples[i].content, got, samples[i].want)
		}
	}
	if len(rejected) > maxRejected {
		t.Errorf("%s rejects %q", r[0], rejected)
	}
	t.Logf("%s: %d files, %d rejected", r[0], len(samples), len(rejected))
}

// generic returns values as a reader's output is decoded.
func generic(t *testing.T, values secret.Values) map[string]any {
	t.Helper()
	object := map[string]any{}
	for key, value := range values {
		object[key] = decodeAll[any](t, value.JSON())[0]
	}
	return object
}

// accepted returns those of 6000 generated files that Parse accepts.
func accepted(t *testing.T, format string, generate func(generator) []byte) (samples []sample) {
	t.Helper()
	g := newGenerator()
	for range 6000 {
		content := generate(g)
		if file, err := secretfile.Parse(format, content); err == nil {
			samples = append(samples, sample{content, generic(t, file.Values)})
		}
	}
	return samples
}

// written returns the files that encode writes for generated values, and for generated keys.
func written(t *testing.T, encode func(secret.Values) ([]byte, error)) (samples []sample) {
	t.Helper()
	for _, text := range newGenerator().texts(600) {
		for _, member := range [][2]string{{"KEY", text}, {text, "value"}} {
			if _, err := secret.ParseKey(member[0]); err != nil {
				continue
			}
			values := secret.Values{member[0]: secret.Text(member[1]), "Z": secret.Text("z")}
			if content, err := encode(values); err == nil {
				samples = append(samples, sample{content, generic(t, values)})
			}
		}
	}
	return samples
}

func TestInteropProperties(t *testing.T) {
	t.Parallel()
	read := accepted(t, "properties", func(g generator) []byte { return g.encode(g.file(g.property)) })
	java("properties").compare(t, append(read, written(t, secretfile.EncodeProperties)...), 0)
}

func TestInteropDotenv(t *testing.T) {
	t.Parallel()
	out := append(written(t, secretfile.EncodeEnv), written(t, secretfile.EncodeDotenv)...)
	all := append(accepted(t, "dotenv", func(g generator) []byte { return g.encode(g.file(g.variable)) }), out...)
	node.compare(t, all, 0)
	for i := range all { // python-dotenv takes a byte order mark for a part of the first name
		all[i].content = bytes.TrimPrefix(all[i].content, []byte("\ufeff"))
	}
	python("dotenv").compare(t, all, 0)

	var sourced []sample
	for _, s := range out {
		if text, ok := s.want["KEY"].(string); ok {
			sourced = append(sourced, sample{s.content, map[string]any{"hex": hex.EncodeToString([]byte(text + "|z"))}})
		}
	}
	reader{"sh", "testdata/read.sh"}.compare(t, sourced, 0)
}

func TestInteropJSON(t *testing.T) {
	t.Parallel()
	read := accepted(t, "json", func(g generator) []byte {
		return g.encode("{" + g.jsonMember() + g.pick("", ",\r\n"+g.jsonMember(), ",", " // comment\n") + "}")
	})
	python("json").compare(t, append(read, written(t, secretfile.EncodeJSON)...), 0)
}

func TestInteropYAMLInput(t *testing.T) {
	t.Parallel()
	read := accepted(t, "yaml", func(g generator) []byte { return g.encode(g.file(g.yamlMember)) })
	// SnakeYAML rejects some valid YAML, such as a tab after a colon.
	java("yaml").compare(t, read, len(read)/20)
}

// This covers --format yaml, too.
func TestInteropYAMLOutput(t *testing.T) {
	t.Parallel()
	out := written(t, secretfile.EncodeYAML)
	for _, number := range []string{"1e3", "-1E-3", "2.5e3", "2.50", "123456789012345678901234567890", "true"} {
		values := secret.Values{"KEY": value(t, number)}
		content, err := secretfile.EncodeYAML(values)
		if err != nil {
			t.Fatal(err)
		}
		out = append(out, sample{content, generic(t, values)})
	}
	java("yaml").compare(t, out, 0)
	for _, text := range newGenerator().texts(600) {
		document := map[string]any{text: []any{text, nil, map[string]any{}, []any{}}}
		content, err := jsonyaml.Marshal(document)
		if err != nil {
			t.Fatalf("%q: %v", text, err)
		}
		out = append(out, sample{content, document})
	}
	python("yaml").compare(t, out, 0)
}

// kubectlSecret is a Secret as kubectl prints it. Decoding fails if kubectl has read a value as no string.
type kubectlSecret struct {
	Type       string
	Data       map[string][]byte
	StringData map[string]string
}

func (s kubectlSecret) values() secret.Values {
	values := secret.Values{}
	for key, b := range s.Data {
		values[key] = secret.Text(string(b))
	}
	maps.Copy(values, secret.Texts(s.StringData))
	return values
}

func TestInteropKubernetesManifests(t *testing.T) {
	t.Parallel()
	var files []secretfile.File
	var contents [][]byte
	g, dir := newGenerator(), t.TempDir()
	add := func(content []byte, file secretfile.File) {
		writeFile(t, filepath.Join(dir, fmt.Sprintf("%05d.yaml", len(files))), content)
		files, contents = append(files, file), append(contents, content)
	}
	for _, text := range g.texts(1500) {
		secretType := g.pick("Opaque", "kubernetes.io/basic-auth", "example.org/own")
		content := g.encode(strings.ReplaceAll("apiVersion: v1\nkind: Secret\nmetadata: {name: s}\ntype: "+secretType+
			"\ndata:\n  k1: "+base64.StdEncoding.EncodeToString([]byte(text))+
			"\nstringData:\n  "+g.key()+": "+g.scalar("  ")+"\n", "\n", g.pick("\n", "\r\n")))
		if file, err := secretfile.Parse("kubernetes", content); err == nil {
			add(content, file)
		}
		// Some of these bytes have a number or a boolean as their base64.
		decoded, _ := base64.StdEncoding.DecodeString(text)
		values := secret.Values{g.pick(text, "k"): secret.Text(text), "decoded": secret.Text(string(decoded))}
		if content, err := secretfile.EncodeKubernetes(g.pick("s", "no", "123"), secretType, values); err == nil {
			add(content, secretfile.File{Values: values, KubernetesType: secretType})
		}
	}
	read := decodeAll[kubectlSecret](t, run(t, "kubectl", "label", "--local", "-o", "json", "-f", dir, "a=b"))
	if len(read) != len(files) || len(files) < 1000 {
		t.Fatalf("kubectl has read %d of %d files", len(read), len(files))
	}
	for i, got := range read {
		if !maps.Equal(got.values(), files[i].Values) || got.Type != files[i].KubernetesType {
			t.Errorf("kubectl reads %q as %q, want %q", contents[i], got.values().Texts(), files[i].Values.Texts())
		}
	}
}

func TestInteropKubectlEnvFiles(t *testing.T) {
	t.Parallel()
	create := func(content []byte, format string) []byte {
		return run(t, "kubectl", "create", "secret", "generic", "s", "--dry-run=client", "-o", format,
			"--from-env-file", writeFile(t, filepath.Join(t.TempDir(), "env"), content))
	}
	g, content, want := newGenerator(), []byte("\ufeff"), secret.Values{}
	for i, text := range g.texts(200) {
		for j, encode := range []func(secret.Values) ([]byte, error){secretfile.EncodeEnv, secretfile.EncodeDockerEnv} {
			values := secret.Values{fmt.Sprintf("OUT_%d_%d", i, j): secret.Text(text)}
			if line, err := encode(values); err == nil {
				content = append(content, line...)
				maps.Copy(want, values)
			}
		}
		line := fmt.Appendf(nil, "%sIN_%d=%s%s", g.pick("", " ", "#"), i, g.quoted(), g.pick("\n", "\r\n"))
		if file, err := secretfile.Parse("docker-env", line); err == nil {
			content = append(content, line...)
			maps.Copy(want, file.Values)
		}
	}
	printed := create(content, "json")
	got := decodeAll[kubectlSecret](t, printed)[0].values()
	for key := range want {
		if got[key] != want[key] {
			t.Errorf("kubectl reads %s as %q, want %q", key, got[key].Text(), want[key].Text())
		}
	}
	for _, manifest := range [][]byte{printed, create(content, "yaml")} {
		if file, err := secretfile.Parse("", manifest); err != nil || !maps.Equal(file.Values, want) {
			t.Errorf("the manifest that kubectl has written is read differently: %v", err)
		}
	}
}

func TestInteropPipedSSHKey(t *testing.T) {
	t.Parallel()
	name := filepath.Join(t.TempDir(), "id")
	run(t, "ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", name)
	stored := secret.Text(secretfile.TrimLineEnd(string(run(t, "cat", name))))
	got := run(t, "ssh-keygen", "-y", "-f", writeFile(t, name+".back", stored.Bytes()))
	if want := run(t, "cat", name+".pub"); !bytes.Equal(got, want) {
		t.Errorf("the public key is %s, want %s", got, want)
	}
}
