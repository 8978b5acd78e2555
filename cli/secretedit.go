package cli

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/secret"
)

func secretEditCommand() *cli.Command {
	return &cli.Command{
		Name:      "edit",
		Usage:     "change or create a secret in your editor",
		ArgsUsage: "PATH [KEY]",
		Description: `The editor ($VISUAL, $EDITOR, or vi) gets the values as JSON, with binary
ones in base64. With KEY it gets that value alone. If the value had no
newline at its end, the one that editors add is removed.

The file is in memory (Linux only), and is removed afterwards. Nothing is
written if the editor fails, or if the secret has changed in the meantime.

Example:
  spikectl secret edit tenants/acme/db`,
		Action: withConnection(connectWithoutTimeout, editSecret),
	}
}

func editSecret(c *cli.Context, dial clientDialer) error {
	if err := checkArgCount(c, 1, 2); err != nil {
		return err
	}
	path := c.Args().First()
	cl, ctx, err := dial()
	if err != nil {
		return err
	}
	// --timeout bounds the read and the write, but not the time in the editor.
	reading, cancel := context.WithTimeout(ctx, c.Duration("timeout"))
	defer cancel()
	before, version, err := readSecretToEdit(reading, cl, path)
	if err != nil {
		return err
	}
	var form editorFormat = wholeSecretFormat{before}
	if c.NArg() == 2 {
		if _, known := before[c.Args().Get(1)]; !known && looksLikeKeyValue(c.Args().Get(1)) {
			return usageErrorf("the second argument must be a key, without a value")
		}
		form = singleValueFormat{before, c.Args().Get(1)}
	}
	after, err := editValues(c, form)
	if err != nil {
		return markLocalError(fmt.Errorf("%w; %s was not changed", err, path))
	}
	if maps.Equal(before, after) {
		return printResult(c, types.ChangeResponse{Version: version}, func(io.Writer) {
			fmt.Fprintf(c.App.ErrWriter, "not changed: %s\n", path)
		})
	}
	writing, cancel := context.WithTimeout(context.WithoutCancel(ctx), c.Duration("timeout"))
	defer cancel()
	response, err := cl.PutValues(writing, path, after, &version)
	if secret.CodeOf(err) == secret.CodeConflict {
		return hintedError{err, "another writer changed the secret, and your changes were not saved: edit it again"}
	}
	if err != nil {
		return err
	}
	return printWriteResult(c, response)
}

// readSecretToEdit returns the current version of a secret. A secret that was never written has version 0.
func readSecretToEdit(ctx context.Context, cl *client.Client, path string) (secret.Values, secret.Version, error) {
	values, read, err := cl.GetValues(ctx, path, 0)
	if secret.CodeOf(err) == secret.CodeNotFound {
		metadata, missing := cl.Metadata(ctx, path)
		if secret.CodeOf(missing) == secret.CodeNotFound || missing == nil && metadata.CurrentVersion == 0 {
			return secret.Values{}, 0, nil
		}
	}
	return values, read.Version, err
}

// editorFormat is the form in which an editor shows a secret.
type editorFormat interface {
	// encode returns the name and the content of the file.
	encode() (name string, content []byte, err error)
	// decode returns all values of the secret after the edit. Its errors do not repeat the content.
	decode(content []byte) (secret.Values, error)
}

// wholeSecretFormat shows all values as one JSON object, which keeps their types.
type wholeSecretFormat struct{ values secret.Values }

func (f wholeSecretFormat) encode() (string, []byte, error) {
	var content bytes.Buffer
	err := printJSON(&content, f.values)
	return "secret.json", content.Bytes(), err
}

func (f wholeSecretFormat) decode(content []byte) (secret.Values, error) {
	var syntax *json.SyntaxError
	if errors.As(json.Unmarshal(content, new(json.RawMessage)), &syntax) {
		return nil, fmt.Errorf("the file is not valid JSON, near line %d",
			1+bytes.Count(content[:syntax.Offset], []byte("\n")))
	}
	values, err := secret.ParseValues(content, nil)
	if err != nil {
		return nil, err
	}
	if len(values) == 0 && len(f.values) > 0 {
		return nil, errors.New("the file has no values; a secret needs at least one key")
	}
	binary := slices.DeleteFunc(f.values.BinaryKeys(), func(key string) bool { return values[key] == secret.Value{} })
	if values.MarkBinary(binary) != nil {
		return nil, fmt.Errorf("the binary values %q must stay in base64", binary)
	}
	_, err = values.EncodePlaintext() // checks the keys
	return values, err
}

