package cli_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/testutil/interop"
)

// The transcripts in the README and the pages that continue it must be correct. The test runs
// all commands in one shell, and compares their output with the text below them. "…" matches
// anything on its line.
func TestInteropREADME(t *testing.T) {
	t.Parallel()
	interop.Require(t, "curl", "openssl", "python3")
	runTranscripts(t, "../README.md", "../docs/applications.md", "../docs/recovery.md")
}

func TestSlowObjectPoliciesPage(t *testing.T) {
	t.Parallel()
	runTranscripts(t, "../docs/object-policies.md")
}

func runTranscripts(t *testing.T, pages ...string) {
	var text []byte
	for _, name := range pages {
		page, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		text = append(text, page...)
	}
	var commands, wanted []string
	for _, block := range strings.Split(string(text), "```console\n")[1:] {
		transcript, _, ok := strings.Cut(block, "```")
		if !ok {
			t.Fatal("a transcript does not end")
		}
		for line := range strings.Lines(transcript) {
			if command, ok := strings.CutPrefix(line, "$ "); ok {
				commands, wanted = append(commands, strings.TrimSpace(command)), append(wanted, "")
				continue
			}
			wanted[len(wanted)-1] += line
		}
	}
	if len(commands) == 0 {
		t.Fatal("there is no transcript")
	}
	here, err := os.MkdirTemp("", "spike") // short, because the paths of sockets are limited
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(here) })
	examples, err := filepath.Abs("../examples")
	if err != nil {
		t.Fatal(err)
	}
	for name, at := range map[string]string{"bin": programs, "examples": examples} {
		if err := os.Symlink(at, filepath.Join(here, name)); err != nil {
			t.Fatal(err)
		}
	}
	dev := func(args ...string) error {
		cmd := exec.Command("bin/spikectl", append([]string{"dev"}, args...)...)
		cmd.Dir = here
		out, err := cmd.CombinedOutput()
		if err != nil {
			err = fmt.Errorf("%w\n%s", err, out)
		}
		return err
	}
	t.Cleanup(func() { _ = dev("down") })
	if err := dev("up", "--detach", "--base-port", "0"); err != nil {
		t.Fatal(err)
	}
	const mark = "---next---"
	script := "set +e\n"
	for i, command := range commands {
		// A process that was just started or unsealed needs a moment before the status shows it.
		if _, state, ok := strings.Cut(wanted[i], "incarnation 1: "); ok &&
			strings.Contains(command, "spikectl status") {
			state, _, _ = strings.Cut(state, "\n")
			script += "until bin/spikectl status 2>/dev/null | grep -q 'incarnation 1: " + state + "$'; do :; done\n"
		}
		script += "{ " + command + "\n} 2>&1\necho " + mark + "\n"
	}
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute) // some commands are repeated until they succeed
	defer cancel()
	shell := exec.CommandContext(ctx, "bash", "-c", script)
	shell.Dir, shell.WaitDelay = here, time.Second
	out, err := shell.CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	got := strings.Split(string(out), mark+"\n")
	for i, command := range commands {
		pattern := strings.ReplaceAll(regexp.QuoteMeta(strings.TrimSuffix(wanted[i], "\n")), "…", ".*")
		pattern = strings.Replace(pattern, "LAG  AUDIT", "LAG +AUDIT", 1) // a late contact widens the column
		// Only on a terminal, a newline follows the value of a secret.
		if !regexp.MustCompile(`^` + pattern + `$`).MatchString(strings.TrimSuffix(got[i], "\n")) {
			t.Errorf("$ %s\nprinted\n%s\nthe page says\n%s", command, got[i], wanted[i])
		}
	}
}

// Both tables of invariants are complete, and docs/invariants.md names their tests.
func TestInvariantsAreListed(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../docs/invariants.md")
	if err != nil {
		t.Fatal(err)
	}
	design, err := os.ReadFile("../DESIGN.md")
	if err != nil {
		t.Fatal(err)
	}
	for n := range 14 {
		row := fmt.Sprintf("\n| %d | ", n+1)
		if !strings.Contains(string(text), row) || !strings.Contains(string(design), row) {
			t.Errorf("invariant %d is not in both tables", n+1)
		}
	}
	if named := strings.Count(string(text), "`Test"); named < 30 {
		t.Errorf("only %d tests are named", named)
	}
}

