package transport

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
	"github.com/spike-ha/spike-ha/internal/heartbeat"
)

// fixedRaft is the state of Raft that the transport may read. The transport cannot change it.
type fixedRaft struct {
	state  raft.RaftState
	leader string
	term   uint64
}

func (f fixedRaft) State() raft.RaftState { return f.state }
func (f fixedRaft) LeaderWithID() (raft.ServerAddress, raft.ServerID) {
	return raft.ServerAddress(f.leader), raft.ServerID(f.leader)
}
func (f fixedRaft) LastIndex() uint64    { return 42 }
func (f fixedRaft) CurrentTerm() uint64  { return f.term }
func (f fixedRaft) AppliedIndex() uint64 { return 40 }

// idleStream neither dials nor accepts, until it is closed.
type idleStream struct {
	net.Listener
}

func (idleStream) Dial(raft.ServerAddress, time.Duration) (net.Conn, error) {
	return nil, mux.ErrStopped
}

func newIdleTransport(t *testing.T, grace time.Duration, p func() (heartbeat.RaftState, bool)) *Transport {
	quiet := slog.New(slog.DiscardHandler)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Must(t, err)
	inner := raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		Stream: idleStream{ln}, MaxPool: 1, MaxRPCsInFlight: 1, Timeout: time.Second, Logger: hclog.NewNullLogger(),
	})
	tr := New(inner, Options{
		HeartbeatBypassDuration: grace,
		RaftState:               p,
		SnapshotSpoolDir:        t.TempDir(),
		TryAddGoroutine:         func() bool { return true },
		GoroutineDone:           func() {},
		Log:                     quiet,
		Alarms:                  alarm.NewSet(quiet),
		ValidateSnapshot:        func(uint64, uint64) error { return nil },
		OnInstalled:             func(uint64, uint64) {},
	})
	t.Cleanup(func() { _ = tr.Close() })
	return tr
}

// loop replaces Raft's main loop. It installs a snapshot when the test tells it to.
type loop struct {
	tr  *Transport
	got chan raft.RPC
}

func newLoop(t *testing.T, applied *fixedRaft) *loop {
	tr := newIdleTransport(t, time.Minute, func() (heartbeat.RaftState, bool) { return *applied, true })
	l := &loop{tr, make(chan raft.RPC)}
	go func() {
		for {
			select {
			case rpc := <-tr.Consumer():
				select {
				case l.got <- rpc:
				case <-tr.Done():
				}
			case <-tr.Done():
				return
			}
		}
	}()
	return l
}

func (l *loop) send(stream io.Reader, index uint64, size int64) <-chan raft.RPCResponse {
	answer := make(chan raft.RPCResponse, 1)
	req := &raft.InstallSnapshotRequest{
		RPCHeader:    raft.RPCHeader{ProtocolVersion: 3, ID: []byte("l")},
		Term:         7,
		LastLogIndex: index,
		LastLogTerm:  6,
		Size:         size,
	}
	l.tr.InstallFromRPC(raft.RPC{Command: req, Reader: io.LimitReader(stream, size), RespChan: answer}, req)
	return answer
}

// sendNow sends a snapshot, and returns when the stream has been read.
func (l *loop) sendNow(content []byte, index uint64) <-chan raft.RPCResponse {
	r, w := io.Pipe()
	answer := l.send(r, index, int64(len(content)))
	_, _ = w.Write(content)
	return answer
}

func (l *loop) finish(rpc raft.RPC) {
	rpc.Respond(&raft.InstallSnapshotResponse{Term: 7, Success: true}, nil)
}

func succeeded(r raft.RPCResponse) bool {
	s, ok := r.Response.(*raft.InstallSnapshotResponse)
	return ok && s.Success && r.Error == nil
}

func TestInstallsGoThroughAFile(t *testing.T) {
	t.Parallel()
	l := newLoop(t, &fixedRaft{raft.Follower, "l", 7})
	content := bytes.Repeat([]byte("snapshot"), 1000)
	answer := l.send(bytes.NewReader(content), 100, int64(len(content)))
	rpc := <-l.got
	if got, err := io.ReadAll(rpc.Reader); err != nil || !bytes.Equal(got, content) {
		t.Errorf("Raft reads %d bytes, %v", len(got), err)
	}
	// A repeated request during the install gets the same answer, and does not reach Raft.
	again := l.sendNow(content, 100)
	l.finish(rpc)
	if !succeeded(<-answer) || !succeeded(<-again) {
		t.Error("refused")
	}
	if taken, _ := l.tr.InstallStats(); taken.Count != 1 {
		t.Errorf("counted %d", taken.Count)
	}
	entries, err := os.ReadDir(l.tr.installer.SnapshotSpoolDir)
	testkit.Must(t, err)
	if len(entries) > 0 {
		t.Errorf("left behind: %v", entries)
	}
}

