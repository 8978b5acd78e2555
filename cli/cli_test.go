package cli_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"
	"go.yaml.in/yaml/v3"

	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/identity/devca"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/race"
)

// programs is the directory with the three programs that TestMain has built. The tests of "dev"
// run them.
var programs string

func TestMain(m *testing.M) {
	testscript.Main(suite{m}, map[string]func(){
		"spike-gateway": runFakeGateway,
		"versitygw":     runFakeBackend,
		"spikectl": func() {
			os.Exit(cli.Main(context.Background(), os.Args[1:], os.Stdin, os.Stdout, os.Stderr))
		},
	})
}

type suite struct{ m *testing.M }

func (s suite) Run() int {
	dir, err := os.MkdirTemp("", "spike-bin-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	build := exec.Command("go", "build", race.BuildFlag, "-o", dir, "../cmd/...", "../examples/...")
	if out, err := build.CombinedOutput(); err != nil {
		fmt.Fprintf(os.Stderr, "go build: %v\n%s", err, out)
		return 1
	}
	programs = dir
	// No test reads or writes the developer's contexts and sessions, or uses the developer's credentials.
	os.Setenv("SPIKE_CONFIG_DIR", os.DevNull)
	for _, name := range []string{"CONTEXT", "TOKEN", "ID_TOKEN", "CERT", "KEY", "CA"} {
		os.Unsetenv("SPIKE_" + name)
	}
	return s.m.Run()
}

// commands are the additional commands for scripts.
var commands = map[string]func(*testscript.TestScript, bool, []string){
	"exits":      cmdExits,
	"eventually": cmdEventually,
	"follow":     follow,
	"shows":      cmdShows,
	"refuses":    cmdRefuses,
	"configure":  cmdConfigure,
	"peer":       cmdPeer,
	"keeper":     cmdKeeper,
	"hasjson":    cmdHasJSON,
	"samedoc":    cmdSameDocument,
	"jwt":        cmdJWT,
	"save":       cmdSave,
}

// cmdExits STATUS COMMAND… runs a command that must end with exactly this status.
func cmdExits(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: exits STATUS COMMAND...")
	}
	status := 0
	var exit *exec.ExitError
	if err := ts.Exec(args[1], args[2:]...); errors.As(err, &exit) {
		status = exit.ExitCode()
	} else {
		ts.Check(err)
	}
	if strconv.Itoa(status) != args[0] {
		ts.Fatalf("exit status %d, want %s", status, args[0])
	}
}

// cmdEventually COMMAND… repeats a command until it succeeds.
func cmdEventually(ts *testscript.TestScript, neg bool, args []string) {
	deadline := time.Now().Add(nodetest.Timeout)
	for {
		err := ts.Exec(args[0], args[1:]...)
		if (err == nil) != neg {
			return
		}
		if time.Now().After(deadline) {
			ts.Fatalf("not within %s: %v", nodetest.Timeout, err)
		}
		time.Sleep(50 * time.Millisecond) // a poll: the deadline above decides
	}
}

// hasjson FIELD… checks that the document on stdout has exactly these fields.
func cmdHasJSON(ts *testscript.TestScript, neg bool, args []string) {
	var document map[string]any
	ts.Check(json.Unmarshal([]byte(ts.ReadFile("stdout")), &document))
	for _, name := range args {
		if _, ok := document[name]; !ok {
			ts.Fatalf("the document has no field %q: %v", name, document)
		}
		delete(document, name)
	}
	if len(document) > 0 {
		ts.Fatalf("the document has more fields: %v", document)
	}
}

// samedoc JSON YAML checks that two files hold the same document, apart from the index, which
// differs for each read.
func cmdSameDocument(ts *testscript.TestScript, neg bool, args []string) {
	var a, b any
	ts.Check(json.Unmarshal([]byte(ts.ReadFile(args[0])), &a))
	ts.Check(yaml.Unmarshal([]byte(ts.ReadFile(args[1])), &b))
	raw, err := json.Marshal(b) // convert numbers and times to their JSON form
	ts.Check(err)
	b = nil
	ts.Check(json.Unmarshal(raw, &b))
	for _, document := range []any{a, b} {
		delete(document.(map[string]any), "index")
	}
	if !reflect.DeepEqual(a, b) {
		ts.Fatalf("the documents differ:\n%v\n%v", a, b)
	}
}

// cmdSave NAME puts the trimmed stdout of the last command into a variable.
func cmdSave(ts *testscript.TestScript, neg bool, args []string) {
	ts.Setenv(args[0], strings.TrimSpace(ts.ReadFile("stdout")))
}

// shortenRaceExitDelay stops the race detector from waiting a second at the end of each spikectl.
func shortenRaceExitDelay(env *testscript.Env) { env.Setenv("GORACE", "atexit_sleep_ms=10") }

