package atomicdir_test

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/spike-ha/spike-ha/cli/internal/atomicdir"
)

var private = atomicdir.Access{UID: -1, GID: -1, Mode: 0o600}

// filled returns files that all have one content.
func filled(content string, names ...string) map[string][]byte {
	files := map[string][]byte{}
	for _, name := range names {
		files[name] = []byte(content)
	}
	return files
}

func write(t *testing.T, dir string, files map[string][]byte, access atomicdir.Access) {
	t.Helper()
	if err := atomicdir.Write(dir, files, access); err != nil {
		t.Error(err)
	}
}

func read(dir, name string) string {
	content, _ := os.ReadFile(filepath.Join(dir, name))
	return string(content)
}

func TestReadersSeeOneVersion(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	write(t, dir, filled("first", "a", "b"), private)
	var writers sync.WaitGroup
	for i := range 8 {
		writers.Go(func() { write(t, dir, filled(strconv.Itoa(i), "a", "b"), private) })
	}
	done := make(chan struct{})
	go func() { writers.Wait(); close(done) }()
	for {
		if a, b := read(dir, "a"), read(dir, "b"); a != b && a != "" && b != "" && a == read(dir, "a") {
			t.Errorf("%q is beside %q", a, b)
		}
		select {
		case <-done:
			return
		default:
		}
	}
}

// Removed names leave no trace, other files stay, and a failure changes nothing.
func TestWhatStays(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for _, name := range []string{"foreign", "a"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("mine"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write(t, dir, filled("1", "a", "removed"), private)
	write(t, dir, filled("2", "a"), private)
	for _, name := range []string{"../out", "x/y", ".", "", "..data", strings.Repeat("n", 300)} {
		if atomicdir.Write(dir, filled("3", "a", "new", name), private) == nil {
			t.Errorf("%q was written", name)
		}
	}
	entries, _ := os.ReadDir(dir)
	if len(entries) != 4 || read(dir, "a") != "2" || read(dir, "foreign") != "mine" { // with ..data and one version
		t.Errorf("a is %q among %v", read(dir, "a"), entries)
	}
}

func TestAccess(t *testing.T) {
	t.Parallel()
	access := atomicdir.Access{UID: os.Getuid(), GID: os.Getgid(), Mode: 0o460}
	if access.UID == 0 {
		access.UID, access.GID = 1234, 5678
	}
	top := t.TempDir()
	write(t, top+"/shared/dir", filled("1", "a"), access)
	write(t, top+"/private", filled("1", "a"), private)
	for name, want := range map[string]os.FileMode{
		"shared": 0o755, "shared/dir": 0o755, "shared/dir/..data": 0o755, "shared/dir/a": 0o460,
		"private": 0o700, "private/..data": 0o700, "private/a": 0o600,
	} {
		info, err := os.Stat(filepath.Join(top, name))
		if err != nil || info.Mode().Perm() != want {
			t.Fatalf("%s: %v, %v", name, info, err)
		}
		owner := info.Sys().(*syscall.Stat_t)
		if name == "shared/dir/a" && (int(owner.Uid) != access.UID || int(owner.Gid) != access.GID) {
			t.Errorf("the file belongs to %d:%d", owner.Uid, owner.Gid)
		}
	}
}
