package mux

import (
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// unackedBytes returns how many bytes of a connection the other side has not acknowledged. It returns -1
// when the system does not tell.
func unackedBytes(c net.Conn) int {
	sc, ok := c.(syscall.Conn)
	if !ok {
		return -1
	}
	raw, err := sc.SyscallConn()
	if err != nil {
		return -1
	}
	n := -1
	err = raw.Control(func(fd uintptr) {
		if queued, failed := unix.IoctlGetInt(int(fd), unix.SIOCOUTQ); failed == nil {
			n = queued
		}
	})
	if err != nil {
		return -1
	}
	return n
}

// setTCPUserTimeout makes the system end a connection when the other side has not acknowledged data for d.
// Without it, a connection that survived a partition recovers only with TCP's own retransmissions,
// whose intervals grow.
func setTCPUserTimeout(c net.Conn, d time.Duration) {
	sc, ok := c.(syscall.Conn)
	if !ok {
		return
	}
	raw, err := sc.SyscallConn()
	if err != nil {
		return
	}
	_ = raw.Control(func(fd uintptr) {
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(d.Milliseconds()))
	})
}
