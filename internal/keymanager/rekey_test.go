package keymanager_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/testutil/nodetest"
	"github.com/spike-ha/spike-ha/secret"
)

// startLoad makes each peer read and write continuously. A failed request is not retried, and
// fails the test.
func startLoad(t *testing.T, c *nodetest.Cluster) (done *atomic.Int64, stop func()) {
	t.Helper()
	end := make(chan struct{})
	done = new(atomic.Int64)
	var wg sync.WaitGroup
	for i := range c.Addresses() {
		hc := &http.Client{
			Transport: &http.Transport{
				TLSClientConfig: c.IdentitySource(nodetest.RolePath("superuser")).ClientTLSConfig(nodetest.AllowAnyID),
			},
		}
		post := func(route string, q, a any) error {
			body, _ := json.Marshal(q)
			response, err := hc.Post(c.Address(i)+route, "application/json", bytes.NewReader(body))
			if err != nil {
				return err
			}
			defer response.Body.Close()
			raw, err := io.ReadAll(response.Body)
			if err != nil {
				return err
			}
			if response.StatusCode != http.StatusOK {
				return fmt.Errorf("%d: %s", response.StatusCode, raw)
			}
			return json.Unmarshal(raw, a)
		}
		wg.Go(func() {
			for n := 0; ; n++ {
				select {
				case <-end:
					return
				default:
				}
				path, want := fmt.Sprintf("load/%d", i), fmt.Sprint(n)
				var changed types.ChangeResponse
				if err := post(types.RouteSecretPut, types.PutRequest{
					Path:   path,
					Values: secret.Values{"v": secret.Text(want)},
				}, &changed); err != nil {
					t.Errorf("put through peer %d: %v", i+1, err)
					return
				}
				var got struct {
					Values map[string]string `json:"values"`
				}
				if err := post(types.RouteSecretGet, types.GetRequest{Path: path}, &got); err != nil ||
					got.Values["v"] != want {
					t.Errorf("get through peer %d: %v %v, want %s", i+1, got.Values, err, want)
					return
				}
				done.Add(1)
			}
		})
	}
	return done, sync.OnceFunc(func() { close(end); wg.Wait() })
}

// Several rekeys in a row, one by each peer, with different numbers and different Keepers. No
// request fails. Peers that start afterwards unseal with only the new shares.
func TestSlowRekeyUnderLoad(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Keepers: 5})
	su := c.Client(nodetest.RolePath("superuser"))
	for i := range 40 {
		if _, err := su.Put(ctx, fmt.Sprintf("kept/%d", i), map[string]string{"v": fmt.Sprint(i)}, nil); err != nil {
			t.Fatal(err)
		}
	}
	done, stop := startLoad(t, c)
	defer stop()
	leader := c.WaitLeader()
	sets := map[string]bool{}
	for r, q := range []types.RekeyRequest{
		{Shares: 4, Threshold: 3, Keepers: []string{"keeper-2", "keeper-3", "keeper-4", "keeper-5"}},
		{Shares: 3, Threshold: 2, Keepers: []string{"keeper-3", "keeper-1", "keeper-2"}},
		{},
	} {
		before := done.Load()
		if err := c.Client(nodetest.RolePath("superuser"), (leader+r)%3).Rekey(ctx, q); err != nil {
			t.Fatal(err)
		}
		set := nodetest.WaitRekeyFinished(t, c, su)
		if sets[set.ID] || q.Shares > 0 &&
			(set.Shares != q.Shares || set.Threshold != q.Threshold ||
				strings.Join(set.Keepers, " ") != strings.Join(q.Keepers, " ")) {
			t.Fatalf("%+v became %+v", q, set)
		}
		sets[set.ID] = true
		if list, _ := nodetest.KeyEpochs(t, su, "data"); list[0] != "current" || len(list) != r+2 {
			t.Error("the data key was not rotated once with each rekey: ", list)
		}
		nodetest.Eventually(t, "the load goes on", func() error {
			if done.Load() < before+5 && !t.Failed() {
				return errors.New("not yet")
			}
			return nil
		})
	}
	stop()
	for i := range 3 {
		c.Stop(i)
	}
	for i := range 3 {
		c.Start(i)
	}
	c.WaitReady()
	for i := range 3 {
		cl := c.Client(nodetest.RolePath("superuser"), i)
		for k := range 40 {
			if got, _, err := cl.Get(ctx, fmt.Sprintf("kept/%d", k), 0); err != nil || got["v"] != fmt.Sprint(k) {
				t.Fatal(got, err)
			}
		}
	}
}

