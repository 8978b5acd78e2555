package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/tests/harness"
)

// All peers and Keepers are killed under load, and all disks are lost. Before that, one leader is
// killed. A bucket of a real S3 server and the shares of two people restore the cluster. It has
// every write that was acknowledged more than two seconds before the end, and no secret that was
// deleted by then. This also holds after a rekey, with archives from before it.
func TestLongLossOfEverything(t *testing.T) {
	t.Parallel()
	store := s3server.Start(t)
	address := store.Bucket(t, "archive")
	address = strings.Replace(address, "s3://archive?", "s3://archive/production/eu?", 1)
	env := []string{"AWS_ACCESS_KEY_ID=" + store.Access, "AWS_SECRET_ACCESS_KEY=" + store.Secret}
	c := newFaultCluster(t, harness.Options{
		Voters:  3,
		Keepers: 3,
		Args:    []string{"--archive", address, "--archive-snapshot-every", "5s"},
		Env:     env,
	})
	super := c.client(harness.SuperuserPath)
	load := c.load(super)
	load.more(200)
	c.eventually("keys are rotated", func() error { return super.RotateKeys(ctx) })
	c.Peer(c.leader(super)).Kill()
	load.more(100)
	for i := range c.Peers() {
		if c.Peer(i).Info().PID == 0 {
			c.must(c.Peer(i).Start())
		}
	}
	c.eventually("all peers serve", func() error { return c.CheckConverged(ctx, super) })
	c.eventually("the cluster is rekeyed", func() error {
		return super.Rekey(ctx, types.RekeyRequest{Shares: 3, Threshold: 2})
	})
	shares := c.recoveryFiles(t)
	load.more(200)
	c.eventually("the archive is not behind", func() error {
		a, err := archiveStatus(super)
		if err == nil && (a.LagSeconds >= 1.5 || a.Error != "") {
			err = fmt.Errorf("%+v", a)
		}
		return err
	})
	end := load.loseEverything()

	ctl := spikectl(t, env)
	open := []string{
		"--archive", address, "--share", shares.files[0], "--share", shares.files[2], "--identity", shares.key,
	}
	t.Log(ctl(append([]string{"snapshot", "verify"}, open...)...))
	if out := ctl("snapshot", "probe", "--archive", address); !strings.Contains(out, "conditional writes") {
		t.Errorf("probe: %s", out)
	}
	if out := ctl(append([]string{
		"snapshot", "prune", "--newest", "1", "--hourly", "1", "--daily", "0", "--weekly", "0", "--monthly", "0",
		"--yes",
	}, open...)...); strings.Contains(out, " 0 objects deleted") {
		t.Errorf("nothing was pruned: %s", out)
	}
	ctl(append([]string{
		"snapshot", "restore", "--data-dir", c.DataDir(0), "--id", harness.PeerName(0),
		"--peer-address", c.PeerAddress(0), "--yes",
	}, open...)...)
	first := c.restoreFromArchive(shares.requests[0], shares.requests[2])
	load.check(first, end.Add(-2*time.Second))
	_, err := first.Put(ctx, "afterwards", map[string]string{"v": "1"}, nil)
	c.must(err)
}
