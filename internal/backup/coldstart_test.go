package backup_test

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/snapshot"
)

// newShippingCluster starts a cluster that ships into a directory.
func newShippingCluster(t *testing.T, dir string) *nodetest.Cluster {
	t.Helper()
	return nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Archive.SnapshotInterval = "file://"+dir, 2*time.Second
	}})
}

// loseDisks stops all peers and deletes their data. At their next start they restore the
// archive.
func loseDisks(t *testing.T, c *nodetest.Cluster) {
	t.Helper()
	for i := range 3 {
		c.Stop(i)
	}
	for i := range 3 {
		if err := os.RemoveAll(c.DataDir(i)); err != nil {
			t.Fatal(err)
		}
		c.Configure(i, func(cfg *node.Config) { cfg.Archive.RestoreLatestIfEmpty = true })
	}
}

// waitAllPeersInSync waits until all peers are voters that serve the same state.
func waitAllPeersInSync(t *testing.T, c *nodetest.Cluster) {
	t.Helper()
	nodetest.Eventually(t, "all peers are voters that serve the same", func() error {
		s := c.Node(0).Status(ctx)
		if len(s.Peers) != 3 {
			return fmt.Errorf("%d peers", len(s.Peers))
		}
		for _, p := range s.Peers {
			if !p.Voter || p.Sealed || p.StateHash != s.Peers[0].StateHash {
				return fmt.Errorf("%+v", p)
			}
		}
		return nil
	})
}

// wantColdStartError waits until peer i reports why it does not start.
func wantColdStartError(t *testing.T, c *nodetest.Cluster, i int, words ...string) {
	t.Helper()
	nodetest.Eventually(t, fmt.Sprintf("peer %d says %q", i+1, words), func() error {
		for _, p := range c.Node(i).Status(ctx).Peers {
			if p.ID != fmt.Sprintf("nexus-%d", i+1) {
				continue
			}
			for _, w := range words {
				if !strings.Contains(p.Reason, w) {
					return fmt.Errorf("%s: %s", p.State, p.Reason)
				}
			}
			return nil
		}
		return fmt.Errorf("it is not in its own status")
	})
}

// waitKeysDropped waits until peer i has no keys. It has them during each attempt to read the archive.
func waitKeysDropped(t *testing.T, c *nodetest.Cluster, i int) {
	t.Helper()
	nodetest.Eventually(t, fmt.Sprintf("peer %d drops its keys", i+1), func() error {
		if c.Node(i).HasKeys() {
			return errors.New("it has them")
		}
		return nil
	})
}

// All disks are lost, but the Keepers still run. The peers restore all shipped data by
// themselves, and continue from there.
func TestSlowColdStart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := newShippingCluster(t, dir)
	super := c.Client(nodetest.RolePath("superuser"))
	for i := range 20 {
		nodetest.Put(t, super, fmt.Sprintf("a/%d", i), fmt.Sprint("value ", i))
	}
	waitShipped(t, c, nodetest.OpenArchive(t, dir))
	before := dataHash(t, c, 0)
	for round := range 2 {
		loseDisks(t, c)
		nodetest.StartAll(c)
		waitAllPeersInSync(t, c)
		if data := dataHash(t, c, 2); data != before {
			t.Fatal("another state was restored")
		}
		nodetest.Put(t, c.Client(nodetest.RolePath("superuser")), "afterwards", fmt.Sprint(round))
		waitShipped(t, c, nodetest.OpenArchive(t, dir))
		before = dataHash(t, c, 0)
	}
}

