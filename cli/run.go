package cli

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/urfave/cli/v2"
	"golang.org/x/sys/unix"
	"golang.org/x/term"

	"github.com/spike-ha/spike-ha/cli/internal/launch"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
)

func runCommand() *cli.Command {
	return &cli.Command{
		Name:      "run",
		Usage:     "run a program with secrets in its environment, or as files in memory",
		ArgsUsage: "-- COMMAND [ARGUMENT…]",
		Description: `Each key becomes a variable in capital letters: "password" is PASSWORD, and with
--secret DB_=PATH it is DB_PASSWORD. With --files, each key is a file in memory
instead. SPIKE_FILES names their directory, and the files follow the secrets.

Signals are passed on, and the exit status is that of the program.`,
		Flags: []cli.Flag{
			&cli.StringSliceFlag{Name: "secret", Aliases: []string{"s"}, Usage: "`PATH` of a secret, or PREFIX=PATH"},
			&cli.BoolFlag{Name: "files", Usage: "provide the values as files in an in-memory file system"},
			&cli.StringFlag{
				Name:  "on-change",
				Usage: "what to do when a secret changes: restart, or the `NAME` of a signal, such as HUP",
			},
		},
		Action: withConnection(connectWithoutTimeout, runProgram),
	}
}

func runProgram(c *cli.Context, dial dialer) error {
	if c.NArg() == 0 {
		return usageErrorf("no command was given; usage: spikectl run --secret PATH -- COMMAND")
	}
	if _, err := exec.LookPath(c.Args().First()); err != nil {
		return usageErrorf("%w", err)
	}
	program := launch.Program{Command: c.Args().Slice(), HasTerminal: term.IsTerminal(int(os.Stdin.Fd()))}
	onChange := c.String("on-change")
	if onChange != "" && onChange != "restart" {
		number := unix.SignalNum("SIG" + strings.TrimPrefix(strings.ToUpper(onChange), "SIG"))
		if number == 0 {
			return usageErrorf("--on-change %q is neither restart nor a signal, such as HUP", onChange)
		}
		program.ReloadSignal = number
	}
	given, err := parseInjectedSecrets(c)
	if err != nil {
		return err
	}
	cl, _, err := dial()
	if err != nil {
		return err
	}
	given.client, given.timeout = cl, c.Duration("timeout")
	if c.Bool("files") {
		if given.dir, err = makeTmpfsDir(); err != nil {
			return markLocal(err)
		}
		defer os.RemoveAll(given.dir)
	}
	// A signal goes to the program, and this command ends only after the program.
	ctx, cancel := context.WithCancel(context.WithoutCancel(c.Context))
	defer cancel()
	var changed <-chan struct{}
	if onChange != "" || given.dir != "" { // before the first read, so that no change is missed in between
		if changed, err = given.watch(ctx); err != nil {
			return err
		}
	}
	if program.Environment, _, err = given.read(ctx); err != nil {
		return err
	}
	if changed != nil {
		changes := make(chan []string)
		if onChange != "" {
			program.EnvUpdates = changes
		}
		go given.runReload(ctx, c, changed, changes)
	}
	status, err := program.Run()
	if err != nil {
		return markLocal(err)
	}
	if status != 0 {
		return exitStatusError(status)
	}
	return nil
}

// injectedSecrets are the secrets that a program gets.
type injectedSecrets struct {
	client     *client.Client
	timeout    time.Duration // for one read
	paths      []string
	prefixes   []string          // of each path
	dir        string            // of the files; empty: values go into the environment
	lastValues map[string][]byte // values by the names that the program sees
}

func parseInjectedSecrets(c *cli.Context) (*injectedSecrets, error) {
	g := &injectedSecrets{}
	for _, s := range c.StringSlice("secret") {
		prefix, path, ok := strings.Cut(s, "=")
		if !ok {
			prefix, path = "", s
		}
		if _, err := secret.ParsePath(path); err != nil {
			return nil, usageErrorf("--secret %q: %w", s, err)
		}
		g.paths, g.prefixes = append(g.paths, path), append(g.prefixes, prefix)
	}
	if len(g.paths) == 0 {
		return nil, usageErrorf("no secret was given: add --secret PATH")
	}
	return g, nil
}

