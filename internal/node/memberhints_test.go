package node_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"github.com/spike-ha/spike-ha/cluster/membership"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/clitest"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
)

// awaitLine repeats a command until its output matches. It returns the match and the rest of that
// line, so follow cannot take another hint.
func awaitLine(t *testing.T, c *nodetest.Cluster, pattern string, args ...string) (line string) {
	t.Helper()
	re := regexp.MustCompile(pattern + ".*")
	nodetest.Eventually(t, pattern, func() error {
		output, _ := clitest.Try(c, args...)
		if line = re.FindString(output); line == "" {
			return errors.New(output)
		}
		return nil
	})
	return line
}

func stopPeers(c *nodetest.Cluster) {
	for i := range c.Addresses() {
		c.Stop(i)
	}
}

func raftDirOf(c *nodetest.Cluster, i int) string { return filepath.Join(c.DataDir(i), "raft") }

// moveAside moves a directory out of the way, and returns its new path.
func moveAside(t *testing.T, dir string) string {
	t.Helper()
	aside := filepath.Join(t.TempDir(), "aside")
	if err := os.Rename(dir, aside); err != nil {
		t.Fatal(err)
	}
	return aside
}

// newClusterWithSecret starts a cluster in which every peer has the secret that wantSecret reads.
func newClusterWithSecret(t *testing.T) *nodetest.Cluster {
	t.Helper()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.API.DrainGracePeriod = 0
	}})
	nodetest.Put(t, c.Client(nodetest.RolePath("superuser")), "kept", "value")
	nodetest.WaitEqualHashes(t, c, 0, 1, 2)
	return c
}

func wantSecret(t *testing.T, c *nodetest.Cluster, i int) {
	t.Helper()
	c.WaitReady()
	if v := nodetest.Get(t, c.Client(nodetest.RolePath("superuser"), i), "kept"); v != "value" {
		t.Fatalf("peer %d reads %q", i+1, v)
	}
}

// followRecover follows the advice to recover the cluster, from the stopped peer i.
func followRecover(t *testing.T, c *nodetest.Cluster, advice string, i int) {
	t.Helper()
	followHint(t, c, advice, "cluster recover", "recover",
		fmt.Sprintf("recover --yes --data-dir %s --peers nexus-%d=%s", c.DataDir(i), i+1, c.PeerAddress(i)))
}

// followRejoin follows the advice to remove peer i and to add it again. It asks the second peer.
func followRejoin(t *testing.T, c *nodetest.Cluster, advice string, i int) {
	t.Helper()
	id, at := fmt.Sprintf("nexus-%d", i+1), " --address "+c.Address(1)
	followHint(t, c, advice, "cluster remove", "ID", id+" --yes"+at)
	followHint(t, c, advice, "cluster join", "ID", id, "HOST:PORT", c.PeerAddress(i)+at)
}

// The refused start and "cluster inspect" both advise repeating an interrupted recovery.
func TestLongHintsAboutAnInterruptedRecovery(t *testing.T) {
	t.Parallel()
	for name, advice := range map[string]func(*testing.T, *nodetest.Cluster) string{
		"start": func(t *testing.T, c *nodetest.Cluster) string {
			err := c.TryStart(0)
			if !errors.Is(err, membership.ErrRecoveryInterrupted) {
				t.Fatalf("the start ends with %v", err)
			}
			return err.Error()
		},
		"inspect": func(t *testing.T, c *nodetest.Cluster) string {
			return awaitLine(t, c, "was interrupted", "cluster", "inspect", "--data-dir", c.DataDir(0))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newClusterWithSecret(t)
			stopPeers(c)
			crash := errors.New("a crash after the first step")
			_, _, err := membership.Recover(ctx, membership.RecoverOptions{
				Dir:           raftDirOf(c, 0),
				Address:       c.PeerAddress(0),
				AfterStepHook: func(string) error { return crash },
			})
			if !errors.Is(err, crash) {
				t.Fatal(err)
			}
			followRecover(t, c, advice(t, c), 0)
			c.Start(0)
			wantSecret(t, c, 0)
		})
	}
}

