package durabletest

import (
	"fmt"
	"os"
	"runtime"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"
)

// seccompNotif and verdict are struct seccomp_notif and struct seccomp_notif_resp of seccomp_unotify(2).
type (
	seccompNotif struct {
		id   uint64
		_    [3]uint64
		args [6]uint64
	}
	seccompResponse struct {
		id    uint64
		_     int64
		errno int32
		flags uint32
	}
)

// interceptFsync runs operation on a thread of its own, and asks decide about each fsync of that thread.
func interceptFsync(t *testing.T, operation func() error, decide func(file string) (fails bool)) error {
	t.Helper()
	var calls int
	listening, result := make(chan error), make(chan error, 1)
	go func() {
		runtime.LockOSThread() // never unlocked, so that no other goroutine gets the filter
		var err error
		calls, err = installSeccompFilter()
		if listening <- err; err == nil {
			result <- operation()
		}
	}()
	if err := <-listening; err != nil {
		t.Skip("NOT TESTED: the kernel does not report the calls of fsync:", err)
	}
	defer unix.Close(calls)
	for len(result) == 0 {
		waiting := []unix.PollFd{{Fd: int32(calls), Events: unix.POLLIN}}
		var c seccompNotif
		if _, err := unix.Poll(waiting, 1); err != nil || waiting[0].Revents&unix.POLLIN == 0 ||
			ioctl(calls, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&c)) != nil {
			continue // no call waits; one that a signal has interrupted comes again
		}
		file, err := os.Readlink(fmt.Sprint("/proc/self/fd/", c.args[0]))
		if err != nil {
			t.Fatal(err)
		}
		v := seccompResponse{id: c.id}
		if decide(file) {
			v.errno = -int32(unix.EIO)
		}
		if err := ioctl(calls, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&v)); err != nil {
			t.Fatal(err)
		}
	}
	return <-result
}

// installSeccompFilter makes each fsync of this thread wait for a verdict. It returns the descriptor on which the
// calls arrive. No signal interrupts a call that was received, so each one is decided once.
func installSeccompFilter() (int, error) {
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS}, // the number of the system call
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FSYNC, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, err
	}
	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	fd, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
		unix.SECCOMP_FILTER_FLAG_NEW_LISTENER|unix.SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV,
		uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, errno
	}
	return int(fd), nil
}

func ioctl(fd int, request uintptr, argument unsafe.Pointer) error {
	for {
		switch _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), request, uintptr(argument)); errno {
		case 0:
			return nil
		case unix.EINTR:
		default:
			return errno
		}
	}
}
