// Package process runs programs as children that end with this process. It can stop, kill, freeze
// and restart them. It is used to run a whole cluster on one machine, and knows nothing about the
// programs.
package process

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"
)

// StopTimeout is how long a process may take to stop after a request. It is slightly longer than a
// peer's own limit.
const StopTimeout = 18 * time.Second

// ErrNotRunning is wrapped by the error of a call that needs a running process.
var ErrNotRunning = errors.New("is not running")

// State is the state of a process.
type State string

const (
	Running            State = "running"
	Stopped            State = "stopped" // stopped on request
	Killed             State = "killed"  // killed on request
	ExitedUnexpectedly State = "died"    // ended without a request
)

// Info describes a process.
type Info struct {
	Name       string `json:"name"`
	PID        int    `json:"pid,omitempty"`
	State      State  `json:"state"`
	ExitDetail string `json:"detail,omitempty"` // how the process ended
	Address    string `json:"address"`
	LogFile    string `json:"log"`
}

// Child is one program that may be started several times. Its fields must be set before the first
// start. Any goroutine may call its methods.
type Child struct {
	Name, Address string // name and address of the process, for display
	Binary        string
	Args          []string
	// Env is added to this process's own environment, which is used without the variables of SPIKE
	// and SPIFFE.
	Env           []string
	LogFile       string // file to which both outputs are appended
	Spawner       *Spawner
	OnStateChange func() // called after each start and each end, unless nil
	// Called when the process ended without a request, unless nil.
	OnUnexpectedExit func(c *Child, how string)

	mu             sync.Mutex // guards the fields below
	cmd            *exec.Cmd  // nil while the process does not run
	startTime      string
	exited         chan struct{} // closed when cmd has ended
	stateAfterExit State         // state after the next end; ExitedUnexpectedly unless the end was requested
	state          State
	stateDetail    string

	startMu sync.RWMutex // held by KillThenCall, and for reading by Start
}

// Info returns the current state of the process.
func (c *Child) Info() Info {
	c.mu.Lock()
	defer c.mu.Unlock()
	p := Info{Name: c.Name, State: c.state, ExitDetail: c.stateDetail, Address: c.Address, LogFile: c.LogFile}
	if c.cmd != nil {
		p.PID = c.cmd.Process.Pid
	}
	return p
}

// PID returns the process id, and the start time that StartTime returned at the start. ok is
// false when the process does not run.
func (c *Child) PID() (pid int, startTime string, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cmd == nil {
		return 0, "", false
	}
	return c.cmd.Process.Pid, c.startTime, true
}

// IsStopping reports whether the process still runs although its end was requested. A killed process
// can wait for a disk that hangs.
func (c *Child) IsStopping() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.cmd != nil && c.stateAfterExit != ExitedUnexpectedly
}

// Start starts the process.
func (c *Child) Start() error {
	c.startMu.RLock()
	defer c.startMu.RUnlock()
	c.mu.Lock()
	cmd, err := c.startCommand()
	c.mu.Unlock()
	if err != nil {
		return err
	}
	c.notifyChange()
	go c.waitForExit(cmd)
	return nil
}

