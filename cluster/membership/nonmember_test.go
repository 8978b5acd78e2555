package membership_test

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

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
)

// attacker has the certificate of a Nexus peer, and knows the cluster's identity and addresses. It claims
// to every peer that its own log is the newest, and that only itself and "accomplice" are members.
type attacker struct {
	peerpb.UnimplementedPeerServer
	c         *clustertest.Cluster
	id        string
	cluster   [16]byte
	transport *raft.NetworkTransport
}

func (a *attacker) Identity() ([16]byte, uint64, bool) { return a.cluster, 1, true }
func (a *attacker) IsRaftRunning() bool                { return true }
func (a *attacker) IsMember(string) bool               { return true }
func (a *attacker) Addresses(id string) []string       { return []string{a.c.Address(id)} }
func (a *attacker) RecordAddress(string, string)       {}

func (a *attacker) Members(context.Context, *peerpb.MembersRequest) (*peerpb.MembersResponse, error) {
	return &peerpb.MembersResponse{
		Members: []*peerpb.Member{{Id: a.id}, {Id: "accomplice"}}, Position: &peerpb.Position{Term: 1 << 62},
	}, nil
}

// newAttacker starts an attacker with the given id. It listens at address.
func newAttacker(c *clustertest.Cluster, id, address string) *attacker {
	c.T.Helper()
	a := &attacker{c: c, id: id}
	a.cluster, _, _ = c.Leader().Identity()
	p := mux.New(context.Background(), mux.Config{
		ID:             id,
		Listener:       clustertest.Listen(c.T, address),
		TLSProvider:    c.CA.Identity(c.T, id),
		Logger:         slog.New(slog.DiscardHandler),
		DialTCP:        new(net.Dialer).DialContext,
		DialTimeout:    time.Minute,
		MaxConnAge:     time.Hour,
		TCPUserTimeout: time.Minute,
	}, a)
	p.Serve(a, func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		return next(ctx, req)
	}, func(string, readindex.Query) readindex.Response {
		return readindex.Response{Rejection: readindex.NotReady}
	})
	a.transport = raft.NewNetworkTransport(p.RaftStreamLayer(), 1, time.Minute, io.Discard)
	c.T.Cleanup(func() {
		_ = a.transport.Close()
		p.Close()
	})
	return a
}

// isHeard reports whether Raft at the peer id answers the attacker. The message has term 0, and changes nothing.
func (a *attacker) isHeard(id string) bool {
	req := &raft.AppendEntriesRequest{
		RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(a.id)},
	}
	return a.transport.AppendEntries(raft.ServerID(id), raft.ServerAddress(id), req,
		new(raft.AppendEntriesResponse)) == nil
}

// addLearner adds a learner that never starts.
func addLearner(c *clustertest.Cluster, id string) {
	c.T.Helper()
	eventually(c.T, id+" is added", func() bool {
		return c.Leader().AddLearner(context.Background(), id, "127.0.0.1:1") == nil
	})
}

// waitForMembers waits until each running peer has these members in its log.
func waitForMembers(c *clustertest.Cluster, ids ...string) {
	c.T.Helper()
	for id, n := range c.Nodes {
		eventually(c.T, id+" has the members", func() bool {
			return slices.EqualFunc(n.Status().Members, ids,
				func(m cluster.Member, id string) bool { return m.ID == id })
		})
	}
}

// removeMember removes a member, also while leaders change.
func removeMember(c *clustertest.Cluster, id string) {
	c.T.Helper()
	eventually(c.T, id+" is removed", func() bool {
		err := c.Leader().Remove(context.Background(), id)
		return err == nil || errors.Is(err, cluster.ErrUnknownPeer)
	})
}

func TestPeerWithoutLeaderRejectsNonMembers(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	stranger := newAttacker(c, "evil", "127.0.0.1:0")
	c.Stop("n1")
	c.Stop("n2")
	eventually(t, "n3 has no leader", func() bool { return c.Nodes["n3"].Status().Leader == "" })
	if stranger.isHeard("n3") {
		t.Error("a peer without a leader answers a stranger's Raft messages")
	}
}

func TestRemovalEndsOpenConnections(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	addLearner(c, "former")
	waitForMembers(c, "n1", "n2", "n3", "former")
	former := newAttacker(c, "former", "127.0.0.1:0")
	for id := range c.Nodes {
		eventually(t, id+" answers a member", func() bool { return former.isHeard(id) })
	}
	removeMember(c, "former")
	waitForMembers(c, "n1", "n2", "n3")
	for id := range c.Nodes {
		if former.isHeard(id) {
			t.Errorf("%s answers a removed peer over a connection from before", id)
		}
	}
}

// A peer was down while a voter was removed, so its log still lists that voter. The removed voter calls
// it from the first moment, lies about the members, and vouches for an accomplice.
func TestPeerThatMissedARemovalRefusesTheRemovedPeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3", "n4")
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.WaitInSync()
	c.Stop("n3")
	removeMember(c, "n4")
	c.Stop("n4")
	waitForMembers(c, "n1", "n2", "n3")
	attackers := []*attacker{newAttacker(c, "n4", c.Address("n4")), newAttacker(c, "accomplice", "127.0.0.1:0")}
	// n3 can call the members, but must not learn of the removal through the log
	c.Net.Block("n1", "n3")
	c.Net.Block("n2", "n3")
	// the time that answers may take
	c.Configure = func(_ string, cfg *cluster.Config) { cfg.Timing.ElectionTimeout = time.Hour }
	c.Start("n3")
	for done := false; !done; {
		done = c.Nodes["n3"].Membership().IsMemberListVerified()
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
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.SteadyTiming
	c.StartAll()
	c.Propose(c.Leader(), "a")
	c.WaitInSync()
	c.Stop("n3")
	must(t, c.Leader().AddLearner(clustertest.Context(t), "m1", c.NewAddress("m1")))
	c.Start("m1")
	promote(c, c.Nodes["n1"], "m1")
	makeLeader(c, "m1")
	removeMember(c, "n1")
	c.Stop("n1")
	c.Propose(makeLeader(c, "m1"), "b")
	c.Start("n3")
	if got := c.WaitInSync(); len(got) != 2 {
		t.Errorf("the peers have %q", got)
	}
}

func TestEachCommittedChangeOfMembersIsReportedOnce(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1")
	var mu sync.Mutex // guards sizes
	var sizes []int
	c.Configure = func(_ string, cfg *cluster.Config) {
		cfg.OnMembersChanged = func(_ uint64, members []cluster.Member) {
			mu.Lock()
			defer mu.Unlock()
			sizes = append(sizes, len(members))
		}
	}
	c.StartAll()
	addLearner(c, "n2")
	removeMember(c, "n2")
	c.Stop("n1")
	c.Start("n1")
	c.Propose(c.Leader(), "after the log was applied again")
	c.Stop("n1")
	if !slices.Equal(sizes, []int{2, 1}) {
		t.Errorf("the reported changes have %v members", sizes)
	}
}
