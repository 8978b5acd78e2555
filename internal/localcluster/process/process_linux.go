package process

import (
	"bytes"
	"fmt"
	"os"
	"strings"
	"syscall"
)

// sysProcAttr returns two settings for a child. Ctrl-C in the terminal does not reach it, because
// the parent stops its children in order. It ends when the parent dies.
func sysProcAttr() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
}

// StartTime returns the start time of a process, which distinguishes it from a later process with
// the same id. It returns "" when there is no such process, or when the process has ended.
func StartTime(pid int) string {
	raw, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return ""
	}
	// The name, in parentheses, may contain any character, so the fields are counted from its end.
	// The state is field 3, and the start time is field 22 (proc(5)).
	fields := strings.Fields(string(raw[bytes.LastIndexByte(raw, ')')+1:]))
	if len(fields) < 20 || fields[0] == "Z" || fields[0] == "X" {
		return ""
	}
	return fields[19]
}
