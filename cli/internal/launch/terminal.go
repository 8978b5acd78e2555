package launch

import (
	"io/fs"
	"os"
	"os/signal"
	"syscall"

	"golang.org/x/sys/unix"
)

// terminal is the controlling terminal of the wrapper. Only one process group can be in its foreground.
type terminal struct {
	fd      int              // -1 if there is no terminal; all calls fail then
	signals chan<- os.Signal // the receiver of SIGTTOU
	// programGetsForeground says that the program gets the foreground whenever the wrapper has it. In a pipeline, a
	// pager may need it instead. There the program gets it only after it has tried to use the terminal.
	programGetsForeground bool
}

func openTerminal(signals chan<- os.Signal) *terminal {
	fd, err := unix.Open("/dev/tty", unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		fd = -1
	}
	info, err := os.Stdout.Stat()
	isPiped := err == nil && info.Mode()&(fs.ModeNamedPipe|fs.ModeSocket) != 0
	// A script that starts a command with "&" keeps the terminal, and makes the command ignore SIGINT.
	return &terminal{fd: fd, signals: signals, programGetsForeground: !isPiped && !signal.Ignored(syscall.SIGINT)}
}

// isForeground reports whether the process group is in the foreground.
func (t *terminal) isForeground(group int) bool {
	foreground, err := unix.IoctlGetInt(t.fd, unix.TIOCGPGRP)
	return err == nil && foreground == group && group != 0 // 0 is any group of another namespace
}

// moveForeground moves the foreground from one process group to another, if the first has it.
func (t *terminal) moveForeground(fromGroup, toGroup int) {
	if !t.isForeground(fromGroup) {
		return
	}
	signal.Ignore(syscall.SIGTTOU) // otherwise the kernel refuses a caller in the background
	_ = unix.IoctlSetPointerInt(t.fd, unix.TIOCSPGRP, toGroup)
	signal.Notify(t.signals, syscall.SIGTTOU)
}
