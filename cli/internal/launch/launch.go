// Package launch runs one program as if it had been started directly, and starts it again or signals
// it when its environment changes.
//
// It assumes that the program shares the terminal and the process group of this process. It guarantees
// that signals reach the program, and that the exit status is the program's.
package launch

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"time"
)

// DefaultStopTimeout is the time that a program has to stop before it is killed for a new start.
const DefaultStopTimeout = 15 * time.Second

// Program is a program to run.
type Program struct {
	Command []string
	// Environment has the variables that are added to those of this process.
	Environment []string
	// EnvUpdates delivers each next Environment. It may be nil.
	EnvUpdates <-chan []string
	// ReloadSignal tells the program of a change. If it is nil, a change restarts the program.
	ReloadSignal os.Signal
	// StopTimeout is the time to stop before a restart. 0 means DefaultStopTimeout.
	StopTimeout time.Duration
	// HasTerminal says that a terminal sends its signals to this process and the program alike.
	HasTerminal bool
}

// forwardedSignals are the signals that a program gets.
var forwardedSignals = []os.Signal{
	syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGUSR1, syscall.SIGUSR2,
}

// Run runs the program until it ends by itself. It returns the exit status, which is 128 and the
// number of the signal if a signal ended the program.
func (p Program) Run() (status int, err error) {
	signals := make(chan os.Signal, 16)
	signal.Notify(signals, forwardedSignals...)
	defer signal.Stop(signals)
	for environment := p.Environment; ; {
		cmd := exec.Command(p.Command[0], p.Command[1:]...)
		cmd.Env = append(os.Environ(), environment...)
		cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
		if err := cmd.Start(); err != nil {
			return 0, err
		}
		ended := make(chan error, 1)
		go func() { ended <- cmd.Wait() }()
		next, again, err := p.supervise(cmd.Process, signals, ended)
		if !again {
			return exitStatusOf(cmd, err)
		}
		environment = next
	}
}

// supervise passes signals on until the program has ended. If it was stopped because of a change, it has
// to start again with the next environment, which may be empty.
func (p Program) supervise(
	process *os.Process, signals <-chan os.Signal, ended <-chan error,
) (next []string, again bool, err error) {
	var kill <-chan time.Time
	asked := false // by a signal from outside to stop
	for {
		select {
		case err := <-ended:
			return next, kill != nil && !asked, err
		case s := <-signals:
			asked = asked || s == syscall.SIGTERM || s == syscall.SIGINT || s == syscall.SIGQUIT
			if !p.HasTerminal || s != syscall.SIGINT && s != syscall.SIGQUIT {
				_ = process.Signal(s) // it may have ended just now
			}
		case environment := <-p.EnvUpdates:
			if p.ReloadSignal != nil {
				_ = process.Signal(p.ReloadSignal)
				continue
			}
			next = environment
			if kill == nil {
				_ = process.Signal(syscall.SIGTERM)
				timeout := p.StopTimeout
				if timeout == 0 {
					timeout = DefaultStopTimeout
				}
				kill = time.After(timeout)
			}
		case <-kill:
			_ = process.Kill()
		}
	}
}

func exitStatusOf(cmd *exec.Cmd, err error) (int, error) {
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		return 0, fmt.Errorf("waiting for %s: %w", cmd.Path, err)
	}
	if state, ok := cmd.ProcessState.Sys().(syscall.WaitStatus); ok && state.Signaled() {
		return 128 + int(state.Signal()), nil
	}
	return cmd.ProcessState.ExitCode(), nil
}