// Only the peer that did the rekey has the new root key, and too few Keepers have their shares.
// However long the other peers lack the new key, no peer drops its keys. Restarted Keepers get
// their shares from the peer that has them, even if another one leads.
func TestRekeyLeavesNoLastPeer(t *testing.T) {
	t.Parallel()
	var proxies []*nodetest.KeeperProxy
	c := nodetest.NewBootstrapped(t, nodetest.Options{Configure: func(i int, cfg *node.Config) {
		nodetest.WithKeeperProxies(t, 1, &proxies)(i, cfg)
		nodetest.WithKeeperProxies(t, 2, &proxies)(i, cfg)
	}})
	su := c.Client(nodetest.RolePath("superuser"), 0)
	nodetest.Eventually(t, "another peer leads", func() error {
		if leader := c.WaitLeader(); leader == 0 {
			return cmp.Or(c.Node(0).TransferLeadershipTo(ctx, "nexus-2"), errors.New("not seen yet"))
		}
		return nil
	})
	for _, g := range proxies {
		g.SetCut(true)
	}
	if err := su.Rekey(ctx, types.RekeyRequest{}); err != nil {
		t.Fatal(err)
	}
	c.StopKeeper(0)
	c.StopKeeper(1)
	for i := range 3 { // as the leader would
		if err := c.Node(i).RotateInherited(time.Now().Add(-time.Hour)); err != nil {
			t.Fatal(err)
		}
	}
	for i := range 3 {
		if c.Node(i).Health().Sealed {
			t.Errorf("nexus-%d gave up its keys", i+1)
		}
	}
	c.StartKeeper(0)
	c.StartKeeper(1)
	nodetest.Eventually(t, "the Keepers have their shares again", func() error {
		status, err := su.Status(ctx)
		for _, k := range status.Keepers {
			if k.Health != "good" {
				return fmt.Errorf("%s is %s: %s", k.Name, k.Health, k.Detail)
			}
		}
		return err
	})
	for _, g := range proxies {
		g.SetCut(false)
	}
	nodetest.WaitRekeyFinished(t, c, su)
}

// A peer that cannot get the new root key still serves with its old keys, reports the problem,
// and keeps trying. For some time, no key that it uses is rotated.
func TestSlowRekeyWithoutKeepersForOnePeer(t *testing.T) {
	t.Parallel()
	for name, leads := range map[string]int{"a follower": 0, "the leader": 2} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			rekeyWithoutKeepersForOnePeer(t, leads)
		})
	}
}

// leads is the number of the leader. The third peer cannot reach the Keepers.
func rekeyWithoutKeepersForOnePeer(t *testing.T, leads int) {
	var proxies []*nodetest.KeeperProxy
	c := nodetest.New(t, nodetest.Options{Configure: nodetest.WithKeeperProxies(t, 2, &proxies)})
	c.Bootstrap()
	c.WaitReady()
	su := c.Client(nodetest.RolePath("superuser"), 0, 1)
	lead := func() {
		t.Helper()
		nodetest.Eventually(t, "the right one leads", func() error {
			leader := c.WaitLeader()
			if leader == leads {
				return nil
			}
			return cmp.Or(c.Node(leader).TransferLeadershipTo(ctx, fmt.Sprint("nexus-", leads+1)),
				errors.New("not seen yet"))
		})
	}
	lead()
	cut := func(closed bool) {
		for _, g := range proxies {
			g.SetCut(closed)
		}
	}
	done, stop := startLoad(t, c)
	defer stop()
	cut(true)
	if err := su.Rekey(ctx, types.RekeyRequest{}); err != nil {
		t.Fatal(err)
	}
	nodetest.Eventually(t, "it says that it serves on", func() error {
		status, err := su.Status(ctx)
		if err != nil {
			return err
		}
		keys, err := su.Keys(ctx)
		if err != nil {
			return err
		}
		for _, p := range status.Peers {
			if old := p.ShareSet != keys.ShareSet.ID; p.Sealed || old != (p.ID == "nexus-3") ||
				old && !strings.Contains(p.Reason, "serves with its current keys") {
				return fmt.Errorf("%s: sealed %v, set %s, %s", p.ID, p.Sealed, p.ShareSet, p.Reason)
			}
		}
		if !keys.HasKeysFromOldRoot {
			t.Fatal("rotated from under it")
		}
		return nil
	})
	if err := c.Node(c.WaitLeader()).RotateInherited(time.Now()); err != nil { // check now, not at the next interval
		t.Fatal(err)
	}
	if keys, err := su.Keys(ctx); err != nil || !keys.HasKeysFromOldRoot {
		t.Fatal("rotated from under it: ", err)
	}
	var e *secret.Error
	if err := su.RotateKeys(ctx); !errors.As(err, &e) || e.Reason != "rekey_unfinished" ||
		!strings.Contains(e.Message, "nexus-3") {
		t.Fatal(err)
	}
	before := done.Load()
	nodetest.Eventually(t, "the load goes on", func() error {
		if done.Load() < before+5 && !t.Failed() {
			return errors.New("not yet")
		}
		return nil
	})
	cut(false)
	nodetest.WaitRekeyFinished(t, c, su)
	stop()

	// After another rekey, the cluster waits for the peer again, but not forever. If that peer
	// leads, it hands leadership to one with the keys.
	lead()
	cut(true)
	if err := su.Rekey(ctx, types.RekeyRequest{}); err != nil {
		t.Fatal(err)
	}
	nodetest.Eventually(t, "the wait is over", func() error {
		if err := c.Node(c.WaitLeader()).RotateInherited(time.Now().Add(-time.Hour)); err != nil {
			return err
		}
		if !c.Node(2).Health().Sealed {
			return errors.New("it has not noticed")
		}
		return nil
	})
	cut(false)
	nodetest.WaitRekeyFinished(t, c, su)
}