// read reads all secrets. It returns the environment, and whether anything differs from the last read.
func (g *injectedSecrets) read(ctx context.Context) (environment []string, changed bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()
	all := map[string][]byte{}
	for i, path := range g.paths {
		values, _, err := g.client.GetValues(ctx, path, 0)
		if err != nil {
			return nil, false, fmt.Errorf("%s: %w", path, err)
		}
		for key, value := range values {
			name, content := g.prefixes[i]+key, value.Bytes()
			if g.dir == "" {
				if name = envVarName(name); bytes.IndexByte(content, 0) >= 0 {
					return nil, false, usageErrorf("%s: the value of %q contains a NUL byte, which an environment "+
						"variable cannot hold; use --files", path, key)
				}
			}
			if _, twice := all[name]; twice {
				return nil, false, usageErrorf("two values would both be named %s; use --secret PREFIX=PATH", name)
			}
			all[name] = content
		}
	}
	changed = !maps.EqualFunc(all, g.lastValues, bytes.Equal)
	if g.dir != "" {
		return []string{"SPIKE_FILES=" + g.dir}, changed, g.writeFiles(all)
	}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		environment = append(environment, name+"="+string(all[name]))
	}
	g.lastValues = all
	return environment, changed, nil
}

// writeFiles makes the files those of all.
func (g *injectedSecrets) writeFiles(all map[string][]byte) error {
	for name, content := range all {
		if had, ok := g.lastValues[name]; ok && bytes.Equal(had, content) {
			continue
		}
		if err := checkFileName(name); err != nil {
			return err
		}
		if err := replaceFile(g.dir, name, content); err != nil {
			return markLocal(err)
		}
	}
	for name := range g.lastValues {
		if _, ok := all[name]; !ok {
			if err := os.Remove(g.dir + "/" + name); err != nil {
				return markLocal(err)
			}
		}
	}
	g.lastValues = all
	return nil
}

// watch returns a channel that receives when any of the secrets may have changed.
func (g *injectedSecrets) watch(ctx context.Context) (<-chan struct{}, error) {
	changed := make(chan struct{}, 1)
	for _, path := range g.paths {
		w, err := g.client.Watch(ctx, client.WatchOptions{Path: path})
		if err != nil {
			return nil, fmt.Errorf("%s: %w", path, err)
		}
		go func() {
			for {
				_, err := w.Next(ctx)
				if secret.CodeOf(err) == secret.CodeCompacted { // anything may have changed since
					var anew *client.Watcher
					if anew, err = g.client.Watch(ctx, client.WatchOptions{Path: path}); err == nil {
						w = anew
					}
				}
				if err != nil { // also a denial, which comes at once
					if !wait.Sleep(ctx, secretRetryInterval) {
						return
					}
					continue
				}
				select {
				case changed <- struct{}{}:
				default: // one is waiting already
				}
			}
		}()
	}
	return changed, nil
}

// secretRetryInterval is the time between attempts to watch or read a secret that is refused.
const secretRetryInterval = 5 * time.Second

// runReload reads the secrets again after each change, and sends the new environment. While they cannot be
// read, the program keeps the values that it has.
func (g *injectedSecrets) runReload(
	ctx context.Context, c *cli.Context, changed <-chan struct{}, changes chan<- []string,
) {
	for {
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
		environment, differs, err := g.read(ctx)
		if err != nil && ctx.Err() == nil {
			fmt.Fprintf(c.App.ErrWriter,
				"failed to read the changed secrets; the program keeps its current values: %v\n", err)
		}
		for err != nil {
			if !wait.Sleep(ctx, secretRetryInterval) {
				return
			}
			environment, differs, err = g.read(ctx)
		}
		switch {
		case !differs || c.String("on-change") == "":
			continue
		}
		select {
		case changes <- environment:
		case <-ctx.Done():
			return
		}
	}
}

// envVarName returns the environment variable for a key: capital letters, digits and "_".
func envVarName(key string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r >= 'a' && r <= 'z':
			return r - 'a' + 'A'
		case r >= 'A' && r <= 'Z', r >= '0' && r <= '9':
			return r
		}
		return '_'
	}, key)
}