// The tests, targets of make and files that documents name exist.
func TestDocumentsNameWhatExists(t *testing.T) {
	t.Parallel()
	exists := map[string]bool{"TestSlow": true, "TestLong": true, "TestInterop": true} // the prefixes of the tiers
	err := filepath.WalkDir("..", func(name string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() || !strings.HasSuffix(name, "_test.go") {
			return err
		}
		b, err := os.ReadFile(name)
		for _, m := range regexp.MustCompile(`(?m)^func ((?:Test|Benchmark|Fuzz)\w+)\(`).FindAllSubmatch(b, -1) {
			exists[string(m[1])] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	makefile, err := os.ReadFile("../Makefile")
	if err != nil {
		t.Fatal(err)
	}
	for _, m := range regexp.MustCompile(`(?m)^([a-z/-]+):`).FindAllSubmatch(makefile, -1) {
		exists["make "+string(m[1])] = true
	}
	named := regexp.MustCompile(`\b(?:Test|Benchmark|Fuzz)[A-Z]\w+`)
	// As code, or as a line of its own.
	target := regexp.MustCompile("(?m)(?:`|^(?: {4})?(?:\\$ )?)(make [a-z/-]+)")
	source := regexp.MustCompile("`([\\w./-]+/[\\w.-]+\\.(?:go|md|sh|json|ya?ml|proto|txt))`")
	for _, name := range markdownFiles(t) {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for _, n := range named.FindAllString(string(text), -1) {
			if !exists[n] {
				t.Errorf("%s names %s, which does not exist", name, n)
			}
		}
		for _, m := range target.FindAllStringSubmatch(string(text), -1) {
			if !exists[m[1]] {
				t.Errorf("%s names %q, which does not exist", name, m[1])
			}
		}
		for _, m := range source.FindAllStringSubmatch(string(text), -1) {
			_, here := os.Stat(filepath.Join(filepath.Dir(name), m[1]))
			if _, err := os.Stat(filepath.Join("..", m[1])); err != nil && here != nil {
				t.Errorf("%s names %s, which does not exist", name, m[1])
			}
		}
	}
}

// markdownFiles are the pages for users and contributors.
func markdownFiles(t *testing.T) []string {
	var all []string
	for _, pattern := range []string{
		"../*.md", "../docs/*.md", "../*/README.md", "../*/*/README.md", "../*/*/*/README.md",
	} {
		files, err := filepath.Glob(pattern)
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, files...)
	}
	if len(all) < 20 {
		t.Fatalf("there are only %d documents", len(all))
	}
	return all
}

// Every link from one document to a file, or to a heading in a document, leads somewhere.
func TestLinks(t *testing.T) {
	t.Parallel()
	link := regexp.MustCompile(`\]\(([^)\s]+)\)`)
	heading := regexp.MustCompile(`(?m)^#+ (.+)$`)
	dropped := regexp.MustCompile(`[^\p{L}\p{N}_ -]`)
	for _, name := range markdownFiles(t) {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range link.FindAllStringSubmatch(string(text), -1) {
			file, anchor, hasAnchor := strings.Cut(m[1], "#")
			if strings.Contains(file, "://") {
				continue
			}
			target := name
			if file != "" {
				target = filepath.Join(filepath.Dir(name), file)
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s links to %s: %v", name, m[1], err)
				continue
			}
			if !hasAnchor {
				continue
			}
			page, err := os.ReadFile(target)
			if err != nil {
				t.Fatal(err)
			}
			found := false
			for _, h := range heading.FindAllStringSubmatch(string(page), -1) {
				slug := strings.ReplaceAll(dropped.ReplaceAllString(strings.ToLower(h[1]), ""), " ", "-")
				found = found || slug == anchor
			}
			if !found {
				t.Errorf("%s links to %s, which has no such heading", name, m[1])
			}
		}
	}
}

// An operator's commands work as the pages show them, one page after the other: on a cluster started by hand, with
// restarts, moves, other members, a new root key, restores, and the loss of Keepers and disks.
func TestInteropOperatorsPages(t *testing.T) {
	t.Parallel()
	interop.Require(t, "curl")
	script := "set -e\n"
	for _, name := range []string{"setup", "maintenance", "keys", "archive", "audit", "recovery"} {
		page, err := os.ReadFile("../docs/" + name + ".md")
		if err != nil {
			t.Fatal(err)
		}
		for _, block := range strings.Split(string(page), "```sh\n")[1:] {
			commands, _, _ := strings.Cut(block, "```")
			script += commands
		}
	}
	here, err := os.MkdirTemp("", "spike") // short, for the sake of sockets
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(here) })
	// The pages use the ports 9453 to 9486.
	script = regexp.MustCompile(`\b94([4-8]\d?)\b`).ReplaceAllString(script, freePortRange(t)+"$1")
	ctx, cancel := context.WithTimeout(t.Context(), 6*time.Minute) // some commands are repeated until they succeed
	defer cancel()
	shell := exec.CommandContext(ctx,
		"bash", "-c", "trap 'kill -9 $(cat *.pid); spikectl dev down --dir authority' EXIT\ntrap 'exit 1' TERM\n"+
			script)
	shell.Cancel = func() error { return shell.Process.Signal(syscall.SIGTERM) }
	shell.WaitDelay = 30 * time.Second
	shell.Dir, shell.Env = here, append(os.Environ(), "PATH="+programs+":"+os.Getenv("PATH"))
	if out, err := shell.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// freePortRange finds a hundred ports of which none is in use, below those that the system gives out, and returns
// what all of them begin with.
func freePortRange(t *testing.T) string {
	for range 100 {
		hundred, free := 110+rand.IntN(200), true
		for port := hundred * 100; port < (hundred+1)*100 && free; port++ {
			l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
			if free = err == nil; free {
				_ = l.Close()
			}
		}
		if free {
			return strconv.Itoa(hundred)
		}
	}
	t.Fatal("no hundred ports are free")
	return ""
}

// docs/http.md has every route, every error code with its status, and every header.
func TestHTTPReference(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../docs/http.md")
	if err != nil {
		t.Fatal(err)
	}
	for file, pattern := range map[string]string{
		"../api/types/*.go":    `\bRoute\w+ += "(/v1/[a-z/]+[a-z])"`,
		"../secret/error.go":   `Code\w+ +Code += "(\w+)"`,
		"../api/types/http.go": `Header\w+ += "([\w-]+)"`,
	} {
		files, err := filepath.Glob(file)
		if err != nil || len(files) == 0 {
			t.Fatal(file, err)
		}
		found := 0
		for _, name := range files {
			source, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			for _, m := range regexp.MustCompile(pattern).FindAllSubmatch(source, -1) {
				found++
				if !strings.Contains(string(page), "`"+string(m[1])+"`") {
					t.Errorf("docs/http.md does not have %s", m[1])
				}
			}
		}
		if found < 5 {
			t.Errorf("%s has only %d of %s", file, found, pattern)
		}
	}
}
