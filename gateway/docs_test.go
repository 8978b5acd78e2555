package gateway_test

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/testutil/interop"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/race"
)

// The commands of docs/objects.md work in their order, with the AWS CLI.
func TestInteropTutorial(t *testing.T) {
	interop.Require(t, "aws", "curl", "openssl")
	page, err := os.ReadFile("../docs/objects.md")
	if err != nil {
		t.Fatal(err)
	}
	here, err := os.MkdirTemp("", "spike") // short, because the paths of sockets are limited
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(here) })
	programs := filepath.Join(here, "programs") + "/"
	build := func(module string, args ...string) {
		cmd := exec.CommandContext(t.Context(), "go", append([]string{"-C", module, "build"}, args...)...)
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("building the programs: %v\n%s", err, out)
		}
	}
	build("..", race.BuildFlag, "-o", programs, "./cmd/...")
	build(".", race.BuildFlag, "-o", programs, "./cmd/...")
	build("../tools/s3", "-o", programs, "tool") // as s3server builds it, so that it is compiled once

	script := "set -ex\n"
	for _, block := range strings.Split(string(page), "```sh\n")[1:] {
		commands, _, _ := strings.Cut(block, "```")
		script += commands
	}
	l := nodetest.Listen(t, "127.0.0.1:0") // for the one program that cannot choose a port by itself
	script = strings.ReplaceAll(script, "127.0.0.1:9461", l.Addr().String())
	l.Close()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute) // some commands are repeated until they succeed
	defer cancel()
	shell := exec.CommandContext(ctx,
		"bash", "-c", "trap 'kill -9 $(cat *.pid) || true; spikectl dev down || true' EXIT\ntrap 'exit 1' TERM\n"+
			script)
	shell.Cancel = func() error { return shell.Process.Signal(syscall.SIGTERM) }
	shell.WaitDelay = 30 * time.Second
	shell.Dir, shell.Env = here, append(os.Environ(), "PATH="+programs+":"+os.Getenv("PATH"))
	if out, err := shell.CombinedOutput(); err != nil {
		log, _ := os.ReadFile(filepath.Join(here, "gateway.log"))
		t.Errorf("%v\n%s\n%s", err, out, log)
	}
}
