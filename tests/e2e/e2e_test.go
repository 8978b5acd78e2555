package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
	"github.com/spike-ha/spike-ha/secret"
)

// The leader is killed under load. No acknowledged write is lost or made twice, and no request of a
// client with all peers fails.
func TestKillTheLeaderUnderLoad(t *testing.T) {
	t.Parallel()
	c := startDevCluster(t)
	cl := c.client(superuser)
	stop := c.load(cl)
	for range 2 {
		leader := c.leader(cl)
		c.kill(peerName(leader))
		c.leader(cl) // another leader
		c.start(peerName(leader))
		c.awaitConvergence(cl)
	}
	a := stop()
	if len(a.values) == 0 {
		t.Fatal("no write was acknowledged")
	}
	c.awaitConvergence(cl)
	c.check(a)
}

// All peers are killed, and no acknowledged write is lost. The peers unseal themselves from the
// Keepers, which kept running.
func TestSlowKillAllPeers(t *testing.T) {
	t.Parallel()
	c := startDevCluster(t)
	cl := c.client(superuser)
	stop := c.load(cl)
	c.awaitMoreWrites(func() int { s, _ := status(cl); return s.Secrets }, 30)
	c.kill(peerName(0), peerName(1), peerName(2))
	c.start(peerName(0), peerName(1), peerName(2))
	c.awaitConvergence(cl)
	a := stop()
	c.awaitConvergence(cl)
	c.check(a)
}

// A peer restarts while all Keepers are down. It votes, catches up, and answers "not ready". When
// the Keepers return, the other peers refill them, and this peer serves.
func TestSlowKeepersDownDuringARestart(t *testing.T) {
	t.Parallel()
	c := startDevCluster(t)
	cl := c.client(superuser)
	if _, err := cl.Put(ctx, "a/b", map[string]string{"value": "1"}, nil); err != nil {
		t.Fatal(err)
	}
	leader := c.leader(cl)
	sealed, other := (leader+1)%3, (leader+2)%3
	for i := range 3 {
		c.kill(keeperName(i))
	}
	c.kill(peerName(sealed))
	c.start(peerName(sealed))
	c.kill(peerName(other)) // now the cluster needs the vote of the sealed peer
	alive := c.client(superuser, leader, sealed)
	if _, err := alive.Put(ctx, "a/b", map[string]string{"value": "2"}, nil); err != nil {
		t.Fatal("the sealed peer did not help to commit:", err)
	}
	c.eventually("the sealed peer catches up", func() error {
		s, err := status(c.client(superuser, leader))
		if err != nil {
			return err
		}
		var l, p types.PeerStatus
		for _, x := range s.Peers {
			switch x.ID {
			case peerName(leader):
				l = x
			case peerName(sealed):
				p = x
			}
		}
		if !p.Sealed {
			t.Fatal("it unsealed without Keepers")
		}
		if p.AppliedIndex < l.AppliedIndex {
			return fmt.Errorf("at %d of %d", p.AppliedIndex, l.AppliedIndex)
		}
		return nil
	})
	only := c.client(superuser, sealed)
	if _, err := only.Status(ctx); err != nil { // connects, so that the handshake is not part of the second below
		t.Fatal(err)
	}
	short, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	if _, _, err := only.Get(short, "a/b", 0); secret.CodeOf(err) != secret.CodeSealed {
		t.Fatalf("a sealed peer answered %v", err)
	}
	c.start(peerName(other), keeperName(0), keeperName(1), keeperName(2))
	c.awaitConvergence(cl)
	if values, _, err := only.Get(ctx, "a/b", 0); err != nil || values["value"] != "2" {
		t.Fatal(values, err)
	}
	c.eventually("all Keepers are refilled", func() error { return keepersGood(cl, 3) })
}

func keepersGood(cl *client.Client, want int) error {
	s, err := status(cl)
	if err != nil {
		return err
	}
	good := 0
	for _, k := range s.Keepers {
		if k.Health == "good" {
			good++
		}
	}
	if good < want {
		return fmt.Errorf("%+v", s.Keepers)
	}
	return nil
}

