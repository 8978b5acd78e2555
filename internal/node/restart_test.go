package node_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/node"
)

func TestExitStatus(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		err      error
		status   int
		restarts bool // if the process has run long enough
	}{
		{nil, 0, false},
		{errors.New("wrong flag"), node.ExitFailed, false},
		{cluster.ErrDirInUse, node.ExitFailed, false},
		{cluster.ErrNoProgress, node.ExitRestart, true},
		{cluster.ErrDiskHung, node.ExitRestart, false}, // the disk would hang again
		{&cluster.CorruptLogError{}, node.ExitUnusableData, false},
		{cluster.ErrCorruptSnapshot, node.ExitUnusableData, false},
		{cluster.ErrUnreadableSnapshot, node.ExitUnusableData, false},
		{cluster.ErrForeignData, node.ExitUnusableData, false},
		{cluster.ErrIncarnationSuperseded, node.ExitUnusableData, false},
		{audit.ErrDamaged, node.ExitUnusableData, false},
		{audit.ErrWrongPeer, node.ExitUnusableData, false},
		{fmt.Errorf("%w: EIO", audit.ErrNotDurable), node.ExitRestart, false},
		{&fsm.UnknownLevelError{}, node.ExitUnusableData, false},
	} {
		err := tc.err
		if err != nil { // in the form that Run returns
			err = errors.Join(fmt.Errorf("this peer stopped after a fatal error: %w", err),
				errors.New("it did not stop in time"))
		}
		if got := node.ExitStatus(err); got != tc.status {
			t.Errorf("%v: status %d, want %d", tc.err, got, tc.status)
		}
		if got := node.ShouldSelfRestart(err, time.Hour); got != tc.restarts {
			t.Errorf("%v: starts itself again: %v", tc.err, got)
		}
		if node.ShouldSelfRestart(err, 59*time.Second) {
			t.Errorf("%v: starts itself again in the first minute", tc.err)
		}
	}
}

// restartMarkerEnv is the variable that makes the test binary act as the program of TestRestart. In its
// first life, it restarts itself.
const restartMarkerEnv = "NODE_RESTART_LIFE"

func TestMain(m *testing.M) {
	if file := os.Getenv(restartMarkerEnv); file != "" {
		if err := runRestartChild(file); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	os.Exit(m.Run())
}

func runRestartChild(file string) error {
	which := file + ".first"
	if _, err := os.Stat(which); err == nil {
		which = file + ".second"
	}
	if err := os.WriteFile(which, fmt.Appendf(nil, "%d %q", os.Getpid(), os.Args), 0o600); err != nil {
		return err
	}
	if which == file+".second" {
		return nil
	}
	return node.Restart()
}

func TestRestart(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "life")
	cmd := exec.Command(os.Args[0], "an", "argument")
	cmd.Env = append(os.Environ(), restartMarkerEnv+"="+file)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	first, err1 := os.ReadFile(file + ".first")
	second, err2 := os.ReadFile(file + ".second")
	if err1 != nil || err2 != nil || string(first) != string(second) {
		t.Errorf("first life %s (%v), second %s (%v)", first, err1, second, err2)
	}
	if want := strconv.Itoa(cmd.Process.Pid); len(first) < len(want) || string(first[:len(want)]) != want {
		t.Errorf("another process: %s", first)
	}
}