// The Keepers are lost together with the disks. The coordinator waits for recovery shares,
// refuses wrong ones, and opens the cluster with them. Data that is later shipped under the
// previous incarnation is never taken for its state.
func TestSlowColdStartWithShares(t *testing.T) {
	t.Parallel()
	dir, late := t.TempDir(), t.TempDir()
	c := newShippingCluster(t, dir)
	super := c.Client(nodetest.RolePath("superuser"))
	for i := range 5 {
		nodetest.Put(t, super, fmt.Sprintf("a/%d", i), "early")
	}
	shares := nodetest.ExportRecoveryShares(t, c)
	waitShipped(t, c, nodetest.OpenArchive(t, dir))
	early := t.TempDir()
	copyTo(t, early, dir)
	for i := range 5 {
		nodetest.Put(t, super, fmt.Sprintf("late/%d", i), "late")
	}
	waitShipped(t, c, nodetest.OpenArchive(t, dir))
	copyTo(t, late, dir)
	loseDisks(t, c)
	for i := range 3 {
		c.StopKeeper(i)
		c.StartKeeper(i)
		c.Configure(i, func(cfg *node.Config) { cfg.Archive.URL = "file://" + early })
	}
	nodetest.StartAll(c)
	wantColdStartError(t, c, 0, "the Keepers do not have enough shares", "2 recovery shares to this peer, nexus-1",
		"(0 given)")
	wantColdStartError(t, c, 1, "waiting for nexus-1")
	keeper := c.Client(nodetest.RolePath("restore"), 0)
	wrong := shares[0]
	wrong.Share = append([]byte(nil), wrong.Share...)
	wrong.Share[0] ^= 1
	if _, err := keeper.Restore(ctx, wrong); nodetest.ErrorReason(err) != "share_wrong" {
		t.Errorf("a wrong share: %v", err)
	}
	if p, err := keeper.Restore(ctx, shares[0]); err != nil || p.Collected != 1 || p.Remaining != 1 {
		t.Errorf("the first share: %+v, %v", p, err)
	}
	wantColdStartError(t, c, 0, "(1 given)")
	if p, err := keeper.Restore(ctx, shares[2]); err != nil || p.Remaining != 0 {
		t.Errorf("the second share: %+v, %v", p, err)
	}
	waitAllPeersInSync(t, c)
	super = c.Client(nodetest.RolePath("superuser"))
	if _, _, err := super.Get(ctx, "late/0", 0); secret.CodeOf(err) != secret.CodeNotFound {
		t.Errorf("what is not in the archive: %v", err)
	}
	nodetest.Put(t, super, "after", "after")
	waitShipped(t, c, nodetest.OpenArchive(t, early))

	copyTo(t, early, late) // the previous leader was still running somewhere
	loseDisks(t, c)        // the Keepers have shares again
	nodetest.StartAll(c)
	waitAllPeersInSync(t, c)
	super = c.Client(nodetest.RolePath("superuser"))
	if got := nodetest.Get(t, super, "after"); got != "after" {
		t.Errorf("%q", got)
	}
	if _, _, err := super.Get(ctx, "late/0", 0); secret.CodeOf(err) != secret.CodeNotFound {
		t.Errorf("a late object of the incarnation before: %v", err)
	}
}

// Two sets of peers start from one archive at the same time. One has the keys from its Keepers,
// and the other from recovery shares. Only one set succeeds. The other names it, forms no
// cluster and keeps no keys.
func TestSlowColdStartOfTwoPeerGroups(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	one := newShippingCluster(t, dir)
	nodetest.Put(t, one.Client(nodetest.RolePath("superuser")), "a", "1")
	shares := nodetest.ExportRecoveryShares(t, one)
	waitShipped(t, one, nodetest.OpenArchive(t, dir))
	loseDisks(t, one)
	two := nodetest.New(t, nodetest.Options{Configure: func(_ int, cfg *node.Config) {
		cfg.Archive.URL, cfg.Archive.RestoreLatestIfEmpty = "file://"+dir, true
	}})
	wantColdStartError(t, two, 0, "the Keepers do not have enough shares")
	keeper := two.Client(nodetest.RolePath("restore"), 0)
	other := two.Client(nodetest.RolePath("restore"), 1)
	nodetest.Eventually(t, "another peer names the right one", func() error {
		short, cancel := context.WithTimeout(ctx, time.Second) // the client retries until then
		defer cancel()
		_, err := other.Restore(short, shares[0])
		if err == nil {
			t.Fatal("another peer took a share")
		}
		if !strings.Contains(err.Error(), "lowest id (nexus-1)") {
			return err
		}
		return nil
	})
	if _, err := keeper.Restore(ctx, shares[0]); err != nil {
		t.Fatal(err)
	}
	nodetest.StartAll(one)
	// it may know by now that it is too late
	if _, err := keeper.Restore(ctx, shares[1]); err != nil && secret.CodeOf(err) != secret.CodeUnavailable {
		t.Fatal(err)
	}
	won, lost := one, two
	nodetest.Eventually(t, "one of them begins", func() error {
		if two.Node(0).Health().Formed {
			won, lost = two, one
		}
		if !won.Node(0).Health().Formed {
			return errors.New("none has")
		}
		return nil
	})
	waitAllPeersInSync(t, won)
	wantColdStartError(t, lost, 0, "incarnation 2", "nexus-1="+won.PeerAddress(0))
	for i := range 3 {
		if h := lost.Node(i).Health(); h.Formed || lost.Node(i).HasKeys() {
			t.Errorf("peer %d of the others: %+v", i+1, h)
		}
	}
}

