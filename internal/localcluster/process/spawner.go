package process

import (
	"errors"
	"os"
	"runtime"
	"strings"
)

// Spawner starts all processes from one thread, which lives as long as the Spawner. The kernel
// treats the end of the thread that started a child like the end of the parent (prctl(2),
// PR_SET_PDEATHSIG).
type Spawner struct {
	requests chan spawnRequest
	done     chan struct{}
}

type spawnRequest struct {
	startProcess func() error
	result       chan error
}

// NewSpawner returns a Spawner. The caller must close it.
func NewSpawner() *Spawner {
	s := &Spawner{make(chan spawnRequest), make(chan struct{})}
	go func() {
		runtime.LockOSThread()
		for {
			select {
			case r := <-s.requests:
				r.result <- r.startProcess()
			case <-s.done:
				return // this also ends the thread
			}
		}
	}()
	return s
}

// Do runs do on the thread that starts children, and returns its result. Children that start later
// inherit the changes that do made to the thread, such as its namespaces. These changes end with
// the thread.
func (s *Spawner) Do(startProcess func() error) error {
	answer := make(chan error, 1)
	select {
	case s.requests <- spawnRequest{startProcess, answer}:
		return <-answer
	case <-s.done:
		return errors.New("cannot start a process: the supervisor is shutting down")
	}
}

// Close ends the thread, and with it every child that still runs.
func (s *Spawner) Close() { close(s.done) }

// EnvironWithoutSpikeSettings returns this process's environment without the settings of SPIKE and SPIFFE. The
// settings in a user's shell are for clients. The processes get all their settings as flags.
func EnvironWithoutSpikeSettings() (list []string) {
	for _, v := range os.Environ() {
		if !strings.HasPrefix(v, "SPIKE_") && !strings.HasPrefix(v, "SPIFFE_") {
			list = append(list, v)
		}
	}
	return list
}
