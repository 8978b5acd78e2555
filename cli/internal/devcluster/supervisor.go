package devcluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/localcluster"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// Options selects the cluster to start.
type Options struct {
	Dir                    string
	PeerCount, KeeperCount int // 0: as in the directory, or 3 in a new one
	// BasePort is the first port, or PickFreePorts or KeepRecordedPorts.
	BasePort int
	// IsBasePortTemporary means that BasePort is for this run only. An existing directory keeps its recorded ports.
	IsBasePortTemporary bool
	// WithGateway adds the S3 gateway and its stores to this run.
	WithGateway bool
	// BinDir is the directory of the programs nexus and keeper.
	BinDir string
	// Logf prints a message for the user. It must be safe for concurrent use.
	Logf func(format string, args ...any)
}

// Supervisor runs one cluster. All methods are safe for concurrent use.
type Supervisor struct {
	options         Options
	dir             *clusterDir
	localCluster    *localcluster.Cluster // nil if the authority did not start
	controlListener net.Listener
	controlRequests sync.WaitGroup // running requests of the control socket

	// The processes of Options.WithGateway. Open sets them, and BringUp starts them.
	backendProcesses, gatewayProcesses []*process.Child

	mu            sync.Mutex // guards the fields below, and the files with the layout and the process list
	layout        Layout
	isClosing     bool
	isStarting    bool          // the cluster is starting, so the end of a process is an error
	startFailed   chan struct{} // closed when the first process ends during the start
	startFailure  string        // description of that end
	stopOnce      sync.Once
	stopRequested chan struct{}
}

// Open locks the directory, and starts the authority, Keepers and peers. BringUp then waits
// until the cluster serves.
func Open(ctx context.Context, o Options) (_ *Supervisor, err error) {
	for _, name := range []string{"nexus", "keeper"} {
		if _, err := os.Stat(filepath.Join(o.BinDir, name)); err != nil {
			return nil, fmt.Errorf("the program %s is not next to spikectl (in %s): build all three with 'make build'",
				name, o.BinDir)
		}
	}
	s := &Supervisor{options: o, startFailed: make(chan struct{}), isStarting: true, stopRequested: make(chan struct{})}
	if s.dir, err = openClusterDir(o); err != nil {
		return nil, err
	}
	s.layout = s.dir.layout
	defer func() {
		if err != nil {
			s.Close(nil)
		}
	}()
	if err := s.prepareProcesses(ctx); err != nil {
		return nil, err
	}
	if err := s.serveControl(); err != nil {
		return nil, err
	}
	if err := s.localCluster.Start(); err != nil {
		return nil, err
	}
	return s, nil
}

// childProcesses returns all processes, peers first.
func (s *Supervisor) childProcesses() []*process.Child {
	return slices.Concat(s.localCluster.Peers, s.localCluster.Keepers, s.backendProcesses, s.gatewayProcesses)
}

func (s *Supervisor) findProcess(name string) (*process.Child, error) {
	var names []string
	for _, c := range s.childProcesses() {
		if c.Name == name {
			return c, nil
		}
		names = append(names, c.Name)
	}
	return nil, fmt.Errorf("unknown process %q: choose from %s", name, strings.Join(names, ", "))
}

// StartProcess starts a process. Start, Stop and KillProcess return when the process runs or has ended.
func (s *Supervisor) StartProcess(name string) error {
	c, err := s.findProcess(name)
	if err != nil {
		return err
	}
	s.mu.Lock()
	closing := s.isClosing
	s.mu.Unlock()
	if closing {
		return errors.New("the cluster is being stopped, so its processes cannot be started")
	}
	return c.Start()
}

func (s *Supervisor) StopProcess(name string) error {
	c, err := s.findProcess(name)
	if err != nil {
		return err
	}
	return c.Stop(nil)
}

func (s *Supervisor) KillProcess(name string) error {
	c, err := s.findProcess(name)
	if err != nil {
		return err
	}
	return c.Kill()
}

// Processes returns the state of all processes, peers first.
func (s *Supervisor) Processes() (list []process.Info) {
	for _, c := range s.childProcesses() {
		list = append(list, c.Info())
	}
	return list
}

// Layout returns the description of the cluster.
func (s *Supervisor) Layout() Layout {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.layout
}

