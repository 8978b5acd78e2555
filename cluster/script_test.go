package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
	"github.com/spike-ha/spike-ha/cluster/membership"
)

// scriptedNode is the real peer n1 among peers that the test plays. It runs on the clock of package
// synctest, and its log and connections are in memory. Raft's timeouts never expire, so only the
// test changes the leader.
type scriptedNode struct {
	*Node
	t       *testing.T
	journal *journal.FSM
	entries *raft.InmemStore
	inbox   chan raft.RPC // Raft's messages to n1

	// Behavior of the other peers.
	onQuestion  shared[func(id string, q readindex.Query) readindex.Response]
	onProposals shared[func(ctx context.Context, id string, commands [][]byte) ([]*peerpb.Proposed, error)]
	unreachable shared[string]        // id of a peer that accepts no connections
	held        shared[chan struct{}] // if set, the followers accept entries only after it is closed
}

// shared is a variable that is safe for concurrent use.
type shared[T any] struct {
	mu    sync.Mutex // guards value
	value T
}

func (s *shared[T]) get() T {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.value
}

func (s *shared[T]) set(value T) { s.update(func(T) T { return value }) }

func (s *shared[T]) update(f func(T) T) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.value = f(s.value)
}

// script runs f with a cluster of n1 and the other voters. At first, n1 knows no leader.
func script(t *testing.T, others []string, f func(*testing.T, *scriptedNode)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := &scriptedNode{t: t, journal: &journal.FSM{}, entries: raft.NewInmemStore(), inbox: make(chan raft.RPC)}
		s.onQuestion.set(func(string, readindex.Query) readindex.Response { return readindex.Response{Term: s.term()} })
		s.start(append([]string{"n1"}, others...))
		f(t, s)
	})
}

var twoOthers = []string{"n2", "n3"}

func (s *scriptedNode) start(ids []string) {
	t, ca := s.t, testkit.NewAuthority(s.t)
	var voters raft.Configuration
	listeners := map[string]*pipes{}
	for _, id := range ids {
		voters.Servers = append(voters.Servers, raft.Server{ID: raft.ServerID(id), Address: raft.ServerAddress(id)})
		listeners[id] = &pipes{conns: make(chan net.Conn), closed: make(chan struct{})}
	}
	self := Peer{ID: "n1", Address: "n1"}
	c := Config{
		ID:            self.ID,
		Dir:           t.TempDir(),
		InitialVoters: []Peer{self},
		StateMachine:  s.journal,
		Logger:        testkit.Logger(self.ID),
		Listener:      listeners[self.ID],
		TLSProvider:   ca.Identity(t, self.ID),
	}
	must(t, c.applyDefaultsAndValidate())
	must(t, membership.WriteDataDirMarker(c.Dir, &peerpb.Marker{
		Phase:       peerpb.Phase_PHASE_READY,
		ClusterId:   make([]byte, 16),
		Incarnation: 1,
		Self:        self.ID,
		Peers:       []*peerpb.Member{{Id: self.ID, Address: self.Address}},
	}))
	s.Node = newNode(c)
	must(t, s.openStorage(t.Context()))
	s.readLogFrom(s.entries)

	dial := func(ctx context.Context, _, id string) (net.Conn, error) {
		if id == s.unreachable.get() {
			return nil, errors.New("unreachable")
		}
		return listeners[id].dial(ctx)
	}
	for _, id := range ids {
		p := mux.New(s.ctx, mux.Config{
			ID:          id,
			Listener:    listeners[id],
			TLSProvider: cheapKeys{ca.Identity(t, id)},
			Logger:      s.log,
			DialTCP:     dial,
			DialTimeout: s.dialTimeout(),
			MaxConnAge:  24 * time.Hour,
		}, peerDirectory{s.members, s.Node})
		t.Cleanup(p.Close)
		if id == self.ID {
			s.mux = p
			continue
		}
		p.Serve(fakePeer{s: s, id: id}, nil, func(_ string, q readindex.Query) readindex.Response {
			return s.onQuestion.get()(id, q)
		})
	}

	rc := s.raftConfig()
	rc.HeartbeatTimeout, rc.ElectionTimeout, rc.LeaderLeaseTimeout, rc.CommitTimeout = time.Hour, time.Hour, time.Hour,
		time.Hour
	_, inner := raft.NewInmemTransport("n1")
	followers, snapshots := fakeFollowers{inner, s}, raft.NewInmemSnapshotStore()
	must(t, raft.BootstrapCluster(rc, s.entries, s.entries, snapshots, followers, voters))
	r, err := raft.NewRaft(rc, s.fsm, s.entries, s.entries, snapshots, followers)
	must(t, err)
	s.raft.Store(r)
	s.leaderNotifier.register(r)
	s.spawn(s.runLeadershipObserver)
	s.spawn(s.proposalQueue.run)
	s.stop = sync.OnceFunc(func() {
		s.cancel()
		s.proposalQueue.close()
		s.pendingFutures.drain(time.Second) // the library may forget requests when it shuts down
		_ = r.Shutdown().Error()
		close(s.raftStopped)
		s.wg.Wait()
		s.pendingFutures.wg.Wait() // the test hangs when a request was not counted out
		s.closeResources()
	})
	t.Cleanup(s.stop)
}

func (s *scriptedNode) term() uint64 { return s.raft.Load().CurrentTerm() }

