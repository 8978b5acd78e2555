// Package transport carries Raft's messages between peers. It treats them differently from the
// library's transport in three ways:
//
//   - It answers heartbeats while the library's main loop is busy (internal/heartbeat).
//   - It limits the size of a message with entries, for narrow links.
//   - It writes a snapshot to a file first, so that the main loop is busy only for a local copy
//     (install.go).
//
// It assumes that the library uses no pipelining. It does not change any decision of Raft: the main
// loop would give the same answers.
package transport

import (
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/internal/heartbeat"
)

// Transport is a raft.Transport. It also counts messages for the watchdog and the status. Safe for
// concurrent use.
type Transport struct {
	*heartbeat.Transport
	// OutboundMuted stops all messages to followers, so that another peer can lead.
	OutboundMuted     atomic.Bool
	AcceptedAppends   atomic.Uint64 // messages with entries that followers accepted
	LeaderCommitIndex atomic.Uint64 // greatest index that a leader reported as committed

	wg                sync.WaitGroup // running probes; none begins after Close
	mu                sync.Mutex     // guards closed and probe
	closed            bool
	mainLoopProbeDone chan struct{} // result of the probe in flight, or nil

	installer         *snapshotInstaller
	followerStatsByID sync.Map // raft.ServerID → *FollowerStats
}

// Options are the options of New.
type Options struct {
	// time for which heartbeats are answered without the main loop
	HeartbeatBypassDuration time.Duration
	// reads the state of Raft that a heartbeat is answered from
	RaftState func() (heartbeat.RaftState, bool)

	SnapshotSpoolDir string                         // directory for snapshots before Raft gets them
	TryAddGoroutine  func() bool                    // counts a new goroutine; returns false when the peer stops
	GoroutineDone    func()                         // reports the end of a goroutine that TryAddGoroutine counted
	ValidateSnapshot func(index, term uint64) error // returns why Raft must not install a snapshot
	OnInstalled      func(index, term uint64)       // called after Raft has installed a snapshot
	Log              *slog.Logger
	Alarms           *alarm.Set
}

var errOutboundMuted = errors.New("this leader's disk hangs; another peer should lead")

// New returns a transport that uses the library's transport inner.
func New(inner *raft.NetworkTransport, o Options) *Transport {
	t := &Transport{Transport: heartbeat.New(inner, o.HeartbeatBypassDuration, o.RaftState)}
	t.installer = &snapshotInstaller{Options: o, toMainLoop: t.MainLoopChan(), done: t.Done()}
	t.Run(t.interceptRPCs)
	return t
}

// interceptRPCs sees every message except heartbeats. It takes over the snapshots, and leaves other messages
// to the main loop.
func (t *Transport) interceptRPCs(rpc raft.RPC) (handled bool) {
	switch req := rpc.Command.(type) {
	case *raft.InstallSnapshotRequest:
		storeMax(&t.LeaderCommitIndex, req.LastLogIndex)
		t.InstallFromRPC(rpc, req)
		return true
	case *raft.AppendEntriesRequest:
		storeMax(&t.LeaderCommitIndex, req.LeaderCommitIndex)
		t.installer.clearAlarmIfCaughtUp(req)
	}
	return false
}

// AppendEntries sends entries or a heartbeat to a follower.
func (t *Transport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if t.OutboundMuted.Load() {
		return errOutboundMuted
	}
	// The library continues after the last entry that req has when this method returns.
	req.Entries = limitBatchSize(req.Entries)
	err := t.NetworkTransport.AppendEntries(id, target, req, resp)
	if err != nil {
		return err
	}
	c := t.FollowerStats(id)
	// This is a heartbeat, which the follower may answer without its main loop.
	if req.PrevLogEntry == 0 && req.LeaderCommitIndex == 0 {
		c.HeartbeatResponses.Add(1)
		return nil
	}
	c.MainLoopResponses.Add(1)
	if resp.Success {
		c.MatchIndex.Store(req.PrevLogEntry + uint64(len(req.Entries)))
		if len(req.Entries) > 0 {
			t.AcceptedAppends.Add(1)
		}
	}
	return nil
}

