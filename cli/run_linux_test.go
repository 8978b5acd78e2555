package cli_test

import (
	"bufio"
	"context"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// putSecret writes the secret "db" with one key.
func putSecret(t *testing.T, c *nodetest.Cluster, pair string) {
	t.Helper()
	var out strings.Builder
	args := append(superuserFlags(c), "secret", "put", "db", pair)
	if cli.Main(t.Context(), args, strings.NewReader(""), &out, &out) != cli.ExitOK {
		t.Fatal(out.String())
	}
}

// awaitLine reads lines until one contains words.
func awaitLine(t *testing.T, lines *bufio.Scanner, words string) {
	t.Helper()
	for lines.Scan() {
		if t.Log(lines.Text()); strings.Contains(lines.Text(), words) {
			return
		}
	}
	t.Fatalf("no line has %q", words)
}

// A program under "run" is a job of the user's shell, and can be the first process of a container.
func TestRunInItsSurroundings(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	putSecret(t, c, "password=x")
	run := append([]string{filepath.Join(programs, "spikectl")}, superuserFlags(c)...)
	run = append(run, "run", "--secret", "db")

	// play runs a script on a terminal. Each step types its first text, and waits for its second.
	play := func(t *testing.T, options, script, program string, steps ...[2]string) {
		screen, terminal := openTerminal(t)
		ctx, cancel := context.WithTimeout(t.Context(), nodetest.Timeout)
		defer cancel()
		shell := exec.CommandContext(ctx, "sh", options, script, "sh")
		shell.Args = append(append(shell.Args, run...), "--files", "--", "sh", "-c", program)
		shell.Stdin, shell.Stdout, shell.Stderr = terminal, terminal, terminal
		shell.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
		if err := shell.Start(); err != nil {
			t.Fatal(err)
		}
		defer shell.Wait()
		terminal.Close()
		lines := bufio.NewScanner(screen)
		for _, step := range steps {
			io.WriteString(screen, step[0])
			awaitLine(t, lines, step[1])
		}
	}
	const echo = `while read -r line; do echo "got $line"; done </dev/tty`
	for name, job := range map[string]string{"terminal": `"$@"`, "pipeline": `"$@" | cat`} {
		t.Run(name, func(t *testing.T) {
			play(t, "-mc", job+`; echo suspended; fg >/dev/null; echo "status $?"`, echo,
				[2]string{"one\n", "got one"}, [2]string{"\x1a", "suspended"},
				[2]string{"two\n", "got two"}, [2]string{"\x04", "status 0"})
		})
	}
	t.Run("a pager gets the terminal back", func(t *testing.T) {
		// The program runs until the pager has closed the pipe.
		play(t, "-mc", `"$@" | { read -r x; echo "got $x"; read -r x </dev/tty; echo "pager got $x"; }; echo ended`,
			`read -r x; while echo "$x"; do sleep 0.05; done`,
			[2]string{"one\n", "got one"}, [2]string{"two\n", "pager got two"}, [2]string{"", "ended"})
	})
	t.Run("Ctrl-C reaches the calling script", func(t *testing.T) {
		play(t, "-c", `trap 'echo "script interrupted"' INT; "$@"; echo "status $?"`, echo,
			[2]string{"one\n", "got one"}, [2]string{"\x03", "script interrupted"}, [2]string{"", "status 130"})
	})

	t.Run("process 1", func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), nodetest.Timeout)
		defer cancel()
		// Process 1 would ignore this TERM, and a zombie would answer "kill -0".
		cmd := exec.CommandContext(ctx, run[0], append(run[1:], "--", "sh", "-c",
			`orphan=$(true & echo $!); while kill -0 $orphan; do sleep 0.05; done; kill $$`)...)
		cmd.SysProcAttr = &syscall.SysProcAttr{
			Cloneflags:  syscall.CLONE_NEWUSER | syscall.CLONE_NEWPID,
			UidMappings: []syscall.SysProcIDMap{{ContainerID: os.Getuid(), HostID: os.Getuid(), Size: 1}},
			GidMappings: []syscall.SysProcIDMap{{ContainerID: os.Getgid(), HostID: os.Getgid(), Size: 1}},
		}
		out, err := cmd.CombinedOutput()
		if cmd.Process == nil {
			t.Skipf("SKIPPED: namespaces are not allowed here: %v", err)
		}
		if cmd.ProcessState.ExitCode() != 128+int(syscall.SIGTERM) {
			t.Errorf("%v\n%s", err, out)
		}
	})
}

// A sidecar that starts during an outage keeps the files of the init container, and updates them afterwards.
func TestSlowTemplateOutlastsAnOutage(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	putSecret(t, c, "password=old")
	dir := t.TempDir()
	if err := os.WriteFile(dir+"/conf.tmpl", []byte(`{{ secret "db" "password" }}`), 0o600); err != nil {
		t.Fatal(err)
	}
	template := []string{"template", "--template", dir + "/conf.tmpl", "--to", dir}
	has := func(want string) {
		t.Helper()
		if got, err := os.ReadFile(dir + "/conf"); string(got) != want {
			t.Fatalf("the file has %q instead of %q: %v", got, want, err)
		}
	}
	cli.Main(t.Context(), append(append(superuserFlags(c), template...), "--once"), nil, io.Discard, io.Discard)
	c.Stop(0)

	ctx, cancel := context.WithTimeout(t.Context(), 2*nodetest.Timeout)
	defer cancel()
	flags := superuserFlags(c)
	flags[len(flags)-1] = "2s" // --timeout
	said, errOut := io.Pipe()
	status := make(chan int, 1)
	go func() {
		defer errOut.Close()
		status <- cli.Main(ctx, append(flags, template...), nil, io.Discard, errOut)
	}()
	lines := bufio.NewScanner(said)
	awaitLine(t, lines, "the last good files stay")
	has("old")
	c.Start(0)
	awaitLine(t, lines, "written: conf")
	putSecret(t, c, "password=new")
	awaitLine(t, lines, "written: conf")
	has("new")
	cancel()
	io.Copy(io.Discard, said)
	if got := <-status; got != cli.ExitOK {
		t.Errorf("exit status %d", got)
	}
}