// setClusterEnv gives a script the addresses of a cluster. It also sets variables with the sockets of the
// identities, named like their roles.
func setClusterEnv(env *testscript.Env, c *nodetest.Cluster) {
	shortenRaceExitDelay(env)
	env.Setenv("SPIKE_NEXUS_API_URLS", strings.Join(c.Addresses(), ","))
	env.Setenv("SPIKE_TRUST_ROOT", nodetest.TrustDomain)
	env.Setenv("SPIFFE_ENDPOINT_SOCKET", c.WorkloadSocket(nodetest.RolePath("superuser")))
	for _, role := range []string{"superuser", "admin", "operator", "recover", "restore", "auditor"} {
		env.Setenv(role, c.WorkloadSocket(nodetest.RolePath(role)))
	}
	env.Setenv("bootstrap", c.WorkloadSocket("/spike/bootstrap"))
	env.Setenv("app", c.WorkloadSocket("/workload/app"))
	env.Setenv("AUDIT", filepath.Join(c.DataDir(0), "audit"))
}

// TestCluster runs scripts against one shared cluster. Each script uses its own paths and
// names.
func TestCluster(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	// other issues the same role in the same domain, but the cluster does not trust it.
	other, err := devca.Serve(t.Context(), devca.Options{
		SocketDir:   filepath.Join(c.Dir, "elsewhere"),
		TrustDomain: nodetest.TrustDomain,
		Logger:      slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(other.Close)
	elsewhere, err := other.AddIdentity(nodetest.RolePath("superuser"))
	if err != nil {
		t.Fatal(err)
	}
	testscript.Run(t, testscript.Params{
		Dir:                "testdata/cluster",
		Cmds:               commands,
		RequireUniqueNames: true,
		Setup: func(env *testscript.Env) error {
			setClusterEnv(env, c)
			env.Setenv("elsewhere", elsewhere)
			return nil
		},
	})
}

// TestSlowNewCluster runs scripts that each need their own cluster, without a root key.
func TestSlowNewCluster(t *testing.T) {
	t.Parallel()
	testscript.Run(t, testscript.Params{
		Dir:                "testdata/new",
		Cmds:               commands,
		RequireUniqueNames: true,
		Setup: func(env *testscript.Env) error {
			setClusterEnv(env, nodetest.New(env.T().(testing.TB), nodetest.Options{Peers: 1}))
			return nil
		},
	})
}

// TestSlowArchive runs scripts against a cluster with small audit files and an archive. The archive
// is in the directory archive of each script.
func TestSlowArchive(t *testing.T) {
	t.Parallel()
	testscript.Run(t, testscript.Params{
		Dir:                "testdata/archive",
		Cmds:               commands,
		RequireUniqueNames: true,
		Setup: func(env *testscript.Env) error {
			address := "file://" + filepath.Join(env.WorkDir, "archive")
			c := nodetest.NewBootstrapped(env.T().(testing.TB), nodetest.Options{
				Peers:     1,
				Configure: func(_ int, cfg *node.Config) { cfg.Archive.URL, cfg.Audit.MaxFileBytes = address, 2<<10 },
			})
			setClusterEnv(env, c)
			env.Setenv("ARCHIVE", address)
			return nil
		},
	})
}

// TestLocal runs scripts that need no cluster.
func TestLocal(t *testing.T) {
	t.Parallel()
	testscript.Run(t, testscript.Params{
		Dir:                "testdata/local",
		Cmds:               commands,
		RequireUniqueNames: true,
		Setup: func(env *testscript.Env) error {
			shortenRaceExitDelay(env)
			return nil
		},
	})
}

// TestSlowDev runs scripts with the real programs, found through PATH.
func TestSlowDev(t *testing.T) {
	t.Parallel()
	runProcessScripts(t, "testdata/dev")
}

// TestLongHintsOfPrograms follows the hints of programs that were started in a wrong way.
func TestLongHintsOfPrograms(t *testing.T) {
	t.Parallel()
	runProcessScripts(t, "testdata/programs")
}

func runProcessScripts(t *testing.T, scripts string) {
	testscript.Run(t, testscript.Params{
		Dir:                 scripts,
		Cmds:                commands,
		RequireUniqueNames:  true,
		RequireExplicitExec: true,
		Setup: func(env *testscript.Env) error {
			env.Setenv("PATH", programs+string(filepath.ListSeparator)+env.Getenv("PATH"))
			env.Defer(func() { // stop clusters that a failed script left running
				for _, dir := range []string{"one", "two", ".spike-dev"} {
					down := exec.Command(filepath.Join(programs, "spikectl"),
						"dev", "down", "--dir", filepath.Join(env.WorkDir, dir))
					down.Run()
				}
			})
			return nil
		},
	})
}
