//go:build !linux

package seal

import "errors"

// ProtectProcessMemory returns an error, because it has no implementation for this system.
func ProtectProcessMemory() error {
	return errors.New("seal: protection against core dumps and debuggers is not supported on this operating system")
}
