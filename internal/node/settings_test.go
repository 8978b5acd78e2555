package node_test

import (
	"context"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// minimalArgs are the settings that every peer needs.
var minimalArgs = []string{
	"--peers", "a=127.0.0.1:1", "--keepers", "k=https://127.0.0.1:1", "--advertise", "127.0.0.1:1",
}

func parse(t *testing.T, arguments ...string) (node.Config, error) {
	t.Helper()
	return node.ParseArguments(t.Context(), append(append([]string{}, minimalArgs...), arguments...))
}

// An error about a setting names it, its value and the reason, and its example is accepted.
func TestWrongSettings(t *testing.T) { // not parallel: the cli package writes a variable of its own
	for _, c := range []struct{ flag, value, reason string }{
		{"id", "a/b", "SPIFFE id"},
		{"data-dir", "", "directory of its own"},
		{"peers", "a", "ID=HOST:PORT"},
		{"join", "b:1", "ID=HOST:PORT"},
		{"keepers", "k=http://a", "NAME=https://HOST:PORT"},
		{"keepers", strings.Repeat("k", 256) + "=https://a:1", "not exceed 255 bytes"},
		{"keeper-interval", "5", "duration"},
		{"advertise", "here", "HOST:PORT"},
		{"shared-addresses", "10.0.0.1", "network"},
		{"auto-join", "[", "pattern"},
		{"max-versions", "0", "between 1 and 1000"},
		{"state-limit", "1GB", "whole number"},
		{"retry-window", "0", "between 1 and"},
		{"trust-root", "Not A Domain", "trust domain"},
		{"trust-root-lite", "Not A Domain", "trust domain"},
		{"dead-peer-after", "-1s", "negative"},
		{"min-voters", "0", "at least 1"},
		{"key-max-age", "1m", "1h"},
		{"archive", "s3://key:credential@bucket", "credentials come from the environment"},
		{"archive", "file:///a,file:///a", "twice"},
		{"archive-quorum", "2", "needs several backends"},
		{"archive-snapshot-every", "1ms", "1s"},
		{"log-level", "loud", "debug, info"},
		{"heartbeat", "10ms", "50ms"},
	} {
		_, err := parse(t, "--"+c.flag, c.value)
		if err == nil {
			t.Errorf("--%s %q is accepted", c.flag, c.value)
			continue
		}
		shown := c.value
		if c.flag == "archive" {
			shown = "…"
			if strings.Contains(err.Error(), "key:") {
				t.Errorf("credentials are shown: %v", err)
			}
		}
		said, example, found := strings.Cut(err.Error(), "; for example: --"+c.flag+" ")
		if !found || !strings.HasPrefix(said, "--"+c.flag+" (SPI") || !strings.Contains(said, shown) ||
			!strings.Contains(said, c.reason) {
			t.Errorf("--%s %q: %v", c.flag, c.value, err)
		}
		if _, err := parse(t, "--"+c.flag, example); err != nil {
			t.Errorf("the example for --%s: %v", c.flag, err)
		}
	}
}

func TestConfigurationFile(t *testing.T) { // not parallel: the cli package writes a variable of its own
	read := func(text string, arguments ...string) (node.Config, error) {
		file := filepath.Join(t.TempDir(), "nexus.yaml")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return parse(t, append(arguments, "--config", file)...)
	}
	cfg, err := read("# a peer\nid: b\ndata_dir: /data\naudit_clear_paths: yes\nstate_limit: 1_000_000\nkey_max_age: "+
		"48h\narchive:\n", "--id", "c")
	if err != nil || cfg.ID != "c" || cfg.DataDir != "/data" || !cfg.Audit.PlaintextPaths ||
		cfg.InitialSettings.StateLimitBytes != 1000000 || cfg.KeyManager.KeyMaxAge != 48*time.Hour ||
		cfg.Archive.URL != "" {
		t.Errorf("%v, %+v", err, cfg)
	}
	if _, err := read(""); err != nil {
		t.Errorf("an empty file: %v", err)
	}
	for text, want := range map[string]string{
		"id: b\ndata-dir: /data\n": `line 2: unknown setting "data-dir"; did you mean "data_dir"?`,
		"id: b\nheartbeat: soon\n": `line 2: --heartbeat (SPIKE_NEXUS_HEARTBEAT): "soon": ` +
			`the value must be a duration; ` +
			`for example: --heartbeat 500ms`,
		"peers: [a=1:1, b=1:1]\n": "line 1: --peers",
		"id: b\nid: c\n":          `"id" already defined`,
		"- id\n":                  "one setting per line",
		"heartbeat: 10ms\n":       "--heartbeat",
	} {
		if _, err := read(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func TestSpikeStoresWithoutPersistenceAreRefused(t *testing.T) {
	for _, name := range []string{"SPIKE_BACKEND_STORE_TYPE", "SPIKE_NEXUS_BACKEND_STORE"} {
		for value, isRefused := range map[string]bool{"memory": true, "lite": true, "other": true, "sqlite": false} {
			t.Setenv(name, value)
			if _, err := parse(t); (err != nil) != isRefused || isRefused && !strings.Contains(err.Error(), name) {
				t.Errorf("%s=%s: %v", name, value, err)
			}
		}
		t.Setenv(name, "")
	}
}

func TestEverySettingHasAnExample(t *testing.T) { // not parallel: the cli package writes a variable of its own
	for _, s := range node.Settings.Settings {
		if node.Settings.ExampleValue(s) == "" {
			t.Errorf("--%s has none", s.FlagName)
		}
	}
	if err := node.NewApp(io.Discard).RunContext(t.Context(), []string{"nexus", "now"}); err == nil ||
		!strings.Contains(err.Error(), `"now"`) {
		t.Errorf("an argument that is no setting: %v", err)
	}
}

// A machine's clock is compared with those of the Keepers.
func TestDiagnoseClock(t *testing.T) {
	t.Parallel()
	c := nodetest.New(t, nodetest.Options{})
	for shift, want := range map[time.Duration]string{
		0:            "",
		-time.Minute: "behind that of the Keeper",
		time.Minute:  "ahead of that of the Keeper",
	} {
		c.Configure(0, func(cfg *node.Config) {
			cfg.Now = func() time.Time { return time.Now().Add(shift) }
			said := ""
			for _, f := range node.Diagnose(t.Context(), *cfg) {
				if f.CheckName == "clock" && strings.Contains(f.Detail, "Keeper") {
					said += f.Detail
				}
			}
			if want == "" && said != "" || !strings.Contains(said, want) {
				t.Errorf("%s: %q", shift, said)
			}
		})
	}
}

// A mistyped variable is no error, because other programs may have variables like it. It is logged.
func TestMistypedVariable(t *testing.T) {
	t.Setenv("SPIKE_NEXUS_ARCHVE", "file:///archive")
	t.Setenv("SPIKE_NEXUS_PORT", "tcp://10.0.0.1:8553") // Kubernetes sets this for a Service
	ctx, cancel := context.WithCancel(t.Context())
	log := &cancelOnWrite{cancel: cancel}
	err := node.NewApp(log).RunContext(ctx,
		append([]string{
			"nexus", "--data-dir", t.TempDir(), "--endpoint-socket", "unix:///no/such.sock",
		}, minimalArgs...))
	if err != nil ||
		!strings.Contains(log.String(), `"variable":"SPIKE_NEXUS_ARCHVE","setting":"SPIKE_NEXUS_ARCHIVE"`) ||
		strings.Contains(log.String(), "PORT") {
		t.Errorf("%v\n%s", err, log.String())
	}
}
