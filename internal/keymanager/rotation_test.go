package keymanager_test

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// Rotations under load, each followed by the loss of the leader during the re-encryption. No
// request fails and no record is damaged. In the end, all records are under the newest key.
func TestLongRotationUnderLoad(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"))
	const records = 300
	var fill sync.WaitGroup
	for w := range 8 {
		fill.Go(func() {
			for i := w; i < records; i += 8 {
				for v := range 1 + i%3 {
					if _, err := su.Put(ctx, fmt.Sprintf("kept/%d", i), map[string]string{"v": fmt.Sprint(i, ".", v)},
						nil); err != nil {
						t.Error(err)
						return
					}
				}
			}
		})
	}
	fill.Wait()
	if _, err := su.Delete(ctx, "kept/2", 2); err != nil {
		t.Fatal(err)
	}
	if _, err := su.Destroy(ctx, "kept/5", 1); err != nil {
		t.Fatal(err)
	}
	for i := range 3 {
		if _, err := su.PutPolicy(ctx, types.Policy{
			Name:        fmt.Sprint("p", i),
			SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: "spiffe://example.org/app"},
			Path:        secret.Pattern{Kind: secret.Prefix, Text: "kept/"},
			Permissions: []string{"read"},
		}); err != nil {
			t.Fatal(err)
		}
	}
	var outside struct {
		Nonce      []byte `json:"nonce"`
		Ciphertext []byte `json:"ciphertext"`
	}
	if err := su.CallSpike(ctx, types.SpikeRouteEncrypt, "", map[string][]byte{"plaintext": []byte("outside")},
		&outside); err != nil {
		t.Fatal(err)
	}

	stop := make(chan struct{})
	var done atomic.Int64
	var load sync.WaitGroup
	for w := range 3 {
		writer := c.Client(nodetest.RolePath("superuser"), w, (w+1)%3, (w+2)%3)
		reader := c.Client(nodetest.RolePath("superuser"), (w+1)%3, (w+2)%3, w)
		load.Go(func() {
			path := fmt.Sprintf("load/%d", w)
			for n := 0; ; n++ {
				select {
				case <-stop:
					return
				default:
				}
				want := fmt.Sprint(n)
				if _, err := writer.Put(ctx, path, map[string]string{"v": want}, nil); err != nil {
					t.Errorf("put: %v", err)
					return
				}
				if got, _, err := reader.Get(ctx, path, 0); err != nil || got["v"] != want {
					t.Errorf("get: %v %v, want %s", got, err, want)
					return
				}
				i := n % records
				if got, _, err := reader.Get(ctx, fmt.Sprintf("kept/%d", i), 0); err != nil ||
					!strings.HasPrefix(got["v"], fmt.Sprint(i, ".")) {
					t.Errorf("get kept/%d: %v %v", i, got, err)
					return
				}
				if _, err := writer.PutPolicy(ctx, types.Policy{
					Name:        fmt.Sprint("load", w),
					SPIFFEID:    secret.Pattern{Kind: secret.Exact, Text: "spiffe://example.org/app"},
					Path:        secret.Pattern{Kind: secret.Prefix, Text: path},
					Permissions: []string{"read"},
				}); err != nil {
					t.Errorf("put policy: %v", err)
					return
				}
				done.Add(1)
			}
		})
	}
	unharmed := func(i int) {
		t.Helper()
		if d := c.Node(i).Damaged(); d != 0 {
			t.Errorf("peer %d has had %d damaged records", i+1, d)
		}
	}
	lag := func(i int) {
		c.Node(i).OnKeyringLag(func() { t.Errorf("peer %d showed an entry before it used the key of that time", i+1) })
	}
	for i := range 3 {
		lag(i)
	}
	const rotations = 3
	for r := range rotations {
		nodetest.RotateKeys(t, c.Client(nodetest.RolePath("superuser"), r%3)) // through each peer, leader or not
		leader := c.WaitLeader()
		unharmed(leader)
		c.Stop(leader)
		before := done.Load()
		nodetest.Eventually(t, "the load goes on", func() error {
			if done.Load() < before+5 && !t.Failed() {
				return errors.New("not yet")
			}
			return nil
		})
		c.Start(leader)
		lag(leader)
		c.WaitReady()
	}
	nodetest.WaitKeysArchived(t, su, rotations)
	close(stop)
	load.Wait()
	for i := range 3 {
		unharmed(i)
	}
	if list, _ := nodetest.KeyEpochs(t, su, "cipher"); strings.Join(list, " ") != "current retired retired retired" {
		t.Error("cipher keys: ", list)
	}
	if list, _ := nodetest.KeyEpochs(t, su, "path"); len(list) != 1 {
		t.Error("path keys: ", list)
	}

	// Peers that start now have only the live keys.
	for i := range 3 {
		c.Stop(i)
	}
	for i := range 3 {
		c.Start(i)
	}
	c.WaitReady()
	for i := range 3 {
		cl := c.Client(nodetest.RolePath("superuser"), i)
		for k := range records {
			path := fmt.Sprintf("kept/%d", k)
			if got, answer, err := cl.Get(ctx, path, 0); err != nil || got["v"] != fmt.Sprint(k, ".", k%3) && k != 2 ||
				int(answer.Version) != 1+k%3 && k != 2 {
				t.Fatalf("%s through peer %d: %v version %d, %v", path, i+1, got, answer.Version, err)
			}
		}
		if list, err := cl.ListPolicies(ctx); err != nil || len(list) < 3 {
			t.Fatal(list, err)
		}
		var inside struct {
			Plaintext []byte `json:"plaintext"`
		}
		if err := cl.CallSpike(ctx, types.SpikeRouteDecrypt, "", map[string]any{
			"version":    1,
			"nonce":      outside.Nonce,
			"ciphertext": outside.Ciphertext,
		}, &inside); err != nil || string(inside.Plaintext) != "outside" {
			t.Fatal("an old output of the cipher: ", err)
		}
		unharmed(i)
	}
}

