package snapshot

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// DirectoryBucket is a Bucket in a local or mounted directory with hard links. Objects are files with
// mode 0600. Create writes and fsyncs a temporary file, and then links it to the object's name. So
// each object appears complete.
type DirectoryBucket struct {
	root  string
	fsync func(*os.File) error // fsync; replaced in tests
}

// NewDirectoryBucket returns a Bucket in a directory, which need not exist yet.
func NewDirectoryBucket(root string) (*DirectoryBucket, error) {
	root, err := filepath.Abs(root)
	if err != nil {
		return nil, err
	}
	return &DirectoryBucket{root, (*os.File).Sync}, nil
}

// String implements Bucket.
func (d *DirectoryBucket) String() string { return "file://" + d.root }

// pathOf returns the path of an object. Names that begin with a dot are reserved for temporary files.
func (d *DirectoryBucket) pathOf(name string) (string, error) {
	if err := ValidateObjectName(name); err != nil {
		return "", err
	}
	return filepath.Join(d.root, filepath.FromSlash(name)), nil
}

// Create implements Bucket.
func (d *DirectoryBucket) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	place, err := d.pathOf(name)
	if err != nil {
		return err
	}
	if _, err := os.Lstat(place); err == nil {
		return ErrExists
	}
	dir := filepath.Dir(place)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return wrapFSError(err)
	}
	temp, err := os.CreateTemp(dir, ".new-*")
	if err != nil {
		return wrapFSError(err)
	}
	defer os.Remove(temp.Name())
	n, err := io.Copy(temp, contextReader{ctx, body})
	if err == nil && n != size {
		err = fmt.Errorf("wrote %d bytes of the object instead of %d", n, size)
	}
	if err == nil {
		err = d.fsync(temp)
	}
	if err = errors.Join(err, temp.Close()); err != nil {
		return wrapFSError(err)
	}
	if err := os.Link(temp.Name(), place); errors.Is(err, fs.ErrExist) {
		return ErrExists
	} else if err != nil {
		return wrapFSError(err)
	}
	for ; ; dir = filepath.Dir(dir) { // each of these directories may be new
		if err := d.syncDir(dir); err != nil {
			return wrapFSError(err)
		}
		if dir == d.root || !strings.HasPrefix(dir, d.root) {
			return nil
		}
	}
}

type contextReader struct {
	ctx context.Context
	r   io.Reader
}

func (c contextReader) Read(p []byte) (int, error) {
	if err := c.ctx.Err(); err != nil {
		return 0, err
	}
	return c.r.Read(p)
}

func (d *DirectoryBucket) syncDir(dir string) error {
	f, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.fsync(f), f.Close())
}

func wrapFSError(err error) error {
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("%w: %w", ErrForbidden, err)
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, err)
}

// Open implements Bucket.
func (d *DirectoryBucket) Open(_ context.Context, name string) (io.ReadCloser, Object, error) {
	place, err := d.pathOf(name)
	if err != nil {
		return nil, Object{}, err
	}
	file, err := os.Open(place)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, Object{}, ErrNotFound
	}
	if err != nil {
		return nil, Object{}, wrapFSError(err)
	}
	info, err := file.Stat()
	if err == nil && !info.Mode().IsRegular() {
		err = ErrNotFound
	}
	if err != nil {
		file.Close()
		return nil, Object{}, err
	}
	return file, Object{name, info.Size(), info.ModTime()}, nil
}

// List implements Bucket.
func (d *DirectoryBucket) List(ctx context.Context, prefix, after string) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		var names []string
		from := path.Dir(prefix + "x") // directory that contains all names with the prefix
		err := filepath.WalkDir(filepath.Join(d.root, filepath.FromSlash(from)),
			func(place string, entry fs.DirEntry, err error) error {
				switch {
				case errors.Is(err, fs.ErrNotExist): // removed in the meantime, or never existed
					return nil
				case err != nil:
					return err
				case ctx.Err() != nil:
					return ctx.Err()
				}
				rel, err := filepath.Rel(d.root, place)
				switch name := filepath.ToSlash(rel); {
				case err != nil:
				case entry.IsDir() && name != "." && name+"0" <= after: // "0" follows "/": all its names are skipped
					return fs.SkipDir
				case !entry.Type().IsRegular() || strings.HasPrefix(entry.Name(), "."):
				case strings.HasPrefix(name, prefix) && name > after:
					names = append(names, name)
				}
				return err
			})
		if err != nil {
			yield(Object{}, wrapFSError(err))
			return
		}
		slices.Sort(names)
		for _, name := range names {
			info, err := os.Lstat(filepath.Join(d.root, filepath.FromSlash(name)))
			switch {
			case errors.Is(err, fs.ErrNotExist):
				continue
			case err != nil:
				yield(Object{}, wrapFSError(err))
				return
			}
			if !yield(Object{name, info.Size(), info.ModTime()}, nil) {
				return
			}
		}
	}
}

// Delete implements Bucket.
func (d *DirectoryBucket) Delete(_ context.Context, name string) error {
	place, err := d.pathOf(name)
	if err != nil {
		return err
	}
	if err := os.Remove(place); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return wrapFSError(err)
	}
	return nil
}