// Raft never gets a snapshot that is cut short, too large, or known already.
func TestInstallsThatAreNotForRaft(t *testing.T) {
	t.Parallel()
	l := newLoop(t, &fixedRaft{raft.Follower, "l", 7}) // has applied index 40
	for _, tc := range []struct {
		name        string
		bytes, size int64
		index       uint64
		want        error
	}{
		{"short", 10, 11, 100, errSnapshotTruncated},
		{"too large", 10, 1 << 62, 100, mux.ErrMessageTooLarge},
		{"negative", 0, -1, 100, mux.ErrMessageTooLarge},
		{"known", 10, 10, 40, nil},
		{"known since long", 10, 10, 4, nil},
	} {
		stream := bytes.NewReader(make([]byte, tc.bytes))
		select {
		case r := <-l.send(stream, tc.index, tc.size):
			if !errors.Is(r.Error, tc.want) || tc.want == nil && !succeeded(r) {
				t.Errorf("%s: %+v", tc.name, r)
			}
		case <-l.got:
			t.Errorf("%s: it reached Raft", tc.name)
		}
		if stream.Len() > 0 && tc.size > 0 {
			t.Errorf("%s: %d bytes of the stream are left, to be read as requests", tc.name, stream.Len())
		}
	}
	select {
	case r := <-l.send(bytes.NewReader(nil), 100, 1<<59):
		if r.Error == nil || !strings.Contains(r.Error.Error(), "not enough disk space") {
			t.Errorf("more than the disk has room for: %+v", r)
		}
	case <-l.got:
		t.Error("more than the disk has room for reached Raft")
	}
	// When the terms differ, the main loop or the sender must learn of the newer one.
	for _, other := range []fixedRaft{{raft.Follower, "l", 6}, {raft.Follower, "l", 8}, {raft.Candidate, "", 8}} {
		l := newLoop(t, &other)
		l.send(bytes.NewReader(nil), 4, 0)
		l.finish(<-l.got)
	}
}

// A newer snapshot replaces one that waits for Raft, or whose stream the leader has abandoned. An
// install that Raft has begun continues.
func TestNewestInstallWins(t *testing.T) {
	t.Parallel()
	l := newLoop(t, &fixedRaft{raft.Follower, "l", 7})
	first := l.send(strings.NewReader("first"), 100, 5)
	inRaft := <-l.got
	left, w := io.Pipe() // a connection that stays open
	abandoned := l.send(left, 101, 1000)
	_, err := w.Write([]byte("begun"))
	testkit.Must(t, err)
	waits := l.sendNow([]byte("waits"), 102)
	_ = w.Close()
	if r := <-abandoned; r.Error == nil {
		t.Errorf("a superseded stream: %+v", r)
	}
	newest := l.sendNow([]byte("newest"), 103)
	if r := <-waits; !errors.Is(r.Error, errInstallSuperseded) && !errors.Is(r.Error, os.ErrClosed) {
		t.Errorf("superseded while it waited: %+v", r)
	}
	l.finish(inRaft)
	rpc := <-l.got
	if got, _ := io.ReadAll(rpc.Reader); string(got) != "newest" {
		t.Errorf("Raft got %q next", got)
	}
	l.finish(rpc)
	if !succeeded(<-first) || !succeeded(<-newest) {
		t.Error("refused")
	}
}

// Several snapshots in a row without following the log raise an alarm. Following the log ends it.
func TestAlarmForAnInstallLoop(t *testing.T) {
	t.Parallel()
	l := newLoop(t, &fixedRaft{raft.Follower, "l", 7}) // its log ends at index 42
	for i := range uint64(consecutiveInstallsForAlarm) {
		if a := l.tr.installer.Alarms.List(); len(a) > 0 {
			t.Errorf("after %d: %v", i, a)
		}
		answer := l.send(strings.NewReader("x"), 100+i, 1)
		l.finish(<-l.got)
		<-answer
	}
	if a := l.tr.installer.Alarms.List(); len(a) != 1 || a[0].Kind != alarm.SnapshotInstallLoop {
		t.Errorf("alarms %v", a)
	}
	for _, req := range []*raft.AppendEntriesRequest{
		{Term: 7}, // a heartbeat
		// This message does not connect to the log.
		{Term: 7, PrevLogEntry: 50, LeaderCommitIndex: 50},
		// This message does not reach the commit index.
		{Term: 7, PrevLogEntry: 40, Entries: make([]*raft.Log, 5), LeaderCommitIndex: 50},
	} {
		l.tr.installer.clearAlarmIfCaughtUp(req)
		if len(l.tr.installer.Alarms.List()) != 1 {
			t.Errorf("%+v ended the alarm", req)
		}
	}
	l.tr.installer.clearAlarmIfCaughtUp(&raft.AppendEntriesRequest{Term: 7, PrevLogEntry: 42, LeaderCommitIndex: 42})
	if a := l.tr.installer.Alarms.List(); len(a) != 0 {
		t.Errorf("alarms %v", a)
	}
}

// A message has at least one entry. It has further entries only when they fit.
func TestAppendEntriesSizeIsLimited(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		sizes []int
		want  int
	}{
		{nil, 0},
		{[]int{0, 0, 0}, 3},
		{[]int{maxAppendBytes / 2, maxAppendBytes / 2, 1}, 2},
		{[]int{3 * maxAppendBytes, 1}, 1},
		{[]int{1, maxAppendBytes}, 1},
	} {
		var entries []*raft.Log
		for _, size := range tc.sizes {
			entries = append(entries, &raft.Log{Data: make([]byte, size)})
		}
		if got := len(limitBatchSize(entries)); got != tc.want {
			t.Errorf("%d entries of %v, want %d", got, tc.sizes, tc.want)
		}
	}
}

// The main loop stays free while a snapshot arrives slowly.
func TestSlowStalledStreamLeavesTheMainLoopFree(t *testing.T) {
	t.Parallel()
	l := newLoop(t, &fixedRaft{raft.Follower, "l", 7})
	r, w := io.Pipe()
	answer := l.send(r, 100, 10)
	_, err := w.Write([]byte("begun"))
	testkit.Must(t, err)
	alive := l.tr.ProbeMainLoop()
	probe := <-l.got
	if _, is := probe.Command.(*raft.AppendEntriesRequest); !is {
		t.Fatalf("the main loop got %T before the stream had ended", probe.Command)
	}
	probe.Respond(nil, nil)
	<-alive
	_, err = w.Write([]byte("ended"))
	testkit.Must(t, err)
	l.finish(<-l.got)
	if !succeeded(<-answer) {
		t.Error("refused")
	}
}
