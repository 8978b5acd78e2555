package transfer_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http/httptrace"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"filippo.io/age"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli/internal/transfer"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// must returns a value that a test cannot do without.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func newCluster(t *testing.T) (*nodetest.Cluster, transfer.Cluster) {
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	return c, transfer.Cluster{Client: c.Client(nodetest.RolePath("superuser")), Timeout: nodetest.Timeout}
}

// sourceOf returns a source with the secret "s". Each word of history is a version: its value, or its state.
func sourceOf(history string) transfer.Source {
	var versions []string
	for i, word := range strings.Fields(history) {
		switch word {
		case "pruned":
		case "deleted", "destroyed":
			versions = append(versions, fmt.Sprintf(`{"version":%d,"state":%q}`, i+1, word))
		default:
			versions = append(versions, fmt.Sprintf(`{"version":%d,"state":"live","values":{"k":%q}}`, i+1, word))
		}
	}
	return must(transfer.ReadFile(strings.NewReader(`{"type":"header","format":"spike-ha-export/1"}
{"type":"secret","path":"s","settings":{"maxVersions":4,"custom":{"a":"b"}},"versions":[` +
		strings.Join(versions, ",") + `]}
{"type":"end","records":1}`)))
}

// historyOf returns the versions of a secret as the words of sourceOf.
func historyOf(t *testing.T, cl *client.Client, path string) string {
	m := must(cl.Metadata(t.Context(), path))
	words := strings.Repeat("pruned ", int(m.CurrentVersion)-len(m.Versions))
	for _, v := range m.Versions {
		switch {
		case v.Destroyed:
			words += "destroyed "
		case v.Deleted != nil:
			words += "deleted "
		default:
			texts, _, err := cl.Get(t.Context(), path, v.Version)
			words += must(texts, err)["k"] + " "
		}
	}
	return strings.TrimSpace(words)
}

func TestImportChangesOnlyItsOwnVersions(t *testing.T) {
	t.Parallel()
	_, cluster := newCluster(t)
	for i, x := range []struct {
		imported, written, source string // an earlier import, then the puts of another writer, then this import
		options                   transfer.Options
		want, problem             string
	}{
		{source: "pruned pruned a deleted b destroyed", want: "pruned pruned a destroyed b destroyed"},
		{imported: "a b", source: "deleted destroyed c", want: "deleted destroyed c"},
		{imported: "a", source: "pruned pruned b c d e", want: "pruned pruned b c d e"},
		{imported: "a", source: "a b", options: transfer.Options{DryRun: true}, want: "a"},
		{written: "a", source: "a b", want: "a b"},
		{written: "x", source: "a b", want: "x", problem: "other values"},
		{written: "x", source: "destroyed b", want: "x", problem: "cannot be compared"},
		{written: "x", source: "destroyed", options: transfer.Options{Final: true}, want: "x", problem: "compared"},
		{imported: "a", written: "x", source: "a", want: "a x", problem: "does not have"},
		{imported: "a", written: "x", source: "a deleted", want: "a x", problem: "cannot be compared"},
		{imported: "deleted", source: "a", want: "destroyed", problem: "is destroyed"},
		{written: "x y z", source: "a b", options: transfer.Options{Overwrite: true}, want: "a b"},
		{source: "a b", options: transfer.Options{NewestOnly: true}, want: "b"},
		{written: "x", source: "a b", options: transfer.Options{NewestOnly: true}, want: "x", problem: "not from"},
	} {
		x.options.Prefix = fmt.Sprint(i, "/")
		path := x.options.Prefix + "s"
		if x.imported != "" {
			must(transfer.Import(t.Context(), sourceOf(x.imported), cluster,
				transfer.Options{Prefix: x.options.Prefix}))
		}
		for value := range strings.FieldsSeq(x.written) {
			must(cluster.Client.Put(t.Context(), path, map[string]string{"k": value}, nil))
		}
		report := must(transfer.Import(t.Context(), sourceOf(x.source), cluster, x.options))
		if got := historyOf(t, cluster.Client, path); got != x.want ||
			(x.problem == "") != (len(report.Problems) == 0) ||
			!strings.Contains(fmt.Sprint(report.Problems), x.problem) {
			t.Errorf("%+v: %s, %v", x, got, report.Problems)
		}
		again := must(transfer.Import(t.Context(), sourceOf(x.source), cluster, x.options))
		if x.problem == "" && !x.options.DryRun && again.Secrets != (transfer.Counts{Unchanged: 1}) {
			t.Errorf("%+v, repeated: %+v, %v", x, again.Secrets, again.Problems)
		}
	}
}

