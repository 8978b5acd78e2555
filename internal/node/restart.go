package node

import (
	"errors"
	"os"
	"syscall"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/audit"
)

// Exit statuses of nexus, for its supervisor. They are documented in nexus --help and
// docs/operations.md.
const (
	ExitFailed = 1 // wrong settings, or the peer cannot continue; the last log line has the reason
	// the data is damaged, foreign, superseded or of a newer version: a restart does not help (EX_DATAERR)
	ExitUnusableData = 65
	ExitRestart      = 75 // the data is intact: restart the peer (EX_TEMPFAIL)
)

// ExitStatus returns the exit status for err.
func ExitStatus(err error) int {
	if err == nil {
		return 0
	}
	for _, again := range []error{cluster.ErrNoProgress, cluster.ErrDiskHung, audit.ErrNotDurable} {
		if errors.Is(err, again) {
			return ExitRestart
		}
	}
	var log *cluster.CorruptLogError
	var contradicted *cluster.CommitConflictError
	var level *fsm.UnknownLevelError
	if errors.As(err, &log) || errors.As(err, &contradicted) || errors.As(err, &level) {
		return ExitUnusableData
	}
	for _, data := range []error{
		cluster.ErrForeignData, cluster.ErrNewerFormat, cluster.ErrCorruptDataDirMarker, cluster.ErrCorruptSnapshot,
		cluster.ErrUnreadableSnapshot,
		cluster.ErrRaftDataLost, cluster.ErrRecoveryInterrupted, cluster.ErrIncarnationSuperseded, audit.ErrDamaged,
		audit.ErrWrongPeer,
	} {
		if errors.Is(err, data) {
			return ExitUnusableData
		}
	}
	return ExitFailed
}

// minUptimeForSelfRestart is the least running time after which a process restarts itself. If it stalls
// earlier, it leaves the restart to the supervisor, which waits between attempts.
const minUptimeForSelfRestart = time.Minute

// ShouldSelfRestart reports whether a program should restart itself after err instead of ending.
// ran is its running time. Only a lack of progress in Raft is a reason, and only after
// minUptimeForSelfRestart.
func ShouldSelfRestart(err error, uptime time.Duration) bool {
	return errors.Is(err, cluster.ErrNoProgress) && uptime >= minUptimeForSelfRestart
}

// Restart replaces this process by a new run of the program, with the same arguments and
// environment. The kernel closes the files and so releases the lock of the data directory. The
// memory is lost. Restart returns only if it fails.
func Restart() error {
	self := "/proc/self/exe" // this program, even if its file was replaced
	if _, err := os.Stat(self); err != nil {
		if self, err = os.Executable(); err != nil {
			return err
		}
	}
	return syscall.Exec(self, os.Args, os.Environ())
}