// copyTo copies the objects that are missing in the other archive.
func copyTo(t *testing.T, to, from string) {
	t.Helper()
	err := filepath.WalkDir(from, func(name string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() || strings.HasPrefix(d.Name(), ".") {
			return err
		}
		rel, err := filepath.Rel(from, name)
		if err != nil {
			return err
		}
		b, err := os.ReadFile(name)
		if err != nil {
			return err
		}
		target := filepath.Join(to, rel)
		if _, err := os.Stat(target); err == nil {
			return nil
		}
		return errors.Join(os.MkdirAll(filepath.Dir(target), 0o700), os.WriteFile(target, b, 0o600))
	})
	if err != nil {
		t.Fatal(err)
	}
}

// The peers respect the state of the archive, and form no other cluster instead.
func TestSlowColdStartRefuses(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	c := newShippingCluster(t, root)
	nodetest.Put(t, c.Client(nodetest.RolePath("superuser")), "a", "1")
	waitShipped(t, c, nodetest.OpenArchive(t, root))
	id := listArchive(t, root)[0].ClusterID
	claim := func(dir string, incarnation uint64, nonce byte, peers ...string) {
		t.Helper()
		if err := nodetest.OpenArchive(t, dir).ClaimIncarnation(ctx, snapshot.IncarnationClaim{
			ClusterID:      id,
			Incarnation:    incarnation,
			Nonce:          [32]byte{nonce},
			ClaimantPeerID: "nexus-9",
			InitialPeers:   peers,
			ClaimedAt:      time.Now(),
		}); err != nil {
			t.Fatal(err)
		}
	}
	for _, test := range []struct {
		name  string
		setUp func(dir string)
		words []string
	}{
		{"nothing there", func(string) {}, []string{"is empty", "remove --restore-latest from all peers"}},
		{"claimed", func(dir string) {
			copyTo(t, dir, root)
			claim(dir, 2, 1, "nexus-9=there:1")
		}, []string{
			"incarnation 2 was claimed by nexus-9 of the peers nexus-9=there:1", "claim from the archive",
			"snapshot restore",
		}},
		{"of others", func(dir string) {
			copyTo(t, dir, root)
			claim(dir, 1, 1, "nexus-9=there:1")
		}, []string{"belongs to the peers"}},
		{"two clusters", func(dir string) {
			copyTo(t, dir, root)
			if _, err := nodetest.OpenArchive(t, dir).PutKeyring(ctx,
				snapshot.Header{ClusterID: [16]byte{9}, Incarnation: 1, WriterPeerID: "x"}, forgingCipher{},
				[]byte("x")); err != nil {
				t.Fatal(err)
			}
		}, []string{"more than one cluster"}},
		{"damaged", func(dir string) {
			copyTo(t, dir, root)
			for _, i := range listArchive(t, dir) {
				if i.Kind != snapshot.KindKeyring {
					name := filepath.Join(dir, i.Name)
					b, err := os.ReadFile(name)
					if err != nil {
						t.Fatal(err)
					}
					b[len(b)-1] ^= 1
					if err := os.WriteFile(name, b, 0o600); err != nil {
						t.Fatal(err)
					}
				}
			}
		}, []string{"cannot be restored", "snapshot restore"}},
	} {
		t.Run(test.name, func(t *testing.T) {
			at := t.TempDir()
			test.setUp(at)
			loseDisks(t, c)
			for i := range 3 {
				c.Configure(i, func(cfg *node.Config) { cfg.Archive.URL = "file://" + at })
			}
			before := len(listArchive(t, at))
			nodetest.StartAll(c)
			wantColdStartError(t, c, 0, test.words...)
			for i := range 3 {
				if h := c.Node(i).Health(); h.Formed || !h.Sealed {
					t.Errorf("peer %d: %+v", i+1, h)
				}
				waitKeysDropped(t, c, i)
			}
			if len(listArchive(t, at)) != before {
				t.Error("something was stored")
			}
		})
	}
	t.Run("without the setting", func(t *testing.T) { // a new cluster is formed
		loseDisks(t, c)
		for i := range 3 {
			c.Configure(i, func(cfg *node.Config) {
				cfg.Archive.RestoreLatestIfEmpty, cfg.Archive.URL = false, "file://"+root
			})
		}
		nodetest.StartAll(c)
		c.WaitLeader()
		if c.Node(0).Health().Initialized {
			t.Error("it is the previous cluster")
		}
	})
}

