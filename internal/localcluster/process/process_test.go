package process_test

import (
	"errors"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"testing"

	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// Start waits while KillThenCall works on the files of a process.
func TestKillAndRunBlocksRestart(t *testing.T) {
	t.Parallel()
	spawner := process.NewSpawner()
	t.Cleanup(spawner.Close)
	c := &process.Child{
		Name:    "sleep",
		Binary:  "/bin/sleep",
		Args:    []string{"1000"},
		LogFile: filepath.Join(t.TempDir(), "log"),
		Spawner: spawner,
	}
	t.Cleanup(func() { _ = c.Kill() })
	for range 20 {
		if err := c.Start(); err != nil {
			t.Fatal(err)
		}
		var done atomic.Bool
		started := make(chan error)
		if err := c.KillThenCall(func() error {
			if _, _, runs := c.PID(); runs {
				t.Error("it runs still")
			}
			begun := make(chan bool)
			go func() {
				close(begun)
				err := c.Start()
				if !done.Load() {
					t.Error("it was started meanwhile")
				}
				started <- err
			}()
			<-begun
			defer done.Store(true)
			return exec.Command("/bin/true").Run() // takes long enough for another process to start
		}); err != nil {
			t.Fatal(err)
		}
		if err := <-started; err != nil {
			t.Fatal(err)
		}
		if err := c.KillThenCall(func() error { return nil }); err != nil {
			t.Fatal(err)
		}
		// KillThenCall also works for a process that does not run.
		if err := c.KillThenCall(func() error { return nil }); err != nil {
			t.Fatal(err)
		}
	}
}

// Stop succeeds when the process ends just before it would be killed.
func TestStopWhileTheProcessEnds(t *testing.T) {
	t.Parallel()
	spawner := process.NewSpawner()
	t.Cleanup(spawner.Close)
	hurry := make(chan struct{})
	c := &process.Child{
		Name:    "sleep",
		Binary:  "/bin/sleep",
		Args:    []string{"1000"},
		LogFile: filepath.Join(t.TempDir(), "log"),
		Spawner: spawner,
	}
	c.OnStateChange = func() {
		if _, _, runs := c.PID(); !runs {
			hurry <- struct{}{}
		}
	}
	if err := c.Start(); err != nil {
		t.Fatal(err)
	}
	if err := c.Stop(hurry); err != nil || c.Info().State != process.Stopped {
		t.Errorf("it is %s: %v", c.Info().State, err)
	}
	if err := c.Stop(nil); !errors.Is(err, process.ErrNotRunning) {
		t.Errorf("a second stop: %v", err)
	}
}
