// Package launch runs one program as if it had been started directly.
//
// Exec replaces this process with the program. A Wrapper stays, so that it can restart or signal the program:
//
//	wrapper (this process)
//	└─ supervisor (this executable again; it leads a new process group)
//	   └─ program, and the processes that it starts
//
// The wrapper passes signals on, and shares the terminal with that group. The supervisor starts and stops the program,
// and collects its orphans. It takes its requests from a pipe, whose end tells it that the wrapper was killed. Then
// it kills all processes of the program, and removes their files. If the supervisor is killed, the wrapper does that
// for the group.
//
// Both ways change how the whole process handles signals, so a process uses one of them, once.
package launch

import (
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strings"
	"syscall"
	"time"
)

// signalsIgnoredAtStart are the signals that the parent made this process ignore, as nohup does. Go tells that only
// about these two, and only until the first signal.Notify.
var signalsIgnoredAtStart = slices.DeleteFunc([]os.Signal{syscall.SIGHUP, syscall.SIGINT},
	func(s os.Signal) bool { return !signal.Ignored(s) })

// ResetSignals makes the signals that stop a program stop this process, as they did when it started. The caller
// must call it before it prepares the start, so that no handler takes a signal that is meant for the program.
func ResetSignals() {
	signal.Reset(syscall.SIGINT, syscall.SIGTERM)
	for _, s := range signalsIgnoredAtStart {
		signal.Ignore(s)
	}
}

// Exec replaces this process with the command. It adds variables to the environment. It returns only on failure.
func Exec(command []string, variables map[string]string) error {
	path, environment, err := resolvePathAndEnv(command, variables)
	if err != nil {
		return err
	}
	return startWithShellFallback(path, command, func(path string, args []string) error {
		return syscall.Exec(path, args, environment)
	})
}

// startWithShellFallback calls start for a command. As execvp does, it gives a script without "#!" to the shell.
func startWithShellFallback(path string, command []string, start func(path string, args []string) error) error {
	err := start(path, command)
	if err == syscall.ENOEXEC {
		err = start("/bin/sh", append([]string{"sh", path}, command[1:]...))
	}
	if err != nil {
		return fmt.Errorf("failed to start %s: %w", path, err)
	}
	return nil
}

// resolvePathAndEnv returns the executable and the whole environment of a command. It fails if the kernel would refuse
// them.
func resolvePathAndEnv(command []string, variables map[string]string) (path string, environment []string, err error) {
	if path, err = exec.LookPath(command[0]); err != nil {
		return "", nil, err
	}
	environment = slices.DeleteFunc(os.Environ(), func(entry string) bool {
		name, _, _ := strings.Cut(entry, "=")
		_, replaced := variables[name]
		return replaced
	})
	each, total := environmentLimits()
	for name, value := range variables {
		entry := name + "=" + value
		if len(entry) >= each {
			return "", nil, fmt.Errorf("%s is too large for an environment variable, which holds %d KiB; use --files",
				name, each>>10)
		}
		environment = append(environment, entry)
	}
	const (
		overhead = 1 + 8   // a NUL byte and a pointer
		reserve  = 4 << 10 // for the interpreter of a script
	)
	size := reserve + len(path)
	for _, text := range slices.Concat(command, environment) {
		size += len(text) + overhead
	}
	if size > total {
		return "", nil, fmt.Errorf("the environment and the arguments exceed the limit of %d KiB; use --files",
			total>>10)
	}
	return path, environment, nil
}

// catchSignals sends to c the signals that are meant for the program, without those in except.
func catchSignals(c chan<- os.Signal, except ...os.Signal) {
	// These are about this process itself. Go uses SIGURG to preempt goroutines.
	own := []os.Signal{syscall.SIGCHLD, syscall.SIGPIPE, syscall.SIGURG, syscall.SIGKILL, syscall.SIGSTOP}
	for s := syscall.Signal(1); s <= maxSignalNumber; s++ {
		if !slices.Contains(own, os.Signal(s)) && !slices.Contains(except, os.Signal(s)) {
			signal.Notify(c, s)
		}
	}
}

// raiseInterrupt sends SIGINT to target, which is this process, or 0 for its group. It returns only if this process
// ignores the signal, as process 1 does.
func raiseInterrupt(target int) {
	if os.Getpid() == 1 {
		return
	}
	signal.Reset(syscall.SIGINT)
	_ = syscall.Kill(target, syscall.SIGINT)
	time.Sleep(time.Second) // another thread takes the signal
}

// exitStatusOf returns the status as a shell shows it: 128 and the number of the signal, if one ended the process.
func exitStatusOf(status syscall.WaitStatus) int {
	if status.Signaled() {
		return 128 + int(status.Signal())
	}
	return status.ExitStatus()
}
