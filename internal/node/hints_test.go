package node_test

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// Scripts in cli/testdata follow most hints. These helpers are for states that a script cannot
// reach, because they take a fault at a Keeper or at a store.

// followHint runs the command that text advises and that begins with words. fill holds pairs of a
// word in capitals and its value.
func followHint(t *testing.T, c *nodetest.Cluster, text, words string, fill ...string) string {
	t.Helper()
	m := regexp.MustCompile(`'spikectl (` + regexp.QuoteMeta(words) + `[^']*)'`).FindStringSubmatch(text)
	if m == nil {
		t.Fatalf("nothing advises 'spikectl %s' in: %s", words, text)
	}
	return clitest.Run(t, c, strings.Fields(strings.NewReplacer(fill...).Replace(m[1]))...)
}

// Messages about a bucket that refuses or hangs advise commands that work in that state.
func TestLongHintsAboutABucket(t *testing.T) {
	t.Parallel()
	server := s3server.Start(t)
	proxy := server.Proxy(t, 1)
	direct, address := server.Bucket(t, "hints"), proxy.URL("hints")
	clock := &nodetest.Clock{}
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Peers:     1,
		Configure: func(_ int, cfg *node.Config) { cfg.Archive.URL, cfg.Now = address, clock.Now },
	})
	shown := func(words string, args ...string) (output string) {
		t.Helper()
		nodetest.Eventually(t, words, func() error {
			if output, _ = clitest.Try(c, args...); !strings.Contains(output, words) {
				return errors.New(output)
			}
			return nil
		})
		return output
	}
	super := c.Client(nodetest.RolePath("superuser"))
	clitest.Run(t, c, "snapshot", "schedule", "--keep-newest", "1")
	nodetest.SaveSnapshots(t, super, 3)

	// The peer may not delete, and another identity may.
	proxy.SetRules(s3server.Rule{Fault: s3server.Denied, Method: "DELETE"})
	shown("each decrypted", "snapshot", "drill")
	nodetest.Eventually(t, "the leader prunes, a minute after it noticed that it leads", func() error {
		if clock.Advance(10 * time.Second); nodetest.GetSchedule(t, super).LastPrune == nil {
			return errors.New("not yet")
		}
		return nil
	})
	dir := t.TempDir()
	clitest.Run(t, c, "cluster", "settings", "set", "wire_recovery=on")
	clitest.Run(t, c, "operator", "recover", "--socket", c.WorkloadSocket(nodetest.RolePath("recover")),
		"--plaintext", "--out", dir)
	more := fmt.Sprintf(" --yes --share %s/spike.recovery.1.txt --share %[1]s/spike.recovery.2.txt", dir)
	followHint(t, c, shown("does not allow the peers to delete", "snapshot", "schedule"), "snapshot prune",
		"URL", direct+more)

	// The peer may not store objects: a refused snapshot and the doctor both advise a probe.
	proxy.SetRules(s3server.Rule{Fault: s3server.Denied, Method: "PUT"})
	nodetest.Put(t, super, "a/b", "x")
	var findings string
	c.Configure(0, func(cfg *node.Config) { findings = fmt.Sprint(node.Diagnose(t.Context(), *cfg)) })
	for _, text := range []string{shown("for a bucket", "snapshot", "save"), findings} {
		output := followHint(t, c, text, "snapshot probe", "URL", address)
		if !regexp.MustCompile(`create objects +not allowed`).MatchString(output) {
			t.Errorf("the probe does not show the refusal: %s", output)
		}
	}

	// A drill hangs, and a second one is refused.
	proxy.SetRules(s3server.Rule{Fault: s3server.Hang, Method: "GET", Name: "/snapshot/"})
	followHint(t, c, shown("shows the result", "snapshot", "drill", "--wait", "2s"), "snapshot schedule")
}
