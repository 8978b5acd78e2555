package faultfs

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
)

// disk records the data that would remain after a power loss. For a file, this is the content at
// its last fsync. For a directory, it is the names at its last fsync. As in all journalling file
// systems of Linux, an fsync of a file also makes its name and the directories above it durable. It
// does not do so for other files or for removals.
//
// Data without an fsync may also be on the disk, in any set of pages.
//
// The directory live is the current content for processes. Callers may read it, and may rename and
// remove in it. All other changes go through methods, which are safe for concurrent use.
type disk struct {
	dir, live string
	mu        sync.Mutex         // guards the next fields
	objects   map[uint64]*object // by inode
	root      *object
	images    int
}

const pageSize = 4096

// object is a file or a directory.
type object struct {
	names              map[string]*object // directory: durable names
	image              string             // file: path of its durable content
	dirty              map[int64]bool     // pages that may differ from the image
	minLengthSinceSync int64              // shortest length of the file since its last fsync
	changed            bool               // changed since its last fsync
}

// newDisk returns a disk whose existing content is durable.
func newDisk(dir string) (*disk, error) {
	d := &disk{dir: dir, live: filepath.Join(dir, "live")}
	if err := os.MkdirAll(d.live, 0o700); err != nil {
		return nil, err
	}
	return d, d.load()
}

func (d *disk) load() (err error) {
	if err := errors.Join(os.RemoveAll(d.durableDir()), os.Mkdir(d.durableDir(), 0o700)); err != nil {
		return err
	}
	d.objects = map[uint64]*object{}
	d.root, err = d.loadObject(d.live)
	return err
}

func (d *disk) durableDir() string { return filepath.Join(d.dir, "durable") }

func (d *disk) loadObject(path string) (*object, error) {
	info, err := os.Lstat(path)
	if err != nil {
		return nil, err
	}
	o := d.object(info, true)
	if !info.IsDir() {
		return o, copyFile(o.image, path)
	}
	entries, err := os.ReadDir(path)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		if o.names[e.Name()], err = d.loadObject(filepath.Join(path, e.Name())); err != nil {
			return nil, err
		}
	}
	return o, nil
}

// object returns the record of a file or directory. A new one has no durable content. With fresh, a new
// record replaces the old one: a new file can have the number (inode) of a deleted one.
func (d *disk) object(info os.FileInfo, fresh bool) *object {
	ino := info.Sys().(*syscall.Stat_t).Ino
	o := d.objects[ino]
	if o != nil && !fresh {
		return o
	}
	o = &object{}
	if info.IsDir() {
		o.names = map[string]*object{}
	} else {
		d.images++
		o.image, o.dirty = filepath.Join(d.durableDir(), fmt.Sprint(d.images)), map[int64]bool{}
	}
	d.objects[ino] = o
	return o
}

func (d *disk) objectOfFile(f *os.File) (*object, os.FileInfo, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, nil, err
	}
	return d.object(info, false), info, nil
}

// create opens a file for reading and writing, or creates it if it is missing. With O_EXCL, it must be
// missing.
func (d *disk) create(path string, flags int, mode os.FileMode) (*os.File, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if flags&os.O_EXCL == 0 {
		if f, err := os.OpenFile(path, os.O_RDWR, 0); err == nil {
			if flags&os.O_TRUNC != 0 {
				err = d.cut(f, 0)
			}
			return f, err
		}
	}
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_EXCL, mode)
	if err != nil {
		return nil, err
	}
	info, err := f.Stat()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	d.object(info, true)
	return f, nil
}

func (d *disk) mkdir(path string, mode os.FileMode) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := os.Mkdir(path, mode); err != nil {
		return err
	}
	info, err := os.Lstat(path)
	if err == nil {
		d.object(info, true)
	}
	return err
}

func (d *disk) write(f *os.File, data []byte, off int64) (int, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	o, info, err := d.objectOfFile(f)
	if err != nil {
		return 0, err
	}
	o.touch(info.Size())
	n, err := f.WriteAt(data, off)
	for p := off / pageSize; p*pageSize < off+int64(n); p++ {
		o.dirty[p] = true
	}
	return n, err
}

// touch records a change that leaves at least the first bytes of the file unchanged.
func (o *object) touch(bytes int64) {
	if !o.changed {
		o.changed, o.minLengthSinceSync = true, bytes
	}
	o.minLengthSinceSync = min(o.minLengthSinceSync, bytes)
}

