package devcluster

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/localcluster"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/internal/testutil/race"
)

const timeout = 60 * time.Second

// programs is the directory with nexus and keeper, which TestMain has built.
var programs string

func TestMain(m *testing.M) { os.Exit(build(m)) }

func build(m *testing.M) int {
	dir, err := os.MkdirTemp("", "spike-bin-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	if out, err := exec.Command("go", "build", race.BuildFlag, "-o", dir, "../../../cmd/nexus", "../../../cmd/keeper").
		CombinedOutput(); err != nil {
		fmt.Fprintf(os.Stderr, "go build: %v\n%s", err, out)
		return 1
	}
	programs = dir
	return m.Run()
}

// logRecorder collects the messages of a supervisor.
type logRecorder struct {
	mu   sync.Mutex
	said []string
}

func (w *logRecorder) logf(format string, args ...any) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.said = append(w.said, fmt.Sprintf(format, args...))
}

func (w *logRecorder) contains(s string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.ContainsFunc(w.said, func(x string) bool { return strings.Contains(x, s) })
}

func testContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

func options(t *testing.T, w *logRecorder) Options {
	dir, err := os.MkdirTemp("", "spike") // the path of t.TempDir is too long for sockets
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return Options{Dir: filepath.Join(dir, "c"), BasePort: PickFreePorts, BinDir: programs, Logf: w.logf}
}

// writeFakePrograms creates programs that are shell scripts.
func writeFakePrograms(t *testing.T, nexus, keeper string) string {
	// A process that another test starts now would inherit the open file, which then cannot be executed.
	syscall.ForkLock.RLock()
	defer syscall.ForkLock.RUnlock()
	dir := t.TempDir()
	for name, body := range map[string]string{"nexus": nexus, "keeper": keeper} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte("#!/bin/sh\n"+body+"\n"), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func open(t *testing.T, o Options) *Supervisor {
	t.Helper()
	s, err := Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close(nil) })
	return s
}

func TestClusterLifecycle(t *testing.T) {
	t.Parallel()
	var w logRecorder
	o := options(t, &w)
	o.PeerCount = 1
	s := open(t, o)
	status, err := s.BringUp(testContext(t))
	if err != nil {
		t.Fatal(err)
	}
	if len(status.Peers) != 1 || len(status.Keepers) != 3 || status.Threshold != 2 {
		t.Fatalf("%+v", status)
	}
	cl, done, err := s.Client(testContext(t), SPIFFEPathForRole("superuser"))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := cl.Put(testContext(t), "a/b", map[string]string{"k": "v"}, nil); err != nil {
		t.Fatal(err)
	}
	done()

	// Another program of the same user reaches the cluster at the same time.
	r, err := Dial(o.Dir)
	if err != nil {
		t.Fatal(err)
	}
	socket, err := r.AddIdentity("/workload/web")
	if err != nil {
		t.Fatal(err)
	}
	if _, err := r.AddIdentity("workload"); err == nil {
		t.Error("an identity without a path was served")
	}
	if _, err := r.call("dance", ""); err == nil {
		t.Error("an unknown request was obeyed")
	}
	if p, err := r.ControlProcess("kill", "keeper-2"); err != nil || p.State != process.Killed || p.PID != 0 {
		t.Errorf("%+v, %v", p, err)
	}
	if p, err := r.ControlProcess("start", "keeper-2"); err != nil || p.State != process.Running || p.PID == 0 {
		t.Errorf("%+v, %v", p, err)
	}
	if _, err := Open(t.Context(), o); !errors.Is(err, ErrAlreadyRunning) {
		t.Errorf("a second supervisor: %v", err)
	}

	// The supervisor reports a process that dies, and stops no other.
	pid := s.Processes()[0].PID
	if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if err := localcluster.RetryUntilSuccess(testContext(t), func() error {
		if !w.contains("nexus-1 ended (signal: killed)") {
			return errors.New("nothing was said")
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}

	// Stop while a peer is down, and start again: the cluster opens itself.
	if err := s.Close(nil); err != nil {
		t.Fatal(err)
	}
	if _, err := Dial(o.Dir); !errors.Is(err, ErrNotRunning) {
		t.Errorf("after the end: %v", err)
	}
	o.BasePort = KeepRecordedPorts
	s = open(t, o)
	if _, err := s.BringUp(testContext(t)); err != nil {
		t.Fatal(err)
	}
	if !w.contains("unsealing the cluster with its recovery shares") {
		t.Error("nothing was said of the recovery shares")
	}
	values, _, err := read(t, s)
	if err != nil || values["k"] != "v" {
		t.Errorf("%v, %v", values, err)
	}
	if again, err := s.ServeIdentity("/workload/web"); err != nil || again != socket {
		t.Errorf("the identity came back at %s and was at %s: %v", again, socket, err)
	}
	if err := s.Close(nil); err != nil {
		t.Fatal(err)
	}

	// Without its recovery shares, the cluster reports that it is lost.
	if err := os.RemoveAll(filepath.Join(o.Dir, "recovery")); err != nil {
		t.Fatal(err)
	}
	s = open(t, o)
	if _, err := s.BringUp(testContext(t)); err == nil ||
		!strings.Contains(err.Error(), "cannot be unsealed without them") {
		t.Errorf("without recovery shares: %v", err)
	}
}

func read(t *testing.T, s *Supervisor) (map[string]string, types.SecretResponse, error) {
	cl, done, err := s.Client(testContext(t), SPIFFEPathForRole("superuser"))
	if err != nil {
		return nil, types.SecretResponse{}, err
	}
	defer done()
	return cl.Get(testContext(t), "a/b", 0)
}

func TestStartErrorNamesProcessAndLogTail(t *testing.T) {
	t.Parallel()
	var w logRecorder
	o := options(t, &w)
	o.BinDir = writeFakePrograms(t, "echo the disk is full >&2; exit 3", "exec sleep 60")
	s := open(t, o)
	_, err := s.BringUp(testContext(t))
	if err == nil {
		t.Fatal("it came up")
	}
	for _, want := range []string{"nexus-", "exit status 3", "the disk is full", filepath.Join(o.Dir, "logs")} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("%q is not in: %v", want, err)
		}
	}
}