// readLogFrom replaces the log for the read index. Raft keeps its own.
func (s *scriptedNode) readLogFrom(log raft.LogStore) {
	cache, err := raft.NewLogCache(1, log)
	must(s.t, err)
	s.raftStores.Cache = cache
}

// receive gives n1 a message of Raft, and waits until n1 has done all that follows from it.
func (s *scriptedNode) receive(message any) {
	s.inbox <- raft.RPC{Command: message, RespChan: make(chan raft.RPCResponse, 1)}
	synctest.Wait()
}

func sentBy(id string) raft.RPCHeader {
	return raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(id), Addr: []byte(id)}
}

// lead makes n1 the leader of the next term.
func (s *scriptedNode) lead() { s.receive(&raft.TimeoutNowRequest{RPCHeader: sentBy("n2")}) }

// follow makes the peer id the leader of the next term.
func (s *scriptedNode) follow(id string) {
	s.receive(&raft.AppendEntriesRequest{RPCHeader: sentBy(id), Term: s.term() + 1})
}

// loseLeader begins an election that does not end.
func (s *scriptedNode) loseLeader() {
	s.receive(&raft.RequestVoteRequest{RPCHeader: sentBy("n3"), Term: s.term() + 1, LeadershipTransfer: true})
}

// replicate sends n1 a message of its leader, with entries after its last one.
func (s *scriptedNode) replicate(commit uint64, entries ...*raft.Log) {
	var last raft.Log
	must(s.t, s.entries.GetLog(s.lastIndex(), &last))
	s.receive(&raft.AppendEntriesRequest{
		RPCHeader:         sentBy(s.leaderID()),
		Term:              s.term(),
		PrevLogEntry:      last.Index,
		PrevLogTerm:       last.Term,
		Entries:           entries,
		LeaderCommitIndex: commit,
	})
}

// store gives the follower n1 a command, but does not tell it that the command is committed.
func (s *scriptedNode) store() (index uint64) {
	entry := commandAt(s.lastIndex() + 1)
	entry.Term = s.term()
	s.replicate(0, entry)
	return entry.Index
}

func (s *scriptedNode) lastIndex() uint64 { return s.raft.Load().LastIndex() }

// holdFollowers keeps the leader n1 from committing until the test calls release.
func (s *scriptedNode) holdFollowers() (release func()) {
	held := make(chan struct{})
	s.held.set(held)
	return func() {
		close(held)
		synctest.Wait()
	}
}

// pass advances the clock of the test.
func pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// started calls f in the background, and returns when f has ended or waits.
func started(f func() (ProposalResult, error)) <-chan proposalResultOrError {
	out := make(chan proposalResultOrError, 1)
	go func() {
		result, err := f()
		out <- proposalResultOrError{result, err}
	}()
	synctest.Wait()
	return out
}

// fakeFollowers is Raft's transport to peers that grant every vote and accept every entry.
type fakeFollowers struct {
	raft.Transport
	s *scriptedNode
}

func (f fakeFollowers) Consumer() <-chan raft.RPC { return f.s.inbox }

func (fakeFollowers) AppendEntriesPipeline(raft.ServerID, raft.ServerAddress) (raft.AppendPipeline, error) {
	return nil, raft.ErrPipelineReplicationNotSupported
}

func (fakeFollowers) RequestVote(
	_ raft.ServerID, _ raft.ServerAddress, req *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	resp.Term, resp.Granted = req.Term, true
	return nil
}

func (f fakeFollowers) AppendEntries(
	_ raft.ServerID, _ raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if held := f.s.held.get(); held != nil {
		select {
		case <-held:
		case <-f.s.ctx.Done():
			return ErrStopped
		}
	}
	resp.Term, resp.Success = req.Term, true
	return nil
}

// TimeoutNow leaves the transfer of leadership in flight.
func (fakeFollowers) TimeoutNow(
	raft.ServerID, raft.ServerAddress, *raft.TimeoutNowRequest, *raft.TimeoutNowResponse,
) error {
	return nil
}

// fakePeer answers the proposals that n1 forwards to the peer id.
type fakePeer struct {
	peerpb.UnimplementedPeerServer
	s  *scriptedNode
	id string
}

func (p fakePeer) Propose(ctx context.Context, req *peerpb.ProposeRequest) (*peerpb.ProposeResponse, error) {
	answer := p.s.onProposals.get()
	if answer == nil || !p.s.members.IsOwnCluster(req.GetScope()) {
		p.s.t.Errorf("%s got unexpected proposals: %v", p.id, req)
		return nil, errors.New("unexpected")
	}
	results, err := answer(ctx, p.id, req.GetCommands())
	return &peerpb.ProposeResponse{Results: results}, err
}

// cheapKeys omits the post-quantum key exchange, which is slow with the race detector.
type cheapKeys struct{ PeerTLSProvider }

func (k cheapKeys) ClientTLS(id string) *tls.Config {
	c := k.PeerTLSProvider.ClientTLS(id)
	c.CurvePreferences = []tls.CurveID{tls.CurveP256}
	return c
}

// pipes is a listener in memory.
type pipes struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func (l *pipes) dial(ctx context.Context) (net.Conn, error) {
	client, server := net.Pipe()
	select {
	case l.conns <- server:
		return client, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (l *pipes) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *pipes) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

func (*pipes) Addr() net.Addr { return &net.TCPAddr{} }