// An operator seals the cluster during a rekey. The rekey then has no effect, however far it
// had come. Rotations wait for the rekey, and canceling also ends it.
func TestSlowRekeyInterrupted(t *testing.T) {
	t.Parallel()
	var proxies []*nodetest.KeeperProxy
	c := nodetest.New(t, nodetest.Options{Configure: nodetest.WithKeeperProxies(t, 2, &proxies)})
	c.Bootstrap()
	c.WaitReady()
	su, slow := c.Client(nodetest.RolePath("superuser"), 0, 1), c.Client(nodetest.RolePath("superuser"), 2)
	before, err := su.Keys(ctx)
	if err != nil {
		t.Fatal(err)
	}
	for _, interrupt := range []struct {
		reason string
		by     func() error
	}{
		{"superseded", func() error { _, err := su.CancelRekey(ctx); return err }},
		// force does not wait for the Keeper that hangs
		{"sealed_by_operator", func() error { return su.ForceSeal(ctx, "") }},
	} {
		release := proxies[1].Hold() // the rekey has placed all shares but one
		defer release()
		outcome := make(chan error, 1)
		go func() { outcome <- slow.Rekey(ctx, types.RekeyRequest{}) }()
		nodetest.Eventually(t, "a rekey under way", func() error {
			keys, err := su.Keys(ctx)
			if err == nil && keys.PendingShareSet == nil {
				err = errors.New("none is pending")
			}
			return err
		})
		var e *secret.Error
		if err := su.RotateKeys(ctx); !errors.As(err, &e) || e.Reason != "share_set_pending" {
			t.Error("a rotation during a rekey: ", err)
		}
		if err := interrupt.by(); err != nil {
			t.Fatal(err)
		}
		release()
		if err := <-outcome; !errors.As(err, &e) || e.Reason != interrupt.reason {
			t.Errorf("%s: %v", interrupt.reason, err)
		}
		if err := su.Unseal(ctx, ""); err != nil {
			t.Fatal(err)
		}
		c.WaitReady()
		nodetest.Eventually(t, "nothing has changed", func() error {
			keys, err := su.Keys(ctx)
			if err == nil &&
				(keys.PendingShareSet != nil || keys.HasKeysFromOldRoot || keys.ShareSet.ID != before.ShareSet.ID) {
				t.Fatalf("%+v", keys)
			}
			return err
		})
	}
	if err := slow.Rekey(ctx, types.RekeyRequest{}); err != nil {
		t.Fatal(err)
	}
	nodetest.WaitRekeyFinished(t, c, su)
}

