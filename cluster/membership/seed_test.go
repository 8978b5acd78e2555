package membership

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

func TestDataDirectoryIsNotAPattern(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	own, other := filepath.Join(root, "peer[1]"), filepath.Join(root, "peer1")
	for _, dir := range []string{own, other} {
		testkit.Must(t, os.MkdirAll(filepath.Join(dir, "snapshots", "a"), 0o700))
	}
	testkit.Must(t, removePartialRestore(own))
	for dir, want := range map[string]int{own: 0, other: 1} {
		if left, err := os.ReadDir(filepath.Join(dir, "snapshots")); err != nil || len(left) != want {
			t.Errorf("%s has %d snapshots instead of %d: %v", dir, len(left), want, err)
		}
	}
	testkit.Must(t, removePartialRestore(filepath.Join(root, "new[")))
}