// singleValueFormat shows one value as it is.
type singleValueFormat struct {
	values secret.Values
	key    string
}

func (f singleValueFormat) encode() (string, []byte, error) {
	_, err := secret.ParseKey(f.key)
	return "value", f.values[f.key].Bytes(), err
}

func (f singleValueFormat) decode(content []byte) (values secret.Values, err error) {
	values = maps.Clone(f.values)
	old := values[f.key]
	if !old.IsBinary() && !bytes.HasSuffix(old.Bytes(), []byte("\n")) {
		content = bytes.TrimSuffix(content, []byte("\n"))
	}
	switch {
	case bytes.Equal(content, old.Bytes()):
	case len(content) == 0: // the usual way to cancel an edit
		err = errors.New("the file is empty after editing")
	case old.IsBinary():
		values[f.key] = secret.Bytes(content)
	case len(old.Bytes()) > 0 && !old.IsText(): // a new key and null become texts
		values[f.key], err = secret.JSON(content)
	default:
		values[f.key] = secret.Text(string(content))
	}
	return values, err
}

// editValues runs the editor. On a terminal, the user can correct a file that is not valid.
func editValues(c *cli.Context, form editorFormat) (secret.Values, error) {
	name, content, err := form.encode()
	if err != nil {
		return nil, err
	}
	dir, remove, err := makeEditDir()
	if err != nil {
		return nil, err
	}
	defer remove()
	name = filepath.Join(dir, name)
	if err := os.WriteFile(name, content, 0o600); err != nil {
		return nil, err
	}
	for {
		if err := runEditor(c, name); err != nil {
			return nil, err
		}
		if content, err = os.ReadFile(name); err != nil {
			return nil, err
		}
		values, err := form.decode(content)
		if err == nil || !isStdinTerminal(c) || confirmAction(c, err.Error()+". Edit it again") != nil {
			return values, err
		}
	}
}

// makeEditDir makes a private directory in memory, for the file and for the editor's copies of it. A shell removes the
// directory when its standard input ends, and so even if this process is killed.
func makeEditDir() (dir string, remove func(), err error) {
	if dir, err = makeTmpfsDir(0o700); err != nil {
		return "", nil, errors.New("no in-memory file system was found for the editor (XDG_RUNTIME_DIR, /dev/shm)")
	}
	cleaner := exec.Command("/bin/sh", "-c", `read -r line; command -p rm -rf "$0"`, dir)
	cleaner.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // signals of the terminal do not reach it
	alive, err := cleaner.StdinPipe()
	if err == nil {
		err = cleaner.Start()
	}
	if err != nil {
		os.Remove(dir)
		return "", nil, fmt.Errorf("the editor needs a shell to start it: %w", err)
	}
	return dir, func() {
		os.RemoveAll(dir)
		alive.Close()
		_ = cleaner.Wait()
	}, nil
}

// runEditor runs the user's editor on a file. As in Git, the variable is a shell command, so it may have arguments.
func runEditor(c *cli.Context, name string) error {
	command := cmp.Or(os.Getenv("VISUAL"), os.Getenv("EDITOR"), "vi")
	// Ctrl-C is meant for the editor. It ends neither this command nor the shell between them.
	interrupts := make(chan os.Signal, 1)
	signal.Notify(interrupts, os.Interrupt)
	defer signal.Stop(interrupts)
	ctx, stop := signal.NotifyContext(context.WithoutCancel(c.Context), syscall.SIGTERM)
	defer stop()
	editor := exec.CommandContext(ctx, "/bin/sh", "-c", "trap : INT; "+command+` "$@"`, "sh", name)
	editor.Cancel = func() error { return editor.Process.Signal(syscall.SIGTERM) }
	if in, ok := c.App.Reader.(*os.File); ok {
		editor.Stdin = in
	}
	if screen := underlyingFile(c.App.ErrWriter); screen != nil { // standard output is for data
		editor.Stdout, editor.Stderr = screen, screen
	}
	if isTerminal(c.App.Writer) {
		editor.Stdout = underlyingFile(c.App.Writer)
	}
	if err := editor.Run(); err != nil {
		return fmt.Errorf("the editor %q failed: %w", command, err)
	}
	return nil
}
