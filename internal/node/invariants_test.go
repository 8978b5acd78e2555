package node_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// The tests have the names of the invariants in DESIGN.md.

var ctx = context.Background()

// Invariant 1: neither values nor names are readable on any disk. The test searches the log,
// snapshots, audit files and markers for canaries in several encodings.
func TestNoPlaintextOnDisk(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(_ int, cfg *node.Config) { cfg.Cluster.SnapshotAfterLogBytes = 8 << 10 },
	})
	su := c.Client(nodetest.RolePath("superuser"))
	const value, path, key = "canaryvalue7d1f", "canarypath/7d1f", "canarykey7d1f"
	const policyName, pattern = "canarypolicy7d1f", "canarypattern/7d1f"
	for i := range 50 { // enough to cause snapshots
		if _, err := su.Put(ctx, path, map[string]string{key: fmt.Sprint(value, i)}, nil); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := su.PutPolicy(ctx, types.Policy{
		Name:        policyName,
		SPIFFEID:    nodetest.ExactPattern("spiffe://example.org/workload/canaryapp7d1f"),
		Path:        nodetest.PrefixPattern(pattern),
		Permissions: []string{"read"},
	}); err != nil {
		t.Fatal(err)
	}
	su.Get(ctx, path, 0)
	su.GetPolicy(ctx, policyName)
	c.Client("/workload/web").Get(ctx, path, 0)
	if _, err := su.Delete(ctx, path); err != nil {
		t.Fatal(err)
	}
	nodetest.Eventually(t, "a snapshot", func() error {
		if found, _ := filepath.Glob(filepath.Join(c.DataDir(c.WaitLeader()),
			"raft", "snapshots", "*", "state.bin")); len(found) == 0 {
			nodetest.Put(t, su, path, value)
			return errors.New("there is none yet")
		}
		return nil
	})
	for i := range 3 {
		c.Stop(i)
	}
	files := 0
	for i := range 3 {
		err := filepath.WalkDir(c.DataDir(i), func(name string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return err
			}
			b, err := os.ReadFile(name)
			if err != nil {
				return err
			}
			files++
			for _, canary := range []string{value, path, key, policyName, pattern, "canaryapp7d1f", "canarypath"} {
				if bytes.Contains(b, []byte(canary)) {
					t.Errorf("%s holds %q", name, canary)
				}
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if files < 12 {
		t.Fatalf("only %d files were looked at", files)
	}
}

// Invariant 2: a peer without keys votes and replicates. The loss of every Keeper only keeps a
// restarted peer from serving, until a Keeper returns.
func TestSealedPeersKeepTheQuorum(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, su, "a/b", "before")
	for i := range 3 {
		c.StopKeeper(i)
	}
	follower := (c.WaitLeader() + 1) % 3
	other := (c.WaitLeader() + 2) % 3
	leader := c.WaitLeader()
	c.Stop(follower)
	c.Start(follower)
	c.Stop(other) // the quorum now needs the sealed peer's vote
	nodetest.Put(t, c.Client(nodetest.RolePath("superuser"), leader), "a/b", "while sealed")
	nodetest.Eventually(t, "the sealed peer catches up", func() error {
		s := c.Node(leader).Status(ctx)
		for _, p := range s.Peers {
			if p.ID == s.Peers[follower].ID && p.AppliedIndex >= s.Peers[leader].AppliedIndex &&
				p.StateHash == s.Peers[leader].StateHash {
				return nil
			}
		}
		return fmt.Errorf("%+v", s.Peers)
	})
	if h := c.Node(follower).Health(); !h.Sealed {
		t.Fatal("a peer unsealed without any Keeper")
	}
	// The client asks a sealed peer until its time is up. Its handshake must not count towards that time.
	asking := c.Client(nodetest.RolePath("superuser"), follower)
	if _, err := asking.Health(ctx, 0); err != nil {
		t.Fatal(err)
	}
	short, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if _, _, err := asking.Get(short, "a/b", 0); secret.CodeOf(err) != secret.CodeSealed {
		t.Fatalf("the sealed peer answered %v, not that it is sealed", err)
	}
	c.StartKeeper(0) // empty: the unsealed leader refills them
	c.StartKeeper(1)
	c.StartKeeper(2)
	c.Start(other)
	c.WaitReady()
	if v := nodetest.Get(t, c.Client(nodetest.RolePath("superuser"), follower), "a/b"); v != "while sealed" {
		t.Fatalf("read %q", v)
	}
}

// Invariant 2: a sealed leader hands leadership to a peer with keys.
func TestSlowSealedLeaderTransfersLeadership(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	for i := range 3 {
		c.StopKeeper(i)
	}
	sealed := (c.WaitLeader() + 1) % 3
	c.Stop(sealed)
	c.Start(sealed)
	nodetest.Eventually(t, "the sealed peer leads", func() error {
		if c.Node(sealed).Health().Leader {
			return nil
		}
		return errors.Join(errors.New("not yet"),
			c.Node(c.WaitLeader()).TransferLeadershipTo(ctx, c.Node(sealed).Health().Peer))
	})
	nodetest.Eventually(t, "a peer with keys leads", func() error {
		if l := c.WaitLeader(); c.Node(l).Health().Sealed {
			return fmt.Errorf("peer %d leads, which is sealed", l+1)
		}
		return nil
	})
	nodetest.Put(t, c.Client(nodetest.RolePath("superuser"), (sealed+1)%3, (sealed+2)%3), "a/b", "x")
}

// Invariant 3: after random restarts and snapshots under load, all peers have equal hashes at
// the same index.
func TestStateHashesAreEqualOnEveryPeer(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(_ int, cfg *node.Config) { cfg.Cluster.SnapshotAfterLogBytes = 16 << 10 },
	})
	stop := make(chan struct{})
	var writers sync.WaitGroup
	var acked atomic.Int64
	for w := range 4 {
		cl := c.Client(nodetest.RolePath("superuser"))
		writers.Go(func() {
			for n := 0; ; n++ {
				select {
				case <-stop:
					return
				default:
				}
				path := fmt.Sprintf("w%d/%d", w, n%7)
				var err error
				switch n % 5 {
				case 3:
					_, err = cl.Delete(ctx, path)
				case 4:
					_, err = cl.Purge(ctx, path)
				default:
					_, err = cl.Put(ctx, path, map[string]string{"n": strings.Repeat("x", n%500)}, nil)
				}
				if err != nil && secret.CodeOf(err) != secret.CodeNotFound {
					t.Errorf("writer %d: %v", w, err)
					return
				}
				acked.Add(1)
			}
		})
	}
	random := rand.New(rand.NewPCG(1, uint64(time.Now().UnixNano())))
	for range 6 {
		i := random.IntN(3)
		before := acked.Load()
		nodetest.Eventually(t, "progress", func() error {
			if t.Failed() || acked.Load() > before+50 {
				return nil
			}
			return errors.New("too few writes")
		})
		c.Stop(i)
		c.Start(i)
		c.WaitReady()
	}
	close(stop)
	writers.Wait()
	nodetest.Eventually(t, "equal states", func() error {
		s := c.Node(0).Status(ctx)
		for _, p := range s.Peers {
			if p.AppliedIndex != s.Peers[0].AppliedIndex {
				return errors.New("not at one index yet")
			}
		}
		for _, p := range s.Peers {
			if p.StateHash != s.Peers[0].StateHash || p.DataHash != s.Peers[0].DataHash {
				t.Fatalf("the states differ at index %d: %+v", p.AppliedIndex, s.Peers)
			}
		}
		return nil
	})
}

