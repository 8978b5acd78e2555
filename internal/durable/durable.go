// Package durable writes files and directories so that they survive a loss of power.
//
// When a function returns nil, the content and the name are on the disk. That assumes a file system
// that honors fsync. Only the owner can read what the package creates.
package durable

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
)

// Create writes a new file. It fails with fs.ErrExist if the name is taken. After another error,
// the file does not exist.
func Create(name string, content []byte) error {
	file, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	if err = writeSyncClose(file, content); err == nil {
		err = SyncDir(filepath.Dir(name))
	}
	if err != nil {
		os.Remove(name)
	}
	return err
}

// Replace writes a file that may exist. After a crash or an error, the file has either its previous
// or its new content. A crash can also leave a temporary file beside it.
func Replace(name string, content []byte) error {
	file, err := os.CreateTemp(filepath.Dir(name), ".new-*")
	if err != nil {
		return err
	}
	if err = writeSyncClose(file, content); err == nil {
		err = os.Rename(file.Name(), name)
	}
	if err != nil {
		os.Remove(file.Name())
		return err
	}
	return SyncDir(filepath.Dir(name))
}

// writeSyncClose writes content to a file, calls fsync, and closes the file.
func writeSyncClose(file *os.File, content []byte) error {
	_, err := file.Write(content)
	return errors.Join(err, file.Sync(), file.Close())
}

// Remove removes a file, unless it is gone already.
func Remove(name string) error {
	if err := os.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return SyncDir(filepath.Dir(name))
}

// MkdirAll creates a directory and its missing parents. A durable file is lost with a directory
// that is not durable itself. MkdirAll assumes that the directories that exist are durable.
func MkdirAll(dir string) error {
	dir = filepath.Clean(dir)
	parent := filepath.Dir(dir)
	if _, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) || parent == dir {
		return os.MkdirAll(dir, 0o700) // creates nothing, and names what is in the way
	}
	if err := MkdirAll(parent); err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if err := SyncDir(parent); err != nil {
		os.Remove(dir) // otherwise the next attempt would take it for durable
		return err
	}
	return nil
}

// SyncDir makes the names in a directory durable.
func SyncDir(dir string) error {
	file, err := os.Open(dir)
	if err == nil {
		err = errors.Join(file.Sync(), file.Close())
	}
	if err != nil {
		return fmt.Errorf("failed to fsync the directory %s; check that it is readable and that the disk works: %w",
			dir, err)
	}
	return nil
}
