package launch

import (
	"encoding/gob"
	"fmt"
	"os"
	"os/signal"
	"strconv"
	"syscall"
	"time"
)

const (
	// supervisorArgv0 is the first argument of the supervisor. The second is the file descriptor of its requests.
	supervisorArgv0 = "spike-supervisor"
	// signalBufferSize is the number of signals that can wait to be passed on.
	signalBufferSize = 256
	// exitPollInterval is the time between looks at the processes that are being stopped.
	exitPollInterval = 20 * time.Millisecond
)

// Each executable with this package can be the supervisor, whatever its main function does. During initialization
// the goroutine stays on the main thread, whose end is what triggers the program's parent-death signal.
func init() {
	if len(os.Args) == 2 && os.Args[0] == supervisorArgv0 {
		status, err := supervise(os.Args[1])
		if err != nil {
			fmt.Fprintln(os.Stderr, "Error:", err)
			status = 1
		}
		os.Exit(status)
	}
}

// supervisorRequest asks the supervisor to send a signal, or to start the program.
type supervisorRequest struct {
	Signal      syscall.Signal // 0 for a start
	Path        string
	Environment []string
}

// supervisor is the state of the supervisor's process. One goroutine owns it.
type supervisor struct {
	Program
	programPID   int                // of the program; 0 while it does not run
	exitStatus   int                // of the program's last end
	pendingStart *supervisorRequest // the start that is due

	wasInterrupted bool // SIGINT caused the program's last end

	killAt            time.Time // when the processes that are being stopped get SIGKILL; zero if none are
	noRestartBefore   time.Time // no restart begins before, because the program may be ending on SIGINT or SIGQUIT
	isRestartDisabled bool      // the program was asked to end, or did so, and does not start again
}

func supervise(descriptor string) (status int, err error) {
	fd, err := strconv.Atoi(descriptor)
	if err != nil {
		return 0, err
	}
	syscall.CloseOnExec(fd)
	// The program gets the signals for the group by itself. The terminal stops this process together with it.
	signals, children := make(chan os.Signal, signalBufferSize), make(chan os.Signal, 1)
	catchSignals(signals, append(signalsIgnoredAtStart, syscall.SIGTSTP, syscall.SIGTTIN, syscall.SIGTTOU)...)
	signal.Notify(children, syscall.SIGCHLD, syscall.SIGPIPE)
	adoptOrphans()
	s, decoder := &supervisor{}, gob.NewDecoder(os.NewFile(uintptr(fd), "requests"))
	if err := decoder.Decode(&s.Program); err != nil {
		return 0, fmt.Errorf("the supervisor process failed to read which program to run: %w", err)
	}
	requests := make(chan supervisorRequest)
	go func() {
		defer close(requests)
		for r := (supervisorRequest{}); decoder.Decode(&r) == nil; r = (supervisorRequest{}) {
			requests <- r
		}
	}()
	if status, err = s.run(requests, signals, children); err == nil && s.wasInterrupted {
		raiseInterrupt(os.Getpid()) // a program can also exit with the status 130 by itself
	}
	return status, err
}

func (s *supervisor) run(
	requests <-chan supervisorRequest, signals, children <-chan os.Signal,
) (status int, err error) {
	for {
		var poll <-chan time.Time
		if s.isStoppingProcesses() || s.pendingStart != nil {
			poll = time.After(exitPollInterval)
		}
		select {
		case r, ok := <-requests:
			switch {
			case !ok:
				requests, s.isRestartDisabled, s.killAt = nil, true, time.Now()
				s.removeTempDir()
				defer s.removeTempDir() // again, when no process can write there any more
			case r.Signal == 0:
				s.pendingStart = &r
			default:
				s.deliverSignal(r.Signal)
			}
		case received := <-signals:
			if received != syscall.SIGTERM { // stop sends that one to the group, and so do scripts that end
				s.blockRestartAfterSignal(received.(syscall.Signal))
			}
		case <-children:
		case <-poll:
		}
		s.reapChildren()
		if isDone, err := s.advanceStopOrStart(); isDone || err != nil {
			return s.exitStatus, err
		}
	}
}

func (s *supervisor) removeTempDir() {
	if s.TempDir != "" {
		_ = os.RemoveAll(s.TempDir)
	}
}

func (s *supervisor) isStoppingProcesses() bool { return !s.killAt.IsZero() }

