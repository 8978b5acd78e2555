package cluster

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
)

// attacker has the certificate of a Nexus peer, and knows the cluster's identity and addresses. It claims
// to every peer that its own log is the newest, and that only itself and "accomplice" are members.
type attacker struct {
	peerpb.UnimplementedPeerServer
	c         *testCluster
	id        string
	cluster   [16]byte
	transport *raft.NetworkTransport
}

func (a *attacker) Identity() ([16]byte, uint64, bool) { return a.cluster, 1, true }
func (a *attacker) IsRaftRunning() bool                { return true }
func (a *attacker) IsMember(string) bool               { return true }
func (a *attacker) Addresses(id string) []string       { return []string{a.c.address(id)} }
func (a *attacker) RecordAddress(string, string)       {}

func (a *attacker) Members(context.Context, *peerpb.MembersRequest) (*peerpb.MembersResponse, error) {
	return &peerpb.MembersResponse{
		Members: []*peerpb.Member{{Id: a.id}, {Id: "accomplice"}}, Position: &peerpb.Position{Term: 1 << 62},
	}, nil
}

// attacker starts an attacker with the given id. It listens at address.
func (c *testCluster) attacker(id, address string) *attacker {
	c.t.Helper()
	a := &attacker{c: c, id: id}
	a.cluster, _, _ = c.leader().Identity()
	p := mux.New(context.Background(), mux.Config{
		ID: id, Listener: listen(c.t, address), Security: c.ca.Identity(c.t, id), Logger: slog.New(slog.DiscardHandler),
		DialTCP: new(net.Dialer).DialContext, DialTimeout: time.Minute, MaxConnAge: time.Hour, TCPUserTimeout: time.Minute,
	}, a)
	p.Serve(a, func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		return next(ctx, req)
	}, func(string, readindex.Query) readindex.Response {
		return readindex.Response{Rejection: readindex.NotReady}
	})
	a.transport = raft.NewNetworkTransport(p.RaftStream(), 1, time.Minute, io.Discard)
	c.t.Cleanup(func() {
		_ = a.transport.Close()
		p.Close()
	})
	return a
}

// isHeard reports whether Raft at the peer id answers the attacker. The message has term 0, and changes nothing.
func (a *attacker) isHeard(id string) bool {
	req := &raft.AppendEntriesRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(a.id)}}
	return a.transport.AppendEntries(raft.ServerID(id), raft.ServerAddress(id), req, new(raft.AppendEntriesResponse)) == nil
}

// addLearner adds a learner that never starts.
func (c *testCluster) addLearner(id string) {
	c.t.Helper()
	eventually(c.t, id+" is added", func() bool { return c.leader().AddLearner(context.Background(), id, "127.0.0.1:1") == nil })
}

// awaitMembers waits until each running peer has these members in its log.
func (c *testCluster) awaitMembers(ids ...string) {
	c.t.Helper()
	for id, n := range c.nodes {
		eventually(c.t, id+" has the members", func() bool {
			return slices.EqualFunc(n.Status().Members, ids, func(m Member, id string) bool { return m.ID == id })
		})
	}
}

// remove removes a member, also while leaders change.
func (c *testCluster) remove(id string) {
	c.t.Helper()
	eventually(c.t, id+" is removed", func() bool {
		err := c.leader().Remove(context.Background(), id)
		return err == nil || errors.Is(err, ErrUnknownPeer)
	})
}

func TestPeerWithoutLeaderRejectsNonMembers(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	stranger := c.attacker("evil", "127.0.0.1:0")
	c.stop("n1")
	c.stop("n2")
	eventually(t, "n3 has no leader", func() bool { return c.nodes["n3"].Status().Leader == "" })
	if stranger.isHeard("n3") {
		t.Error("a peer without a leader answers a stranger's Raft messages")
	}
}

func TestRemovalEndsOpenConnections(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.startAll()
	c.addLearner("former")
	c.awaitMembers("n1", "n2", "n3", "former")
	former := c.attacker("former", "127.0.0.1:0")
	for id := range c.nodes {
		eventually(t, id+" answers a member", func() bool { return former.isHeard(id) })
	}
	c.remove("former")
	c.awaitMembers("n1", "n2", "n3")
	for id := range c.nodes {
		if former.isHeard(id) {
			t.Errorf("%s answers a removed peer over a connection from before", id)
		}
	}
}

// A peer was down while a voter was removed, so its log still lists that voter. The removed voter calls
// it from the first moment, lies about the members, and vouches for an accomplice.
func TestPeerThatMissedARemovalRefusesTheRemovedPeer(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3", "n4")
	c.startAll()
	c.propose(c.leader(), "a")
	c.same()
	c.stop("n3")
	c.remove("n4")
	c.stop("n4")
	c.awaitMembers("n1", "n2", "n3")
	attackers := []*attacker{c.attacker("n4", c.address("n4")), c.attacker("accomplice", "127.0.0.1:0")}
	c.net.mu.Lock() // n3 can call the members, but must not learn of the removal through the log
	c.net.blocked[[2]string{"n1", "n3"}], c.net.blocked[[2]string{"n2", "n3"}] = true, true
	c.net.mu.Unlock()
	c.tune = func(_ string, cfg *Config) { cfg.Timing.Election = time.Hour } // the time that answers may take
	c.start("n3")
	for done := false; !done; {
		done = c.nodes["n3"].members.IsVerified()
		for _, a := range attackers {
			if a.isHeard("n3") {
				t.Fatalf("the peer answers %s", a.id)
			}
		}
	}
}

// A peer was down while the present leader joined. One voter that it knows is enough to tell it, because
// the two are a majority.
func TestPeerThatMissedAnAdditionFollowsTheNewLeader(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1", "n2", "n3")
	c.tune = steady
	c.startAll()
	c.propose(c.leader(), "a")
	c.same()
	c.stop("n3")
	must(t, c.leader().AddLearner(short(t), "m1", c.joiner("m1")))
	c.start("m1")
	c.promoted(c.nodes["n1"], "m1")
	c.leaderIs("m1")
	c.remove("n1")
	c.stop("n1")
	c.propose(c.leaderIs("m1"), "b")
	c.start("n3")
	if got := c.same(); len(got) != 2 {
		t.Errorf("the peers have %q", got)
	}
}

func TestEachCommittedChangeOfMembersIsReportedOnce(t *testing.T) {
	t.Parallel()
	c := newTestCluster(t, "n1")
	var mu sync.Mutex // guards sizes
	var sizes []int
	c.tune = func(_ string, cfg *Config) {
		cfg.OnMembersChanged = func(_ uint64, members []Member) {
			mu.Lock()
			defer mu.Unlock()
			sizes = append(sizes, len(members))
		}
	}
	c.startAll()
	c.addLearner("n2")
	c.remove("n2")
	c.stop("n1")
	c.start("n1")
	c.propose(c.leader(), "after the log was applied again")
	c.stop("n1")
	if !slices.Equal(sizes, []int{2, 1}) {
		t.Errorf("the reported changes have %v members", sizes)
	}
}
