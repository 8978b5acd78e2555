package cli_test

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/internal/testutil/interop"
)

func TestInteropFishCompletes(t *testing.T) {
	t.Parallel()
	interop.Require(t, "fish")
	for line, want := range map[string]string{
		"spikectl sec":               "secret",
		"spikectl secret undel":      "undelete",
		"spikectl secret get --vers": "--version",
	} {
		fish := exec.Command("fish", "--no-config", "-c", "spikectl completion fish | source; complete -C $argv[1]",
			line)
		fish.Env = append(os.Environ(), "PATH="+programs+":"+os.Getenv("PATH"), "HOME="+t.TempDir())
		if got, err := fish.CombinedOutput(); err != nil || strings.TrimSpace(string(got)) != want {
			t.Errorf("%s: %q, %v; want %s", line, got, err, want)
		}
	}
}
