package launch

import (
	"bytes"
	"fmt"
	"os"
	"strconv"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

const maxSignalNumber = 64

// ownExecutable returns a name that still works when an upgrade has replaced the file.
func ownExecutable() (string, error) { return "/proc/self/exe", nil }

// environmentLimits returns the bytes that one variable, and all variables and arguments, may have: see execve(2).
func environmentLimits() (bytesPerVariable, totalBytes int) {
	stack := unix.Rlimit{Cur: 8 << 20}
	_ = unix.Getrlimit(unix.RLIMIT_STACK, &stack)
	return 32 * os.Getpagesize(), int(max(min(stack.Cur/4, 6<<20), 128<<10))
}

// adoptOrphans makes this process the parent of each descendant whose own parent ends.
func adoptOrphans() { _ = unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) }

func programAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}

// listProcesses returns nothing if /proc belongs to another namespace, whose numbers mean other processes here.
func listProcesses() (table []process) {
	if self, _ := os.Readlink("/proc/self"); self != strconv.Itoa(os.Getpid()) {
		return nil
	}
	entries, _ := os.ReadDir("/proc")
	for _, entry := range entries {
		pid, err := strconv.Atoi(entry.Name())
		if err != nil {
			continue
		}
		stat, _ := os.ReadFile("/proc/" + entry.Name() + "/stat") // "PID (NAME) STATE PARENT GROUP …"
		p, state := process{pid: pid}, ""
		if _, err := fmt.Sscan(string(stat[bytes.LastIndexByte(stat, ')')+1:]), &state, &p.parent,
			&p.group); err == nil {
			table = append(table, p)
		}
	}
	return table
}

// suspendGroup stops the group of this process as the terminal would, and returns when it is continued. Unlike
// SIGSTOP, the signal s stops nothing where no shell could continue it, as in a container.
func suspendGroup(s syscall.Signal) {
	// Go cannot give a signal its default action back. Zeros mean that action in each layout of struct sigaction.
	var standard, previous [8]uint64
	const maskBytes = 8
	_, _, _ = unix.RawSyscall6(unix.SYS_RT_SIGACTION, uintptr(s), uintptr(unsafe.Pointer(&standard)),
		uintptr(unsafe.Pointer(&previous)), maskBytes, 0, 0)
	_ = syscall.Kill(0, s)
	time.Sleep(100 * time.Millisecond) // another thread may take the signal, and stop this one a moment later
	_, _, _ = unix.RawSyscall6(unix.SYS_RT_SIGACTION, uintptr(s), uintptr(unsafe.Pointer(&previous)), 0, maskBytes, 0,
		0)
}
