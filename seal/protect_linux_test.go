package seal

import (
	"testing"

	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/seal/internal/erase"
)

func TestProtectedProcessCannotBeDumped(t *testing.T) {
	defer unix.Prctl(unix.PR_SET_DUMPABLE, 1, 0, 0, 0)
	if err := ProtectProcessMemory(); (err == nil) != erase.Enabled {
		t.Errorf("%v, with erasing %t", err, erase.Enabled)
	}
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_CORE, &limit); err != nil || limit.Max != 0 {
		t.Errorf("limit of core dumps %+v, %v", limit, err)
	}
	if dumpable, err := unix.PrctlRetInt(unix.PR_GET_DUMPABLE, 0, 0, 0, 0); err != nil || dumpable != 0 {
		t.Errorf("dumpable %d, %v", dumpable, err)
	}
}