// A Keeper with a wrong share is reported and skipped, and then gets its share again.
func TestSlowWrongShare(t *testing.T) {
	t.Parallel()
	c := startDevCluster(t)
	cl := c.client(superuser)
	if _, err := cl.Put(ctx, "a/b", map[string]string{"value": "1"}, nil); err != nil {
		t.Fatal(err)
	}
	addresses := c.keeperAddresses()
	liar, err := keeper.NewClient(keeper.ClientOptions{
		KeeperName:   keeperName(0),
		URL:          addresses[keeperName(0)],
		Identity:     c.source("spike/nexus/" + peerName(0)), // only members may place shares
		TrustDomains: []spiffeid.TrustDomain{spiffeid.RequireTrustDomainFromString("spike.ist")},
		PeerAllowlist: func() keeper.PeerAllowlist {
			return keeper.PeerAllowlist{
				IDs:         []string{peerName(0), peerName(1), peerName(2)},
				Incarnation: 1,
				LogIndex:    1,
			}
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer liar.Close()
	// Stop the peers first, so that none refills the Keeper.
	c.kill(peerName(0), peerName(1), peerName(2))
	slots, err := liar.ListShares(ctx)
	if err != nil || len(slots) != 1 {
		t.Fatal(slots, err)
	}
	wrong := make([]byte, 32)
	wrong[31] = 1
	if err := liar.PlaceShare(ctx, seal.ShareRef{
		Cluster:    slots[0].Cluster,
		Set:        slots[0].Set,
		ShareIndex: slots[0].ShareIndex,
	}, wrong); err != nil {
		t.Fatal(err)
	}
	c.start(peerName(0), peerName(1), peerName(2))
	c.awaitConvergence(cl)
	if values, _, err := cl.Get(ctx, "a/b", 0); err != nil || values["value"] != "1" {
		t.Fatal(values, err)
	}
	c.eventually("the Keeper is put right", func() error { return keepersGood(cl, 3) })
}

// keeperAddresses reads the addresses of the Keepers from a peer's command line.
func (c *cluster) keeperAddresses() map[string]string {
	c.t.Helper()
	found := map[string]string{}
	lines, err := filepath.Glob("/proc/[0-9]*/cmdline")
	if err != nil {
		c.t.Fatal(err)
	}
	for _, name := range lines {
		b, _ := os.ReadFile(name)
		args := strings.Split(string(b), "\x00")
		if !strings.Contains(string(b), c.dir) || filepath.Base(args[0]) != "nexus" {
			continue
		}
		for i, arg := range args {
			if arg == "--keepers" && i+1 < len(args) {
				for _, item := range strings.Split(args[i+1], ",") {
					name, url, _ := strings.Cut(item, "=")
					found[name] = url
				}
			}
		}
	}
	if len(found) == 0 {
		c.t.Fatal("no peer's command line names the Keepers")
	}
	return found
}

// A policy is revoked through one peer. At once, another peer denies access.
func TestSlowRevokeThroughOneReadThroughAnother(t *testing.T) {
	t.Parallel()
	c := startDevCluster(t)
	const app = "workload/web"
	path := secret.Pattern{Kind: secret.Prefix, Text: "web"}
	grant := types.Policy{
		Name:        "web",
		SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: "spiffe://spike.ist/" + app},
		Path:        path,
		Permissions: []string{"read"},
	}
	if _, err := c.client(superuser).Put(ctx, "web/db", map[string]string{"value": "x"}, nil); err != nil {
		t.Fatal(err)
	}
	admins := []*client.Client{
		c.client("spike/pilot/role/admin", 0), c.client("spike/pilot/role/admin", 1),
		c.client("spike/pilot/role/admin", 2),
	}
	readers := []*client.Client{c.client(app, 0), c.client(app, 1), c.client(app, 2)}
	for round := range 20 {
		if _, err := admins[round%3].PutPolicy(ctx, grant); err != nil {
			t.Fatal(err)
		}
		if _, _, err := readers[(round+1)%3].Get(ctx, "web/db", 0); err != nil {
			t.Fatalf("round %d: granted, then %v", round, err)
		}
		if _, err := admins[(round+2)%3].DeletePolicy(ctx, "web"); err != nil {
			t.Fatal(err)
		}
		if _, _, err := readers[round%3].Get(ctx, "web/db", 0); secret.CodeOf(err) != secret.CodeDenied {
			t.Fatalf("round %d: revoked, then %v", round, err)
		}
	}
}

// Sixteen writers write to one path through all peers, and the leader is killed in between. Each
// acknowledged write has its own version.
func TestSlowSixteenWritersOnOnePath(t *testing.T) {
	t.Parallel()
	c := startDevCluster(t)
	const writers, each = 16, 10
	cl := c.client(superuser)
	var wg sync.WaitGroup
	var mu sync.Mutex
	told := map[secret.Version]int{}
	for w := range writers {
		mine := c.client(superuser, w%3, (w+1)%3, (w+2)%3)
		wg.Go(func() {
			for n := range each {
				answer, err := mine.Put(ctx, "hot/path", map[string]string{"by": fmt.Sprintf("%d.%d", w, n)}, nil)
				if err != nil {
					t.Errorf("writer %d: %v", w, err)
					return
				}
				mu.Lock()
				told[answer.Version]++
				mu.Unlock()
			}
		})
	}
	leader := c.leader(cl)
	c.eventually("the first versions", func() error {
		mu.Lock()
		defer mu.Unlock()
		if len(told) < 10 && !t.Failed() {
			return fmt.Errorf("%d", len(told))
		}
		return nil
	})
	c.kill(peerName(leader))
	c.start(peerName(leader))
	wg.Wait()
	m, err := cl.Metadata(ctx, "hot/path")
	if err != nil || m.CurrentVersion != writers*each || len(told) != writers*each {
		t.Fatalf("%d acknowledged writes, current version %d, %d different versions told: %v",
			writers*each, m.CurrentVersion, len(told), err)
	}
}

// A peer with a damaged disk, or with the disk of another peer, reports this and does not start.
// The other peers continue.
func TestLongDamagedAndForeignData(t *testing.T) {
	t.Parallel()
	c := startDevCluster(t, "--peers", "3")
	cl := c.client(superuser)
	stop := c.load(cl)
	c.awaitMoreWrites(func() int { s, _ := status(cl); return s.Secrets }, 20)
	a := stop()
	data := func(i int, parts ...string) string {
		return filepath.Join(append([]string{c.dir, "data", peerName(i)}, parts...)...)
	}
	victim := (c.leader(cl) + 1) % 3
	rest := []int{(victim + 1) % 3, (victim + 2) % 3}
	for _, damage := range []struct {
		name string
		do   func(t *testing.T)
		want string
	}{
		{"a flipped bit in the log", func(t *testing.T) {
			// The ciphertext of a value is in the middle of some entry. The test changes one byte
			// in each KiB of the region with the entries.
			rewriteFile(t, findFile(t, data(victim, "raft"), ".db"), func(b []byte) []byte {
				for i := len(b) / 4; i < len(b); i += 1024 {
					if b[i] != 0 {
						b[i] ^= 0x40
					}
				}
				return b
			})
		}, "move raft/ out of its data directory"},
		{"an edited audit file", func(t *testing.T) {
			files, _ := filepath.Glob(data(victim, "audit", "*.jsonl"))
			rewriteFile(t, files[0], func(b []byte) []byte {
				return bytes.Replace(b, []byte(`"op":"audit.file"`), []byte(`"op":"audit.f1le"`), 1)
			})
		}, "audit verify"},
		{"another peer's data", func(t *testing.T) {
			if err := errors.Join(os.RemoveAll(data(victim, "raft")),
				os.CopyFS(data(victim, "raft"), os.DirFS(data(rest[0], "raft")))); err != nil {
				t.Fatal(err)
			}
		}, "belongs to another peer"},
	} {
		c.kill(peerName(victim))
		kept := t.TempDir()
		if err := os.CopyFS(kept, os.DirFS(data(victim))); err != nil {
			t.Fatal(err)
		}
		damage.do(t)
		if out := c.runPeer(victim); !strings.Contains(out, damage.want) {
			t.Errorf("%s: the peer said %q, nothing of %q", damage.name, out, damage.want)
		}
		if _, err := c.client(superuser, rest...).Put(ctx, "still/there", map[string]string{"value": "x"},
			nil); err != nil {
			t.Fatalf("%s: the others do not serve: %v", damage.name, err)
		}
		if err := errors.Join(os.RemoveAll(data(victim)), os.CopyFS(data(victim), os.DirFS(kept))); err != nil {
			t.Fatal(err)
		}
		c.start(peerName(victim))
		c.awaitConvergence(cl)
	}
	c.check(a)
}

// runPeer runs a stopped peer in the foreground until it ends, with the command line of the
// cluster. It returns the last output.
func (c *cluster) runPeer(i int) string {
	c.t.Helper()
	c.try("dev", "start", peerName(i), "--dir", c.dir, "--wait", "0s") // it should fail
	name := filepath.Join(c.dir, "logs", peerName(i)+".log")
	var said string
	c.eventually(peerName(i)+" ends", func() error {
		b, err := os.ReadFile(name)
		if err != nil {
			return err
		}
		lines := strings.Split(strings.TrimSpace(string(b)), "\n")
		if said = lines[len(lines)-1]; !strings.HasPrefix(said, "nexus: ") {
			return fmt.Errorf("its last word is %q", said)
		}
		return nil
	})
	return said
}

func findFile(t testing.TB, dir, suffix string) string {
	t.Helper()
	found := ""
	filepath.WalkDir(dir, func(name string, d os.DirEntry, err error) error {
		if err == nil && strings.HasSuffix(name, suffix) {
			found = name
		}
		return err
	})
	if found == "" {
		t.Fatalf("no *%s in %s", suffix, dir)
	}
	return found
}

func rewriteFile(t testing.TB, name string, f func([]byte) []byte) {
	t.Helper()
	b, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(name, f(b), 0o600); err != nil {
		t.Fatal(err)
	}
}

// The guided tour works.
func TestSlowDemo(t *testing.T) {
	t.Parallel()
	dir, err := os.MkdirTemp("", "spike")
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	limit, cancel := context.WithTimeout(ctx, 3*timeout)
	defer cancel()
	out, err := exec.CommandContext(limit, filepath.Join(bin, "spikectl"),
		"dev", "up", "--demo", "--dir", filepath.Join(dir, "dev")).CombinedOutput()
	if err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	t.Logf("%s", out)
}