// A new cluster has formed, and one peer gets back the last disk of the previous cluster.
func TestLongHintAboutTheLastDisk(t *testing.T) {
	t.Parallel()
	c := newClusterWithSecret(t)
	stopPeers(c)
	moveAside(t, c.DataDir(0))
	moveAside(t, c.DataDir(1))
	last := moveAside(t, c.DataDir(2))
	nodetest.StartAll(c)
	c.WaitLeader()
	stopPeers(c)
	moveAside(t, c.DataDir(2))
	if err := os.Rename(last, c.DataDir(2)); err != nil {
		t.Fatal(err)
	}
	c.Start(2)
	c.Start(0)
	advice := awaitLine(t, c, "delete no data", "status")
	stopPeers(c)
	followRecover(t, c, advice, 2)
	c.Start(2)
	wantSecret(t, c, 2)
}

// One peer was recovered while the other two went on.
func TestLongHintAboutADivergedPeer(t *testing.T) {
	t.Parallel()
	c := newClusterWithSecret(t)
	stopPeers(c)
	_, incarnation, err := node.RecoverAsSolePeer(ctx, node.RecoverOptions{
		DataDir:          c.DataDir(2),
		AdvertiseAddress: c.PeerAddress(2),
	})
	if err != nil {
		t.Fatal(err)
	}
	// A peer goes on after 30 s with a leader, and notes that in its marker. The test writes the
	// note, so that it does not depend on time.
	for i := range 2 {
		m, err := membership.ReadDataDirMarker(raftDirOf(c, i))
		if err != nil {
			t.Fatal(err)
		}
		m.Apart = append(m.Apart, incarnation)
		if err := membership.WriteDataDirMarker(raftDirOf(c, i), m); err != nil {
			t.Fatal(err)
		}
		c.Start(i)
	}
	c.WaitReady()
	nodetest.Put(t, c.Client(nodetest.RolePath("superuser"), 0, 1), "later", "of the majority")
	c.Start(2)
	advice := awaitLine(t, c, "nexus-3 was recovered into a cluster of its own", "status")
	wantSecret(t, c, 0) // both sides answer, so the operator can compare them
	wantSecret(t, c, 2)

	c.Stop(2)
	moveAside(t, raftDirOf(c, 2))
	c.Start(2)
	followRejoin(t, c, advice, 2)
	wantSecret(t, c, 2)
	if v := nodetest.Get(t, c.Client(nodetest.RolePath("superuser"), 2), "later"); v != "of the majority" {
		t.Fatalf("the peer reads %q", v)
	}
	nodetest.Eventually(t, "the alarm ends", func() error {
		for _, a := range c.Node(0).Status(ctx).Alarms {
			if a.Kind == "peer-apart" {
				return errors.New(a.Detail)
			}
		}
		return nil
	})
}

// The peer that would restore the archive has lost its disk, and a majority still has its data.
func TestLongHintAboutARefusedColdStart(t *testing.T) {
	t.Parallel()
	archive := "file://" + t.TempDir()
	c := newClusterWithSecret(t)
	stopPeers(c)
	moveAside(t, c.DataDir(0))
	for i := range 3 {
		c.Configure(i, func(cfg *node.Config) { cfg.Archive.URL, cfg.Archive.RestoreLatestIfEmpty = archive, true })
	}
	// The third peer starts late, because the answer of a leader replaces this hint.
	c.Start(0)
	c.Start(1)
	advice := awaitLine(t, c, "while any peer has data", "status")
	c.Start(2)
	nodetest.Get(t, c.Client(nodetest.RolePath("superuser"), 1), "kept")
	nodetest.Get(t, c.Client(nodetest.RolePath("superuser"), 2), "kept")
	followRejoin(t, c, advice, 0)
	wantSecret(t, c, 0)
}
