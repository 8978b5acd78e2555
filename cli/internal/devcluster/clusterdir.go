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

// ErrAlreadyRunning means that another supervisor uses the directory.
var ErrAlreadyRunning = errors.New("a development cluster is already running in this directory")

// clusterDir is the directory of a cluster, locked by this process.
type clusterDir struct {
	dir                   string // absolute
	lock                  *os.File
	layout                Layout
	isNew                 bool           // the directory held no cluster before
	portRangeReservations []net.Listener // ports that mark the range of this cluster
}

// openClusterDir locks the directory for this process, and determines the cluster's layout.
func openClusterDir(o Options) (_ *clusterDir, err error) {
	dir, err := filepath.Abs(o.Dir)
	if err != nil {
		return nil, err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	h := &clusterDir{dir: dir}
	if h.lock, err = lockDir(dir); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			h.close()
		}
	}()
	if err := h.stopOrphanedProcesses(o.Logf); err != nil { // before the ports are checked
		return nil, err
	}
	if err := h.resolveLayout(o); err != nil {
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

func (h *clusterDir) path(parts ...string) string {
	return filepath.Join(append([]string{h.dir}, parts...)...)
}

func (h *clusterDir) close() {
	h.releasePortRange()
	h.lock.Close()
}

func (h *clusterDir) resolveLayout(o Options) error {
	old, exists, err := readLayout(h.dir)
	if err != nil {
		return err
	}
	h.layout, h.isNew = old, !exists
	if !exists {
		if err := h.checkEmpty(); err != nil {
			return err
		}
		h.layout = Layout{Format: layoutFormat, Peers: 3, Keepers: 3, BasePort: DefaultBasePort}
	}
	for _, n := range []struct {
		flag string
		want int
		have *int
	}{{"peers", o.PeerCount, &h.layout.Peers}, {"keepers", o.KeeperCount, &h.layout.Keepers}} {
		switch {
		case n.want == 0 || n.want == *n.have:
		case exists:
			return fmt.Errorf("the cluster in %s has %d %s; that cannot be changed: use another --dir",
				o.Dir, *n.have, n.flag)
		case n.want < 1 || n.want > maxProcessesPerKind:
			return fmt.Errorf("--%s must be between 1 and %d", n.flag, maxProcessesPerKind)
		default:
			*n.have = n.want
		}
	}
	h.layout.WithGateway = o.WithGateway
	if o.BasePort != KeepRecordedPorts {
		h.layout.BasePort = o.BasePort
	}
	if err := h.choosePorts(); err != nil {
		return err
	}
	if err := h.chooseSocketDir(); err != nil {
		return err
	}
	kept := h.layout
	if exists && o.IsBasePortTemporary {
		kept.BasePort = old.BasePort
	}
	return kept.save(h.dir)
}

// checkEmpty prevents a mistyped --dir from filling an unrelated directory.
func (h *clusterDir) checkEmpty() error {
	entries, err := os.ReadDir(h.dir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if e.Name() != lockFile {
			return fmt.Errorf("%s is neither empty nor a development cluster (it holds %s): use another --dir",
				h.dir, e.Name())
		}
	}
	return nil
}

func (h *clusterDir) choosePorts() error {
	s := &h.layout
	if s.BasePort != PickFreePorts {
		if s.BasePort < 1024 || s.BasePort+portsPerProcessIndex*maxProcessesPerKind > 65535 {
			return errors.New("--base-port must be between 1024 and 65400, or 0 to find free ports")
		}
		_ = h.reservePortRange() // the user chose this range, and the cluster works without a claim
		return s.checkPorts()
	}
	// Use ports below the usual range for outgoing connections. A port from that range could be
	// taken while its process is down.
	var err error
	for range 50 {
		s.BasePort = 20000 + portsPerProcessIndex*rand.IntN(1100)
		if err = h.reservePortRange(); err == nil {
			if err = s.checkPorts(); err == nil {
				return nil
			}
		}
		h.releasePortRange()
	}
	return fmt.Errorf("no free range of ports was found: %w", err)
}

// reservePortRange holds a spare port in each group of ten that the cluster uses. So another cluster that
// looks for free ports passes this range, even while its processes are down.
func (h *clusterDir) reservePortRange() error {
	for i := range max(h.layout.Peers, h.layout.Keepers, len(devBackends)) {
		l, err := net.Listen("tcp", h.layout.address(i+1, reservationPortOffset))
		if err != nil {
			return err
		}
		h.portRangeReservations = append(h.portRangeReservations, l)
	}
	return nil
}

func (h *clusterDir) releasePortRange() {
	for _, l := range h.portRangeReservations {
		l.Close()
	}
	h.portRangeReservations = nil
}

// maxSocketDirLength is the longest path of a directory for sockets. It leaves room for the
// authority's longest socket name, within the 103 bytes for the path of a socket.
const maxSocketDirLength = 103 - len("/0123456789abcdef-01234567.sock")

func (h *clusterDir) chooseSocketDir() error {
	if own := h.path("sockets"); len(own) <= maxSocketDirLength {
		h.layout.SocketDir = own
		return os.MkdirAll(own, 0o700)
	}
	// Keep the previous directory if it still exists and is private to this user. Programs then
	// find their sockets again after a restart.
	if info, err := os.Lstat(h.layout.SocketDir); err == nil && info.IsDir() && info.Mode().Perm() == 0o700 &&
		isOwnedByCurrentUser(info) {
		return nil
	}
	short, err := os.MkdirTemp("", "spike-dev-") // mode 0700
	if err != nil {
		return err
	}
	if len(short) > maxSocketDirLength {
		os.Remove(short)
		return fmt.Errorf("the path of %s is too long for sockets, and that of %s as well: use a shorter --dir",
			h.dir, os.TempDir())
	}
	h.layout.SocketDir = short
	return nil
}

func isOwnedByCurrentUser(info os.FileInfo) bool {
	st, ok := info.Sys().(*syscall.Stat_t)
	return ok && int(st.Uid) == os.Getuid()
}

const (
	lockFile = "lock"
	// lockTimeout is longer than other processes hold the lock briefly: a command that checks it,
	// or a child process between fork and exec.
	lockTimeout = 500 * time.Millisecond
)

func lockDir(dir string) (*os.File, error) {
	file, err := os.OpenFile(filepath.Join(dir, lockFile), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	for deadline := time.Now().Add(lockTimeout); ; time.Sleep(pollInterval) {
		err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
		if err == nil {
			return file, nil
		}
		if time.Now().Before(deadline) {
			continue
		}
		file.Close()
		return nil, fmt.Errorf("%w (%s): 'spikectl dev status' shows it, 'spikectl dev down' stops it",
			ErrAlreadyRunning, dir)
	}
}

// isDirLocked reports whether a supervisor uses dir.
func isDirLocked(dir string) bool {
	file, err := os.OpenFile(filepath.Join(dir, lockFile), os.O_RDWR, 0)
	if err != nil {
		return false
	}
	defer file.Close()
	return syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB) != nil
}

// processList lists the processes of a supervisor, so that the next one can find those left after a
// crash.
type processList struct {
	SupervisorPID int            `json:"supervisor"`
	Processes     []processEntry `json:"processes"`
}

type processEntry struct {
	Name      string `json:"name"`
	PID       int    `json:"pid"`
	StartTime string `json:"start"` // start time of the process, as the kernel reports it
}

const processListFile = "run.json"

// stopOrphanedProcesses ends the processes that a crashed supervisor left. The kernel also ends them, but that
// takes a moment.
func (h *clusterDir) stopOrphanedProcesses(logf func(string, ...any)) error {
	var r processList
	raw, err := os.ReadFile(h.path(processListFile))
	if err != nil || json.Unmarshal(raw, &r) != nil {
		return nil // no supervisor crashed
	}
	alive := func() (list []processEntry) {
		for _, p := range r.Processes {
			if p.PID > 0 && p.StartTime != "" && process.StartTime(p.PID) == p.StartTime {
				list = append(list, p)
			}
		}
		return list
	}
	for _, p := range alive() {
		logf("%s (pid %d) was left by a supervisor that crashed; stopping it", p.Name, p.PID)
		syscall.Kill(p.PID, syscall.SIGTERM)
	}
	deadline := time.Now().Add(process.StopTimeout)
	for killed := false; len(alive()) > 0; time.Sleep(pollInterval) {
		if time.Now().Before(deadline) {
			continue
		}
		if killed {
			return errors.New("failed to stop the processes left by a crashed supervisor; see run.json")
		}
		for _, p := range alive() {
			syscall.Kill(p.PID, syscall.SIGKILL)
		}
		deadline, killed = time.Now().Add(process.StopTimeout), true
	}
	return os.Remove(h.path(processListFile))
}
