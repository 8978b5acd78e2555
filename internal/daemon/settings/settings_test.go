package settings_test

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/internal/daemon/settings"
)

type config struct {
	Name, URL string
	Domains   []string
	Count     int
	Interval  time.Duration
	Restore   bool
}

var table = settings.Table[config]{
	ConfigFileEnvVar: "SPIKE_TEST_CONFIG",
	Defaults:         func() config { return config{Name: "default", Domains: []string{"default"}, Count: 1} },
	Settings: []settings.Setting[config]{
		{
			FlagName:     "name",
			EnvVars:      []string{"SPIKE_TEST_NAME", "SPIKE_TEST_ALIAS"},
			FieldPointer: func(c *config) any { return &c.Name },
		},
		{
			FlagName:     "url",
			EnvVars:      []string{"SPIKE_TEST_URL"},
			IsSensitive:  true,
			Example:      "s3://bucket",
			FieldPointer: func(c *config) any { return &c.URL },
		},
		{
			FlagName:     "domains",
			EnvVars:      []string{"SPIKE_TEST_DOMAINS"},
			FieldPointer: func(c *config) any { return &c.Domains },
		},
		{
			FlagName:     "max-count",
			EnvVars:      []string{"SPIKE_TEST_COUNT"},
			FieldPointer: func(c *config) any { return &c.Count },
		},
		{
			FlagName:     "interval",
			EnvVars:      []string{"SPIKE_TEST_INTERVAL"},
			FieldPointer: func(c *config) any { return &c.Interval },
		},
		{FlagName: "restore", FieldPointer: func(c *config) any { return &c.Restore }},
	},
}

// load runs a program with a configuration file of this text. The tests are not parallel, because the cli
// package writes a global variable.
func load(t *testing.T, text string, arguments ...string) (c config, err error) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "config.yaml")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	app := &cli.App{Flags: table.Flags(), Writer: io.Discard, Action: func(line *cli.Context) (err error) {
		c, err = table.Load(line)
		return err
	}}
	err = app.RunContext(t.Context(), append([]string{"server", "--config", file}, arguments...))
	return c, err
}

func TestFlagOverridesEnvironmentOverridesFileOverridesDefault(t *testing.T) {
	check := func(want, text string, arguments ...string) {
		t.Helper()
		if c, err := load(t, text, arguments...); err != nil || fmt.Sprint(c.Name, c.Domains, c.Count) != want {
			t.Errorf("%+v, %v; want %s", c, err, want)
		}
	}
	const file = "name: file\ndomains: a, b\nmax_count: 1_000\n"
	check("default[default] 1", "name:\n")
	check("file[a b] 1000", file)
	t.Setenv("SPIKE_TEST_ALIAS", "alias")
	t.Setenv("SPIKE_TEST_DOMAINS", "c, d")
	check("alias[c d] 1000", file)
	t.Setenv("SPIKE_TEST_NAME", "env")
	check("env[c d] 1000", file)
	check("flag[e f g] 2", file, "--name", "flag", "--domains", "e,f", "--domains", "g", "--max-count", "2")
}

func TestErrorsNameTheSettingAndAnExample(t *testing.T) {
	for text, want := range map[string]string{
		"name: a\nmax-count: 2\n": `line 2: unknown setting "max-count"; did you mean "max_count"?`,
		"max_count: many\n": `--max-count (SPIKE_TEST_COUNT): "many": the value must be a whole number; for example: ` +
			`--max-count 1`,
		"interval: 5\n":     "must be a duration",
		"domains: [a, b]\n": "separate list items by commas",
		"restore: true\n":   "--restore is allowed only on the command line",
		"- name\n":          "one setting per line",
	} {
		if _, err := load(t, text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", text, err)
		}
	}
	if _, err := load(t, "", "now"); err == nil || !strings.Contains(err.Error(), `unexpected argument "now"`) {
		t.Errorf("an argument: %v", err)
	}
}

func TestSensitiveValuesStayOutOfErrors(t *testing.T) {
	err := table.Invalidf(&config{URL: "s3://key:password@bucket"}, "url", "has %s", "credentials")
	if want := `--url (SPIKE_TEST_URL): "…": has credentials; for example: --url s3://bucket`; err.Error() != want {
		t.Error(err)
	}
}