func TestForcedCloseKillsStuckProcess(t *testing.T) {
	t.Parallel()
	var w logRecorder
	o := options(t, &w)
	o.PeerCount, o.KeeperCount = 1, 1
	o.BinDir = writeFakePrograms(t, "trap '' TERM; while :; do sleep 1; done", "exec sleep 60")
	s := open(t, o)
	hurry := make(chan struct{})
	close(hurry)
	begin := time.Now()
	if err := s.Close(hurry); err != nil {
		t.Fatal(err)
	}
	if took := time.Since(begin); took > process.StopTimeout/2 {
		t.Errorf("it took %s", took)
	}
	if state := s.Processes()[0].State; state != process.Killed && state != process.Stopped {
		t.Error(state)
	}
}

func TestMissingProgramsAreNamed(t *testing.T) {
	t.Parallel()
	var w logRecorder
	o := options(t, &w)
	o.BinDir = t.TempDir()
	if _, err := Open(t.Context(), o); err == nil || !strings.Contains(err.Error(), "make build") {
		t.Error(err)
	}
	if _, err := os.Stat(o.Dir); err == nil {
		t.Error("the directory was made")
	}
}

func TestProcessesOfACrashedSupervisorAreEnded(t *testing.T) {
	t.Parallel()
	var w logRecorder
	left, stranger := exec.Command("sleep", "600"), exec.Command("sleep", "600")
	ended := make(chan struct{})
	for _, c := range []*exec.Cmd{left, stranger} {
		if err := c.Start(); err != nil {
			t.Fatal(err)
		}
	}
	t.Cleanup(func() { stranger.Process.Kill(); stranger.Wait() })
	go func() { left.Wait(); close(ended) }()
	h := &clusterDir{dir: t.TempDir()}
	err := writeJSON(h.path(processListFile), processList{Processes: []processEntry{
		{"nexus-1", left.Process.Pid, process.StartTime(left.Process.Pid)},
		{"nexus-2", stranger.Process.Pid, "1"}, // another process has this number now
	}})
	if err != nil {
		t.Fatal(err)
	}
	if err := h.stopOrphanedProcesses(w.logf); err != nil {
		t.Fatal(err)
	}
	select {
	case <-ended:
	case <-time.After(timeout):
		t.Fatal("the process that was left still runs")
	}
	if process.StartTime(stranger.Process.Pid) == "" {
		t.Error("a process that is not ours was ended")
	}
	if !w.contains("nexus-1") || w.contains("nexus-2") {
		t.Errorf("%q", w.said)
	}
}