// Invariants 4 and 7: once a revocation is acknowledged, no peer serves the revoked data. A
// reader never sees data under the policies of another view.
func TestRevocationHoldsOnEveryPeer(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"))
	const app = "/workload/web"
	policy := types.Policy{
		Name:        "web",
		SPIFFEID:    nodetest.ExactPattern("spiffe://" + nodetest.TrustDomain + app),
		Path:        nodetest.PrefixPattern("web"),
		Permissions: []string{"read"},
	}
	nodetest.Put(t, su, "web/db", "x")
	var readers [3]*client.Client
	for i := range readers {
		readers[i] = c.Client(app, i)
	}
	for round := range 15 {
		if _, err := c.Client(nodetest.RolePath("superuser"), round%3).PutPolicy(ctx, policy); err != nil {
			t.Fatal(err)
		}
		for i, r := range readers {
			if _, _, err := r.Get(ctx, "web/db", 0); err != nil {
				t.Fatalf("round %d: granted, but peer %d says %v", round, i+1, err)
			}
		}
		if _, err := c.Client(nodetest.RolePath("superuser"), (round+1)%3).DeletePolicy(ctx, "web"); err != nil {
			t.Fatal(err)
		}
		for i, r := range readers {
			if _, _, err := r.Get(ctx, "web/db", 0); secret.CodeOf(err) != secret.CodeDenied {
				t.Fatalf("round %d: revoked, but peer %d says %v", round, i+1, err)
			}
		}
		// The same holds for the data: an acknowledged deletion applies on all peers.
		if _, err := su.Delete(ctx, "web/db"); err != nil {
			t.Fatal(err)
		}
		for i := range 3 {
			if _, _, err := c.Client(nodetest.RolePath("superuser"), i).Get(ctx,
				"web/db", 0); secret.CodeOf(err) != secret.CodeNotFound {
				t.Fatalf("round %d: deleted, but peer %d says %v", round, i+1, err)
			}
		}
		nodetest.Put(t, su, "web/db", "x")
	}
}