// ServeIdentity serves an identity and returns the address of its socket. The identity is served
// again after each start of the cluster.
func (s *Supervisor) ServeIdentity(spiffePath string) (socket string, err error) {
	socket, err = s.localCluster.Authority.AddIdentity(spiffePath)
	if err != nil {
		return "", err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if slices.Contains(s.layout.AddedSPIFFEPaths, spiffePath) {
		return socket, nil
	}
	s.layout.AddedSPIFFEPaths = append(s.layout.AddedSPIFFEPaths, spiffePath)
	return socket, s.layout.save(s.dir.dir)
}

// Client returns a client with the identity at path. It asks the peers with these numbers (from
// 1), or all peers if there are none. The caller must run done at the end.
func (s *Supervisor) Client(ctx context.Context, path string, peers ...int) (_ *client.Client, done func(), err error) {
	socket, err := s.localCluster.Authority.AddIdentity(path)
	if err != nil {
		return nil, nil, err
	}
	return newClient(ctx, socket, s.Layout(), peers...)
}

func newClient(
	ctx context.Context, socket string, layout Layout, peers ...int,
) (_ *client.Client, done func(), err error) {
	addresses := layout.APIURLs()
	if len(peers) > 0 {
		addresses = nil
		for _, i := range peers {
			addresses = append(addresses, layout.APIURL(i))
		}
	}
	return localcluster.NewClient(ctx, socket, addresses)
}

// saveProcessList saves the list of running processes, for the next supervisor after a crash.
func (s *Supervisor) saveProcessList() {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := processList{SupervisorPID: os.Getpid()}
	for _, c := range s.childProcesses() {
		if pid, start, ok := c.PID(); ok {
			r.Processes = append(r.Processes, processEntry{c.Name, pid, start})
		}
	}
	if err := writeJSON(s.dir.path(processListFile), r); err != nil {
		s.options.Logf("failed to write %s: %v", processListFile, err)
	}
}

// reportUnexpectedExit reports a process that ended without a request to this supervisor.
func (s *Supervisor) reportUnexpectedExit(c *process.Child, exitReason string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isClosing {
		return
	}
	what := fmt.Sprintf("%s ended (%s); its log is %s", c.Name, exitReason, c.LogFile)
	if s.isStarting {
		if s.startFailure == "" {
			s.startFailure = what
			if words := c.LastLogLine(); words != "" {
				s.startFailure += ", which ends with:\n  " + words
			}
			close(s.startFailed)
		}
		return
	}
	where := ""
	if s.options.Dir != DefaultDir {
		where = " --dir " + s.options.Dir
	}
	s.options.Logf("%s\n  start it again: spikectl dev start %s%s", what, c.Name, where)
}

// StopRequested returns a channel that is closed when the control socket receives a request to stop the
// cluster.
func (s *Supervisor) StopRequested() <-chan struct{} { return s.stopRequested }

// Close stops everything: the gateway, the stores, the peers, the Keepers, the authority. So the
// peers can hand over leadership and finish their requests while the others still serve them.
// Closing hurry stops the processes by force.
func (s *Supervisor) Close(killNow <-chan struct{}) error {
	s.mu.Lock()
	if s.isClosing {
		s.mu.Unlock()
		return nil
	}
	s.isClosing = true
	s.mu.Unlock()
	var errs []error
	if s.localCluster != nil {
		// The gateway needs the stores and the peers to save its catalog.
		errs = append(errs, stopAll(s.gatewayProcesses, killNow), stopAll(s.backendProcesses, killNow))
		errs = append(errs, stopAll(s.localCluster.Peers, killNow), stopAll(s.localCluster.Keepers, killNow))
	}
	if s.controlListener != nil {
		s.controlListener.Close()
		s.controlRequests.Wait()
	}
	if s.localCluster != nil {
		s.localCluster.Close()
	}
	if err := os.Remove(s.dir.path(processListFile)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		errs = append(errs, err)
	}
	s.dir.close()
	return errors.Join(errs...)
}

func stopAll(children []*process.Child, killNow <-chan struct{}) error {
	errs := make([]error, len(children))
	var wait sync.WaitGroup
	for i, c := range children {
		wait.Go(func() {
			if err := c.Stop(killNow); !errors.Is(err, process.ErrNotRunning) {
				errs[i] = err
			}
		})
	}
	wait.Wait()
	return errors.Join(errs...)
}