func TestClusterDir(t *testing.T) {
	// Not parallel: another test could take the ports while the home is closed.
	var w logRecorder
	o := options(t, &w)
	o.PeerCount = 5
	h, err := openClusterDir(o)
	if err != nil {
		t.Fatal(err)
	}
	if s := h.layout; s.Peers != 5 || s.Keepers != 3 || !h.isNew || s.BasePort < 20000 {
		t.Errorf("%+v", s)
	}
	h.close()

	o.BasePort = KeepRecordedPorts
	for _, change := range []func(*Options){
		func(o *Options) { o.PeerCount = 3 }, func(o *Options) { o.KeeperCount = 1 },
		func(o *Options) { o.BasePort = 80 },
	} {
		bad := o
		change(&bad)
		if _, err := openClusterDir(bad); err == nil {
			t.Errorf("%+v was accepted", bad)
		}
	}
	o.PeerCount = 0
	o.BasePort, o.IsBasePortTemporary = PickFreePorts, true
	passing, err := openClusterDir(o)
	if err != nil {
		t.Fatal(err)
	}
	passing.close()
	o.BasePort, o.IsBasePortTemporary = KeepRecordedPorts, false
	again, err := openClusterDir(o)
	if err != nil {
		t.Fatal(err)
	}
	defer again.close()
	if again.layout.BasePort != h.layout.BasePort || again.layout.Peers != 5 || again.isNew {
		t.Errorf("%+v", again.layout)
	}
}

// Clusters that look for free ports never get the same ones, although no process listens on them yet.
// The test is not parallel, because its probes could disturb a cluster that restarts.
func TestFreePortsAreGivenOnce(t *testing.T) {
	given := map[string]bool{}
	for range 50 {
		h, err := openClusterDir(options(t, new(logRecorder)))
		if err != nil {
			t.Fatal(err)
		}
		defer h.close()
		for _, p := range h.layout.addressesWithPurpose() {
			if given[p[0]] {
				t.Fatalf("%s was given twice", p[0])
			}
			given[p[0]] = true
		}
	}
}

func TestTakenPortIsNamed(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	var w logRecorder
	o := options(t, &w)
	o.BasePort = l.Addr().(*net.TCPAddr).Port // the first port of the range is taken
	_, err = openClusterDir(o)
	var taken *PortInUseError
	if !errors.As(err, &taken) || taken.Address != l.Addr().String() || taken.Purpose != "the API of nexus-1" ||
		!strings.Contains(err.Error(), "--base-port") {
		t.Error(err)
	}
}

func TestSocketsMoveWhenDirPathIsTooLong(t *testing.T) {
	// Not parallel: another test could take the ports while the home is closed.
	var w logRecorder
	o := options(t, &w)
	o.Dir = filepath.Join(t.TempDir(), strings.Repeat("long", 30))
	h, err := openClusterDir(o)
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(h.layout.SocketDir)
	h.close()
	if strings.HasPrefix(h.layout.SocketDir, h.dir) || len(h.layout.SocketDir) > maxSocketDirLength {
		t.Error(h.layout.SocketDir)
	}
	if info, err := os.Stat(h.layout.SocketDir); err != nil || info.Mode().Perm() != 0o700 {
		t.Error(info, err)
	}
	o.BasePort = KeepRecordedPorts
	again, err := openClusterDir(o)
	if err != nil {
		t.Fatal(err)
	}
	defer again.close()
	if again.layout.SocketDir != h.layout.SocketDir {
		t.Errorf("%s, then %s", h.layout.SocketDir, again.layout.SocketDir)
	}
}

func TestDefaultPortsAreThoseOfSPIKE(t *testing.T) {
	t.Parallel()
	s := Layout{Peers: 3, Keepers: 3, BasePort: DefaultBasePort}
	if got := strings.Join(s.APIURLs(),
		" "); got != "https://127.0.0.1:8553 https://127.0.0.1:8563 https://127.0.0.1:8573" {
		t.Error(got)
	}
	seen := map[string]bool{}
	for _, p := range s.addressesWithPurpose() {
		if seen[p[0]] {
			t.Errorf("%s is used twice", p[0])
		}
		seen[p[0]] = true
	}
	if len(seen) != 15 || !seen["127.0.0.1:8554"] || !seen["127.0.0.1:8555"] {
		t.Errorf("%v", seen)
	}
}

func TestDamagedDescriptionIsRefused(t *testing.T) {
	t.Parallel()
	var w logRecorder
	o := options(t, &w)
	if err := os.MkdirAll(o.Dir, 0o700); err != nil {
		t.Fatal(err)
	}
	for _, bad := range []string{"", "{", `{"format": 2}`} {
		if err := os.WriteFile(filepath.Join(o.Dir, layoutFile), []byte(bad), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := openClusterDir(o); err == nil || !strings.Contains(err.Error(), layoutFile) {
			t.Errorf("%q: %v", bad, err)
		}
	}
}
