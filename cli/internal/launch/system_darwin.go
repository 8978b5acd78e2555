package launch

import (
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

const maxSignalNumber = 31

func ownExecutable() (string, error) { return os.Executable() }

// environmentLimits returns the bytes that one variable, and all variables and arguments, may have.
func environmentLimits() (each, total int) {
	limit, err := unix.SysctlUint32("kern.argmax")
	if err != nil {
		limit = 256 << 10
	}
	return int(limit), int(limit)
}

// adoptOrphans does nothing: here all orphans go to launchd. Those in the program's group are still found.
func adoptOrphans() {}

func programAttributes() *syscall.SysProcAttr { return nil }

func listProcesses() (table []process) {
	all, _ := unix.SysctlKinfoProcSlice("kern.proc.all")
	for _, p := range all {
		table = append(table, process{int(p.Proc.P_pid), int(p.Eproc.Ppid), int(p.Eproc.Pgid)})
	}
	return table
}

// suspendGroup stops the group of this process, and returns when it is continued.
func suspendGroup(syscall.Signal) {
	_ = syscall.Kill(0, syscall.SIGSTOP)
	time.Sleep(100 * time.Millisecond) // another thread may take the signal, and stop this one a moment later
}