// A peer that was sealed during a rotation, and one that was down, use the new keys when they
// return.
func TestSlowRotationWhileAPeerIsAway(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(_ int, cfg *node.Config) { cfg.Cluster.SnapshotAfterLogBytes = 1 << 20 },
	})
	su := c.Client(nodetest.RolePath("superuser"))
	if _, err := su.Put(ctx, "a", map[string]string{"v": "1"}, nil); err != nil {
		t.Fatal(err)
	}
	away := (c.WaitLeader() + 1) % 3
	c.Stop(away)
	nodetest.RotateKeys(t, su, "data")
	nodetest.WaitKeysArchived(t, su, 1)
	if _, err := su.Put(ctx, "b", map[string]string{"v": "2"}, nil); err != nil {
		t.Fatal(err)
	}
	c.Start(away)
	c.WaitReady()
	back := c.Client(nodetest.RolePath("superuser"), away)
	for path, want := range map[string]string{"a": "1", "b": "2"} {
		if got, _, err := back.Get(ctx, path, 0); err != nil || got["v"] != want {
			t.Fatal(path, got, err)
		}
	}
	if d := c.Node(away).Damaged(); d != 0 {
		t.Fatal(d)
	}
}

func TestSlowRotationRefusals(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"))
	for _, purpose := range []string{"path", "token-mac", "nonsense", strings.Repeat("x", 100)} {
		if err := su.RotateKeys(ctx, purpose); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("%.20s: %v", purpose, err)
		}
	}
	for _, role := range []string{"admin", "operator", "recover"} {
		if err := c.Client(nodetest.RolePath(role)).RotateKeys(ctx); secret.CodeOf(err) != secret.CodeDenied {
			t.Error(role, err)
		}
	}
	if _, err := c.Client("/app").Keys(ctx); secret.CodeOf(err) != secret.CodeDenied {
		t.Error(err)
	}
}

// The leader rotates keys that are too old automatically, and records it.
func TestRotationByAge(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{
		Configure: func(_ int, cfg *node.Config) { cfg.KeyManager.KeyMaxAge = time.Hour },
	})
	su := c.Client(nodetest.RolePath("superuser"))
	list, _ := nodetest.KeyEpochs(t, su, "data")
	if len(list) != 1 {
		t.Fatal("new keys were rotated")
	}
	node := c.Node(c.WaitLeader())
	nodetest.Eventually(t, "a rotation", func() error { // succeeds once the level has risen
		if err := node.RotateByAge(time.Now()); err != nil { // no key is too old
			return err
		}
		return node.RotateByAge(time.Now().Add(2 * time.Hour))
	})
	nodetest.WaitKeysArchived(t, su, 1)
}

// Custom metadata is under the data key, and moves to the new one.
func TestRotationCoversCustomMetadata(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Peers: 1})
	su := c.Client(nodetest.RolePath("superuser"))
	request := types.MetadataRequest{Path: "a", Custom: map[string]*string{"owner": new("team")}}
	if _, err := su.PutMetadata(ctx, request); err != nil {
		t.Fatal(err)
	}
	nodetest.RotateKeys(t, su, "data")
	nodetest.WaitKeysArchived(t, su, 1)
	if _, keys := nodetest.KeyEpochs(t, su, "data"); keys.Records != 1 {
		t.Errorf("%d records are under the data key, want 1", keys.Records)
	}
	if m, err := su.Metadata(ctx, "a"); err != nil || m.Custom["owner"] != "team" {
		t.Error(m, err)
	}
}
