package cli_test

import (
	"bytes"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// Messages that advise a command write it as 'spikectl …', in these quotes, with CAPITALS for
// the parts that the reader fills in. Two tests check such advice. TestHintsAreCommands runs
// each command up to its first request to a cluster. Scripts run it with "follow", in the state
// that causes the advice.

var hintPattern = regexp.MustCompile(`'spikectl ([^']+?)(?:'|$)`)

// sources are the packages whose messages reach operators.
var sources = []string{"api", "cli", "client", "cluster", "internal", "seal", "secret", "snapshot"}

// collectHints returns the commands that messages advise, with the places of the advice.
func collectHints(t *testing.T) map[string][]string {
	t.Helper()
	found := map[string][]string{}
	for _, dir := range sources {
		err := filepath.WalkDir(filepath.Join("..", dir), func(name string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() || !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
				return err
			}
			files := token.NewFileSet()
			file, err := parser.ParseFile(files, name, nil, parser.SkipObjectResolution)
			if err != nil {
				return err
			}
			ast.Inspect(file, func(n ast.Node) bool {
				if literal, ok := n.(*ast.BasicLit); ok && literal.Kind == token.STRING {
					text, _ := strconv.Unquote(literal.Value)
					for _, m := range hintPattern.FindAllStringSubmatch(text, -1) {
						hint := m[1]
						if !strings.HasSuffix(m[0], "'") { // a variable follows
							hint += "%s"
						}
						found[hint] = append(found[hint], files.Position(literal.Pos()).String())
					}
				}
				return true
			})
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if len(found) < 30 {
		t.Fatalf("only %d hints were found", len(found))
	}
	return found
}

// fillPlaceholders replaces the parts of a hint that the reader fills in by real values.
func fillPlaceholders(dir, hint string) (args []string) {
	for _, word := range strings.Fields(hint) {
		switch {
		case word == "HOST:PORT":
			word = "127.0.0.1:8555"
		case word == "KEY=VALUE":
			word = "k=v"
		case word == "FILE" && args[len(args)-1] == "--out":
			word = filepath.Join(dir, "file")
		case word == "…" || word == "%s" || strings.ToUpper(word) == word && strings.ToLower(word) != word:
			word = "1"
		}
		args = append(args, word)
	}
	return args
}

// Every command that a message advises exists, with these flags and arguments. Documents may
// also name a command without arguments.
func TestHintsAreCommands(t *testing.T) {
	t.Parallel()
	always := []string{"unknown command", "flag provided but not defined"}
	check := func(hint, place string, wrong ...string) {
		if strings.HasPrefix(hint, "dev ") || strings.HasSuffix(hint, " --help") { // these would really run
			return
		}
		var out bytes.Buffer
		args := append([]string{
			"--socket", "unix:/nowhere", "--address", "https://127.0.0.1:1",
		}, fillPlaceholders(t.TempDir(), hint)...)
		cli.Main(t.Context(), args, strings.NewReader(""), &out, &out)
		for _, w := range append(wrong, always...) {
			if strings.Contains(out.String(), w) {
				t.Errorf("'spikectl %s', advised at %s: %.200s", hint, place, out.String())
			}
		}
	}
	for hint, places := range collectHints(t) {
		check(hint, places[0], "too few arguments", "too many arguments", "flag needs an argument",
			"choose how to encrypt", "NAME:")
	}
	for _, name := range markdownFiles(t) {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range regexp.MustCompile("`spikectl ([^`]+)`").FindAllStringSubmatch(string(text), -1) {
			check(m[1], name)
		}
	}
}

// follow WORDS [ARGUMENT…] runs the command that begins with these words and that the last
// command has advised as 'spikectl …'. It takes the words in capitals from the environment
// (THE_FILE for FILE, THE_ID for "--id …"), and adds the arguments at the end.
func follow(ts *testscript.TestScript, neg bool, args []string) {
	if len(args) == 0 {
		ts.Fatalf("usage: follow WORDS [ARGUMENT...]")
	}
	said := ts.ReadFile("stdout") + ts.ReadFile("stderr")
	for _, m := range regexp.MustCompile(`'spikectl ([^']+)'`).FindAllStringSubmatch(said, -1) {
		if !strings.HasPrefix(m[1]+" ", args[0]+" ") {
			continue
		}
		words := strings.Fields(m[1])
		for i, word := range words {
			if word == "…" {
				word = strings.ToUpper(strings.TrimPrefix(words[i-1], "--"))
			}
			if value := ts.Getenv("THE_" + strings.TrimPrefix(word, "KEY=")); value != "" {
				words[i] = value
			}
		}
		if err := ts.Exec("spikectl", append(words, args[1:]...)...); (err != nil) != neg {
			ts.Fatalf("'spikectl %s' was advised, and ends with %v", m[1], err)
		}
		return
	}
	ts.Fatalf("nothing advises 'spikectl %s…' here", args[0])
}

// cmdShows PATTERN COMMAND… repeats a command until its output matches, whatever its exit status.
// It keeps only the match and the rest of that line, so "follow" cannot take another hint.
func cmdShows(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 2 {
		ts.Fatalf("usage: shows PATTERN COMMAND...")
	}
	pattern := regexp.MustCompile("(?:" + args[0] + ").*")
	deadline := time.Now().Add(nodetest.Timeout)
	for {
		err := ts.Exec(args[1], args[2:]...)
		if text := pattern.FindString(ts.ReadFile("stdout") + ts.ReadFile("stderr")); text != "" {
			fmt.Fprintln(ts.Stdout(), text)
			return
		}
		if time.Now().After(deadline) {
			ts.Fatalf("no match within %s; the command ends with %v", nodetest.Timeout, err)
		}
		time.Sleep(50 * time.Millisecond) // a poll: the deadline above decides
	}
}

// cmdRefuses NUMBER checks that a peer does not start, and prints its error.
func cmdRefuses(ts *testscript.TestScript, _ bool, args []string) {
	i, err := strconv.Atoi(args[0])
	ts.Check(err)
	if err = ts.Value("cluster").(*nodetest.Cluster).TryStart(i - 1); err == nil {
		ts.Fatalf("the peer has started")
	}
	fmt.Fprintln(ts.Stderr(), err)
}

// cmdConfigure SETTING VALUE changes a setting of all three peers, for their next start.
func cmdConfigure(ts *testscript.TestScript, _ bool, args []string) {
	for i := range 3 {
		ts.Value("cluster").(*nodetest.Cluster).Configure(i, func(cfg *node.Config) {
			switch args[0] {
			case "archive":
				cfg.Archive.URL = args[1]
			case "auto-join":
				cfg.Cluster.AutoJoinIDPattern = args[1]
			case "restore-latest":
				cfg.Archive.RestoreLatestIfEmpty = args[1] == "true"
			default:
				ts.Fatalf("unknown setting %q", args[0])
			}
		})
	}
}

// cmdPeer and keeper start or stop a process of the script's own cluster. Their arguments are
// "start" or "stop", and a number from 1.
func cmdPeer(ts *testscript.TestScript, _ bool, args []string) {
	startOrStop(ts, args, (*nodetest.Cluster).Start, (*nodetest.Cluster).Stop)
}

func cmdKeeper(ts *testscript.TestScript, _ bool, args []string) {
	startOrStop(ts, args, (*nodetest.Cluster).StartKeeper, (*nodetest.Cluster).StopKeeper)
}

func startOrStop(ts *testscript.TestScript, args []string, start, stop func(*nodetest.Cluster, int)) {
	c := ts.Value("cluster").(*nodetest.Cluster)
	do, known := map[string]func(*nodetest.Cluster, int){"start": start, "stop": stop}[args[0]]
	if !known {
		ts.Fatalf("start or stop what?")
	}
	for _, arg := range args[1:] {
		i, err := strconv.Atoi(arg)
		ts.Check(err)
		do(c, i-1)
	}
}

// TestSlowStates runs scripts that each bring their own cluster into a state, and then follow the
// advice given there.
func TestSlowStates(t *testing.T) {
	t.Parallel()
	runStateScripts(t, "testdata/states")
}

// TestLongRareStates is like TestSlowStates, for states that take several restarts or damaged files.
func TestLongRareStates(t *testing.T) {
	t.Parallel()
	runStateScripts(t, "testdata/rare")
}

func runStateScripts(t *testing.T, dir string) {
	testscript.Run(t, testscript.Params{
		Dir:                dir,
		Cmds:               commands,
		RequireUniqueNames: true,
		Setup: func(env *testscript.Env) error {
			c := nodetest.New(env.T().(testing.TB), nodetest.Options{Configure: func(_ int, cfg *node.Config) {
				cfg.API.DrainGracePeriod = 0
			}})
			setClusterEnv(env, c)
			env.Values["cluster"] = c
			for i := range 3 {
				n := strconv.Itoa(i + 1)
				env.Setenv("API"+n, c.Address(i))
				env.Setenv("PEER"+n, c.PeerAddress(i))
				env.Setenv("DATA"+n, c.DataDir(i))
				env.Setenv("NEXUS"+n, c.WorkloadSocket("/spike/nexus/nexus-"+n))
			}
			return nil
		},
	})
}

// followedBy names the tests that follow a hint without the command "follow".
var followedBy = map[string]string{
	"cluster settings set": "TestTooLittleMemoryForTheStateLimit",       // in a small cgroup
	"cluster members":      "TestLongHintAboutAnUnknownChangeOfMembers", // while the leader hangs
	"cluster transfer":     "TestLongHintsAboutTheCollectorOfShares",    // while the leader is sealed
	"dev":                  "TestSlowDev",                               // runs the commands where they are advised
	"key rekey":            "TestLongHintsAfterALostRace",               // while a share set is pending
	"snapshot probe":       "TestLongHintsAboutABucket",                 // with a store that refuses objects
	"object store status":  "TestSlowDev",                               // after a drain that was canceled
	"snapshot prune":       "TestLongHintsAboutABucket",                 // where the peers may not prune
	"snapshot schedule":    "TestLongHintsAboutABucket",                 // while a drill hangs
}

// A test runs each command that a message advises, in a state that shows the advice.
func TestEveryHintIsFollowed(t *testing.T) {
	t.Parallel()
	followed := map[string]bool{}
	scripts, err := filepath.Glob("testdata/*/*.txtar")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range scripts {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range regexp.MustCompile(`(?m)^(?:! )?follow (?:'([^']+)'|(\w+))`).
			FindAllStringSubmatch(string(text), -1) {
			command, _, _ := strings.Cut(m[1]+m[2], " -")
			followed[command] = true
		}
	}
	tests := map[string]bool{}
	err = filepath.WalkDir("..", func(name string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() || !strings.HasSuffix(name, "_test.go") {
			return err
		}
		text, err := os.ReadFile(name)
		for _, m := range regexp.MustCompile(`(?m)^func (Test\w+)\(`).FindAllSubmatch(text, -1) {
			tests[string(m[1])] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	for hint, places := range collectHints(t) {
		var path []string
		for _, word := range strings.Fields(hint) {
			if strings.ContainsAny(word[:1], "-%") || strings.ToUpper(word) == word || strings.Contains(word, "=") {
				break
			}
			path = append(path, word)
		}
		command := strings.Join(path, " ")
		if path[0] == "dev" {
			command = "dev"
		}
		if !followed[command] && !tests[followedBy[command]] {
			t.Errorf("no test follows 'spikectl %s', advised at %v", hint, places)
		}
	}
}

// doctor parses a second command line, that of nexus. The race detector judges this test.
func TestConcurrentCommandLinesParseSafely(t *testing.T) {
	t.Parallel()
	var runs sync.WaitGroup
	for range 8 {
		runs.Go(func() {
			var out bytes.Buffer
			status := cli.Main(t.Context(), []string{"doctor", "--", "--no-such-flag"}, strings.NewReader(""), &out,
				&out)
			if status != cli.ExitLocalError || !strings.Contains(out.String(), "invalid nexus settings") {
				t.Errorf("status %d: %s", status, &out)
			}
		})
	}
	runs.Wait()
}