// maxAppendBytes limits the total size of the entries in one message, because links may be narrow.
// A single larger entry is still sent.
const maxAppendBytes = 2 << 20

// limitBatchSize returns the first entries that fit in one message.
func limitBatchSize(entries []*raft.Log) []*raft.Log {
	size := 0
	for i, e := range entries {
		if size += len(e.Data); size > maxAppendBytes && i > 0 {
			return entries[:i]
		}
	}
	return entries
}

// FollowerStats holds a follower's answers to this leader.
type FollowerStats struct {
	HeartbeatResponses atomic.Uint64 // heartbeats that the follower answered
	MainLoopResponses  atomic.Uint64 // other messages, which the follower's main loop answered
	MatchIndex         atomic.Uint64 // index up to which the follower's log equals this leader's
}

// FollowerStats returns the counters for the follower id.
func (t *Transport) FollowerStats(id raft.ServerID) *FollowerStats {
	c, ok := t.followerStatsByID.Load(id)
	if !ok {
		c, _ = t.followerStatsByID.LoadOrStore(id, new(FollowerStats))
	}
	return c.(*FollowerStats)
}

// ProbeMainLoop checks that the main loop works. It sends a message with a protocol version that does not
// exist, which the loop refuses before it looks at anything else. The returned channel is closed
// when the loop has answered. Concurrent callers share one probe, so no probe overtakes another.
func (t *Transport) ProbeMainLoop() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.mainLoopProbeDone != nil {
		return t.mainLoopProbeDone
	}
	alive, answer := make(chan struct{}), make(chan raft.RPCResponse, 1)
	if t.mainLoopProbeDone = alive; t.closed {
		return alive
	}
	t.wg.Go(func() {
		if !t.DeliverToMainLoop(raft.RPC{
			Command: &raft.AppendEntriesRequest{
				RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax + 1},
			},
			RespChan: answer,
		}) {
			return
		}
		select {
		case <-answer:
			t.mu.Lock()
			defer t.mu.Unlock()
			t.mainLoopProbeDone = nil
			close(alive)
		case <-t.Done():
		}
	})
	return alive
}

// Close ends the transport. The library calls it when Raft has shut down.
func (t *Transport) Close() error {
	t.mu.Lock()
	t.closed = true
	t.mu.Unlock()
	err := t.Transport.Close()
	t.wg.Wait()
	return err
}

// TimeoutNow asks a peer to start an election at once, and waits at most LeaderTransferTimeout for that.
// The library would wait for ten seconds, and the leader can do nothing else meanwhile
// (hashicorp/raft#696). A peer that gets the message later starts its election later, like any
// other candidate.
func (t *Transport) TimeoutNow(
	id raft.ServerID, target raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse,
) error {
	answer := new(raft.TimeoutNowResponse)
	done := make(chan error, 1)
	go func() { done <- t.NetworkTransport.TimeoutNow(id, target, args, answer) }()
	timer := time.NewTimer(LeaderTransferTimeout)
	defer timer.Stop()
	select {
	case err := <-done:
		*resp = *answer
		return err
	case <-timer.C:
		return fmt.Errorf("%w (%s)", mux.ErrTransferTargetNotReady, id)
	}
}

// LeaderTransferTimeout limits two waits for the peer that should lead. The first lasts until the peer
// has the whole log, and the second until it answers that it starts an election.
const LeaderTransferTimeout = time.Second

// storeMax increases v to the value to. It never decreases v.
func storeMax(v *atomic.Uint64, candidate uint64) {
	for old := v.Load(); candidate > old && !v.CompareAndSwap(old, candidate); old = v.Load() {
	}
}
