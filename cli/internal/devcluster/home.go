package devcluster

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// ErrRunning means that another supervisor uses the directory.
var ErrRunning = errors.New("a development cluster runs there already")

// home is the directory of a cluster, locked by this process.
type home struct {
	dir    string // absolute
	lock   *os.File
	shape  Shape
	fresh  bool           // the directory held no cluster before
	claims []net.Listener // ports that mark the range of this cluster
}

// openHome locks the directory for this process, and determines the cluster's shape.
func openHome(o Options) (_ *home, err error) {
	dir, err := filepath.Abs(o.Dir)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	h := &home{dir: dir}
	if h.lock, err = lock(dir); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			h.close()
		}
	}()
	if err := h.sweep(o.Say); err != nil { // before the ports are checked
		return nil, err
	}
	if err := h.settle(o); err != nil {
		return nil, err
	}
	// Restrict only a directory that is known to be a cluster's. Another directory may be open to
	// others for a reason.
	if err := os.Chmod(dir, 0o700); err != nil {
		return nil, err
	}
	for _, sub := range []string{"recovery", "archive"} {
		if err := os.MkdirAll(filepath.Join(dir, sub), 0o700); err != nil {
			return nil, err
		}
	}
	return h, nil
}

func (h *home) path(parts ...string) string {
	return filepath.Join(append([]string{h.dir}, parts...)...)
}

func (h *home) close() {
	h.releasePorts()
	h.lock.Close()
}

func (h *home) settle(o Options) error {
	old, exists, err := readShape(h.dir)
	if err != nil {
		return err
	}
	h.shape, h.fresh = old, !exists
	if !exists {
		if err := h.mustBeEmpty(); err != nil {
			return err
		}
		h.shape = Shape{Format: shapeFormat, Peers: 3, Keepers: 3, BasePort: DefaultBasePort}
	}
	for _, n := range []struct {
		flag string
		want int
		have *int
	}{{"peers", o.Peers, &h.shape.Peers}, {"keepers", o.Keepers, &h.shape.Keepers}} {
		switch {
		case n.want == 0 || n.want == *n.have:
		case exists:
			return fmt.Errorf("the cluster in %s has %d %s; that cannot be changed: use another --dir", o.Dir, *n.have, n.flag)
		case n.want < 1 || n.want > maxProcesses:
			return fmt.Errorf("--%s is between 1 and %d", n.flag, maxProcesses)
		default:
			*n.have = n.want
		}
	}
	h.shape.Objects = o.Objects
	if o.BasePort != KeepPorts {
		h.shape.BasePort = o.BasePort
	}
	if err := h.settlePorts(); err != nil {
		return err
	}
	if err := h.settleSockets(); err != nil {
		return err
	}
	kept := h.shape
	if exists && o.Passing {
		kept.BasePort = old.BasePort
	}
	return kept.save(h.dir)
}

// mustBeEmpty prevents a mistyped --dir from filling an unrelated directory.
func (h *home) mustBeEmpty() error {
	entries, err := os.ReadDir(h.dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if e.Name() != lockFile {
			return fmt.Errorf("%s is neither empty nor a development cluster (it holds %s): use another --dir", h.dir, e.Name())
		}
	}
	return nil
}

func (h *home) settlePorts() error {
	s := &h.shape
	if s.BasePort != FreePorts {
		if s.BasePort < 1024 || s.BasePort+portStep*maxProcesses > 65535 {
			return errors.New("--base-port is between 1024 and 65400, or 0 to find free ports")
		}
		_ = h.claimPorts() // the user chose this range, and the cluster works without a claim
		return s.checkPorts()
	}
	// Use ports below the usual range for outgoing connections. A port from that range could be
	// taken while its process is down.
	var err error
	for range 50 {
		s.BasePort = 20000 + portStep*rand.IntN(1100)
		if err = h.claimPorts(); err == nil {
			if err = s.checkPorts(); err == nil {
				return nil
			}
		}
		h.releasePorts()
	}
	return fmt.Errorf("no free range of ports was found: %w", err)
}

