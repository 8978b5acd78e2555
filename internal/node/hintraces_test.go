package node_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// These tests follow hints that appear only if something happens in the middle of a request.

// breakpoints pauses goroutines at chosen places. It serves as an output, as a log or as a clock.
type breakpoints struct {
	waiting sync.Map // from the words of a place to the func() that pauses there
}

// Write pauses the caller if text has the words of a breakpoint. Each breakpoint works once.
func (b *breakpoints) Write(text []byte) (int, error) {
	for words := range b.waiting.Range {
		if !bytes.Contains(text, []byte(words.(string))) {
			continue
		}
		if pause, ok := b.waiting.LoadAndDelete(words); ok {
			pause.(func())()
		}
	}
	return len(text), nil
}

// Handle implements slog.Handler. The handlers of slog hold a lock, so they would pause all peers.
func (b *breakpoints) Handle(_ context.Context, r slog.Record) error {
	_, err := io.WriteString(b, r.Message)
	return err
}

func (b *breakpoints) Enabled(context.Context, slog.Level) bool { return true }
func (b *breakpoints) WithAttrs([]slog.Attr) slog.Handler       { return b }
func (b *breakpoints) WithGroup(string) slog.Handler            { return b }

// now is a clock that looks for the words in the caller's stack. A peer reads its clock just before
// it proposes a command.
func (b *breakpoints) now() time.Time {
	b.Write(debug.Stack())
	return time.Now()
}

// runUntil starts request and waits until it pauses at words. finish resumes the request and
// returns its output.
func (b *breakpoints) runUntil(t *testing.T, words string, request func() string) (finish func() string) {
	t.Helper()
	paused, resume := context.WithCancel(t.Context())
	reached, output := make(chan struct{}), make(chan string, 1)
	b.waiting.Store(words, func() { close(reached); <-paused.Done() })
	go func() { output <- request() }()
	select {
	case <-reached:
	case text := <-output:
		t.Fatalf("the request ended before %q: %s", words, text)
	}
	return func() string { resume(); return <-output }
}

// spikectlOutputFunc returns a function that runs a command and returns its output, whatever its exit status.
func spikectlOutputFunc(c *nodetest.Cluster, args ...string) func() string {
	return func() string {
		output, _ := clitest.Try(c, args...)
		return output
	}
}

// interruptAt runs a command, interrupts it when it prints words, and returns its "Hint:" line.
func interruptAt(t *testing.T, c *nodetest.Cluster, words, role string, args ...string) string {
	t.Helper()
	running, interrupt := context.WithCancel(ctx)
	defer interrupt()
	var b breakpoints
	b.waiting.Store(words, func() { interrupt() })
	args = append(args, "--socket", c.WorkloadSocket(nodetest.RolePath(role)), "--address", c.Address(0),
		"--trust-root", nodetest.TrustDomain, "--timeout", nodetest.Timeout.String())
	var output nodetest.SafeBuffer
	cli.Main(running, args, strings.NewReader(""), io.Discard, io.MultiWriter(&output, &b))
	return mustMatch(t, output.String(), `Hint: .*`)
}

// mustMatch returns the first match of pattern in text.
func mustMatch(t *testing.T, text, pattern string) string {
	t.Helper()
	match := regexp.MustCompile(pattern).FindString(text)
	if match == "" {
		t.Fatalf("no match for %q in: %s", pattern, text)
	}
	return match
}

// followHintUntil repeats an advised command until its output matches, whatever its exit status.
func followHintUntil(t *testing.T, c *nodetest.Cluster, text, words, pattern string) {
	t.Helper()
	command := strings.Trim(mustMatch(t, text, `'spikectl `+words+`[^']*'`), "'")
	nodetest.Eventually(t, command, func() error {
		output, _ := clitest.Try(c, strings.Fields(command)[1:]...)
		if !regexp.MustCompile(pattern).MatchString(output) {
			return fmt.Errorf("no match for %q in: %s", pattern, output)
		}
		return nil
	})
}

// A request that loses a race advises a command that shows what the other request did.
func TestLongHintsAfterALostRace(t *testing.T) {
	t.Parallel()
	var b breakpoints
	c := nodetest.New(t, nodetest.Options{Peers: 1, Configure: func(_ int, cfg *node.Config) { cfg.Now = b.now }})

	finish := b.runUntil(t, "keymanager.raftLedger.Begin",
		spikectlOutputFunc(c, "bootstrap", "--threshold", "3", "--socket", c.WorkloadSocket("/spike/bootstrap")))
	c.Bootstrap()
	hint := mustMatch(t, finish(), `another initialization finished first.*`)
	followHintUntil(t, c, hint, "status", `(?s): serving.*threshold 2`)

	for _, command := range []string{"rotate", "status"} {
		finish = b.runUntil(t, "keymanager.raftLedger.Commit", spikectlOutputFunc(c, "key", "rekey"))
		followHint(t, c, spikectlOutputFunc(c, "key", command)(), "key rekey --cancel")
		followHint(t, c, finish(), "key status")
	}

	finishRekey := b.runUntil(t,
		"keymanager.raftLedger.Commit", spikectlOutputFunc(c, "key", "rekey", "--threshold", "3"))
	finishCancel := b.runUntil(t, "keymanager.raftLedger.Abandon", spikectlOutputFunc(c, "key", "rekey", "--cancel"))
	set := mustMatch(t, finishRekey(), `share set: \w+, 3 of 3`)
	hint = mustMatch(t, finishCancel(), `the pending rekey was just committed.*`)
	mustMatch(t, followHint(t, c, hint, "key status"), set)
}

