package durable_test

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/spike-ha/spike-ha/internal/durable"
	"github.com/spike-ha/spike-ha/internal/durable/durabletest"
)

// only returns the content of the only file in dir, or "nothing". The file must be private.
func only(t *testing.T, dir string) string {
	entries, _ := os.ReadDir(dir)
	if len(entries) == 0 {
		return "nothing"
	}
	if info, err := entries[0].Info(); err != nil || len(entries) > 1 || info.Mode().Perm()&0o077 != 0 {
		t.Errorf("the directory has %v, the first as %v: %v", entries, info, err)
	}
	content, _ := os.ReadFile(filepath.Join(dir, entries[0].Name()))
	return string(content)
}

func TestCreate(t *testing.T) {
	t.Parallel()
	durabletest.CheckFsyncs(t, func(dir string) func() error {
		return func() error {
			name := filepath.Join(dir, "key")
			if err := durable.Create(name, []byte("first")); err != nil {
				if got := only(t, dir); got != "nothing" {
					t.Errorf("a failure left %q", got)
				}
				return err
			}
			if err := durable.Create(name, []byte("second")); !errors.Is(err, fs.ErrExist) || only(t, dir) != "first" {
				t.Errorf("a second file of that name: %v, %q", err, only(t, dir))
			}
			return nil
		}
	}, "key", ".")
}

func TestReplace(t *testing.T) {
	t.Parallel()
	want := []string{"new", "previous", "new"} // on a good disk, and after each of the two failures
	durabletest.CheckFsyncs(t, func(dir string) func() error {
		name := filepath.Join(dir, "marker")
		if err := durable.Replace(name, []byte("previous")); err != nil {
			t.Fatal(err)
		}
		return func() error {
			err := durable.Replace(name, []byte("new"))
			if got := only(t, dir); got != want[0] {
				t.Errorf("the file has %q, want %q: %v", got, want[0], err)
			}
			want = want[1:]
			return err
		}
	}, ".new-*", ".")
}

// The second call finds no file. It still calls fsync, because the first one may have failed there.
func TestRemove(t *testing.T) {
	t.Parallel()
	durabletest.CheckFsyncs(t, func(dir string) func() error {
		name := filepath.Join(dir, "mark")
		if err := durable.Create(name, []byte("mark")); err != nil {
			t.Fatal(err)
		}
		return func() error {
			err := errors.Join(durable.Remove(name), durable.Remove(name))
			if got := only(t, dir); got != "nothing" {
				t.Errorf("%q is left", got)
			}
			return err
		}
	}, ".", ".")
}

func TestMkdirAll(t *testing.T) {
	t.Parallel()
	durabletest.CheckFsyncs(t, func(dir string) func() error {
		return func() error {
			err := durable.MkdirAll(dir + "/a/b/")
			if info, missing := os.Stat(dir + "/a/b"); (err == nil) != (missing == nil &&
				info.Mode() == fs.ModeDir|0o700) {
				t.Errorf("after %v the directory is %v", err, info)
			}
			return errors.Join(err, durable.MkdirAll(dir))
		}
	}, ".", "a")
}

func TestConflictingPathsFail(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	file, missing := filepath.Join(dir, "file"), filepath.Join(dir, "missing", "file")
	if err := durable.Create(file, nil); err != nil {
		t.Fatal(err)
	}
	for what, err := range map[string]error{
		"a directory in the place of a file": durable.MkdirAll(file),
		"a directory below a file":           durable.MkdirAll(file + "/a/b"),
		"a file in the place of a directory": durable.Replace(dir, nil),
		"a new file without its directory":   durable.Create(missing, nil),
		"a file without its directory":       durable.Replace(missing, nil),
		"removing a directory with files":    durable.Remove(dir),
		"a missing directory":                durable.SyncDir(missing),
	} {
		if err == nil {
			t.Errorf("%s: no error", what)
		}
	}
}
