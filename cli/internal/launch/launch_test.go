package launch_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cli/internal/launch"
)

// A change restarts the program, also when nothing is left in its environment.
func TestRestartWithAnEmptyEnvironment(t *testing.T) {
	t.Parallel()
	started := filepath.Join(t.TempDir(), "started")
	changes := make(chan []string)
	go func() {
		for _, err := os.Stat(started); err != nil; _, err = os.Stat(started) {
			time.Sleep(5 * time.Millisecond) // a poll
		}
		changes <- nil
	}()
	status, err := launch.Program{
		Command:    []string{"sh", "-c", `mkdir "$0" 2>/dev/null || exit 7; exec sleep 60`, started},
		EnvUpdates: changes,
	}.Run()
	if err != nil || status != 7 {
		t.Errorf("status %d, %v", status, err)
	}
}
