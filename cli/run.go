package cli

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/urfave/cli/v2"
	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/cli/internal/environ"
	"github.com/spike-ha/spike-ha/cli/internal/follow"
	"github.com/spike-ha/spike-ha/cli/internal/launch"
)

// The exit statuses of shells and env for a command that cannot be started.
const exitCannotExecute, exitCommandNotFound = 126, 127

func runCommand() *cli.Command {
	return &cli.Command{
		Name:      "run",
		Usage:     "run a program with secrets in its environment, or as files in memory",
		ArgsUsage: "-- COMMAND [ARGUMENT…]",
		Description: `--env sets one variable, with the name as you type it. Put a path or key
that contains "#" in double quotes: --env 'NAME="a#b"#key'.

--secret makes each key a variable in capital letters: "password" is
PASSWORD, and with --secret DB_=PATH it is DB_PASSWORD. It refuses names
that are already set, or that control programs, such as PATH and LD_PRELOAD.
Write a path such as a=b as =a=b. With --files, each key is a file in memory
instead. SPIKE_FILES names their directory, and they follow the secrets.

The program gets all signals, and its exit status is that of this command.

Example:
   spikectl run --env PGPASSWORD=tenants/acme/db#password -- psql
   spikectl run --secret DB_=tenants/acme/db --on-change restart -- ./app`,
		Flags: append([]cli.Flag{
			&cli.StringSliceFlag{
				Name:    "env",
				Aliases: []string{"e"},
				Usage:   "set a variable to the value of a key: `NAME=PATH#KEY`",
			},
			&cli.StringSliceFlag{Name: "env-file", Usage: "`FILE` with lines of NAME=PATH#KEY"},
			&cli.StringSliceFlag{
				Name:    "secret",
				Aliases: []string{"s"},
				Usage:   "provide all keys of the secret at `PATH`, or PREFIX=PATH",
			},
			&cli.BoolFlag{Name: "files", Usage: "provide the keys of --secret as files in an in-memory file system"},
			&cli.StringFlag{
				Name:  "on-change",
				Usage: "what to do when a secret changes: restart, or the `NAME` of a signal, such as HUP",
			},
			&cli.DurationFlag{
				Name:  "stop-timeout",
				Value: 15 * time.Second,
				Usage: "`DURATION` between SIGTERM and SIGKILL when the program is restarted",
			},
		}, fileAccessFlags()...),
		Action: withConnection(connectWithoutTimeout, runProgram),
	}
}

func runProgram(c *cli.Context, dial clientDialer) error {
	launch.ResetSignals()
	r, err := parseProgramRun(c)
	if err != nil {
		return err
	}
	follower, ctx, err := dialSecretFollower(c, dial)
	if err != nil {
		return err
	}
	defer func() { // after all other cleanup
		if r.wrapper != nil {
			r.wrapper.RaiseInterrupt()
		}
	}()
	var variables map[string]string
	var files map[string][]byte
	err = runFirstUpdate(ctx, c, follower, func(read follow.SecretReader) (err error) {
		variables, files, err = r.resolveVariablesAndFiles(read)
		return err
	})
	if err != nil {
		return err
	}
	isWatched := c.String("on-change") != "" || c.Bool("files")
	if !isWatched && os.Getpid() != 1 { // few programs do what process 1 must do
		return markLocalError(launch.Exec(c.Args().Slice(), variables))
	}
	if c.Bool("files") {
		if r.secretFilesDir.path, err = makeTmpfsDir(r.secretFilesDir.access.DirMode()); err != nil {
			return markLocalError(err)
		}
		defer os.RemoveAll(r.secretFilesDir.path)
	}
	if err := r.start(variables, files); err != nil {
		return markLocalError(err)
	}
	if isWatched {
		defer r.startFollowing(ctx, follower)() // ends before the files are removed
	}
	if status := r.wrapper.Wait(); status != 0 {
		return exitStatusError(status)
	}
	return nil
}

// programRun is one "spikectl run".
type programRun struct {
	c            *cli.Context
	mapping      environ.VariableMapping
	fileImports  []environ.Import
	reloadSignal syscall.Signal // 0 unless --on-change names a signal

	wrapper                   *launch.Wrapper
	secretFilesDir            outputDir                 // without a path unless --files is set
	variables                 map[string]string         // those of the last change that the program was told about
	hasUnannouncedFileChanges bool                      // the files have changed since then
	reportedAddedKeys         []environ.SecretReference // the added keys that the user was told about
}

