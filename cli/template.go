package cli

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/cli/internal/follow"
	"github.com/spike-ha/spike-ha/cli/internal/render"
	"github.com/spike-ha/spike-ha/secret"
)

func templateCommand() *cli.Command {
	return &cli.Command{
		Name:      "template",
		Usage:     "render templates with secrets into files, and keep them up to date",
		ArgsUsage: "[-- RELOAD-COMMAND [ARGUMENT…]]",
		Description: `Each Go template becomes a file in --to, named without the ending .tmpl.
In it, {{ secret "PATH" "KEY" }} is a value, and {{ secrets "PATH" }} a map
of all keys. The functions json, base64, indent and trim format a value.

All files change in one step, and then the reload command runs. While a
secret cannot be read, the last good files stay.

Example:
   spikectl template -t app.conf.tmpl --to /run/app --once
   spikectl template -t db.conf.tmpl --to /run/app -- nginx -s reload`,
		Flags: append([]cli.Flag{
			&cli.StringSliceFlag{
				Name:    "template",
				Aliases: []string{"t"},
				Usage:   "`FILE` with a template",
			},
			&cli.StringFlag{Name: "to", Usage: "`DIRECTORY` for the files; - prints them once"},
			&cli.BoolFlag{Name: "once", Usage: "write the files and end, instead of following changes"},
		}, fileAccessFlags()...),
		Action: withConnection(connectWithoutTimeout, renderTemplates),
	}
}

func renderTemplates(c *cli.Context, dial clientDialer) error {
	r, err := parseTemplateRun(c)
	if err != nil {
		return err
	}
	follower, ctx, err := dialSecretFollower(c, dial)
	if err != nil {
		return err
	}
	if r.dir.path == "-" {
		return runFirstUpdate(ctx, c, follower, r.print)
	}
	if c.Bool("once") {
		return runFirstUpdate(ctx, c, follower, r.update)
	}
	report := newUpdateErrorReporter(c, "the last good files stay")
	// A mistake ends the command at its start. An outage does not, and neither does a reload before the program runs.
	switch err := runFirstUpdate(ctx, c, follower, r.update); {
	case err == nil || ctx.Err() != nil:
	case r.isReloadDue || slices.Contains(outageCodes, secret.CodeOf(err)):
		report(err)
	default:
		return err
	}
	follower.Run(ctx, r.update, report)
	return nil
}

// outageCodes are the errors of a cluster that may answer later.
var outageCodes = []secret.Code{secret.CodeUnavailable, secret.CodeSealed, secret.CodeOverloaded}

// templateRun is one "spikectl template".
type templateRun struct {
	c                  *cli.Context
	fileNames          []string                    // of the files, in the order of the flags
	templateByFileName map[string]*render.Template // by those names
	dir                outputDir
	isReloadDue        bool // the files have changed since the reload command last succeeded
}

func parseTemplateRun(c *cli.Context) (*templateRun, error) {
	if len(c.StringSlice("template")) == 0 || c.String("to") == "" {
		return nil, usageErrorf("--template FILE and --to DIRECTORY are required; see %s --help", c.Command.HelpName)
	}
	if c.NArg() > 0 {
		if c.String("to") == "-" {
			return nil, usageErrorf("--to - writes no files, so it takes no reload command")
		}
		if _, err := exec.LookPath(c.Args().First()); err != nil {
			return nil, usageErrorf("cannot run the reload command: %w", err)
		}
	}
	access, err := parseFileAccess(c, "to")
	if err != nil {
		return nil, err
	}
	r := &templateRun{c: c, templateByFileName: map[string]*render.Template{}}
	r.dir = outputDir{path: c.String("to"), access: access}
	for _, file := range c.StringSlice("template") {
		text, err := os.ReadFile(file)
		if err != nil {
			return nil, usageErrorf("--template: %w", err)
		}
		name := strings.TrimSuffix(filepath.Base(file), ".tmpl")
		if r.templateByFileName[name] != nil {
			return nil, usageErrorf("two templates would both write %s; rename one", name)
		}
		if isSameFile(file, filepath.Join(r.dir.path, name)) {
			return nil, usageErrorf("the template %s would be replaced by its result; add .tmpl to its name", file)
		}
		if r.templateByFileName[name], err = render.Parse(file, string(text)); err != nil {
			return nil, usageErrorf("%w", err)
		}
		r.fileNames = append(r.fileNames, name)
	}
	return r, nil
}

func isSameFile(a, b string) bool {
	first, _ := os.Stat(a)
	second, _ := os.Stat(b)
	return os.SameFile(first, second)
}

func (r *templateRun) render(read follow.SecretReader) (files map[string][]byte, err error) {
	files = map[string][]byte{}
	for _, name := range r.fileNames {
		if files[name], err = r.templateByFileName[name].Render(read); err != nil {
			return nil, err
		}
	}
	return files, nil
}

func (r *templateRun) print(read follow.SecretReader) error {
	files, err := r.render(read)
	if err != nil {
		return err
	}
	for _, name := range r.fileNames {
		if _, err := r.c.App.Writer.Write(files[name]); err != nil {
			return markLocalError(err)
		}
	}
	return nil
}

// update writes the files if they have changed, and runs the reload command until it has succeeded for them.
func (r *templateRun) update(read follow.SecretReader) error {
	files, err := r.render(read)
	if err != nil {
		return err
	}
	isChanged, err := r.dir.update(files)
	if err != nil {
		return err
	}
	if isChanged {
		fmt.Fprintf(r.c.App.ErrWriter, "written: %s in %s\n", strings.Join(r.fileNames, ", "), r.dir.path)
		r.isReloadDue = r.c.NArg() > 0
	}
	if !r.isReloadDue {
		return nil
	}
	progressBar(r.c).Stop()
	ctx, cancel := context.WithTimeout(r.c.Context, r.c.Duration("timeout"))
	defer cancel()
	reload := exec.CommandContext(ctx, r.c.Args().First(), r.c.Args().Tail()...)
	reload.Stdout, reload.Stderr = os.Stdout, os.Stderr
	if err := reload.Run(); err != nil {
		return fmt.Errorf("the files are written, but the reload command %s failed: %w", r.c.Args().First(), err)
	}
	r.isReloadDue = false
	return nil
}