// claimPorts holds a spare port in each group of ten that the cluster uses. So another cluster that
// looks for free ports passes this range, even while its processes are down.
func (h *home) claimPorts() error {
	for i := range max(h.shape.Peers, h.shape.Keepers, len(stores)) {
		l, err := net.Listen("tcp", h.shape.address(i+1, portClaim))
		if err != nil {
			return err
		}
		h.claims = append(h.claims, l)
	}
	return nil
}

func (h *home) releasePorts() {
	for _, l := range h.claims {
		l.Close()
	}
	h.claims = nil
}

// maxSocketDir is the longest path of a directory for sockets. It leaves room for the
// authority's longest socket name, within the 103 bytes for the path of a socket.
const maxSocketDir = 103 - len("/0123456789abcdef-01234567.sock")

func (h *home) settleSockets() error {
	if own := h.path("sockets"); len(own) <= maxSocketDir {
		h.shape.Sockets = own
		return os.MkdirAll(own, 0o700)
	}
	// Keep the previous directory if it still exists and is private to this user. Programs then
	// find their sockets again after a restart.
	if info, err := os.Lstat(h.shape.Sockets); err == nil && info.IsDir() && info.Mode().Perm() == 0o700 && ownedByUs(info) {
		return nil
	}
	short, err := os.MkdirTemp("", "spike-dev-") // mode 0700
	if err != nil {
		return err
	}
	if len(short) > maxSocketDir {
		os.Remove(short)
		return fmt.Errorf("the path of %s is too long for sockets, and that of %s as well: use a shorter --dir", h.dir, os.TempDir())
	}
	h.shape.Sockets = short
	return nil
}

func ownedByUs(info os.FileInfo) bool {
	st, ok := info.Sys().(*syscall.Stat_t)
	return ok && int(st.Uid) == os.Getuid()
}

const (
	lockFile = "lock"
	// lockPatience is longer than other processes hold the lock briefly: a command that checks it,
	// or a child process between fork and exec.
	lockPatience = 500 * time.Millisecond
)

func lock(dir string) (*os.File, error) {
	file, err := os.OpenFile(filepath.Join(dir, lockFile), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	for deadline := time.Now().Add(lockPatience); ; time.Sleep(pollEvery) {
		err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
		if err == nil {
			return file, nil
		}
		if time.Now().Before(deadline) {
			continue
		}
		file.Close()
		return nil, fmt.Errorf("%w (%s): 'spikectl dev status' shows it, 'spikectl dev down' stops it", ErrRunning, dir)
	}
}

// locked reports whether a supervisor uses dir.
func locked(dir string) bool {
	file, err := os.OpenFile(filepath.Join(dir, lockFile), os.O_RDWR, 0)
	if err != nil {
		return false
	}
	defer file.Close()
	return syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) != nil
}

// run lists the processes of a supervisor, so that the next one can find those left after a
// crash.
type run struct {
	Supervisor int        `json:"supervisor"`
	Processes  []runEntry `json:"processes"`
}

type runEntry struct {
	Name  string `json:"name"`
	PID   int    `json:"pid"`
	Start string `json:"start"` // start time of the process, as the kernel reports it
}

const runFile = "run.json"

// sweep ends the processes that a crashed supervisor left. The kernel also ends them, but that
// takes a moment.
func (h *home) sweep(say func(string, ...any)) error {
	var r run
	raw, err := os.ReadFile(h.path(runFile))
	if err != nil || json.Unmarshal(raw, &r) != nil {
		return nil // no supervisor crashed
	}
	alive := func() (list []runEntry) {
		for _, p := range r.Processes {
			if p.PID > 0 && p.Start != "" && process.StartTime(p.PID) == p.Start {
				list = append(list, p)
			}
		}
		return list
	}
	for _, p := range alive() {
		say("%s (pid %d) was left by a supervisor that crashed; stopping it", p.Name, p.PID)
		syscall.Kill(p.PID, syscall.SIGTERM)
	}
	deadline := time.Now().Add(process.StopPatience)
	for killed := false; len(alive()) > 0; time.Sleep(pollEvery) {
		if time.Now().Before(deadline) {
			continue
		}
		if killed {
			return errors.New("processes of a crashed supervisor cannot be ended; see run.json")
		}
		for _, p := range alive() {
			syscall.Kill(p.PID, syscall.SIGKILL)
		}
		deadline, killed = time.Now().Add(process.StopPatience), true
	}
	return os.Remove(h.path(runFile))
}
