package harness

import (
	"errors"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/tests/harness/faultfs"
)

// mount puts a file system with faults under the data directory of each peer.
func (c *Cluster) mount() error {
	for i := range c.o.Voters + c.o.Learners {
		disk, err := faultfs.Mount(filepath.Dir(c.DataDir(i)), c.path("behind", PeerName(i)))
		if err != nil {
			return err
		}
		c.disks = append(c.disks, disk)
	}
	return nil
}

// Disk returns the disk under the data directory of peer i. It needs Options.FaultyDisks.
func (c *Cluster) Disk(i int) *faultfs.FS { return c.disks[i] }

// PowerLoss kills peers at the same time. Their disks lose all data that was not durable: see
// faultfs.FS.LosePower. The peers stay down.
func (c *Cluster) PowerLoss(random *rand.Rand, peers ...int) error {
	var wait sync.WaitGroup
	failed := make([]error, len(peers))
	for k, i := range peers {
		var some *rand.Rand // separate source for each peer
		if random != nil {
			some = rand.New(rand.NewPCG(random.Uint64(), random.Uint64()))
		}
		wait.Go(func() {
			failed[k] = c.peers[i].KillThenCall(func() error { return c.disks[i].LosePower(some) })
		})
	}
	wait.Wait()
	return errors.Join(failed...)
}

// unmount unmounts the disks after all their processes have ended.
func (c *Cluster) unmount() (failed error) {
	for _, d := range c.disks {
		failed = errors.Join(failed, d.Close())
	}
	return failed
}

// restartDelay is the pause before a restart, as with systemd and Kubernetes.
const restartDelay = time.Second

// supervise restarts a process that has ended by itself, unless its exit status says that a restart
// does not help.
func (c *Cluster) supervise(p *process.Child, how string) {
	if how == "exit status 65" {
		return
	}
	go func() {
		select {
		case <-c.closing:
		case <-time.After(restartDelay):
			_ = p.Start() // the test may have started it already
		}
	}()
}
