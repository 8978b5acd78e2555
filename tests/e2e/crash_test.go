package e2e

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"filippo.io/age"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/internal/testutil/race"
	"github.com/spike-ha/spike-ha/seal/recoveryfile"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// mortal returns the directory of the programs with failpoints.
var mortal = sync.OnceValues(func() (string, error) {
	dir := filepath.Join(bin, "mortal")
	out, err := exec.Command("go", "-C", "../..", "build", race.BuildFlag, "-tags", "failpoints", "-o", dir+"/",
		"./cmd/nexus", "./cmd/keeper").CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%w\n%s", err, out)
	}
	return dir, err
})

// crashCluster is a cluster whose processes are killed at given steps, under a light load.
type crashCluster struct {
	*faultCluster
	all  *client.Client // client of a superuser for all peers
	each []*client.Client

	load    sync.WaitGroup
	stop    chan struct{}
	mu      sync.Mutex
	written []string // acknowledged secrets
}

func newCrashCluster(t *testing.T, keepers int) *crashCluster {
	t.Helper()
	dir, err := mortal()
	if err != nil {
		t.Fatal(err)
	}
	c := &crashCluster{
		faultCluster: newFaultCluster(t, harness.Options{Voters: 3, Keepers: keepers, Binaries: dir, Failpoints: true}),
		stop:         make(chan struct{}),
	}
	c.all = c.client(harness.SuperuserPath)
	for i := range c.Peers() {
		c.each = append(c.each, c.client(harness.SuperuserPath, i))
	}
	c.eventually("the level has risen", func() error { return c.all.RotateKeys(ctx, "audit-path") })
	writer := c.client(harness.SuperuserPath)
	// Light load: each write is read again through every peer.
	pace := time.NewTicker(10 * time.Millisecond)
	t.Cleanup(pace.Stop)
	c.load.Go(func() {
		for n := 0; ; n++ {
			select {
			case <-c.stop:
				return
			case <-pace.C:
			}
			path := fmt.Sprintf("load/%d", n)
			_, err := writer.Put(ctx, path, map[string]string{"v": path}, nil)
			if err != nil && secret.CodeOf(err) != secret.CodeOutcomeUnknown {
				t.Errorf("put: %v", err)
				return
			}
			if err == nil {
				c.mu.Lock()
				c.written = append(c.written, path)
				c.mu.Unlock()
			}
		}
	})
	return c
}

// kill makes a process die at a step of a command. Then it starts the process again, and repeats
// the command until it completes. first sends the command to the victim, and again sends it to any
// peer.
func (c *crashCluster) kill(step failpoint.Name, victim *process.Child, first, again func(context.Context) error) {
	c.t.Helper()
	c.killAny(step, []*process.Child{victim}, first, again)
}

// killLeader is kill for a step that the leader takes in the background. An election may happen at
// any time, so the step is armed at all peers.
func (c *crashCluster) killLeader(step failpoint.Name, first, again func(context.Context) error) {
	c.t.Helper()
	var all []*process.Child
	for i := range c.Peers() {
		all = append(all, c.Peer(i))
	}
	c.killAny(step, all, first, again)
}

// killAny is kill for the candidate that reaches the step first.
func (c *crashCluster) killAny(
	step failpoint.Name, candidates []*process.Child, first, again func(context.Context) error,
) {
	c.t.Helper()
	limit, cancel := context.WithCancel(ctx)
	defer cancel()
	for _, p := range candidates {
		if _, _, ok := p.PID(); !ok {
			c.t.Fatalf("%s does not run", p.Name)
		}
		c.must(c.ArmFailpoint(p, step))
	}
	var wait sync.WaitGroup
	var result atomic.Value // of the command; it matters only if the process survives
	result.Store("no answer")
	wait.Go(func() { result.Store(fmt.Sprint(first(limit))) })
	c.eventually(fmt.Sprintf("a process reaches %s", step), func() error {
		if !slices.ContainsFunc(candidates, c.ReachedFailpoint) {
			return fmt.Errorf("none has; error of the command: %s", result.Load())
		}
		return nil
	})
	victims := slices.DeleteFunc(candidates, c.DisarmFailpoint)
	for _, p := range victims {
		c.eventually(fmt.Sprintf("%s dies at %s", p.Name, step), func() error {
			if _, _, ok := p.PID(); ok {
				return errors.New("it lives")
			}
			return nil
		})
	}
	cancel()
	wait.Wait()
	for _, p := range victims {
		c.must(p.Start())
		c.t.Logf("%s died at %s", p.Name, step)
	}
	c.eventually(fmt.Sprintf("after a crash at %s the same completes", step), func() error { return again(ctx) })
}

// finish stops the load, restarts every peer, and reads all acknowledged writes through each of
// them.
func (c *crashCluster) finish() {
	c.t.Helper()
	close(c.stop)
	c.load.Wait()
	for i := range c.Peers() {
		c.Peer(i).Kill()
	}
	for i := range c.Peers() {
		c.must(c.Peer(i).Start())
	}
	c.checkReadable()
}