// The import ends after each of its requests, whose response is lost.
func TestImportContinuesAfterEveryStep(t *testing.T) {
	t.Parallel()
	_, cluster := newCluster(t)
	source := sourceOf("pruned deleted deleted c destroyed")
	for step, isFinished := int64(1), false; !isFinished; step++ {
		options := transfer.Options{Prefix: fmt.Sprint(step, "/")}
		must(transfer.Import(t.Context(), sourceOf("a b"), cluster, options))
		options.Final = true
		ctx, cancel := context.WithCancel(t.Context())
		var responses atomic.Int64
		_, _ = transfer.Import(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotFirstResponseByte: func() {
			if responses.Add(1) == step {
				cancel()
			}
		}}), source, cluster, options)
		cancel()
		isFinished = responses.Load() < step
		report := must(transfer.Import(t.Context(), source, cluster, options))
		custom := must(cluster.Client.Metadata(t.Context(), options.Prefix+"s")).Custom
		if got := historyOf(t, cluster.Client, options.Prefix+"s"); got != "pruned deleted destroyed c destroyed" ||
			len(report.Problems) > 0 || fmt.Sprint(custom) != "map[a:b]" {
			t.Fatalf("after step %d: %s, %v, %v", step, got, custom, report.Problems)
		}
	}
}

func TestExportWritesWhatWasImported(t *testing.T) {
	t.Parallel()
	c, cluster := newCluster(t)
	golden, dir := must(os.ReadFile("testdata/export.jsonl")), t.TempDir()
	report := must(transfer.Import(t.Context(), must(transfer.ReadFile(bytes.NewReader(golden))), cluster,
		transfer.Options{}))
	if len(report.Problems) > 0 {
		t.Fatal(report.Problems)
	}
	key, keyFile, file := must(age.GenerateX25519Identity()), filepath.Join(dir, "key"), filepath.Join(dir, "file")
	clitest.Run(t, c, "export", "--recipient", key.Recipient().String(), "--out", file)
	encrypted := must(os.ReadFile(file))
	var plaintext bytes.Buffer
	must(plaintext.ReadFrom(must(age.Decrypt(bytes.NewReader(encrypted), key))))
	times := regexp.MustCompile(`\d{4}-[\d-]+T[\d:.]+Z`)
	if got := times.ReplaceAllString(plaintext.String(), "2026-01-31T15:04:05Z"); got != string(golden) {
		t.Errorf("the export differs from the golden file:\n%s", got)
	}

	must(cluster.Client.Purge(t.Context(), "shop/db"))
	must(0, os.WriteFile(keyFile, []byte(key.String()), 0o600))
	must(0, os.WriteFile(file+".cut", encrypted[:len(encrypted)-1], 0o600))
	if out, status := clitest.Try(c, "import", "file", file+".cut", "--identity", keyFile); status != 1 ||
		!strings.Contains(out, "cut or damaged") {
		t.Errorf("a cut file: status %d: %s", status, out)
	}
	if out := clitest.Run(t, c, "import", "file", file, "--identity", keyFile); !strings.Contains(out, "/: 1 created") {
		t.Error(out)
	}
	if out, status := clitest.Try(c, "export", "--out", file); status != 1 ||
		!strings.Contains(out, "one way to encrypt") {
		t.Errorf("without a key: status %d: %s", status, out)
	}
}

