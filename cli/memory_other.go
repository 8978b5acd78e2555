//go:build !linux

package cli

import "errors"

// makeTmpfsDir would make a directory in a file system that lies in memory.
func makeTmpfsDir() (string, error) {
	return "", errors.New("--files needs a file system in memory, which this system does not have: leave it out")
}
