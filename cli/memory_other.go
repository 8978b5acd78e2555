//go:build !linux

package cli

import (
	"errors"
	"os"
)

// makeTmpfsDir would make a directory in a file system that is held in memory.
func makeTmpfsDir(os.FileMode) (string, error) {
	return "", errors.New("--files requires an in-memory file system, which this system does not have: omit the flag")
}