func TestReadFileRefusesAnIncompleteFile(t *testing.T) {
	t.Parallel()
	golden := strings.TrimSpace(string(must(os.ReadFile("testdata/export.jsonl"))))
	files := []string{golden + "\n{}", golden + "{}", strings.Replace(golden, `"binary"`, `"other"`, 1)}
	for n := range len(golden) {
		files = append(files, golden[:n])
	}
	for line := range strings.Lines(golden) {
		files = append(files, strings.Replace(golden, line, "", 1))
	}
	for _, file := range files {
		if _, err := transfer.ReadFile(strings.NewReader(file)); err == nil {
			t.Errorf("accepted: %s", file)
		}
	}
}

func FuzzReadFile(f *testing.F) {
	f.Add(must(os.ReadFile("testdata/export.jsonl")))
	f.Fuzz(func(t *testing.T, file []byte) {
		if _, err := transfer.ReadFile(bytes.NewReader(file)); err == nil && !bytes.Contains(file, []byte("\n")) {
			t.Error("a file without an end was accepted")
		}
	})
}

// The source is this project's implementation of SPIKE's protocol.
func TestImportSpike(t *testing.T) {
	t.Parallel()
	old, source := newCluster(t)
	c, target := newCluster(t)
	for _, value := range []string{"a", "b", "c"} {
		must(source.Client.Put(t.Context(), "s", map[string]string{"k": value}, nil))
	}
	must(source.Client.Delete(t.Context(), "s", 1))
	must(source.Client.PutPolicy(t.Context(), types.Policy{
		Name:        "web",
		SPIFFEID:    nodetest.ExactPattern("spiffe://example.org/web"),
		Path:        nodetest.PrefixPattern("s"),
		Permissions: []string{"read"},
	}))
	args := []string{
		"import", "spike", old.Address(0), "--source-socket", old.WorkloadSocket(nodetest.RolePath("superuser")),
	}
	for _, step := range []struct {
		deleted secret.Version
		want    string
	}{{1, "destroyed b c"}, {3, "destroyed b deleted"}, {2, "destroyed deleted deleted"}} {
		must(source.Client.Delete(t.Context(), "s", step.deleted))
		if out := clitest.Run(t, c, args...); historyOf(t, target.Client, "s") != step.want {
			t.Errorf("%s instead of %s: %s", historyOf(t, target.Client, "s"), step.want, out)
		}
	}
	if rights := must(target.Client.Rights(t.Context(), "spiffe://example.org/web", "s/x")).Rights; len(rights) != 1 {
		t.Errorf("rights: %v", rights)
	}
	must(source.Client.Undelete(t.Context(), "s", 3))
	var report transfer.Report
	must(0, json.Unmarshal([]byte(clitest.Run(t, c, append(args, "--format", "json")...)), &report))
	if got := historyOf(t, target.Client, "s"); got != "destroyed deleted c" || report.Policies.Unchanged != 1 {
		t.Errorf("after an undelete: %s, %+v", got, report.Policies)
	}
}

func TestOverwriteKeepsASecretThatCannotBeReplaced(t *testing.T) {
	t.Parallel()
	_, cluster := newCluster(t)
	must(cluster.Client.PutQuota(t.Context(), types.Quota{Path: "s", MaxBytes: 3000}))
	must(cluster.Client.Put(t.Context(), "s", map[string]string{"k": "old"}, nil))
	source := sourceOf(strings.Repeat("x", 9000))
	report := must(transfer.Import(t.Context(), source, cluster, transfer.Options{Overwrite: true}))
	if got := historyOf(t, cluster.Client, "s"); got != "old" || len(report.Problems) != 1 {
		t.Errorf("%s, %v", got, report.Problems)
	}
}

func TestExpiredVersionIsNeverReadable(t *testing.T) {
	t.Parallel()
	_, cluster := newCluster(t)
	source := must(transfer.ReadFile(strings.NewReader(`{"type":"header","format":"spike-ha-export/1"}
{"type":"secret","path":"s","settings":{},"versions":[` +
		`{"version":1,"state":"live","values":{"k":"v"},"expiresTime":"2020-01-01T00:00:00Z"}]}
{"type":"end","records":1}`)))
	must(transfer.Import(t.Context(), source, cluster, transfer.Options{}))
	if got := historyOf(t, cluster.Client, "s"); got != "destroyed" {
		t.Error(got)
	}
}
