// Package deploy runs the files that users get to run a cluster: units, images and manifests.
package deploy

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
)

// commands returns the shell commands of a page, in their order, or those of the sections that are named.
func commands(t *testing.T, page string, sections ...string) (script string) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join("../../docs", page))
	if err != nil {
		t.Fatal(err)
	}
	for _, section := range strings.Split(string(text), "\n## ") {
		title, _, _ := strings.Cut(section, "\n")
		if len(sections) > 0 && !slices.Contains(sections, title) {
			continue
		}
		for _, block := range strings.Split(section, "```sh\n")[1:] {
			lines, _, _ := strings.Cut(block, "```")
			script += lines
		}
	}
	if script == "" {
		t.Fatalf("%s has no commands in %q", page, sections)
	}
	return script
}

// prepare makes a directory like one with a release: programs in bin/, and deploy/.
func prepare(t *testing.T) (dir string) {
	t.Helper()
	dir, err := os.MkdirTemp("/var/tmp", "machine")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	make(t, "build", "BIN="+dir+"/bin")
	if err := os.CopyFS(dir+"/deploy", os.DirFS("../../deploy")); err != nil {
		t.Fatal(err)
	}
	return dir
}

// images adds the images of a release in dist/.
func images(t *testing.T, dir string) {
	t.Helper()
	make(t, "release", "ONLY=linux/"+runtime.GOARCH, "OUT="+dir+"/dist")
}

func make(t *testing.T, arguments ...string) {
	t.Helper()
	if out, err := exec.CommandContext(t.Context(), "make", append([]string{"-C", "../.."}, arguments...)...).
		CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
}

// inMachine runs a script in dir, in a machine of its own: see the script machine.
func inMachine(t *testing.T, dir, script string) {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), "./machine", dir, "bash", "-c", "set -eux\ncd "+dir+"\n"+script).
		CombinedOutput()
	const impossible = 77
	var exit *exec.ExitError
	if errors.As(err, &exit) && exit.ExitCode() == impossible {
		t.Skipf("SKIPPED: this runs only as root, where systemd is installed, and namespaces and containers are "+
			"allowed\n%s", out)
	}
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
}
