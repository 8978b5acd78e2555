package transport

import (
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"golang.org/x/sys/unix"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

const (
	spoolFile = "install.spool" // removed as soon as it is open
	// Snapshots in a row, without following the log in between, that raise an alarm.
	consecutiveInstallsForAlarm = 3
	minFreeBytesAfterSpool      = 64 << 20 // free bytes of disk that an install leaves for the log
)

var (
	errInstallSuperseded = errors.New("the leader has sent a newer snapshot meanwhile, so this one is not installed")
	errSnapshotTruncated = errors.New("the snapshot stream ended early while it was received from the leader")
)

// snapshotInstaller receives snapshots for Raft. The library would read them from the network in its main
// loop, and would handle no other message until the end. Here the snapshot goes to a file first,
// and the main loop gets the file. So the loop is busy only for a local copy and the state
// machine's Restore. The responder answers the leader's heartbeats meanwhile.
//
// At most two installs are in progress: one that Raft has, and the newest other one. A leader sends
// a peer one snapshot at a time. Another one from the same leader means that it gave up the
// previous one, usually because the restore took too long.
//
// When the leader repeats a snapshot, the request joins the install in progress. When the peer has
// the snapshot already, the request succeeds at once. Otherwise a peer that restores slowly would
// begin again and again. A peer also never goes back to a snapshot that is older than its state.
//
// Safe for concurrent use.
type snapshotInstaller struct {
	Options
	toMainLoop chan<- raft.RPC // to the main loop
	done       <-chan struct{} // closed when the transport has closed

	installedCount storage.SnapshotCounter
	failureCount   atomic.Uint64

	mu                   sync.Mutex       // guards the fields below
	installOfferedToRaft *snapshotInstall // install that Raft has, or that is offered to Raft
	isRaftInstalling     bool             // the main loop has accepted raft
	pendingInstall       *snapshotInstall // install that is being received, or waits for Raft
	consecutiveInstalls  int              // snapshots installed or failed since this peer last followed the log
}

// snapshotInstallID is equal for two requests for the same snapshot.
type snapshotInstallID struct {
	leader                    string
	term, lastIndex, lastTerm uint64
	size                      int64
}

type snapshotInstall struct {
	id         snapshotInstallID
	startedAt  time.Time
	spoolFile  *os.File
	isSpooled  bool          // the whole snapshot is in file; guarded by installs.mu
	superseded chan struct{} // closed when a newer install replaces this one
	done       chan struct{} // closed when resp is set
	resp       raft.RPCResponse
}

// InstallStats returns the number of snapshots that Raft installed from a leader, and the number of
// attempts that failed.
func (t *Transport) InstallStats() (installed storage.SnapshotStats, failures uint64) {
	return t.installer.installedCount.Read(), t.installer.failureCount.Load()
}

// IsInstallingSnapshot reports whether Raft's main loop is installing a snapshot. An install that the loop
// has not accepted yet does not count, because the loop must accept messages.
func (t *Transport) IsInstallingSnapshot() bool {
	t.installer.mu.Lock()
	defer t.installer.mu.Unlock()
	return t.installer.isRaftInstalling
}

// InstallFromRPC handles an InstallSnapshot request, and answers it later.
func (t *Transport) InstallFromRPC(rpc raft.RPC, req *raft.InstallSnapshotRequest) {
	t.installer.handleRequest(rpc, req)
}

func (s *snapshotInstaller) handleRequest(rpc raft.RPC, req *raft.InstallSnapshotRequest) {
	if !s.TryAddGoroutine() {
		rpc.Respond(nil, mux.ErrStopped)
		return
	}
	go func() {
		defer s.GoroutineDone()
		resp, joined := s.run(rpc.Reader, req)
		// The connection is used again after the answer. The rest of the stream must not be read as
		// requests.
		_, _ = io.Copy(io.Discard, rpc.Reader)
		if resp.Response == nil {
			resp.Response = &raft.InstallSnapshotResponse{
				RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax},
			}
		}
		if !errors.Is(resp.Error, errInstallSuperseded) && !errors.Is(resp.Error, mux.ErrStopped) && !joined {
			if resp.Error != nil {
				s.failureCount.Add(1)
			}
			s.recordAttempt(resp.Error)
		}
		if resp.Error != nil {
			s.Log.Warn("failed to install a snapshot from the leader",
				"from", string(req.ID), "index", req.LastLogIndex, "bytes", req.Size, "reason", resp.Error)
		}
		rpc.Respond(resp.Response, resp.Error)
	}()
}