func parseProgramRun(c *cli.Context) (*programRun, error) {
	if c.NArg() == 0 {
		return nil, usageErrorf("no command was given; usage: spikectl run --secret PATH -- COMMAND")
	}
	if _, err := exec.LookPath(c.Args().First()); err != nil {
		fmt.Fprintln(c.App.ErrWriter, "Error:", err)
		if errors.Is(err, exec.ErrNotFound) || errors.Is(err, os.ErrNotExist) {
			return nil, exitStatusError(exitCommandNotFound)
		}
		return nil, exitStatusError(exitCannotExecute)
	}
	r := &programRun{c: c}
	if onChange := c.String("on-change"); onChange != "" && onChange != "restart" {
		r.reloadSignal = unix.SignalNum("SIG" + strings.TrimPrefix(strings.ToUpper(onChange), "SIG"))
		if r.reloadSignal == 0 {
			return nil, usageErrorf("--on-change %q is neither restart nor a signal, such as HUP", onChange)
		}
	}
	var err error
	if r.secretFilesDir.access, err = parseFileAccess(c, "files"); err != nil {
		return nil, err
	}
	if r.mapping.References, err = parseReferences(c); err != nil {
		return nil, err
	}
	for _, text := range c.StringSlice("secret") {
		i, err := environ.ParseImport(text)
		if err != nil {
			return nil, usageErrorf("--secret %q: %v", text, err)
		}
		r.mapping.Imports = append(r.mapping.Imports, i)
	}
	if len(r.mapping.Imports) == 0 && (len(r.mapping.References) == 0 || c.Bool("files")) {
		return nil, usageErrorf("no secret was given: add --secret PATH, or --env NAME=PATH#KEY without --files")
	}
	if c.Bool("files") {
		r.fileImports, r.mapping.Imports = r.mapping.Imports, nil
	}
	return r, nil
}

// parseReferences returns the references of --env-file and --env.
func parseReferences(c *cli.Context) (references []environ.SecretReference, err error) {
	for _, name := range c.StringSlice("env-file") {
		content, err := os.ReadFile(name)
		if err != nil {
			return nil, usageErrorf("--env-file: %w", err)
		}
		more, err := environ.ParseFile(string(content))
		if err != nil {
			return nil, usageErrorf("%s: %v", name, err)
		}
		references = append(references, more...)
	}
	for i, text := range c.StringSlice("env") {
		reference, err := environ.ParseReference(text)
		if err != nil {
			return nil, usageErrorf("--env number %d is invalid: %v", i+1, err)
		}
		references = append(references, reference)
	}
	return references, nil
}

// resolveVariablesAndFiles returns the variables and the files that the program should have now.
func (r *programRun) resolveVariablesAndFiles(read follow.SecretReader) (map[string]string, map[string][]byte, error) {
	variables, ignored, err := r.mapping.Resolve(read)
	if err != nil {
		return nil, nil, err
	}
	for _, i := range ignored {
		if !slices.Contains(r.reportedAddedKeys, i) {
			fmt.Fprintf(r.c.App.ErrWriter, "%s: the new key %q is ignored until this command is started again\n",
				i.Path, i.Key)
		}
	}
	r.reportedAddedKeys = ignored
	files := map[string][]byte{}
	for _, i := range r.fileImports {
		values, err := read(i.Path)
		if err != nil {
			return nil, nil, fmt.Errorf("%s: %w", i.Path, err)
		}
		for key, value := range values {
			if _, twice := files[i.VariablePrefix+key]; twice {
				return nil, nil, usageErrorf("two files would both be named %s; use --secret PREFIX=PATH",
					i.VariablePrefix+key)
			}
			files[i.VariablePrefix+key] = value.Bytes()
		}
	}
	return variables, files, nil
}

// start starts the supervisor before it writes the files, so that they are removed however this process ends.
func (r *programRun) start(variables map[string]string, files map[string][]byte) (err error) {
	r.wrapper, err = launch.NewWrapper(launch.Program{
		Command:     r.c.Args().Slice(),
		StopTimeout: r.c.Duration("stop-timeout"),
		TempDir:     r.secretFilesDir.path,
	})
	if err != nil {
		return err
	}
	if err = r.writeFiles(variables, files); err == nil {
		r.variables, r.hasUnannouncedFileChanges, err = variables, false, r.wrapper.Start(variables)
	}
	if err != nil {
		r.wrapper.Cancel()
	}
	return err
}

// writeFiles writes the files of --files, and adds their directory to variables.
func (r *programRun) writeFiles(variables map[string]string, files map[string][]byte) error {
	if r.secretFilesDir.path == "" {
		return nil
	}
	variables["SPIKE_FILES"] = r.secretFilesDir.path
	isChanged, err := r.secretFilesDir.update(files)
	r.hasUnannouncedFileChanges = r.hasUnannouncedFileChanges || isChanged
	return err
}

// startFollowing gives the program each change, until stop is called.
func (r *programRun) startFollowing(ctx context.Context, follower *follow.Follower) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		follower.Run(ctx, r.update, newUpdateErrorReporter(r.c, "the program keeps its current values"))
	}()
	return func() { cancel(); <-ended }
}

// update reads the secrets again, and does what --on-change says if they differ.
func (r *programRun) update(read follow.SecretReader) error {
	variables, files, err := r.resolveVariablesAndFiles(read)
	if err == nil {
		err = r.writeFiles(variables, files)
	}
	switch {
	case err != nil || !r.hasUnannouncedFileChanges && maps.Equal(variables, r.variables):
	case r.reloadSignal != 0:
		r.wrapper.Signal(r.reloadSignal)
	case r.c.String("on-change") == "restart":
		err = r.wrapper.Start(variables)
	}
	if err == nil {
		r.variables, r.hasUnannouncedFileChanges = variables, false
	}
	return err
}
