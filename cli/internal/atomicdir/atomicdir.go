// Package atomicdir replaces a set of files in a directory in one step, with the layout of the kubelet:
//
//	DIR/NAME -> ..data/NAME
//	DIR/..data -> ..version-RANDOM
//	DIR/..version-RANDOM/NAME
//
// One rename of ..data changes all files. So the directory never has files of two versions, even after a crash, and
// DIR itself may be a mount point. Other entries of DIR are left alone.
package atomicdir

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/spike-ha/spike-ha/internal/durable"
)

const (
	dataSymlinkName  = "..data"
	versionDirPrefix = "..version-" // begins the names of versions and of temporary links
)

// oldVersionGracePeriod is how long the previous version stays, for readers that have just resolved ..data.
const oldVersionGracePeriod = 100 * time.Millisecond

// Access says which users can read the files.
type Access struct {
	UID, GID int         // owner and group; -1 keeps those of a new file
	Mode     fs.FileMode // permission bits, regardless of the umask
}

// DirMode returns the mode of a directory through which all those users reach the files.
func (a Access) DirMode() fs.FileMode {
	if a.UID < 0 && a.Mode&0o077 == 0 {
		return 0o700
	}
	return 0o755
}

// Write makes files the content of dir, durably, and removes the other files of earlier calls. It creates a missing
// dir with access.DirMode. After an error, dir has all previous files or all new ones. Writers to one dir take turns.
func Write(dir string, files map[string][]byte, access Access) error {
	for name := range files {
		if !filepath.IsLocal(name) || filepath.Base(name) != name || name == "." || name == dataSymlinkName ||
			strings.HasPrefix(name, versionDirPrefix) {
			return fmt.Errorf("%q is not a valid file name", name)
		}
		if info, err := os.Lstat(filepath.Join(dir, name)); err == nil && info.IsDir() {
			return fmt.Errorf("%s is a directory; move it away, or choose another place", filepath.Join(dir, name))
		}
	}
	if target, err := os.Readlink(filepath.Join(dir, dataSymlinkName)); err == nil &&
		!strings.HasPrefix(target, versionDirPrefix) {
		return fmt.Errorf("another program, such as the kubelet, manages the files in %s; choose another directory",
			dir)
	}
	if err := makeDir(dir, access.DirMode()); err != nil {
		return err
	}
	root, err := os.OpenRoot(dir) // links that another user has put there lead nowhere else
	if err != nil {
		return err
	}
	defer root.Close()
	lock, err := root.Open(".")
	if err != nil {
		return err
	}
	defer lock.Close()
	_ = syscall.Flock(int(lock.Fd()), syscall.LOCK_EX) // some network file systems cannot lock a directory
	if err = errors.Join(publishFiles(root, files, access), removeStaleVersionsAndLinks(root)); err != nil {
		return fmt.Errorf("failed to write the files in %s: %w", dir, err)
	}
	return nil
}

// makeDir creates dir and its missing parents with mode, regardless of the umask.
func makeDir(dir string, mode fs.FileMode) error {
	parent := filepath.Dir(filepath.Clean(dir))
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) || parent == dir {
		return err
	}
	if err := makeDir(parent, mode); err != nil {
		return err
	}
	if err := durable.MkdirAll(dir); err != nil {
		return err
	}
	return os.Chmod(dir, mode)
}

// publishFiles writes a new version, and makes it the current one.
func publishFiles(root *os.Root, files map[string][]byte, access Access) error {
	version := versionDirPrefix + rand.Text()
	if err := root.Mkdir(version, 0o700); err != nil {
		return err
	}
	for name, content := range files {
		if err := writeFile(root, filepath.Join(version, name), content, access); err != nil {
			return err
		}
		// The link of a new name leads nowhere until ..data changes.
		if err := root.Symlink(filepath.Join(dataSymlinkName, name), name); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
	}
	if err := errors.Join(root.Chmod(version, access.DirMode()), durable.SyncDir(filepath.Join(root.Name(), version)),
		durable.SyncDir(root.Name())); err != nil {
		return err
	}
	_, noPrevious := root.Lstat(dataSymlinkName)
	if err := replaceLink(root, dataSymlinkName, version); err != nil {
		return err
	}
	for name := range files {
		if isManagedSymlink(root, name) {
			continue
		}
		if err := replaceLink(root, name, filepath.Join(dataSymlinkName, name)); err != nil {
			return err
		}
	}
	if noPrevious == nil {
		time.Sleep(oldVersionGracePeriod)
	}
	return durable.SyncDir(root.Name())
}

func writeFile(root *os.Root, name string, content []byte, access Access) error {
	file, err := root.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = file.Write(content)
	return errors.Join(err, file.Chmod(access.Mode), file.Chown(access.UID, access.GID), file.Sync(), file.Close())
}

func replaceLink(root *os.Root, name, target string) error {
	temporary := versionDirPrefix + rand.Text()
	if err := root.Symlink(target, temporary); err != nil {
		return err
	}
	return root.Rename(temporary, name)
}

// isManagedSymlink reports whether name is a link that this package has made for a file.
func isManagedSymlink(root *os.Root, name string) bool {
	target, _ := root.Readlink(name)
	return target == filepath.Join(dataSymlinkName, name)
}

// removeStaleVersionsAndLinks removes all versions but the current one, and the links of files that it does not have.
func removeStaleVersionsAndLinks(root *os.Root) error {
	current, err := root.Readlink(dataSymlinkName)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	entries, err := fs.ReadDir(root.FS(), ".")
	for _, entry := range entries {
		name := entry.Name()
		_, missing := root.Stat(name)
		if strings.HasPrefix(name, versionDirPrefix) && name != current ||
			errors.Is(missing, fs.ErrNotExist) && isManagedSymlink(root, name) {
			err = errors.Join(err, root.RemoveAll(name))
		}
	}
	return err
}