// run installs the snapshot. joined reports that resp is the answer to another request for the same
// snapshot.
func (s *snapshotInstaller) run(
	stream io.Reader, req *raft.InstallSnapshotRequest,
) (resp raft.RPCResponse, joinedExisting bool) {
	key := snapshotInstallID{string(req.ID), req.Term, req.LastLogIndex, req.LastLogTerm, req.Size}
	if resp, ok := s.respondIfApplied(key); ok {
		return resp, true
	}
	mine, same, err := s.createSpool(key)
	switch {
	case err != nil:
		return raft.RPCResponse{Error: err}, false
	case same != nil:
		_, _ = io.Copy(io.Discard, stream)
		return s.waitForInstall(same), true
	}
	defer func() { _ = mine.spoolFile.Close() }()
	n, err := io.Copy(mine.spoolFile, io.LimitReader(stream, req.Size))
	if err == nil && n != req.Size {
		err = fmt.Errorf("%w: received only %d of %d bytes of the leader's snapshot", errSnapshotTruncated, n, req.Size)
	}
	if err == nil {
		_, err = mine.spoolFile.Seek(0, io.SeekStart)
	}
	if s.acquireInstallTurn(mine, err) {
		s.handToRaft(mine, req)
	}
	return mine.resp, false
}

// respondIfApplied answers with success when this peer has the entries of the snapshot already. Its state
// machine has applied everything up to the snapshot's index. Those entries are committed, and so is
// the content of any leader's snapshot.
//
// The sender must be in this peer's term, which is read last. Otherwise the main loop must learn of
// the sender's newer term, or the sender of this peer's.
func (s *snapshotInstaller) respondIfApplied(key snapshotInstallID) (raft.RPCResponse, bool) {
	r, ok := s.RaftState()
	if !ok || r.AppliedIndex() < key.lastIndex || r.CurrentTerm() != key.term {
		return raft.RPCResponse{}, false
	}
	return raft.RPCResponse{Response: &raft.InstallSnapshotResponse{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}, Term: key.term, Success: true,
	}}, true
}

// createSpool creates the file for the snapshot key. When the same snapshot is in progress, it returns
// that install as same instead. It replaces any other install that waits.
func (s *snapshotInstaller) createSpool(key snapshotInstallID) (created, inProgress *snapshotInstall, err error) {
	// The disk is the only limit, because a peer must accept any snapshot that another peer has.
	if key.size < 0 || key.size > math.MaxInt64/4 {
		return nil, nil, fmt.Errorf("%w: the leader announced an invalid snapshot size of %d bytes",
			mux.ErrMessageTooLarge, key.size)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.installOfferedToRaft != nil && s.installOfferedToRaft.id == key {
		return nil, s.installOfferedToRaft, nil
	}
	if s.pendingInstall != nil && s.pendingInstall.id == key && s.pendingInstall.isSpooled {
		return nil, s.pendingInstall, nil
	}
	if s.pendingInstall != nil && s.pendingInstall.id.term > key.term {
		return nil, nil, errInstallSuperseded
	}
	if s.pendingInstall != nil {
		close(s.pendingInstall.superseded)
		_ = s.pendingInstall.spoolFile.Close() // ends the copy, and frees the disk space
		s.pendingInstall = nil
	}
	// Raft makes its own copy, so twice the size is needed.
	if err := checkDiskSpace(s.SnapshotSpoolDir, 2*key.size+minFreeBytesAfterSpool); err != nil {
		return nil, nil, err
	}
	path := filepath.Join(s.SnapshotSpoolDir, spoolFile)
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return nil, nil, err
	}
	if err := os.Remove(path); err != nil { // so that no file remains after a crash
		_ = f.Close()
		return nil, nil, err
	}
	s.pendingInstall = &snapshotInstall{
		id:         key,
		startedAt:  time.Now(),
		spoolFile:  f,
		superseded: make(chan struct{}),
		done:       make(chan struct{}),
	}
	return s.pendingInstall, nil, nil
}