func (c *crashCluster) checkReadable() {
	c.t.Helper()
	c.eventually("all peers serve the same state", func() error { return c.CheckConverged(ctx, c.all) })
	for i, cl := range c.each {
		for _, path := range c.written {
			if got, _, err := cl.Get(ctx, path, 0); err != nil || got["v"] != path {
				c.t.Fatalf("%s through %s: %v, %v", path, harness.PeerName(i), got, err)
			}
		}
	}
	c.t.Logf("%d acknowledged writes are on every peer", len(c.written))
}

// checkRekeyed waits until a rekey is complete and all records are under new keys.
func (c *crashCluster) checkRekeyed() {
	c.t.Helper()
	c.eventually("the previous keys are rotated", func() error {
		keys, err := c.all.Keys(ctx)
		if err == nil && (keys.PendingShareSet != nil || keys.HasKeysFromOldRoot || keys.RecordsToReencrypt > 0) {
			err = fmt.Errorf("pending %v, inherited %v, %d stale",
				keys.PendingShareSet, keys.HasKeysFromOldRoot, keys.RecordsToReencrypt)
		}
		return err
	})
}

// shares returns the current recovery shares.
func (c *crashCluster) shares() (list []types.SubmitShareRequest) {
	c.t.Helper()
	key, err := age.GenerateX25519Identity()
	c.must(err)
	files, err := c.client("/spike/pilot/role/recover").Recover(ctx, types.RecoverRequest{
		Recipients:        []string{key.Recipient().String()},
		AllowSingleHolder: true,
	})
	c.must(err)
	for _, f := range files {
		file, err := recoveryfile.Parse([]byte(f.Content))
		c.must(err)
		share, err := file.DecryptShare(key)
		c.must(err)
		list = append(list, types.SubmitShareRequest{
			Index:   file.ShareIndex,
			Share:   share,
			Cluster: file.Cluster.ID[:],
			Set:     file.ShareSetID[:],
		})
	}
	return list
}

// During a rekey, the peer that does it is killed at each step, and a Keeper at each of its steps.
// The peer may or may not be the leader. The same command then completes the rekey exactly once. In
// the end old shares are refused, and new ones unseal the cluster.
func TestLongCrashesInRekey(t *testing.T) {
	t.Parallel()
	c := newCrashCluster(t, 3)
	old := c.shares()
	rekey := func(i int) (first, again func(context.Context) error) {
		c.eventually("the peer reaches all others", func() error { return serves(c.each[i], 3) })
		q := types.RekeyRequest{ID: types.NewID(), Shares: 3, Threshold: 2}
		return func(ctx context.Context) error { return c.each[i].Rekey(ctx, q) }, func(ctx context.Context) error {
			return c.all.Rekey(ctx, q)
		}
	}
	for n, step := range []failpoint.Name{
		failpoint.BeforeShareSetBegin, failpoint.AfterShareSetBegin, failpoint.AfterOneSharePlaced,
		failpoint.AfterAllSharesPlaced,
		failpoint.BeforeShareSetCommit, failpoint.AfterShareSetCommit, failpoint.AfterSharesActivated,
	} {
		at := (c.leader(c.all) + n%2) % 3 // the leader or a follower
		before, err := c.all.Keys(ctx)
		c.must(err)
		first, again := rekey(at)
		var between types.KeysResponse
		c.kill(step, c.Peer(at), first, func(ctx context.Context) (err error) {
			if between.ShareSet == nil {
				if between, err = c.all.Keys(ctx); err != nil {
					return err
				}
			}
			return again(ctx)
		})
		after, err := c.all.Keys(ctx)
		c.must(err)
		done := between.ShareSet.ID != before.ShareSet.ID
		if after.PendingShareSet != nil || after.ShareSet.ID == before.ShareSet.ID ||
			done && after.ShareSet.ID != between.ShareSet.ID {
			t.Errorf("%s: the set was %v, then %v, and is %v; pending %v",
				step, before.ShareSet, between.ShareSet, after.ShareSet, after.PendingShareSet)
		}
		if committed := step == failpoint.AfterShareSetCommit ||
			step == failpoint.AfterSharesActivated; committed != done {
			t.Errorf("%s: committed is %v", step, done)
		}
	}
	for n, step := range []failpoint.Name{
		failpoint.BeforeKeeperStoresShare, failpoint.AfterKeeperStoresShare, failpoint.BeforeKeeperSendsShare,
		failpoint.BeforeKeeperDropsOldShare, failpoint.AfterKeeperDropsOldShare,
	} {
		at := (c.leader(c.all) + n) % 3
		first, again := rekey(at)
		c.kill(step, c.Keeper(n%3), first, again)
	}
	// A rekey fails because a Keeper is missing, and its peer dies while it abandons the set.
	at := c.leader(c.all)
	first, again := rekey(at)
	c.Keeper(0).Kill()
	c.kill(failpoint.BeforeShareSetAbandon, c.Peer(at), first, func(ctx context.Context) error {
		if _, _, up := c.Keeper(0).PID(); !up {
			c.must(c.Keeper(0).Start())
		}
		return again(ctx)
	})
	c.checkRekeyed()
	present := c.shares()
	c.finish()

	for i := range 3 {
		c.Peer(i).Kill()
		c.Keeper(i).Kill()
	}
	for i := range 3 {
		c.must(c.Keeper(i).Start())
		c.must(c.Peer(i).Start())
	}
	restore := c.client("/spike/pilot/role/restore")
	give := func(r types.SubmitShareRequest) (answer types.SubmitShareResponse, err error) {
		c.eventually("a leader takes shares", func() error {
			limit, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			answer, err = restore.Restore(limit, r)
			if code := secret.CodeOf(err); code == secret.CodeUnavailable || code == secret.CodeOutcomeUnknown {
				return err
			}
			return nil
		})
		return answer, err
	}
	for _, r := range old {
		if _, err := give(r); secret.CodeOf(err) != secret.CodeInvalid {
			t.Errorf("share %d from before the rekeys: %v", r.Index, err)
		}
	}
	// The leader dies after it has enough shares, and then after it has the keys. The operator
	// gives the shares again.
	for _, step := range []failpoint.Name{failpoint.AfterRecoverySharesCollected, failpoint.AfterRecoveryUnseal} {
		leader := c.leader(c.all)
		feed := func(ctx context.Context) error {
			for _, r := range present[:2] {
				if _, err := restore.Restore(ctx, r); err != nil && secret.CodeOf(err) != secret.CodeInvalid {
					return err
				}
			}
			return nil
		}
		c.kill(step, c.Peer(leader), feed, func(context.Context) error { return nil })
		if step == failpoint.AfterRecoverySharesCollected {
			continue
		}
		c.eventually("the cluster is open again", func() error {
			if err := feed(ctx); err != nil {
				return err
			}
			return c.CheckConverged(ctx, c.all)
		})
	}
	c.checkReadable()
}