func TestSlowRekeyRefusals(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{Keepers: 4})
	leader := c.WaitLeader()
	su := c.Client(nodetest.RolePath("superuser"), leader)
	keys, err := su.Keys(ctx)
	if err != nil {
		t.Fatal(err)
	}
	refused := func(name string, code secret.Code, reason, says string, q types.RekeyRequest) {
		t.Helper()
		err := su.Rekey(ctx, q)
		var e *secret.Error
		if !errors.As(err, &e) || e.Code != code || e.Reason != reason || !strings.Contains(e.Error(), says) {
			t.Errorf("%s: %v", name, err)
		}
		now, err := su.Keys(ctx)
		if err != nil || now.PendingShareSet != nil || now.ShareSet.ID != keys.ShareSet.ID || now.HasKeysFromOldRoot {
			t.Errorf("%s: something changed: %+v, %v", name, now, err)
		}
	}
	refused("threshold above n", secret.CodeInvalid, "", "threshold of 5", types.RekeyRequest{Shares: 4, Threshold: 5})
	refused("too many shares", secret.CodeInvalid, "", "256", types.RekeyRequest{Shares: 256, Threshold: 2})
	refused("not the number of Keepers",
		secret.CodeInvalid, "", "as many Keepers", types.RekeyRequest{Shares: 3, Threshold: 2})
	refused("threshold 1", secret.CodeInvalid, "", "threshold of 1", types.RekeyRequest{Threshold: 1})
	refused("an unknown Keeper",
		secret.CodeInvalid, "", `"keeper-9"`, types.RekeyRequest{Keepers: []string{"keeper-1", "keeper-9"}})
	refused("a Keeper twice", secret.CodeInvalid, "", `"keeper-1" has two`, types.RekeyRequest{
		Keepers:   []string{"keeper-1", "keeper-1", "keeper-2"},
		Threshold: 2,
	})
	refused("a name too long",
		secret.CodeInvalid, "", "", types.RekeyRequest{Keepers: []string{strings.Repeat("k", 300)}})
	refused("no id", secret.CodeInvalid, "", "id", types.RekeyRequest{ID: "abc"})
	c.StopKeeper(3)
	refused("a Keeper down", secret.CodeConflict, "keepers_missing", "keeper-4 is unreachable", types.RekeyRequest{})
	for _, role := range []string{"admin", "operator", "recover", "restore"} {
		cl := c.Client(nodetest.RolePath(role))
		if err := cl.Rekey(ctx, types.RekeyRequest{}); secret.CodeOf(err) != secret.CodeDenied {
			t.Error(role, err)
		}
		if _, err := cl.CancelRekey(ctx); secret.CodeOf(err) != secret.CodeDenied {
			t.Error(role, err)
		}
	}
	if set, err := su.CancelRekey(ctx); err != nil || set != "" {
		t.Error(set, err)
	}

	// One peer does not know the new Keepers, and another one does not answer.
	other := (leader + 1) % 3
	three := types.RekeyRequest{Keepers: []string{"keeper-1", "keeper-2", "keeper-4"}}
	c.StartKeeper(3)
	c.Stop(other)
	name := fmt.Sprintf("nexus-%d", other+1)
	refused("a peer is down", secret.CodeConflict, "peer_unreachable", name, three)
	c.Configure(other, func(cfg *node.Config) {
		cfg.KeyManager.KeeperURLs = cfg.KeyManager.KeeperURLs[:strings.LastIndex(cfg.KeyManager.KeeperURLs,
			",keeper-4")]
	})
	c.Start(other)
	c.WaitReady()
	nodetest.Eventually(t, "the leader reaches it", func() error {
		if p := c.Node(leader).Status(ctx).Peers[other]; !p.Reachable {
			return errors.New(p.Reason)
		}
		return nil
	})
	refused("a peer does not know a Keeper",
		secret.CodeConflict, "keeper_unknown", name+` has no Keeper "keeper-4"`, three)
	c.Stop(other)
	three.Force = true
	if err := su.Rekey(ctx, three); err != nil {
		t.Fatal(err)
	}
	c.Start(other) // two of three are enough
	c.WaitReady()
	nodetest.WaitRekeyFinished(t, c, su)

	// If an operator has sealed the cluster, no peer has keys, and a rekey is refused.
	if err := su.Seal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	var e *secret.Error
	if err := su.Rekey(ctx, types.RekeyRequest{Keepers: three.Keepers, Force: true}); !errors.As(err, &e) ||
		e.Reason != "sealed_by_operator" {
		t.Error("rekeyed while sealed: ", err)
	}
	if err := su.Unseal(ctx, ""); err != nil {
		t.Fatal(err)
	}
	c.WaitReady()
}

