package cli

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// makeTmpfsDir makes a directory for this user in a file system that is held in memory.
func makeTmpfsDir() (string, error) {
	for _, dir := range []string{os.Getenv("XDG_RUNTIME_DIR"), "/dev/shm"} {
		var fs unix.Statfs_t
		if dir == "" || unix.Statfs(dir, &fs) != nil || fs.Type != unix.TMPFS_MAGIC && fs.Type != unix.RAMFS_MAGIC {
			continue
		}
		if made, err := os.MkdirTemp(dir, "spike-"); err == nil {
			return made, nil
		}
	}
	return "", errors.New(
		"no writable in-memory file system was found (XDG_RUNTIME_DIR, /dev/shm): omit --files, or mount one")
}