// deliverSignal sends a signal to the program. Between two programs, only a signal to end has an effect. Another one
// would kill the next program before it has set its handlers.
func (s *supervisor) deliverSignal(sig syscall.Signal) {
	s.blockRestartAfterSignal(sig)
	if s.programPID != 0 {
		_ = syscall.Kill(s.programPID, sig)
	}
}

// blockRestartAfterSignal makes sure that no restart undoes a request to end. Many programs survive SIGINT or SIGQUIT,
// so these only delay a restart.
func (s *supervisor) blockRestartAfterSignal(sig syscall.Signal) {
	switch {
	case sig != syscall.SIGTERM && sig != syscall.SIGINT && sig != syscall.SIGQUIT:
	case s.programPID == 0 && !s.isRestartDisabled:
		s.isRestartDisabled, s.exitStatus = true, 128+int(sig)
	case sig == syscall.SIGTERM || s.isStoppingProcesses():
		s.isRestartDisabled = true
	default:
		s.noRestartBefore = time.Now().Add(s.StopTimeout)
	}
}

// reapChildren collects the children that have ended.
func (s *supervisor) reapChildren() {
	for {
		var state syscall.WaitStatus
		pid, _ := syscall.Wait4(-1, &state, syscall.WNOHANG, nil)
		if pid <= 0 {
			return
		}
		if pid != s.programPID {
			continue
		}
		s.programPID, s.exitStatus = 0, exitStatusOf(state)
		s.wasInterrupted = state.Signaled() && state.Signal() == syscall.SIGINT
		if !s.isStoppingProcesses() {
			s.isRestartDisabled = true
			s.terminateProgram()
		}
	}
}

// advanceStopOrStart takes the steps that are due: it stops the old processes, kills those that stay, and starts the
// program.
func (s *supervisor) advanceStopOrStart() (isDone bool, err error) {
	if s.programPID != 0 && s.pendingStart != nil && !s.isRestartDisabled && !s.isStoppingProcesses() &&
		time.Now().After(s.noRestartBefore) {
		s.terminateProgram()
	}
	if s.isStoppingProcesses() {
		remaining := s.programProcesses()
		if time.Now().After(s.killAt) {
			for _, p := range remaining {
				_ = syscall.Kill(p.pid, syscall.SIGKILL)
			}
		}
		if len(remaining) > 0 || s.programPID != 0 {
			return false, nil
		}
		s.killAt = time.Time{}
	}
	if s.programPID != 0 || s.isRestartDisabled || s.pendingStart == nil {
		return s.programPID == 0 && s.isRestartDisabled, nil
	}
	return false, s.startProgram()
}

func (s *supervisor) startProgram() error {
	next := s.pendingStart
	s.pendingStart = nil
	return startWithShellFallback(next.Path, s.Command, func(path string, args []string) (err error) {
		s.programPID, err = syscall.ForkExec(path, args,
			&syscall.ProcAttr{Env: next.Environment, Files: []uintptr{0, 1, 2}, Sys: programAttributes()})
		return err
	})
}

// terminateProgram asks all processes of the program to end. As in systemd, SIGCONT follows for those that are stopped.
func (s *supervisor) terminateProgram() {
	s.killAt = time.Now().Add(s.StopTimeout)
	targets := []int{-os.Getpid()}
	for _, p := range s.programProcesses() {
		if p.group != os.Getpid() {
			targets = append(targets, p.pid)
		}
	}
	for _, target := range targets {
		_ = syscall.Kill(target, syscall.SIGTERM)
		_ = syscall.Kill(target, syscall.SIGCONT)
	}
}

// process is an entry of the system's table of processes.
type process struct{ pid, parent, group int }

// programProcesses returns the program, the other members of its group, and all their descendants. It leaves out those
// that this process may not signal, except the program itself.
func (s *supervisor) programProcesses() (found []process) {
	self, table := os.Getpid(), listProcesses()
	isOurs := map[int]bool{self: true}
	if len(table) == 0 && s.programPID != 0 {
		return []process{{s.programPID, self, self}}
	}
	for known := 0; known != len(isOurs); {
		known = len(isOurs)
		for _, p := range table {
			if isOurs[p.pid] || !isOurs[p.parent] && p.group != self {
				continue
			}
			isOurs[p.pid] = true
			if p.pid == s.programPID || syscall.Kill(p.pid, 0) == nil {
				found = append(found, p)
			}
		}
	}
	return found
}