// Another set of peers was first and has shipped since. A peer that had begun, but could not
// claim the incarnation, names that set.
func TestSlowColdStartTooLate(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := newShippingCluster(t, dir)
	nodetest.Put(t, c.Client(nodetest.RolePath("superuser")), "a", "1")
	waitShipped(t, c, nodetest.OpenArchive(t, dir))
	id, others := listArchive(t, dir)[0].ClusterID, t.TempDir()
	h := snapshot.Header{
		ClusterID:    id,
		Incarnation:  2,
		LastIndex:    1 << 33,
		Term:         9,
		FormatLevel:  1,
		WriterPeerID: "nexus-9",
		Created:      time.Now(),
	}
	if _, _, err := nodetest.OpenArchive(t, others).PutSnapshot(ctx, h, c.Node(0).Cipher(),
		func(io.Writer) error { return nil }, nil); err != nil {
		t.Fatal(err)
	}
	loseDisks(t, c)
	cluster := filepath.Join(dir, "v1", hex.EncodeToString(id[:]))
	second := filepath.Join(cluster, fmt.Sprintf("%020d", 2))
	if err := os.WriteFile(second, nil, 0o600); err != nil { // so that nothing can be stored below it
		t.Fatal(err)
	}
	nodetest.StartAll(c)
	wantColdStartError(t, c, 0, "failed to claim incarnation 2")
	claim := func(incarnation uint64) {
		t.Helper()
		err := nodetest.OpenArchive(t, dir).ClaimIncarnation(ctx, snapshot.IncarnationClaim{
			ClusterID:      id,
			Incarnation:    incarnation,
			Nonce:          [32]byte{1},
			ClaimantPeerID: "nexus-9",
			InitialPeers:   []string{"nexus-9=there:1"},
			ClaimedAt:      time.Now(),
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	claim(3) // while the peer has keys
	wantColdStartError(t, c, 0, "nexus-9")
	waitKeysDropped(t, c, 0)
	for i := range 3 {
		c.Stop(i)
	}
	if err := errors.Join(os.Remove(second),
		os.RemoveAll(filepath.Join(cluster, fmt.Sprintf("%020d", 3)))); err != nil {
		t.Fatal(err)
	}
	copyTo(t, dir, others)
	claim(2)
	nodetest.StartAll(c)
	wantColdStartError(t, c, 0, "began to restore incarnation 2", "which nexus-9 of the peers nexus-9=there:1 started",
		"another, empty --data-dir")
	for i := range 3 {
		if h := c.Node(i).Health(); h.Formed || c.Node(i).HasKeys() {
			t.Errorf("peer %d: %+v", i+1, h)
		}
	}
}

func listArchive(t *testing.T, dir string) []snapshot.ObjectInfo {
	t.Helper()
	list, err := nodetest.OpenArchive(t, dir).List(ctx, [16]byte{})
	if err != nil {
		t.Fatal(err)
	}
	return list
}
