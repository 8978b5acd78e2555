package snapshot_test

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/snapshot/buckettest"
)

func TestDirectory(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "archive")
	b, err := snapshot.NewDirectoryBucket(dir)
	if err != nil {
		t.Fatal(err)
	}
	buckettest.Run(t, b)
	for _, bad := range []string{"", "/", "a//b", "../x", "a/../b", ".hidden", "a/.b", "a b", "a\x00"} {
		if err := b.Create(ctx, bad, 1, strings.NewReader("x")); err == nil {
			t.Errorf("%q is the name of an object", bad)
		}
		if _, _, err := b.Open(ctx, bad); err == nil {
			t.Errorf("%q opens", bad)
		}
	}
	info, err := os.Stat(filepath.Join(dir, "b"))
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("%v, %v", info.Mode(), err)
	}
	left := 0
	filepath.WalkDir(dir, func(name string, _ os.DirEntry, _ error) error {
		if strings.HasPrefix(filepath.Base(name), ".new-") {
			left++
		}
		return nil
	})
	if left > 0 {
		t.Errorf("%d unfinished files are left", left)
	}
}

// Create makes the content of an object durable before its name, and its name before it returns.
// This includes the names of new directories. An error of any fsync is returned.
func TestDirectoryIsDurable(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	d, err := snapshot.NewDirectoryBucket(root)
	if err != nil {
		t.Fatal(err)
	}
	place := filepath.Join(root, "a", "b", "c")
	var synced []string
	refuse := ""
	broken := errors.New("a page was lost")
	d.OnSync(func(f *os.File) error {
		what, _ := filepath.Rel(root, f.Name())
		if strings.Contains(what, ".new-") {
			what = "content"
		}
		if _, err := os.Lstat(place); err == nil {
			what += " under its name"
		}
		synced = append(synced, what)
		if what == refuse {
			return broken
		}
		return nil
	})
	for _, refuse = range []string{"content", ". under its name", ""} {
		synced = nil
		_ = os.RemoveAll(filepath.Join(root, "a"))
		err := d.Create(ctx, "a/b/c", 3, strings.NewReader("abc"))
		if refuse != "" && !errors.Is(err, snapshot.ErrUnavailable) || refuse == "" && err != nil {
			t.Errorf("the fsync of %q fails: %v", refuse, err)
		}
	}
	if want := []string{
		"content", "a/b under its name", "a under its name", ". under its name",
	}; !slices.Equal(synced, want) {
		t.Errorf("fsyncs of %q, want %q", synced, want)
	}
}

// Another caller may create an object while its content is written. The one that comes later learns
// that, and changes nothing.
func TestDirectoryHasOneWinner(t *testing.T) {
	t.Parallel()
	d, err := snapshot.NewDirectoryBucket(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	body := &overtaken{
		Reader: strings.NewReader("late"),
		by:     func() error { return d.Create(ctx, "a/b", 5, strings.NewReader("first")) },
	}
	if err := d.Create(ctx, "a/b", 4, body); !errors.Is(err, snapshot.ErrExists) {
		t.Error(err)
	}
	r, o, err := d.Open(ctx, "a/b")
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	if b, err := io.ReadAll(r); err != nil || string(b) != "first" || o.Size != 5 {
		t.Errorf("%q, %+v, %v", b, o, err)
	}
}

// Create reports success only for an object that is there. The log behind it is deleted later.
func TestUnwritableDirectoryFails(t *testing.T) {
	t.Parallel()
	root := t.TempDir()
	for dir, meanwhile := range map[string]func() error{
		"/proc": nil, // refuses new files, even from root
		root:    func() error { return os.RemoveAll(root) },
	} {
		d, err := snapshot.NewDirectoryBucket(dir)
		if err != nil {
			t.Fatal(err)
		}
		err = d.Create(ctx, "object", 1, &overtaken{strings.NewReader("x"), meanwhile})
		if !errors.Is(err, snapshot.ErrUnavailable) && !errors.Is(err, snapshot.ErrForbidden) {
			t.Errorf("%s: %v", dir, err)
		}
	}
}

// overtaken calls by before the first read.
type overtaken struct {
	*strings.Reader
	by func() error
}

func (o *overtaken) Read(p []byte) (int, error) {
	if by := o.by; by != nil {
		o.by = nil
		if err := by(); err != nil {
			return 0, err
		}
	}
	return o.Reader.Read(p)
}