func (d *disk) truncate(f *os.File, size int64) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.cut(f, size)
}

func (d *disk) cut(f *os.File, size int64) error {
	o, info, err := d.objectOfFile(f)
	if err != nil {
		return err
	}
	o.touch(min(info.Size(), size))
	return f.Truncate(size)
}

// sync makes a file and its name durable.
func (d *disk) sync(f *os.File, name string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	o, info, err := d.objectOfFile(f)
	if err != nil {
		return err
	}
	if err := o.flush(f, info.Size(), func(int64) bool { return true }); err != nil {
		return err
	}
	o.dirty, o.changed = map[int64]bool{}, false
	at, above := d.live, d.root
	for _, part := range strings.Split(name, "/") {
		at = filepath.Join(at, part)
		info, err := os.Lstat(at)
		if err != nil {
			return nil // the file was removed
		}
		here := d.object(info, false)
		for other, there := range above.names {
			if there == here {
				delete(above.names, other) // the file was renamed
			}
		}
		above.names[part], above = here, here
		if here == o {
			break
		}
	}
	return nil
}

// flush writes the dirty pages that kept selects to the image.
func (o *object) flush(f *os.File, size int64, kept func(int64) bool) error {
	image, err := os.OpenFile(o.image, os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	defer image.Close()
	if o.changed {
		if info, err := image.Stat(); err != nil {
			return err
		} else if o.minLengthSinceSync < info.Size() {
			if err := image.Truncate(o.minLengthSinceSync); err != nil {
				return err
			}
		}
	}
	if err := image.Truncate(size); err != nil {
		return err
	}
	buf := make([]byte, pageSize)
	// Sorted, so that the random choice depends only on the seed.
	for _, p := range slices.Sorted(maps.Keys(o.dirty)) {
		if !kept(p) || p*pageSize >= size {
			continue
		}
		n, err := f.ReadAt(buf, p*pageSize)
		if err != nil && !errors.Is(err, io.EOF) {
			return err
		}
		if _, err := image.WriteAt(buf[:n], p*pageSize); err != nil {
			return err
		}
	}
	return nil
}

// discardDirtyPages marks the undurable pages of a file as lost. They become durable only if they are written
// again.
func (d *disk) discardDirtyPages(f *os.File) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if o, _, err := d.objectOfFile(f); err == nil {
		o.dirty = map[int64]bool{}
	}
}

// syncDir makes the names in a directory durable.
func (d *disk) syncDir(path string) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	info, err := os.Lstat(path)
	if err != nil {
		return err
	}
	o := d.object(info, false)
	entries, err := os.ReadDir(path)
	if err != nil {
		return err
	}
	o.names = map[string]*object{}
	for _, e := range entries {
		info, err := e.Info()
		if err != nil {
			return err
		}
		o.names[e.Name()] = d.object(info, false)
	}
	return nil
}

// losePower reduces live to its durable content. If random is set, some files keep some pages that
// were not durable.
func (d *disk) losePower(random *rand.Rand) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if random != nil {
		if err := d.writeBack(random); err != nil {
			return err
		}
	}
	if err := errors.Join(os.RemoveAll(d.live), d.rebuild(d.root, d.live)); err != nil {
		return err
	}
	return d.load()
}

// writeBack chooses pages of half of the changed files, and makes them durable.
func (d *disk) writeBack(random *rand.Rand) error {
	return filepath.WalkDir(d.live, func(path string, e os.DirEntry, err error) error {
		if err != nil || e.IsDir() {
			return err
		}
		info, err := e.Info()
		if err != nil {
			return err
		}
		o := d.object(info, false)
		if !o.changed || random.IntN(2) == 0 {
			return nil
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		return o.flush(f, info.Size(), func(int64) bool { return random.IntN(2) == 0 })
	})
}

func (d *disk) rebuild(o *object, path string) error {
	if o.names == nil {
		return copyFile(path, o.image)
	}
	if err := os.Mkdir(path, 0o700); err != nil {
		return err
	}
	for name, child := range o.names {
		if err := d.rebuild(child, filepath.Join(path, name)); err != nil {
			return err
		}
	}
	return nil
}

// copyFile copies a file. A missing source gives an empty file.
func copyFile(to, from string) error {
	data, err := os.ReadFile(from)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	return os.WriteFile(to, data, 0o600)
}