// After a recovery from one peer, a rekey moves the keys to the new incarnation. The previous
// peers then get nothing from the Keepers, even if they had a majority.
func TestSlowRekeyAfterRecovery(t *testing.T) {
	t.Parallel()
	c := nodetest.NewBootstrapped(t, nodetest.Options{})
	su := c.Client(nodetest.RolePath("superuser"))
	if _, err := su.Put(ctx, "kept", map[string]string{"v": "1"}, nil); err != nil {
		t.Fatal(err)
	}
	status, err := su.Status(ctx)
	if err != nil {
		t.Fatal(err)
	}
	leader := c.WaitLeader()
	address := ""
	for _, p := range status.Peers {
		if p.ID == fmt.Sprintf("nexus-%d", leader+1) {
			address = p.Address
		}
	}
	for i := range 3 {
		c.Stop(i)
	}
	const owner = 65534 // as if the peer was a service with a user of its own
	if os.Geteuid() == 0 {
		if err := os.Chown(c.DataDir(leader), owner, owner); err != nil {
			t.Fatal(err)
		}
	}
	if _, _, err := node.RecoverAsSolePeer(ctx, node.RecoverOptions{
		DataDir:          c.DataDir(leader),
		AdvertiseAddress: address,
		Force:            true,
	}); err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(filepath.Join(c.DataDir(leader), "raft", "marker")); err != nil ||
		os.Geteuid() == 0 && info.Sys().(*syscall.Stat_t).Uid != owner {
		t.Errorf("the peer cannot read its files any more: %+v, %v", info, err)
	}
	c.Start(leader)
	c.WaitReady()
	alone := c.Client(nodetest.RolePath("superuser"), leader)
	if err := alone.Rekey(ctx, types.RekeyRequest{}); err != nil {
		t.Fatal(err)
	}
	nodetest.WaitRekeyFinished(t, c, alone)
	// The peer starts with the new shares, for its new incarnation.
	c.Stop(leader)
	c.Start(leader)
	c.WaitReady()
	if got, _, err := alone.Get(ctx, "kept", 0); err != nil || got["v"] != "1" {
		t.Fatal(got, err)
	}
	c.Stop(leader)
	before := []int{(leader + 1) % 3, (leader + 2) % 3}
	for _, i := range before {
		c.Start(i)
	}
	old := c.Client(nodetest.RolePath("superuser"), before...)
	nodetest.Eventually(t, "the Keepers refuse the previous peers", func() error {
		status, err := old.Status(ctx)
		if err != nil {
			return err
		}
		for _, k := range status.Keepers {
			if k.Health != "stale" {
				return fmt.Errorf("%+v", k)
			}
		}
		for _, p := range status.Peers {
			if p.Reachable && (!p.Sealed || !strings.Contains(p.Reason, "outdated request")) {
				return fmt.Errorf("%s: sealed %v, %s", p.ID, p.Sealed, p.Reason)
			}
		}
		if len(status.Keepers) == 0 {
			return errors.New("no Keeper was asked")
		}
		return nil
	})
}

// No peer has the new root key any more, and none can get it. The peers still serve with their
// old keys, however long that takes. A leader must not seal itself, because no other peer could
// take its place.
func TestSlowRekeyWhenNoPeerHasNewRootKey(t *testing.T) {
	t.Parallel()
	var proxies []*nodetest.KeeperProxy
	c := nodetest.New(t, nodetest.Options{
		Configure: func(i int, cfg *node.Config) { nodetest.WithKeeperProxies(t, i, &proxies)(i, cfg) },
	})
	c.Bootstrap()
	c.WaitReady()
	su := c.Client(nodetest.RolePath("superuser"), 0)
	for _, g := range proxies[3:] { // three Keepers for each peer
		g.SetCut(true)
	}
	if err := su.Rekey(ctx, types.RekeyRequest{}); err != nil {
		t.Fatal(err)
	}
	if err := su.Seal(ctx, "nexus-1"); err != nil {
		t.Fatal(err)
	}
	for i := 1; i < 3; i++ { // as the leader would
		if err := c.Node(i).RotateInherited(time.Now().Add(-time.Hour)); err != nil {
			t.Fatal(err)
		}
		if c.Node(i).Health().Sealed {
			t.Fatal("it sealed itself, and nobody can take its place")
		}
	}
	for _, g := range proxies {
		g.SetCut(false)
	}
	if err := su.Unseal(ctx, "nexus-1"); err != nil {
		t.Fatal(err)
	}
	nodetest.WaitRekeyFinished(t, c, su)
}
