// Package outfile writes the file that a user names as the output of a command.
//
// A regular file appears only when it is complete and on the disk, and only its owner can read it. A symbolic link is
// followed, and stays a link. Devices, pipes and open descriptors, such as /dev/fd/3, are written to and never
// replaced.
package outfile

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"syscall"

	"github.com/spike-ha/spike-ha/internal/durable"
)

// File is an output that is being written. The caller must call Commit or Discard.
type File struct {
	file            *os.File
	nameAfterCommit string // name that the file gets at Commit; empty if it is written in place
}

// Open opens the output with this name. A regular file that exists keeps its content until Commit.
func Open(name string) (*File, error) {
	target, inPlace, err := resolveTarget(name)
	if err != nil {
		return nil, err
	}
	if inPlace {
		file, err := os.OpenFile(name, os.O_WRONLY|os.O_APPEND, 0)
		if err != nil {
			return nil, err
		}
		return &File{file: file}, nil
	}
	file, err := os.CreateTemp(filepath.Dir(target), ".spikectl-*") // mode 0600
	if err != nil {
		return nil, &fs.PathError{Op: "create", Path: name, Err: cmp.Or(errors.Unwrap(err), err)}
	}
	return &File{file: file, nameAfterCommit: target}, nil
}

// IsWrittenInPlace reports whether name is written in place: a device, a pipe, or an open descriptor.
func IsWrittenInPlace(name string) bool {
	_, inPlace, _ := resolveTarget(name)
	return inPlace
}

// descriptorDirRegexp matches the directories with the open descriptors of a process.
var descriptorDirRegexp = regexp.MustCompile(`^(/dev|/proc/\d+(/task/\d+)?)/fd$`)

// maxSymlinks is the longest chain of symbolic links, as in Linux.
const maxSymlinks = 40

// resolveTarget returns the regular file that name leads to, which need not exist. For everything else, inPlace is
// true.
func resolveTarget(name string) (target string, inPlace bool, err error) {
	switch info, err := os.Stat(name); {
	case err == nil && !info.Mode().IsRegular():
		return "", true, nil
	case err != nil && !errors.Is(err, fs.ErrNotExist): // also a link that the kernel refuses to follow
		return "", false, err
	}
	for range maxSymlinks {
		dir, base := filepath.Split(name)
		if dir, err = filepath.EvalSymlinks(cmp.Or(dir, ".")); err != nil {
			return "", false, err
		}
		if descriptorDirRegexp.MatchString(dir) {
			return "", true, nil
		}
		target = filepath.Join(dir, base)
		if name, err = os.Readlink(target); err != nil { // it is not a link
			return target, false, nil
		}
		if !filepath.IsAbs(name) {
			name = dir + "/" + name // Join would remove "..", which may follow a link
		}
	}
	return "", false, &fs.PathError{Op: "open", Path: name, Err: syscall.ELOOP}
}

// Write implements io.Writer.
func (f *File) Write(p []byte) (int, error) { return f.file.Write(p) }

// Commit completes the output. After an error, a regular file has either its previous or its whole new content.
func (f *File) Commit() error {
	if f.nameAfterCommit == "" {
		return f.file.Close()
	}
	err := errors.Join(f.file.Sync(), f.file.Close())
	if err == nil {
		err = os.Rename(f.file.Name(), f.nameAfterCommit)
	}
	if err != nil {
		os.Remove(f.file.Name())
		return err
	}
	if err := durable.SyncDir(filepath.Dir(f.nameAfterCommit)); err != nil {
		return fmt.Errorf("%s is complete, but syncing it to disk failed, so a power failure could still lose it: %w",
			f.nameAfterCommit, err)
	}
	return nil
}

// Discard gives the output up. A regular file stays as it was.
func (f *File) Discard() {
	f.file.Close()
	if f.nameAfterCommit != "" {
		os.Remove(f.file.Name())
	}
}
