// Package upgrade runs clusters with peers of the previous version and of this version.
package upgrade

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/testutil/interop"
	// The import makes a cached test result invalid when the programs change.
	_ "github.com/spike-ha/spike-ha/cli"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	_ "github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness"
)

const timeout = 90 * time.Second

// build builds the programs of this version, and those of the version that the file previous names,
// from the history of this repository.
func build(t *testing.T) (before, now string) {
	t.Helper()
	raw, err := os.ReadFile("previous")
	if err != nil {
		t.Fatal(err)
	}
	commit := strings.TrimSpace(string(raw))
	if commit == "" {
		t.Skip("the formats have begun anew in this commit: there is no version before it that they fit")
	}
	interop.Require(t, "git")
	if err := exec.Command("git", "cat-file", "-e", commit+"^{commit}").Run(); err != nil {
		t.Fatalf("this test builds commit %s, which this clone lacks; run git fetch --unshallow", commit)
	}
	before, now = filepath.Join(t.TempDir(), "before"), filepath.Join(t.TempDir(), "now")
	shell := func(dir, command string, args ...string) {
		t.Helper()
		cmd := exec.Command(command, args...)
		cmd.Dir = dir
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%s %s: %v\n%s", command, strings.Join(args, " "), err, out)
		}
	}
	shell(".", "./build-previous", before)
	// With the settings of build-previous and "make build", so that the libraries are compiled once.
	shell("../..", "env", "CGO_ENABLED=0", "go", "build", "-trimpath", "-o", now+"/", "./cmd/...")
	return before, now
}

type upgradeCluster struct {
	*harness.Cluster
	t        *testing.T
	operator *client.Client
	now      string // directory with the programs of this version
}

func (u *upgradeCluster) must(err error) {
	u.t.Helper()
	if err != nil {
		u.t.Fatal(err)
	}
}

func (u *upgradeCluster) eventually(what string, check func() error) {
	u.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if err := harness.Poll(ctx, check); err != nil {
		u.t.Fatalf("%s: %v", what, err)
	}
}

// restart stops a process and starts it again with another build.
func (u *upgradeCluster) restart(p *process.Child, binaries string) {
	u.t.Helper()
	u.must(p.Stop(nil))
	p.Binary = filepath.Join(binaries, filepath.Base(p.Binary))
	u.must(p.Start())
}

// lead makes each voter the leader for a while, and uses the cluster through every peer during that
// time.
func (u *upgradeCluster) lead(round string) {
	u.t.Helper()
	ctx := u.t.Context()
	for i := range u.Peers() {
		u.eventually(harness.PeerName(i)+" leads", func() error {
			s, err := u.operator.Status(ctx)
			if err != nil {
				return err
			}
			if s.Leader == harness.PeerName(i) {
				return nil
			}
			return errors.Join(fmt.Errorf("%s leads", s.Leader),
				u.operator.TransferLeadership(ctx, harness.PeerName(i)))
		})
		for via := range u.Peers() {
			cl, done, err := u.Client(ctx, harness.SuperuserPath, via)
			u.must(err)
			path, value := fmt.Sprintf("%s/%d/%d", round, i, via), map[string]string{"v": strconv.Itoa(via)}
			if _, err := cl.Put(ctx, path, value, nil); err != nil {
				u.t.Errorf("put through %s while %s leads: %v", harness.PeerName(via), harness.PeerName(i), err)
			}
			other, done2, err := u.Client(ctx, harness.SuperuserPath, (via+1)%u.Peers())
			u.must(err)
			if got, _, err := other.Get(ctx, path, 0); err != nil || got["v"] != value["v"] {
				u.t.Errorf("%s through %s while %s leads: %v, %v",
					path, harness.PeerName((via+1)%u.Peers()), harness.PeerName(i), got, err)
			}
			done()
			done2()
		}
	}
}

