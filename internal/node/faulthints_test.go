package node_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
)

// wantMatch returns the match of pattern in output, and its groups.
func wantMatch(t *testing.T, output, pattern string) []string {
	t.Helper()
	m := regexp.MustCompile(pattern).FindStringSubmatch(output)
	if m == nil {
		t.Fatalf("no match of %q in: %s", pattern, output)
	}
	return m
}

// A closed audit file has lost its end, so the peer cannot archive it.
func TestLongHintAboutACutAuditFile(t *testing.T) {
	t.Parallel()
	archive := "file://" + t.TempDir()
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Peers:     1,
		Configure: func(_ int, cfg *node.Config) { cfg.Audit.MaxFileBytes = 4 << 10 },
	})
	nodetest.FillAuditLogs(t, c, 0)
	c.Stop(0)
	file := nodetest.ClosedAuditFiles(t, c, 0)[0]
	info, err := os.Stat(file)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Truncate(file, info.Size()-10); err != nil {
		t.Fatal(err)
	}
	c.Configure(0, func(cfg *node.Config) { cfg.Archive.URL = archive })
	c.Start(0)
	advice := awaitLine(t, c, "which records this audit file contains", "status")
	command := wantMatch(t, advice, `'spikectl ([^']+) DIRECTORY'`)[1]
	output, status := clitest.Try(c, append(strings.Fields(command), filepath.Dir(file))...)
	if status == cli.ExitOK {
		t.Errorf("the damaged log passes: %s", output)
	}
	wantMatch(t, output, "FOUND .*"+filepath.Base(file))
}

// The store refuses the log during a live restore. The status shows the store's answer.
func TestLongHintAboutAnArchiveBehind(t *testing.T) {
	t.Parallel()
	server := s3server.Start(t)
	server.Bucket(t, "behind")
	proxy := server.Proxy(t, 1)
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Peers:     1,
		Configure: func(_ int, cfg *node.Config) { cfg.Archive.URL = proxy.URL("behind") },
	})
	super := c.Client(nodetest.RolePath("superuser"))
	nodetest.RotateKeys(t, super, "audit-path") // succeeds once the level has risen
	nodetest.SaveSnapshots(t, super, 1)
	proxy.SetRules(s3server.Rule{Fault: s3server.Denied, Method: "PUT"})
	nodetest.Put(t, super, "kept", "value")
	plan, err := super.RestoreArchive(ctx, types.RestoreArchiveRequest{}, nil)
	if err != nil {
		t.Fatal(err)
	}
	_, err = super.RestoreArchive(ctx, types.RestoreArchiveRequest{Confirm: plan.Code}, nil)
	if nodetest.ErrorReason(err) != "archive_behind" {
		t.Fatalf("the restore ends with %v", err)
	}
	wantMatch(t, followHint(t, c, err.Error(), "status"), "Archive .*FAILING: .*AccessDenied")
	wantSecret(t, c, 0)
}

// A peer restores nothing from a store that ignores conditions. The probe shows that fault.
func TestLongHintAboutIgnoredConditions(t *testing.T) {
	t.Parallel()
	server := s3server.Start(t)
	direct, proxy := server.Bucket(t, "ignorant"), server.Proxy(t, 1)
	proxy.IgnoreConditions(t)
	address := proxy.URL("ignorant")
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Peers:     1,
		Configure: func(_ int, cfg *node.Config) { cfg.Archive.URL = direct },
	})
	nodetest.SaveSnapshots(t, c.Client(nodetest.RolePath("superuser")), 1)
	c.Stop(0)
	moveAside(t, c.DataDir(0))
	c.Configure(0, func(cfg *node.Config) { cfg.Archive.URL, cfg.Archive.RestoreLatestIfEmpty = address, true })
	c.Start(0)
	advice := awaitLine(t, c, "does not support conditional PUT", "status")
	wantMatch(t, followHint(t, c, advice, "snapshot probe", "URL", address), `conditional writes +no\n`)
}

// A value does not decrypt. As the hint says, the status counts a damaged name, but not that value.
func TestLongHintAboutADamagedRecord(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	for _, part := range []replica.RecordKind{replica.KindSecretPath, replica.KindSecretValue} {
		nodetest.Eventually(t, "a damaged record", func() error {
			return c.Node(0).PutDamaged(ctx, "bad/"+string(part), part)
		})
	}
	advice := awaitLine(t, c, "could not be decrypted", "secret", "get", "bad/value")
	wantMatch(t, followHint(t, c, advice, "status"), "nexus-1 cannot decrypt 1 record\n")
}
