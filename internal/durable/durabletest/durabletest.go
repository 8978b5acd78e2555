// Package durabletest shows tests which files a function passes to fsync, and makes those calls
// fail. The kernel reports the calls, so the code under test needs no hook. Tests that use the
// package are skipped where the kernel cannot do that.
package durabletest

import (
	"path/filepath"
	"slices"
	"testing"
)

// CheckFsyncs runs an operation once on a good disk, and then once more for each of its fsyncs, which
// fails in that run. The operation must then fail, too.
//
// For each run, prepare gets a new directory and returns the operation. On the good disk, the
// operation must pass the files in want to fsync, in that order. They are patterns of
// filepath.Match, relative to the directory. Only the operation's own goroutine is observed.
func CheckFsyncs(t *testing.T, prepare func(dir string) (operation func() error), want ...string) {
	t.Helper()
	for failing := -1; failing < len(want); failing++ {
		dir, err := filepath.EvalSymlinks(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		var synced []string
		err = interceptFsync(t, prepare(dir), func(file string) (fails bool) {
			name, _ := filepath.Rel(dir, file) // both are absolute
			synced = append(synced, name)
			return len(synced)-1 == failing
		})
		if failing < 0 && (err != nil || !slices.EqualFunc(want, synced, matches)) {
			t.Fatalf("fsync was called for %q, want %q: %v", synced, want, err)
		}
		if failing >= 0 && err == nil {
			t.Errorf("fsync %d failed, of %q, and the operation succeeded", failing+1, want[failing])
		}
	}
}

func matches(pattern, name string) bool {
	ok, _ := filepath.Match(pattern, name) // a bad pattern matches nothing
	return ok
}
