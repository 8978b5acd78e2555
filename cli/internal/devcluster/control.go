package devcluster

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/localcluster"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// The control socket takes one JSON request per connection and returns one JSON response. Every
// program that can open the socket may use all operations. The socket has mode 0600, in a
// directory of mode 0700.

const (
	controlSocket         = "control.sock"
	controlTimeout        = time.Minute // longer than it takes to stop a process by force
	maxControlMessageSize = 1 << 20
)

type controlRequest struct {
	Op   string `json:"op"`
	Name string `json:"name,omitempty"` // name of a process, or a SPIFFE path
}

type controlResponse struct {
	Error          string         `json:"error,omitempty"`
	SupervisorPID  int            `json:"supervisor"`
	Layout         Layout         `json:"shape"`
	Processes      []process.Info `json:"processes,omitempty"`
	IdentitySocket string         `json:"socket,omitempty"`
}

func (s *Supervisor) serveControl() (err error) {
	name := filepath.Join(s.layout.SocketDir, controlSocket)
	// This process holds the lock, so the socket is left from a dead supervisor.
	os.Remove(name)
	if s.controlListener, err = net.Listen("unix", name); err != nil {
		return err
	}
	if err := os.Chmod(name, 0o600); err != nil {
		return err
	}
	go func() {
		for {
			conn, err := s.controlListener.Accept()
			if err != nil {
				return
			}
			s.controlRequests.Go(func() { s.serveControlConn(conn) })
		}
	}()
	return nil
}

func (s *Supervisor) serveControlConn(conn net.Conn) {
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(controlTimeout))
	var r controlRequest
	answer := controlResponse{SupervisorPID: os.Getpid()}
	err := json.NewDecoder(io.LimitReader(conn, maxControlMessageSize)).Decode(&r)
	if err == nil {
		answer.IdentitySocket, err = s.handleControlRequest(r)
	}
	if err != nil {
		answer.Error = err.Error()
	}
	answer.Layout, answer.Processes = s.Layout(), s.Processes()
	json.NewEncoder(conn).Encode(answer)
}

func (s *Supervisor) handleControlRequest(r controlRequest) (socket string, err error) {
	switch r.Op {
	case "status":
	case "socket": // identity of a predefined role
		return s.localCluster.Authority.AddIdentity(r.Name)
	case "identity":
		return s.ServeIdentity(r.Name)
	case "vault-files":
		err = s.writeVaultFiles(r.Name)
	case "start":
		err = s.StartProcess(r.Name)
	case "stop":
		err = s.StopProcess(r.Name)
	case "kill":
		err = s.KillProcess(r.Name)
	case "down":
		s.stopOnce.Do(func() { close(s.stopRequested) })
	default:
		err = fmt.Errorf("the development cluster's supervisor got the unknown control request %q", r.Op)
	}
	return "", err
}

// ErrNotRunning means that no supervisor uses the directory.
var ErrNotRunning = errors.New("no development cluster is running in this directory")

// ControlClient is a cluster that another process supervises.
type ControlClient struct {
	dir    string
	socket string
}

// Dial returns the running cluster of dir.
func Dial(dir string) (*ControlClient, error) {
	abs, err := filepath.Abs(dir)
	if err != nil {
		return nil, err
	}
	shape, exists, err := readLayout(abs)
	if err != nil {
		return nil, err
	}
	if !exists || !isDirLocked(abs) {
		return nil, fmt.Errorf("%w (%s): 'spikectl dev up' starts one, --dir selects another directory",
			ErrNotRunning, dir)
	}
	return &ControlClient{abs, filepath.Join(shape.SocketDir, controlSocket)}, nil
}

func (r *ControlClient) call(op, name string) (answer controlResponse, err error) {
	conn, err := net.DialTimeout("unix", r.socket, 5*time.Second)
	if err != nil {
		return answer, fmt.Errorf("cannot connect to the supervisor of %s, which may be starting or stopping: %w",
			r.dir, err)
	}
	defer conn.Close()
	conn.SetDeadline(time.Now().Add(controlTimeout))
	if err := json.NewEncoder(conn).Encode(controlRequest{op, name}); err != nil {
		return answer, err
	}
	if err := json.NewDecoder(io.LimitReader(conn, maxControlMessageSize)).Decode(&answer); err != nil {
		return answer, fmt.Errorf("no response from the supervisor of %s: %w", r.dir, err)
	}
	if answer.Error != "" {
		return answer, errors.New(answer.Error)
	}
	return answer, nil
}

// SupervisorReport describes a supervisor and its processes.
type SupervisorReport struct {
	SupervisorPID int            `json:"supervisor"` // process id
	Layout        Layout         `json:"-"`
	Processes     []process.Info `json:"processes"`
}

// Report returns the state of the processes.
func (r *ControlClient) Report() (SupervisorReport, error) {
	a, err := r.call("status", "")
	return SupervisorReport{a.SupervisorPID, a.Layout, a.Processes}, err
}

// ControlProcess starts, stops or kills a process, as op says, and returns its new state.
func (r *ControlClient) ControlProcess(op, name string) (process.Info, error) {
	a, err := r.call(op, name)
	for _, p := range a.Processes {
		if p.Name == name {
			return p, err
		}
	}
	return process.Info{}, err
}

// IdentitySocket returns the address of the socket for the identity at path, and the cluster's layout.
func (r *ControlClient) IdentitySocket(path string) (string, Layout, error) {
	a, err := r.call("socket", path)
	return a.IdentitySocket, a.Layout, err
}

// AddIdentity is like IdentitySocket, for an identity that is served again after each start.
func (r *ControlClient) AddIdentity(spiffePath string) (string, error) {
	a, err := r.call("identity", spiffePath)
	return a.IdentitySocket, err
}

// Status returns the status of the cluster itself.
func (r *ControlClient) Status(ctx context.Context) (types.Status, error) {
	socket, shape, err := r.IdentitySocket(SPIFFEPathForRole("superuser"))
	if err != nil {
		return types.Status{}, err
	}
	cl, done, err := newClient(ctx, socket, shape)
	if err != nil {
		return types.Status{}, err
	}
	defer done()
	return cl.Status(ctx)
}

// AwaitPeer waits until the peer with this name serves.
func (r *ControlClient) AwaitPeer(ctx context.Context, name string) error {
	number, err := strconv.Atoi(strings.TrimPrefix(name, "nexus-"))
	if err != nil {
		return err
	}
	socket, shape, err := r.IdentitySocket(SPIFFEPathForRole("superuser"))
	if err != nil {
		return err
	}
	cl, done, err := newClient(ctx, socket, shape, number)
	if err != nil {
		return err
	}
	defer done()
	return localcluster.RetryUntilSuccess(ctx, func() error {
		h, err := cl.Health(ctx, 0)
		if err == nil && (h.Sealed || !h.LeaderKnown) {
			err = errors.New("the peer is not ready yet to serve requests")
		}
		return err
	})
}

// Stop stops the cluster and waits until all processes have ended.
func (r *ControlClient) Stop(ctx context.Context) error {
	if _, err := r.call("down", ""); err != nil {
		return err
	}
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for isDirLocked(r.dir) {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return errors.New("the cluster is still stopping; its log is " +
				filepath.Join(r.dir, "logs", "supervisor.log"))
		}
	}
	return nil
}