func checkDiskSpace(dir string, neededBytes int64) error {
	var fs unix.Statfs_t
	if err := unix.Statfs(dir, &fs); err != nil {
		return err
	}
	if free := fs.Bavail * uint64(fs.Bsize); free < uint64(neededBytes) {
		return fmt.Errorf("not enough disk space for a snapshot: %s has %d bytes free, %d are needed",
			dir, free, neededBytes)
	}
	return nil
}

func (s *snapshotInstaller) waitForInstall(inProgress *snapshotInstall) raft.RPCResponse {
	select {
	case <-inProgress.done:
		return inProgress.resp
	case <-s.done:
		return raft.RPCResponse{Error: mux.ErrStopped}
	}
}

// acquireInstallTurn waits until Raft has no other install. It returns false when mine must not go to Raft,
// because of err or because a newer install replaced it.
func (s *snapshotInstaller) acquireInstallTurn(install *snapshotInstall, err error) bool {
	for {
		s.mu.Lock()
		before := s.installOfferedToRaft
		select {
		case <-install.superseded:
			err = errInstallSuperseded
		default:
		}
		if err != nil {
			if s.pendingInstall == install {
				s.pendingInstall = nil
			}
			s.mu.Unlock()
			install.finish(raft.RPCResponse{Error: err})
			return false
		}
		install.isSpooled = true
		if before == nil {
			s.installOfferedToRaft, s.pendingInstall = install, nil
			s.mu.Unlock()
			return true
		}
		s.mu.Unlock()
		select {
		case <-before.done:
		case <-install.superseded:
		case <-s.done:
			err = mux.ErrStopped
		}
	}
}

// handToRaft gives mine to the main loop, and waits for its answer.
func (s *snapshotInstaller) handToRaft(install *snapshotInstall, req *raft.InstallSnapshotRequest) {
	resp, ok := s.respondIfApplied(install.id)
	if err := s.ValidateSnapshot(install.id.lastIndex, install.id.lastTerm); err != nil && !ok {
		resp, ok = raft.RPCResponse{Error: err}, true
	}
	if !ok {
		answer := make(chan raft.RPCResponse, 1)
		resp = raft.RPCResponse{Error: mux.ErrStopped}
		select {
		case s.toMainLoop <- raft.RPC{Command: req, Reader: install.spoolFile, RespChan: answer}:
			s.mu.Lock()
			s.isRaftInstalling = true
			s.mu.Unlock()
			select {
			case resp = <-answer:
			case <-s.done:
			}
		case <-s.done:
		}
		if r, is := resp.Response.(*raft.InstallSnapshotResponse); is && r.Success && resp.Error == nil {
			s.installedCount.Record(time.Since(install.startedAt), install.id.size)
			s.OnInstalled(install.id.lastIndex, install.id.lastTerm)
		}
	}
	s.mu.Lock()
	s.installOfferedToRaft, s.isRaftInstalling = nil, false
	s.mu.Unlock()
	install.finish(resp)
}

// recordAttempt counts one more snapshot without following the log in between. It raises an alarm after
// consecutiveInstallsForAlarm snapshots.
func (s *snapshotInstaller) recordAttempt(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.consecutiveInstalls++; s.consecutiveInstalls < consecutiveInstallsForAlarm {
		return
	}
	why := "the leader compacts its log faster than a snapshot is sent and restored"
	if err != nil {
		why = "the last one failed: " + err.Error()
	}
	s.Alarms.Raise(alarm.SnapshotInstallLoop,
		fmt.Sprintf("this peer received %d snapshots in a row without catching up with the leader's log (%s): "+
			"check this peer's disk and network; a larger snapshot threshold on all peers keeps more of the log",
			s.consecutiveInstalls, why))
}

func (i *snapshotInstall) finish(resp raft.RPCResponse) {
	i.resp = resp
	close(i.done)
}

// clearAlarmIfCaughtUp ends the alarm when this peer follows the log again. The leader's entries must connect to
// this peer's log, and reach the leader's commit index.
func (s *snapshotInstaller) clearAlarmIfCaughtUp(req *raft.AppendEntriesRequest) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.consecutiveInstalls == 0 || req.LeaderCommitIndex == 0 ||
		req.PrevLogEntry+uint64(len(req.Entries)) < req.LeaderCommitIndex {
		return
	}
	if r, ok := s.RaftState(); !ok || req.PrevLogEntry > r.LastIndex() {
		return
	}
	s.consecutiveInstalls = 0
	s.Alarms.Clear(alarm.SnapshotInstallLoop)
}