// A command that is interrupted after its main work advises how to finish.
func TestLongHintsAfterAnInterruption(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	super := c.Client(nodetest.RolePath("superuser"))

	hint := interruptAt(t, c, "committed:", "superuser", "key", "rekey", "--threshold", "3", "--wait")
	mustMatch(t, hint, "the rekey is committed")
	mustMatch(t, followHint(t, c, hint, "key status"), `share set: \w+, 3 of 3`)
	nodetest.WaitRekeyFinished(t, c, super)

	var recipients string
	for range 3 {
		output := clitest.Run(t, c, "operator", "keygen", "--out", filepath.Join(t.TempDir(), "key"))
		recipients += mustMatch(t, output, `age1\w+\n`)
	}
	file := filepath.Join(t.TempDir(), "recipients")
	if err := os.WriteFile(file, []byte(recipients), 0o600); err != nil {
		t.Fatal(err)
	}
	hint = interruptAt(t, c, "give each file", "recover",
		"operator", "recover", "--recipients-file", file, "--out", t.TempDir())
	mustMatch(t, hint, "keep the files")
	if !nodetest.HasAlarm(t, super, "recovery-missing") {
		t.Fatal("the alarm has ended, although the cluster has not heard of the files")
	}
	followHint(t, c, hint, "operator recover",
		"FILE", file+" --out "+t.TempDir()+" --socket "+c.WorkloadSocket(nodetest.RolePath("recover")))
	if nodetest.HasAlarm(t, super, "recovery-missing") {
		t.Error("the advised command has not ended the alarm")
	}
}

// A rotation is refused while a peer lacks the new root key. The status names the cause.
func TestLongHintAboutAPeerBehindARekey(t *testing.T) {
	t.Parallel()
	var proxies []*nodetest.KeeperProxy
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: nodetest.WithKeeperProxies(t, 2, &proxies)})
	for _, g := range proxies {
		g.SetCut(true)
	}
	clitest.Run(t, c, "key", "rekey")
	output, _ := clitest.Try(c, "key", "rotate")
	hint := mustMatch(t, output, `nexus-3 must get the new root key.*`)
	followHintUntil(t, c, hint, "status", `failed to get newer ones: .*keeper-1`)
	for _, g := range proxies {
		g.SetCut(false)
	}
	nodetest.WaitRekeyFinished(t, c, c.Client(nodetest.RolePath("superuser")))
	clitest.Run(t, c, "key", "rotate")
}

// A peer that cannot collect recovery shares advises how to reach one that can.
func TestLongHintsAboutTheCollectorOfShares(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	super, restore := c.Client(nodetest.RolePath("superuser")), c.Client(nodetest.RolePath("restore"))
	nodetest.Put(t, super, "a/b", "x")
	shares := nodetest.ExportRecoveryShares(t, c)
	// No peer has keys afterwards, so a sealed leader does not hand over by itself.
	clitest.Run(t, c, "operator", "seal", "--yes")
	for i := range 3 {
		c.Stop(i)
	}
	for i := range 3 {
		c.StopKeeper(i)
		c.StartKeeper(i)
	}
	nodetest.StartAll(c)
	if err := super.Unseal(ctx, ""); err != nil {
		t.Fatal(err)
	}

	previous := c.WaitLeader()
	clitest.Run(t, c, "cluster", "transfer")
	hint := mustMatch(t, fmt.Sprint(c.Node(previous).SubmitShareDirectly(ctx, shares[0])), `or the leader changed.*`)
	leader := fmt.Sprint("nexus-", c.WaitLeader()+1)
	followHintUntil(t, c, hint, "status", `Leader +`+leader)

	if err := super.ForceSeal(ctx, leader); err != nil {
		t.Fatal(err)
	}
	_, err := restore.Restore(ctx, shares[0])
	followHint(t, c, mustMatch(t, fmt.Sprint(err), `sealed the leader.*`), "cluster transfer")
	for _, share := range shares[:2] {
		if _, err := restore.Restore(ctx, share); err != nil {
			t.Fatal(err)
		}
	}
	if got := nodetest.Get(t, super, "a/b"); got != "x" {
		t.Errorf("the secret is %q after the restore", got)
	}
}

// The leader adds a member after the follower has stopped waiting for it. The test uses plain HTTP,
// because package client would retry the request.
func TestLongHintAboutAnUnknownChangeOfMembers(t *testing.T) {
	t.Parallel()
	var b breakpoints
	c := nodetest.NewBootstrapped(t, nodetest.Options{Log: &b})
	paused, resume := context.WithCancel(t.Context())
	defer resume()
	b.waiting.Store("adding a learner", func() { <-paused.Done() })

	config := c.IdentitySource(nodetest.RolePath("superuser")).ClientTLSConfig(nodetest.AllowAnyID)
	caller := &http.Client{Transport: &http.Transport{TLSClientConfig: config}, Timeout: nodetest.Timeout}
	defer caller.CloseIdleConnections()
	response, err := caller.Post(c.Address((c.WaitLeader()+1)%3)+types.RouteMemberAdd, "application/json",
		strings.NewReader(`{"id":"nexus-4","address":"127.0.0.1:1"}`))
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()
	answer, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	resume()
	hint := mustMatch(t, string(answer), `the members may or may not have been changed.*`)
	followHintUntil(t, c, hint, "cluster members", `nexus-4 +no `)
}
