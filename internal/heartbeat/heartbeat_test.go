package heartbeat

import (
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// fixedRaft is the state of Raft that the responder may read. The responder cannot change it.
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

// idleStream is a network without other peers.
type idleStream struct{ net.Listener }

func (idleStream) Dial(raft.ServerAddress, time.Duration) (net.Conn, error) {
	return nil, errors.ErrUnsupported
}

func newIdleTransport(t *testing.T, grace time.Duration, p func() (RaftState, bool)) *Transport {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	tr := New(raft.NewNetworkTransport(idleStream{listener}, 1, time.Second, io.Discard), grace, p)
	tr.Run(func(raft.RPC) bool { return false })
	t.Cleanup(func() { _ = tr.Close() })
	return tr
}

func heartbeatOf(leader string, term uint64) (raft.RPC, chan raft.RPCResponse) {
	ch := make(chan raft.RPCResponse, 1)
	return raft.RPC{
		Command: &raft.AppendEntriesRequest{
			RPCHeader: raft.RPCHeader{ProtocolVersion: 3, ID: []byte(leader), Addr: []byte(leader)},
			Term:      term,
		},
		RespChan: ch,
	}, ch
}

// The responder answers only when the main loop would give the same answer and change nothing.
func TestResponderAnswersOnlyCurrentLeader(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name   string
		raft   fixedRaft
		from   string
		term   uint64
		answer bool
	}{
		{"same leader, same term", fixedRaft{raft.Follower, "l", 7}, "l", 7, true},
		{"newer term", fixedRaft{raft.Follower, "l", 7}, "l", 8, false},
		{"older term", fixedRaft{raft.Follower, "l", 7}, "l", 6, false},
		{"another leader", fixedRaft{raft.Follower, "m", 7}, "l", 7, false},
		{"no leader", fixedRaft{raft.Follower, "", 7}, "l", 7, false},
		{"no leader, no sender", fixedRaft{raft.Follower, "", 7}, "", 7, false},
		{"candidate", fixedRaft{raft.Candidate, "l", 7}, "l", 7, false},
		{"leader", fixedRaft{raft.Leader, "l", 7}, "l", 7, false},
		{"shut down", fixedRaft{raft.Shutdown, "l", 7}, "l", 7, false},
	} {
		tr := &Transport{raftState: func() (RaftState, bool) { return tc.raft, true }}
		rpc, ch := heartbeatOf(tc.from, tc.term)
		if got := tr.respondForMainLoop(rpc); got != tc.answer || len(ch) != map[bool]int{true: 1}[got] {
			t.Errorf("%s: answered %v", tc.name, got)
		}
		if tc.answer {
			r := (<-ch).Response.(*raft.AppendEntriesResponse)
			if !r.Success || r.Term != tc.term || r.LastLog != 42 {
				t.Errorf("%s: %+v", tc.name, r)
			}
		}
	}
	tr := &Transport{raftState: func() (RaftState, bool) { return nil, false }}
	if rpc, _ := heartbeatOf("l", 1); tr.respondForMainLoop(rpc) {
		t.Error("answered before Raft runs")
	}
	vote := raft.RPC{Command: &raft.RequestVoteRequest{}, RespChan: make(chan raft.RPCResponse, 1)}
	tr.raftState = func() (RaftState, bool) { return fixedRaft{raft.Follower, "l", 0}, true }
	if tr.respondForMainLoop(vote) {
		t.Error("answered a vote")
	}
}

// A free main loop gets every heartbeat. A busy main loop gets those that change its state.
func TestResponderPrefersMainLoop(t *testing.T) {
	t.Parallel()
	follower := func() (RaftState, bool) { return fixedRaft{raft.Follower, "l", 7}, true }

	free := newIdleTransport(t, time.Minute, follower)
	rpc, _ := heartbeatOf("l", 7)
	go free.handleHeartbeat(rpc)
	if got := <-free.Consumer(); got.Command != rpc.Command {
		t.Error("the main loop got something else")
	}

	busy := newIdleTransport(t, time.Millisecond, follower)
	rpc, ch := heartbeatOf("l", 7)
	go busy.handleHeartbeat(rpc)
	if r := (<-ch).Response.(*raft.AppendEntriesResponse); !r.Success {
		t.Error("the responder said no")
	}
	newer, ch := heartbeatOf("l", 8)
	go busy.handleHeartbeat(newer)
	select {
	case <-ch:
		t.Error("the responder answered a newer term")
	case <-time.After(50 * time.Millisecond): // much longer than the grace
	}
	if got := <-busy.Consumer(); got.Command != newer.Command {
		t.Error("the main loop never got the newer term")
	}
}
