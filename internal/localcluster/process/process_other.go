//go:build !linux

package process

import "syscall"

// sysProcAttr returns a setting for a child: Ctrl-C in the terminal does not reach it. The child
// does not end when the parent dies. Its ports then stay in use.
func sysProcAttr() *syscall.SysProcAttr { return &syscall.SysProcAttr{Setpgid: true} }

// StartTime returns "", because the start time is not available on this system. So a process that
// was left running is not recognized.
func StartTime(int) string { return "" }