// Rotation, re-encryption, refills of Keepers, and an operator's seal: the peer that does the work
// is killed at each step.
func TestLongCrashesInRotation(t *testing.T) {
	t.Parallel()
	c := newCrashCluster(t, 3)
	rotate := func(cl *client.Client) func(context.Context) error {
		return func(ctx context.Context) error { return cl.RotateKeys(ctx, "data") }
	}
	for n, step := range []failpoint.Name{failpoint.BeforeKeyringReplace, failpoint.AfterKeyringReplace} {
		c.eventually("all peers serve", func() error { return serves(c.all, 3) })
		at := (c.leader(c.all) + n) % 3
		c.kill(step, c.Peer(at), rotate(c.each[at]), rotate(c.all))
	}
	for _, step := range []failpoint.Name{
		failpoint.BeforeReencryptCommit, failpoint.AfterReencryptCommit, failpoint.BeforeRetiredKeysArchive,
	} {
		// A rotation with an unknown outcome may not have happened, and then no peer takes the step.
		rotated := func(ctx context.Context) error {
			return harness.Poll(ctx, func() error { return rotate(c.all)(ctx) })
		}
		c.killLeader(step, rotated, rotate(c.all))
	}
	c.eventually("nothing is under a previous key", func() error {
		keys, err := c.all.Keys(ctx)
		if err != nil {
			return err
		}
		for _, e := range keys.Epochs {
			if e.Purpose == "data" && e.Status == "retired" {
				return fmt.Errorf("%+v", e)
			}
		}
		return nil
	})
	for n, step := range []failpoint.Name{failpoint.BeforeKeeperRefill, failpoint.AfterKeeperRefill} {
		// Peers that have just restarted need the Keepers before one of them loses its share.
		c.eventually("all peers serve", func() error { return serves(c.all, 3) })
		empty := func(context.Context) error { // a Keeper loses its share
			c.Keeper(n).Kill()
			return c.Keeper(n).Start()
		}
		c.killLeader(step, empty, func(context.Context) error {
			s, err := status(c.all)
			if err == nil && slices.ContainsFunc(s.Keepers, func(k types.KeeperStatus) bool {
				return k.Health != "good"
			}) {
				err = fmt.Errorf("%+v", s.Keepers)
			}
			return err
		})
	}
	close(c.stop) // no writes while the cluster is sealed
	c.load.Wait()
	c.stop = make(chan struct{})
	for n, step := range []failpoint.Name{
		failpoint.BeforeSealCommit, failpoint.BeforeUnsealCommit, failpoint.AfterSealCommit,
		failpoint.AfterUnsealCommit,
	} {
		if n%2 == 0 {
			c.eventually("all peers serve", func() error { return serves(c.all, 3) })
		}
		at := (c.leader(c.all) + n/2) % 3
		act := func(cl *client.Client) func(context.Context) error {
			return func(ctx context.Context) error {
				if n%2 == 0 {
					return cl.Seal(ctx, "")
				}
				return cl.Unseal(ctx, "")
			}
		}
		c.kill(step, c.Peer(at), act(c.each[at]), act(c.all))
	}
	c.finish()
}
