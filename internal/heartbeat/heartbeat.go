// Package heartbeat is a transport for hashicorp/raft that answers heartbeats differently from the
// library. The library's way lets a deposed leader forge entries (hashicorp/raft#695). The package
// is separate so that tests/jepsen/forged can attack the same code that the product runs.
package heartbeat

import (
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// Transport is the library's NetworkTransport with another way to answer heartbeats.
//
// The library answers them in the connection's goroutine. There, a heartbeat may depose a leader
// and set its term, while its main loop is about to store an entry. The entry then carries the new
// term, and is forged.
//
// Here, a heartbeat goes to the main loop like every other message. While the loop is busy, usually
// with the disk, the responder answers instead. It does so only when the answer changes nothing:
// see respond.
//
// NetworkTransport is embedded, not wrapped, because the library detects pre-vote by a type
// assertion.
type Transport struct {
	*raft.NetworkTransport
	toMainLoop          chan raft.RPC // to the main loop
	done                chan struct{}
	wg                  sync.WaitGroup
	once                sync.Once
	raftState           func() (RaftState, bool)
	mainLoopWaitTimeout time.Duration
}

// DefaultRaftLoopReplyTimeout is how long the product waits for the main loop before the responder may answer.
const DefaultRaftLoopReplyTimeout = 8 * time.Millisecond

// RaftState is the part of Raft that the responder may see. Its methods only read, and are safe for
// concurrent use.
type RaftState interface {
	State() raft.RaftState
	LeaderWithID() (raft.ServerAddress, raft.ServerID)
	LastIndex() uint64
	CurrentTerm() uint64
	AppliedIndex() uint64 // last index that the state machine was given
}

var _ raft.WithPreVote = (*Transport)(nil) // without this, pre-vote would be silently disabled

// New returns a transport over inner. The responder waits for grace before it answers for the main
// loop. The second result of peek is false until Raft runs. The caller must then call Run.
func New(inner *raft.NetworkTransport, grace time.Duration, raftState func() (RaftState, bool)) *Transport {
	return &Transport{
		NetworkTransport:    inner,
		toMainLoop:          make(chan raft.RPC),
		done:                make(chan struct{}),
		raftState:           raftState,
		mainLoopWaitTimeout: grace,
	}
}

// Run begins to carry messages from the connections to the main loop. take gets each message first,
// one at a time. When take returns true, it handles the message itself.
func (t *Transport) Run(intercept func(raft.RPC) bool) {
	t.wg.Go(func() {
		for {
			select {
			case rpc := <-t.NetworkTransport.Consumer():
				if !intercept(rpc) && !t.DeliverToMainLoop(rpc) {
					return
				}
			case <-t.done:
				return
			}
		}
	})
}

// Consumer returns the channel from which the main loop receives its messages.
func (t *Transport) Consumer() <-chan raft.RPC { return t.toMainLoop }

// MainLoopChan returns the sending end of Consumer's channel. After Done is closed, the main loop no longer
// receives from it.
func (t *Transport) MainLoopChan() chan<- raft.RPC { return t.toMainLoop }

// Done returns a channel that Close closes.
func (t *Transport) Done() <-chan struct{} { return t.done }

// DeliverToMainLoop waits until the main loop accepts rpc. It returns false when the transport was closed.
func (t *Transport) DeliverToMainLoop(rpc raft.RPC) bool {
	select {
	case t.toMainLoop <- rpc:
		return true
	case <-t.done:
		return false
	}
}

// SetHeartbeatHandler is called by the library. It ignores the library's handler, and sets its own.
func (t *Transport) SetHeartbeatHandler(func(raft.RPC)) {
	t.NetworkTransport.SetHeartbeatHandler(t.handleHeartbeat)
}

// Close ends the transport. The library calls it when Raft has shut down.
func (t *Transport) Close() error {
	t.once.Do(func() { close(t.done) })
	err := t.NetworkTransport.Close()
	t.CloseStreams()
	t.wg.Wait()
	return err
}

// handleHeartbeat runs in the goroutine of a connection, which waits for the answer.
func (t *Transport) handleHeartbeat(rpc raft.RPC) {
	timer := time.NewTimer(t.mainLoopWaitTimeout)
	defer timer.Stop()
	for {
		select {
		case t.toMainLoop <- rpc:
			return
		case <-t.done:
			return
		case <-timer.C:
			if t.respondForMainLoop(rpc) {
				return
			}
			timer.Reset(t.mainLoopWaitTimeout)
		}
	}
}

// respondForMainLoop answers a heartbeat with success for a busy main loop, if this peer follows the sender in
// the sender's term. It writes nothing.
//
// Success only means that this peer had voted for no newer leader when the request arrived. The
// term proves that. respond reads the term last, and a peer publishes a new term before it sends a
// vote in it. So a term that equals the request's term excludes a newer vote.
//
// respond reads the state and the leader before the term. They can be out of date in two cases. In
// the first, the term has changed too. In the second, the main loop has just begun an election. It
// then increases the term before it asks any peer for a vote.
func (t *Transport) respondForMainLoop(rpc raft.RPC) bool {
	req, ok := rpc.Command.(*raft.AppendEntriesRequest)
	if !ok {
		return false
	}
	r, ok := t.raftState()
	if !ok || r.State() != raft.Follower {
		return false
	}
	if _, leader := r.LeaderWithID(); leader == "" || string(leader) != string(req.ID) {
		return false
	}
	last := r.LastIndex()
	if r.CurrentTerm() != req.Term {
		return false
	}
	rpc.Respond(&raft.AppendEntriesResponse{
		RPCHeader: raft.RPCHeader{ProtocolVersion: req.ProtocolVersion},
		Term:      req.Term,
		LastLog:   last,
		Success:   true,
	}, nil)
	return true
}