// Invariant 5: concurrent writes never lose an acknowledged one.
func TestNoLostUpdates(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(_ int, cfg *node.Config) { cfg.InitialSettings.MaxVersionsPerSecret = 1000 },
	})
	const writers, each = 16, 12
	var wg sync.WaitGroup
	var mu sync.Mutex
	seen := map[secret.Version]int{}
	for w := range writers {
		cl := c.Client(nodetest.RolePath("superuser"), w%3)
		wg.Go(func() {
			for range each {
				answer, err := cl.Put(ctx, "hot/path", map[string]string{"w": fmt.Sprint(w)}, nil)
				if err != nil {
					t.Error(err)
					return
				}
				mu.Lock()
				seen[answer.Version]++
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	m, err := c.Client(nodetest.RolePath("superuser")).Metadata(ctx, "hot/path")
	if err != nil || m.CurrentVersion != writers*each || len(m.Versions) != writers*each || len(seen) != writers*each {
		t.Fatalf("%d acknowledged writes, %d versions, current %d, %d numbers told: %v",
			writers*each, len(m.Versions), m.CurrentVersion, len(seen), err)
	}
	// Compare-and-set: of all writers that expect the same version, one succeeds.
	var won atomic.Int32
	expect := m.CurrentVersion
	for w := range writers {
		cl := c.Client(nodetest.RolePath("superuser"), w%3)
		wg.Go(func() {
			switch _, err := cl.Put(ctx, "hot/path", map[string]string{"w": "cas"}, &expect); secret.CodeOf(err) {
			case "":
				won.Add(1)
			case secret.CodeConflict:
			default:
				t.Error(err)
			}
		})
	}
	wg.Wait()
	if won.Load() != 1 {
		t.Fatalf("%d compare-and-sets on one version succeeded", won.Load())
	}
}

// Invariant 8: every decision is recorded before its answer. The anchors in the cluster reveal
// a truncated log. A peer that cannot record does not answer.
func TestEveryDecisionIsAudited(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"), 1)
	nodetest.Put(t, su, "a/b", "x")
	nodetest.Get(t, su, "a/b")
	c.Client("/workload/web", 1).Get(ctx, "a/b", 0)
	dir := filepath.Join(c.DataDir(1), "audit")
	records := readRecords(t, dir)
	var ops []string
	for _, r := range records {
		if r.Caller != "" {
			ops = append(ops, fmt.Sprintf("%s %s %s %s",
				strings.TrimPrefix(r.Caller, "spiffe://"+nodetest.TrustDomain), r.Op, r.Phase, r.Decision))
		}
	}
	all := strings.Join(ops, "\n")
	for _, want := range []string{
		"/spike/pilot/role/superuser secret.put intent allow", "/spike/pilot/role/superuser secret.put outcome allow",
		"/spike/pilot/role/superuser secret.get decision allow", "/workload/web secret.get decision deny",
	} {
		if !strings.Contains(all, want) {
			t.Errorf("no record %q in\n%s", want, all)
		}
	}
	var anchor audit.ChainAnchor
	nodetest.Eventually(t, "an anchor", func() error {
		for _, p := range c.Node(0).Status(ctx).Peers {
			if p.ID == "nexus-2" && p.AuditAnchor != "" {
				a, err := audit.ParseAnchor(p.AuditAnchor)
				if anchor = a; err == nil && a.RecordCount >= uint64(len(records)) {
					return nil
				}
			}
		}
		return errors.New("not anchored yet")
	})
	if report, err := audit.Verify(dir, &anchor); err != nil || len(report.Findings) > 0 || !report.ChainReachesAnchor {
		t.Fatal(report, err)
	}
	c.Stop(1)
	truncateAuditLog(t, dir, 3)
	if report, err := audit.Verify(dir, &anchor); err != nil || len(report.Findings) == 0 {
		t.Fatal("a cut tail was not found", report, err)
	}
	// The peer notices the fault at its next start, reports it, and still serves.
	c.Start(1)
	c.WaitReady()
	nodetest.Eventually(t, "the fault shows", func() error {
		for _, p := range c.Node(0).Status(ctx).Peers {
			if p.ID == "nexus-2" && p.AuditFault != "" {
				return nil
			}
		}
		return errors.New("it does not")
	})
}

// A truncated log is also found if the peer starts without keys. Its records while sealed must
// not be anchored over the missing part.
func TestSealedPeerDetectsTruncatedAuditLog(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	peer := (c.WaitLeader() + 1) % 3
	su := c.Client(nodetest.RolePath("superuser"), peer)
	nodetest.Put(t, su, "a/b", "x")
	for range 10 {
		nodetest.Get(t, su, "a/b")
	}
	anchored := func() (a audit.ChainAnchor) {
		p := c.Node(c.WaitLeader()).Status(ctx).Peers[peer]
		if p.AuditAnchor != "" {
			a, _ = audit.ParseAnchor(p.AuditAnchor)
		}
		return a
	}
	dir := filepath.Join(c.DataDir(peer), "audit")
	written := uint64(len(readRecords(t, dir)))
	nodetest.Eventually(t, "an anchor", func() error {
		if a := anchored(); a.RecordCount < written {
			return fmt.Errorf("%v of %d records", a, written)
		}
		return nil
	})
	for i := range 3 {
		c.StopKeeper(i)
	}
	c.Stop(peer)
	before := anchored()
	truncateAuditLog(t, dir, 3)
	c.Start(peer)
	noIdentity := c.Client("/workload/web", peer)
	nodetest.Eventually(t, "an anchor of what was recorded while sealed", func() error {
		short, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
		defer cancel()
		if _, _, err := noIdentity.Get(short, "a/b", 0); err == nil {
			t.Fatal("a sealed peer served")
		}
		if now := anchored(); now.RecordCount <= before.RecordCount {
			return fmt.Errorf("anchored at %d, before at %d", now.RecordCount, before.RecordCount)
		}
		return nil
	})
	report, err := audit.Verify(dir, nil)
	if err != nil || len(report.Findings) == 0 {
		t.Fatal("the missing records do not show any more:", report, err)
	}
	if p := c.Node(c.WaitLeader()).Status(ctx).Peers[peer]; p.AuditFault == "" {
		t.Error("the status does not show the fault")
	}
}

// Invariant 7: from its acknowledgement on, a seal holds on every peer, even while a peer is
// unsealing. Afterwards the cluster can be opened again.
func TestSealHoldsOnEveryPeer(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	nodetest.Put(t, c.Client(nodetest.RolePath("superuser")), "a/b", "x")
	var readers []*client.Client
	for i := range 3 {
		readers = append(readers, c.Client(nodetest.RolePath("superuser"), i))
	}
	random := rand.New(rand.NewPCG(7, uint64(time.Now().UnixNano())))
	for range 8 {
		if err := readers[random.IntN(3)].Seal(ctx, ""); err != nil {
			t.Fatal(err)
		}
		for i, r := range readers {
			short, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
			if _, _, err := r.Get(short, "a/b", 0); err == nil {
				t.Errorf("peer %d served after the seal was acknowledged", i+1)
			}
			cancel()
		}
		if err := readers[random.IntN(3)].Unseal(ctx, ""); err != nil {
			t.Fatal(err)
		}
		if random.IntN(2) == 0 { // otherwise the next seal meets peers that are unsealing
			c.WaitReady()
		}
	}
	c.WaitReady()
	for _, r := range readers {
		if v := nodetest.Get(t, r, "a/b"); v != "x" {
			t.Errorf("read %q", v)
		}
	}
}

// A Keeper that hangs must not keep the others from being refilled.
func TestSlowKeepersAreRefilledBesideOneThatHangs(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	c.HangKeeper(0)
	c.StopKeeper(1)
	c.StartKeeper(1)
	nodetest.Eventually(t, "the emptied Keeper has its share again", func() error {
		health := ""
		for _, k := range c.Node(0).Status(ctx).Keepers {
			if k.Name == "keeper-2" {
				health = k.Health
			}
		}
		if health != "good" {
			return errors.New(health)
		}
		return nil
	})
}

func readRecords(t *testing.T, dir string) (records []audit.Record) {
	t.Helper()
	files, _ := filepath.Glob(filepath.Join(dir, "*.jsonl"))
	for _, f := range files {
		b, err := os.ReadFile(f)
		if err != nil {
			t.Fatal(err)
		}
		for line := range bytes.Lines(b) {
			var r audit.Record
			if err := json.Unmarshal(line, &r); err != nil {
				t.Fatal(err)
			}
			records = append(records, r)
		}
	}
	return records
}

// truncateAuditLog keeps the first n lines of the only file.
func truncateAuditLog(t *testing.T, dir string, n int) {
	t.Helper()
	files, _ := filepath.Glob(filepath.Join(dir, "*.jsonl"))
	b, err := os.ReadFile(files[0])
	if err != nil || len(files) != 1 {
		t.Fatal(files, err)
	}
	lines := bytes.SplitAfter(b, []byte("\n"))
	if err := os.WriteFile(files[0], bytes.Join(lines[:n], nil), 0o600); err != nil {
		t.Fatal(err)
	}
}

// Invariant 10, for the cases that the tests of package seal do not cover. Two concurrent
// bootstraps give one key, and a second bootstrap changes nothing.
func TestConcurrentBootstrapsCreateOneRootKey(t *testing.T) {
	t.Parallel()
	c := nodetest.New(t, nodetest.Options{})
	var wg sync.WaitGroup
	var won atomic.Int32
	for i := range 3 {
		cl := c.Client("/spike/bootstrap", i)
		wg.Go(func() {
			switch err := cl.Init(ctx, types.InitRequest{}); secret.CodeOf(err) {
			case "":
				won.Add(1)
			case secret.CodeConflict:
			default:
				t.Errorf("bootstrap through peer %d: %v", i+1, err)
			}
		})
	}
	wg.Wait()
	if won.Load() == 0 {
		t.Fatal("no bootstrap succeeded")
	}
	c.WaitReady()
	su := c.Client(nodetest.RolePath("superuser"))
	nodetest.Put(t, su, "a/b", "x")
	if err := c.Client("/spike/bootstrap").Init(ctx, types.InitRequest{}); secret.CodeOf(err) != secret.CodeConflict {
		t.Fatalf("a second bootstrap: %v", err)
	}
	for i := range 3 { // the keys of one peer open the data of another, also after a restart
		c.Stop(i)
		c.Start(i)
		c.WaitReady()
		if v := nodetest.Get(t, c.Client(nodetest.RolePath("superuser"), i), "a/b"); v != "x" {
			t.Fatalf("peer %d read %q", i+1, v)
		}
	}
}
