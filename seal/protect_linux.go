package seal

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
)

// ProtectProcessMemory asks the system to make no core dump of this process, and to keep other processes
// of the same user from reading its memory. A program that holds keys or shares calls it first. The
// program may continue after an error. An error also reports that the program was built without
// erasing the copies that Go makes.
func ProtectProcessMemory() error {
	var errs []error
	if err := unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{}); err != nil {
		errs = append(errs, fmt.Errorf("seal: failed to disable core dumps: %w", err))
	}
	if err := unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0); err != nil {
		errs = append(errs, fmt.Errorf("seal: failed to block debuggers: %w", err))
	}
	if !erase.Enabled {
		errs = append(errs,
			errors.New("seal: copies of keys that Go made are not erased, because this program was built without "+
				"GOEXPERIMENT=runtimesecret, which \"make build\" sets"))
	}
	return errors.Join(errs...)
}
