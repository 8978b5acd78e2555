package launch

import (
	"encoding/gob"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"syscall"
	"time"
)

// Program is a program that a Wrapper runs.
type Program struct {
	Command []string
	// StopTimeout is the time between SIGTERM and SIGKILL, at a restart and for the processes that the program leaves.
	StopTimeout time.Duration
	// TempDir, if set, is removed when the wrapper is killed. In all other cases the caller removes it.
	TempDir string
}

// Wrapper runs a program under a supervisor. Start and Signal may be called while Wait runs.
type Wrapper struct {
	command       []string
	supervisorPID int // its process id, which is also the id of the program's process group
	terminal      *terminal
	signals       chan os.Signal
	requests      chan supervisorRequest

	wasInterrupted      bool // SIGINT ended the program
	wasForegroundAtExit bool // the program's group was in the foreground when the program ended
}

// NewWrapper starts the supervisor. Signals wait for the program from now on. The caller must call Start and Wait,
// or Cancel.
func NewWrapper(p Program) (*Wrapper, error) {
	w := &Wrapper{
		command:  p.Command,
		signals:  make(chan os.Signal, signalBufferSize),
		requests: make(chan supervisorRequest, signalBufferSize),
	}
	w.terminal = openTerminal(w.signals)
	catchSignals(w.signals, signalsIgnoredAtStart...) // the supervisor and the program inherit what is ignored
	pipe, err := w.startSupervisor()
	if err != nil {
		return nil, fmt.Errorf("failed to start the supervisor of %s: %w", p.Command[0], err)
	}
	catchSignals(w.signals)
	signal.Ignore(syscall.SIGPIPE) // a closed standard error must not end the program
	w.foregroundProgramIfAllowed()
	encoder := gob.NewEncoder(pipe)
	_ = encoder.Encode(p) // Wait learns when the supervisor has ended
	// A stopped supervisor does not read. That must not block the signal that continues it.
	go func() {
		for r := range w.requests {
			_ = encoder.Encode(r)
		}
	}()
	return w, nil
}

// startSupervisor returns the pipe for the requests.
func (w *Wrapper) startSupervisor() (*os.File, error) {
	executable, err := ownExecutable()
	if err != nil {
		return nil, err
	}
	reader, writer, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	// A duplicate is inherited under its own number. So the program still gets the files of this process from 3 on.
	inherited, err := syscall.Dup(int(reader.Fd()))
	if err != nil {
		return nil, err
	}
	defer syscall.Close(inherited)
	w.supervisorPID, err = syscall.ForkExec(executable, []string{supervisorArgv0, strconv.Itoa(inherited)},
		&syscall.ProcAttr{Env: os.Environ(), Files: []uintptr{0, 1, 2}, Sys: &syscall.SysProcAttr{Setpgid: true}})
	return writer, err
}

// Start starts the program, with variables added to the environment. If the program runs already, all its processes
// are stopped first. If the kernel would refuse the start, Start fails and leaves the running program alone.
func (w *Wrapper) Start(variables map[string]string) error {
	path, environment, err := resolvePathAndEnv(w.command, variables)
	if err == nil {
		w.requests <- supervisorRequest{Path: path, Environment: environment}
	}
	return err
}

// Signal sends a signal to the program, but not to the processes that it has started.
func (w *Wrapper) Signal(s syscall.Signal) { w.requests <- supervisorRequest{Signal: s} }

// Wait passes signals on until the program and all its processes have ended. It returns the program's exit status,
// which is 128 and the number of the signal if one ended the program. As process 1, it also collects all orphans.
func (w *Wrapper) Wait() int {
	states := make(chan syscall.WaitStatus)
	go w.runReaper(states)
	for {
		select {
		case s := <-w.signals:
			w.forwardSignal(s.(syscall.Signal))
		case state := <-states:
			if state.Exited() || state.Signaled() {
				_ = syscall.Kill(-w.supervisorPID, syscall.SIGKILL) // finds processes only if the supervisor was killed
				w.wasInterrupted = state.Signaled() && state.Signal() == syscall.SIGINT
				w.wasForegroundAtExit = w.terminal.isForeground(w.supervisorPID)
				w.terminal.moveForeground(w.supervisorPID, syscall.Getpgrp())
				return exitStatusOf(state)
			}
			w.handleJobControlStop(state.StopSignal())
		}
	}
}

// RaiseInterrupt ends this process by SIGINT, if that signal has ended the program. Only then does a calling script
// stop too. If the program had the terminal, Ctrl-C has not reached that script, which gets the signal now. Call it
// after Wait and after all cleanup.
func (w *Wrapper) RaiseInterrupt() {
	switch {
	case w.wasInterrupted && w.wasForegroundAtExit:
		raiseInterrupt(0)
	case w.wasInterrupted:
		raiseInterrupt(os.Getpid())
	}
}

// Cancel ends the supervisor of a program that was never started.
func (w *Wrapper) Cancel() {
	_ = syscall.Kill(w.supervisorPID, syscall.SIGKILL)
	w.Wait()
}

// runReaper sends each stop of the supervisor, and its end.
func (w *Wrapper) runReaper(states chan<- syscall.WaitStatus) {
	children := w.supervisorPID
	if os.Getpid() == 1 {
		children = -1
	}
	for {
		var state syscall.WaitStatus
		pid, err := syscall.Wait4(children, &state, syscall.WUNTRACED, nil)
		if pid == w.supervisorPID {
			states <- state
		} else if err != nil && err != syscall.EINTR {
			return
		}
	}
}

// terminalSignals are the signals that a terminal sends to all processes in its foreground.
var terminalSignals = []syscall.Signal{syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTSTP, syscall.SIGWINCH}

func (w *Wrapper) forwardSignal(s syscall.Signal) {
	switch {
	case s == syscall.SIGCONT:
		w.resume()
	case (s == syscall.SIGTTIN || s == syscall.SIGTTOU) && w.terminal.isForeground(w.supervisorPID):
		// Another command of the pipeline, such as a pager, has tried to use the terminal, and was stopped for that.
		w.terminal.programGetsForeground = false
		w.terminal.moveForeground(w.supervisorPID, syscall.Getpgrp())
		_ = syscall.Kill(0, syscall.SIGCONT)
	case slices.Contains(terminalSignals, s) && w.terminal.isForeground(syscall.Getpgrp()):
		_ = syscall.Kill(-w.supervisorPID, s)
	default:
		w.Signal(s)
	}
}

// handleJobControlStop reacts when the terminal has stopped the program's group, of which the supervisor is a member.
func (w *Wrapper) handleJobControlStop(s syscall.Signal) {
	switch {
	case s != syscall.SIGTSTP && s != syscall.SIGTTIN && s != syscall.SIGTTOU:
		return
	case s != syscall.SIGTSTP && w.terminal.isForeground(syscall.Getpgrp()): // the program needs the terminal
		w.terminal.programGetsForeground = true
	default:
		suspendGroup(s) // the shell waits for this process
	}
	w.resume()
}

// resume continues the program, in the foreground if this process is there.
func (w *Wrapper) resume() {
	w.foregroundProgramIfAllowed()
	_ = syscall.Kill(-w.supervisorPID, syscall.SIGCONT)
}

func (w *Wrapper) foregroundProgramIfAllowed() {
	if w.terminal.programGetsForeground {
		w.terminal.moveForeground(syscall.Getpgrp(), w.supervisorPID)
	}
}
