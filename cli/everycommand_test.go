package cli

import (
	"bytes"
	"context"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// runnableCommands returns all commands that have no subcommands, by their words.
func runnableCommands() map[string]*cli.Command {
	all := map[string]*cli.Command{}
	var add func(words string, commands []*cli.Command)
	add = func(words string, commands []*cli.Command) {
		for _, c := range commands {
			if len(c.Subcommands) == 0 {
				all[words+c.Name] = c
			}
			add(words+c.Name+" ", c.Subcommands)
		}
	}
	add("", newApp(nil, io.Discard, io.Discard).Commands)
	return all
}

// fullDevice refuses every write, as /dev/full does.
type fullDevice struct{ writes int }

func (d *fullDevice) Write([]byte) (int, error) {
	d.writes++
	return 0, syscall.ENOSPC
}

// commandsWithOutput are command lines that print something in at least one format. Each works after those before it.
const commandsWithOutput = `version
completion bash
whoami
status
status --watch
secret put full/a k=v
secret patch full/a l=w
secret rollback full/a
secret copy full/a full/b --overwrite
secret get full/a
secret get full/a k
secret get full/a --as env
template --template DIR/transaction.json --to -
secret list
secret watch --after INDEX
secret metadata full/a
secret metadata set full/a owner=x
secret delete full/b
secret transact DIR/transaction.json
secret destroy full/b --versions 1 --yes
can-i read full/a
policy apply --name p --path-pattern exact:a --spiffeid-pattern exact:spiffe://a/b --permissions read
policy get p
policy list
quota set full --secrets 100
quota list
cipher encrypt
cipher encrypt --out -
cipher encrypt --stream
object policy make read-only --bucket photos --to *
cluster members
cluster settings get
cluster settings set max_versions=10
key status
key rotate
keeper list
keeper verify
snapshot save
snapshot save --out -
snapshot schedule
snapshot list --archive file://DIR/archive
operator keygen --out -
audit search --path full/a --since 1h
spire entries --peer a --parent spiffe://a/b`

// No command reports success when its output did not arrive.
func TestSlowEveryCommandFailsOnAFullDevice(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	transaction := `{"operations": [{"op": "put", "path": "full/t", "values": {"k": "v"}}]}`
	if err := os.WriteFile(filepath.Join(dir, "transaction.json"), []byte(transaction), 0o600); err != nil {
		t.Fatal(err)
	}
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Peers:     1,
		Configure: func(_ int, cfg *node.Config) { cfg.Archive.URL = "file://" + dir + "/archive" },
	})
	global := []string{
		"--socket", c.WorkloadSocket(nodetest.RolePath("superuser")), "--address", c.Address(0),
		"--trust-root", nodetest.TrustDomain, "--timeout", nodetest.Timeout.String(), "--format",
	}
	var list bytes.Buffer
	Main(t.Context(), slices.Concat(global, []string{"yaml", "secret", "list"}), nil, &list, &list)
	_, index, _ := strings.Cut(strings.TrimSpace(list.String()), "index: ")
	fill := strings.NewReplacer("DIR", dir, "INDEX", index).Replace
	run := func(line, format string) (wrote bool, said string) {
		args := slices.Concat(global, []string{format})
		for word := range strings.FieldsSeq(line) {
			args = append(args, fill(word))
		}
		ctx, cancel := context.WithTimeout(t.Context(), nodetest.Timeout)
		defer cancel()
		var device fullDevice
		var errOut bytes.Buffer
		status := Main(ctx, args, strings.NewReader("input"), &device, &errOut)
		if device.writes > 0 &&
			(status != ExitLocalError || !strings.Contains(errOut.String(), syscall.ENOSPC.Error())) {
			t.Errorf("%s, as %s: exit status %d: %s", line, format, status, &errOut)
		}
		return device.writes > 0, errOut.String()
	}
	for line := range strings.SplitSeq(commandsWithOutput, "\n") {
		table, said := run(line, "table")
		json, _ := run(line, "json")
		if yaml, _ := run(line, "yaml"); !table && !json && !yaml {
			t.Errorf("%s printed nothing: %s", line, said)
		}
	}
	for words := range runnableCommands() {
		if wrote, said := run(words+" --help", "table"); !wrote {
			t.Errorf("%s printed no help: %s", words, said)
		}
	}
}

// refusal returns what spikectl says about a command line that it must refuse by itself.
func refusal(t *testing.T, words string, more ...string) string {
	t.Helper()
	var out bytes.Buffer
	args := slices.Concat([]string{"--socket", "unix:/nowhere"}, strings.Fields(words), more)
	if status := Main(t.Context(), args, strings.NewReader(""), &out, &out); status != ExitLocalError {
		t.Errorf("%s %q: exit status %d: %s", words, more, status, &out)
	}
	return out.String()
}

// No command ignores an argument, takes an empty flag for its default, or takes "-" for a directory.
func TestEveryCommandRefusesWhatItWouldIgnore(t *testing.T) {
	t.Parallel()
	for words, command := range runnableCommands() {
		extra := strings.Fields("a b c d e f")
		for _, flag := range command.Flags {
			name := "--" + flag.Names()[0]
			if !flag.(cli.DocGenerationFlag).TakesValue() {
				continue
			}
			if flag.(cli.RequiredFlag).IsRequired() {
				extra = append(extra, name, "x")
			}
			if said := refusal(t, words, name, ""); !strings.Contains(said, name+" is empty") {
				t.Errorf("%s %s '': %s", words, name, said)
			}
			if !strings.Contains(flag.String(), name+" DIRECTORY") || strings.Contains(flag.String(), " - ") {
				continue
			}
			if said := refusal(t, words, name, "-"); !strings.Contains(said, "needs a directory") {
				t.Errorf("%s %s -: %s", words, name, said)
			}
		}
		if strings.Contains(command.ArgsUsage, "...") || strings.Contains(command.ArgsUsage, "…") {
			continue
		}
		if said := refusal(t, words, extra...); !strings.Contains(said, "too many arguments") {
			t.Errorf("%s with six arguments: %s", words, said)
		}
	}
}

// A value that lands in the wrong place of a command line is not printed.
func TestNoErrorRepeatsAValue(t *testing.T) {
	t.Parallel()
	for _, line := range []string{
		"password=hunter2", "secret password=hunter2",
		"secret put p password=@hunter2", "secret patch p password:=@hunter2", "secret put p password= hunter2",
		"secret put p password= -hunter2", "secret patch p password= ---hunter2", "secret metadata set p a= -hunter2",
		"secret put password=hunter2/ user=app", "secret put p a=1 -f password=hunter2",
		"secret put p a=1 --cas password=hunter2", "secret put p --from password=hunter2",
		`secret put p --from {"password":"hunter2"}`, "secret put p --generate password=hunter2",
		"secret delete p --versions password=hunter2", `secret transact {"password":"hunter2"}`,
		"secret put p --from=password=hunter2", `secret put p {"password":"hunter2="}`,
		"secret put p postgres://app:hunter2@db/shop?sslmode=require",
		"operator restore spike:1:hunter2",
		"snapshot verify --archive file://" + t.TempDir() + " --share spike:1:hunter2",
		"operator recover --recipients-file AGE-SECRET-KEY-hunter2", "operator recover --recipient hunter2",
		"object store add s --endpoint e --access a --provider p --region r --country c --secret-file hunter2",
	} {
		if said := refusal(t, line); strings.Contains(said, "hunter2") || strings.Contains(said, "no peer address") {
			t.Errorf("%s: %s", line, said)
		}
	}
}
