package cli

import (
	"errors"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// makeTmpfsDir makes a directory with mode in a file system that is held in memory. It prefers the directory of a
// systemd service, which is removed even when all processes of the service are killed at once.
func makeTmpfsDir(mode os.FileMode) (string, error) {
	service, _, _ := strings.Cut(os.Getenv("RUNTIME_DIRECTORY"), ":")
	candidates := []string{service, os.Getenv("XDG_RUNTIME_DIR"), "/dev/shm"}
	if mode&0o077 != 0 { // other users cannot enter XDG_RUNTIME_DIR
		candidates = []string{service, "/dev/shm"}
	}
	for _, dir := range candidates {
		var fs unix.Statfs_t
		if dir == "" || unix.Statfs(dir, &fs) != nil || fs.Type != unix.TMPFS_MAGIC && fs.Type != unix.RAMFS_MAGIC {
			continue
		}
		if made, err := os.MkdirTemp(dir, "spike-"); err == nil {
			return made, os.Chmod(made, mode)
		}
	}
	return "", errors.New(
		"no writable in-memory file system was found (XDG_RUNTIME_DIR, /dev/shm): omit --files, or mount one")
}