// startCommand starts the program. The caller holds mu.
func (c *Child) startCommand() (*exec.Cmd, error) {
	if c.cmd != nil {
		return nil, fmt.Errorf("%s is already running (pid %d)", c.Name, c.cmd.Process.Pid)
	}
	log, err := os.OpenFile(c.LogFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close() // the child has its own copy
	cmd := exec.Command(c.Binary, c.Args...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.Env = append(EnvironWithoutSpikeSettings(), c.Env...)
	cmd.SysProcAttr = sysProcAttr()
	if err := c.Spawner.Do(cmd.Start); err != nil {
		return nil, fmt.Errorf("failed to start %s: %w", c.Name, err)
	}
	c.cmd, c.startTime, c.exited = cmd, StartTime(cmd.Process.Pid), make(chan struct{})
	c.stateAfterExit, c.state, c.stateDetail = ExitedUnexpectedly, Running, ""
	return cmd, nil
}

func (c *Child) notifyChange() {
	if c.OnStateChange != nil {
		c.OnStateChange()
	}
}

// waitForExit waits until the process has ended, records the result, and calls OnStateChange and ExitedUnexpectedly.
func (c *Child) waitForExit(cmd *exec.Cmd) {
	how := "exit status 0"
	if err := cmd.Wait(); err != nil {
		how = err.Error()
	}
	c.mu.Lock()
	c.cmd, c.state, c.stateDetail = nil, c.stateAfterExit, how
	unasked, ended := c.state == ExitedUnexpectedly, c.exited
	c.mu.Unlock()
	c.notifyChange()
	if unasked && c.OnUnexpectedExit != nil {
		c.OnUnexpectedExit(c, how)
	}
	close(ended)
}

// signalToExit sends s to end the process, whose state is then as. It returns a channel that is closed when
// the process has ended, or nil when it does not run.
func (c *Child) signalToExit(s syscall.Signal, stateAfterExit State) <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cmd == nil {
		return nil
	}
	c.stateAfterExit = stateAfterExit
	// An error means that the process has just ended, and ended will be closed soon.
	c.cmd.Process.Signal(s)
	return c.exited
}

// Freeze stops the process with SIGSTOP. Thaw continues it.
func (c *Child) Freeze() error { return c.sendSignal(syscall.SIGSTOP) }

// Thaw continues a process after Freeze.
func (c *Child) Thaw() error { return c.sendSignal(syscall.SIGCONT) }

func (c *Child) sendSignal(s syscall.Signal) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cmd == nil {
		return fmt.Errorf("%s %w", c.Name, ErrNotRunning)
	}
	return c.cmd.Process.Signal(s)
}

// Stop asks the process to end. It kills the process after StopTimeout, or when hurry is closed.
func (c *Child) Stop(killNow <-chan struct{}) error {
	ended := c.signalToExit(syscall.SIGTERM, Stopped)
	if ended == nil {
		return fmt.Errorf("%s %w", c.Name, ErrNotRunning)
	}
	select {
	case <-ended:
		return nil
	case <-killNow:
	case <-time.After(StopTimeout):
	}
	c.signalToExit(syscall.SIGKILL, Killed) // the process may have ended by now
	return c.awaitKill(ended)
}

// Kill ends the process at once.
func (c *Child) Kill() error {
	ended := c.signalToExit(syscall.SIGKILL, Killed)
	if ended == nil {
		return fmt.Errorf("%s %w", c.Name, ErrNotRunning)
	}
	return c.awaitKill(ended)
}

func (c *Child) awaitKill(exited <-chan struct{}) error {
	select {
	case <-exited:
		return nil
	case <-time.After(StopTimeout):
		return fmt.Errorf("%s did not exit after SIGKILL", c.Name)
	}
}

// KillThenCall kills the process if it runs, and then calls do. Start waits until do has returned.
func (c *Child) KillThenCall(afterKill func() error) error {
	c.startMu.Lock()
	defer c.startMu.Unlock()
	if err := c.Kill(); err != nil && !errors.Is(err, ErrNotRunning) {
		return err
	}
	return afterKill()
}

// LastLogLine returns the last line of the log. After an unexpected end, it usually has the reason.
func (c *Child) LastLogLine() string {
	file, err := os.Open(c.LogFile)
	if err != nil {
		return ""
	}
	defer file.Close()
	const tail = 2048
	if info, err := file.Stat(); err == nil && info.Size() > tail {
		file.Seek(-tail, io.SeekEnd)
	}
	raw, _ := io.ReadAll(io.LimitReader(file, tail))
	lines := bytes.Split(bytes.TrimSpace(raw), []byte("\n"))
	return string(lines[len(lines)-1])
}