// A cluster of the previous version is upgraded peer by peer under load. No request fails, and
// peers of each version can lead the others. The format level rises only after the last peer was
// upgraded. Before that, a peer of the previous version can start again.
func TestInteropUpgrade(t *testing.T) {
	t.Parallel()
	before, now := build(t)
	dir, err := os.MkdirTemp("", "spike") // short, because socket paths have a limit
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	c, err := harness.Start(ctx, harness.Options{Dir: dir, Binaries: before, Voters: 3, Keepers: 3})
	t.Cleanup(func() {
		c.Close()
		if t.Failed() {
			c.WriteLogTails(t.Output(), 4000)
		}
		os.RemoveAll(dir)
	})
	if err != nil {
		t.Fatal(err)
	}
	operator, done, err := c.Client(t.Context(), harness.SuperuserPath)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(done)
	u := &upgradeCluster{c, t, operator, now}

	begun, err := operator.Status(t.Context())
	u.must(err)
	stop := u.load()
	u.keepers("a new Keeper among peers of the version before", 0)
	for i := range c.Peers() {
		if s, err := operator.Status(t.Context()); err != nil || s.FormatLevel != begun.FormatLevel {
			t.Errorf("with %s not upgraded the level is %d, after %d: %v",
				harness.PeerName(i), s.FormatLevel, begun.FormatLevel, err)
		}
		u.restart(c.Peer(i), now)
		u.eventually("all serve", func() error { return serves(operator) })
		u.lead(fmt.Sprint("upgraded-", i+1))
	}
	u.keepers("one Keeper of the version before", 1)
	u.keepers("all Keepers are new", 2)
	u.eventually("the level rises", func() error {
		s, err := operator.Status(t.Context())
		if err == nil && s.FormatLevel != fsm.SupportedFormatLevel {
			err = fmt.Errorf("it is %d", s.FormatLevel)
		}
		return err
	})
	stop()
	u.eventually("all peers have one state", func() error { return c.CheckConverged(t.Context(), operator) })

	p := c.Peer(0)
	u.restart(p, before)
	if begun.FormatLevel == fsm.SupportedFormatLevel { // a return to the previous version is still possible
		u.eventually("all serve", func() error { return serves(operator) })
		return
	}
	u.eventually("the version before stops", func() error {
		if info := p.Info(); info.State != process.ExitedUnexpectedly {
			return fmt.Errorf("it is %s", info.State)
		}
		return nil
	})
	if words := p.LastLogLine(); !strings.Contains(words, "newer") {
		t.Errorf("it says: %s", words)
	}
	p.Binary = filepath.Join(now, "nexus")
	u.must(p.Start())
	u.eventually("all peers have one state", func() error { return c.CheckConverged(t.Context(), operator) })
}

// keepers upgrades one Keeper and waits until all Keepers have their shares.
func (u *upgradeCluster) keepers(what string, i int) {
	u.t.Helper()
	u.restart(u.Keeper(i), u.now)
	u.eventually("all Keepers have their shares: "+what, func() error {
		// A peer of the previous version passes every request on, beyond the limit of the Keepers.
		wait.Sleep(u.t.Context(), 100*time.Millisecond)
		s, err := u.operator.VerifyKeepers(u.t.Context()) // the status may be a second old
		if err != nil {
			return err
		}
		for _, k := range s.Keepers {
			if k.Health != "good" {
				return fmt.Errorf("%s: %s", k.Name, k.Health)
			}
		}
		return nil
	})
}

func serves(operator *client.Client) error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	s, err := operator.Status(ctx)
	if err != nil {
		return err
	}
	for _, p := range s.Peers {
		if !p.Reachable || p.Sealed {
			return fmt.Errorf("%s is %s, sealed %v: %s", p.ID, p.State, p.Sealed, p.Reason)
		}
	}
	return nil
}

// load increments one secret until stop is called. stop checks that no acknowledged write is
// missing.
func (u *upgradeCluster) load() (stop func()) {
	cl, done, err := u.Client(u.t.Context(), harness.SuperuserPath)
	u.must(err)
	ended := make(chan struct{})
	acknowledged := 0
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			select {
			case <-ended:
				return
			default:
			}
			expect := secret.Version(acknowledged)
			if _, err := cl.Put(context.Background(), "counter", map[string]string{"n": strconv.Itoa(acknowledged + 1)},
				&expect); err != nil {
				u.t.Errorf("after %d writes: %v", acknowledged, err)
				return
			}
			acknowledged++
		}
	})
	return func() {
		close(ended)
		wg.Wait()
		defer done()
		got, _, err := cl.Get(context.Background(), "counter", 0)
		if err != nil || got["n"] != strconv.Itoa(acknowledged) {
			u.t.Errorf("the counter is %v after %d acknowledged steps: %v", got, acknowledged, err)
		}
		u.t.Logf("%d writes were acknowledged", acknowledged)
	}
}
