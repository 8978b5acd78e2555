// Package clustertest runs whole clusters in one process, for the tests of the packages cluster and
// membership.
package clustertest

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest/journal"
	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

// Cluster is a set of peers on the loopback interface.
type Cluster struct {
	T         testing.TB
	CA        *testkit.Authority
	Net       *Network
	Dir       string
	Peers     []cluster.Peer
	Configure func(id string, c *cluster.Config)
	Nodes     map[string]*cluster.Node
	latest    sync.Map // nodes by id, for use in other goroutines
	Journals  map[string]*journal.FSM
	Listeners map[string]net.Listener
	Joiners   map[string]string // addresses of peers that join a formed cluster

	HasStopped atomic.Bool // a peer was stopped
}

// PreferFirstPeer makes all peers except n1 wait long before they start an election. So n1 leads until it
// stops, even on a busy machine.
func PreferFirstPeer(id string, c *cluster.Config) {
	if id != "n1" {
		c.Timing = cluster.Timing{
			HeartbeatTimeout:   3 * time.Second,
			ElectionTimeout:    3 * time.Second,
			LeaderLeaseTimeout: 1500 * time.Millisecond,
		}
	}
}

// FastTiming is slow enough for a busy machine with the race detector. No test may require that a peer
// never pauses for so long.
var FastTiming = cluster.Timing{
	HeartbeatTimeout:   500 * time.Millisecond,
	ElectionTimeout:    500 * time.Millisecond,
	LeaderLeaseTimeout: 500 * time.Millisecond,
}

// SteadyTiming is for tests in which the leader must stay, or a transfer must succeed at the first attempt.
func SteadyTiming(_ string, c *cluster.Config) {
	c.Timing = cluster.Timing{
		HeartbeatTimeout:   2 * time.Second,
		ElectionTimeout:    2 * time.Second,
		LeaderLeaseTimeout: 2 * time.Second,
	}
}

// ManualElections is for tests in which no pause of the machine may change the leader. Its timeouts are as long as
// a test waits for anything, so elections happen only when a test starts one.
func ManualElections(_ string, c *cluster.Config) {
	c.Timing = cluster.Timing{
		HeartbeatTimeout:       time.Minute,
		ElectionTimeout:        time.Minute,
		LeaderLeaseTimeout:     time.Minute,
		LeaderDiskStallTimeout: time.Minute,
		FatalDiskWriteTimeout:  time.Minute,
	}
}

// New reserves addresses for the peers, and starts none. All peers stop with the test.
func New(t testing.TB, ids ...string) *Cluster {
	t.Helper()
	c := &Cluster{
		T:         t,
		CA:        testkit.NewAuthority(t),
		Net:       newNetwork(),
		Dir:       t.TempDir(),
		Nodes:     map[string]*cluster.Node{},
		Journals:  map[string]*journal.FSM{},
		Listeners: map[string]net.Listener{},
		Joiners:   map[string]string{},
	}
	for _, id := range ids {
		ln := Listen(t, "127.0.0.1:0")
		c.Listeners[id] = ln
		c.Net.owner[ln.Addr().String()] = id
		c.Peers = append(c.Peers, cluster.Peer{ID: id, Address: ln.Addr().String()})
	}
	t.Cleanup(c.StopAll)
	return c
}

// Listen listens on a TCP address.
func Listen(t testing.TB, address string) net.Listener {
	t.Helper()
	var err error
	for range 100 { // the port may still belong to a peer that has just stopped
		var ln net.Listener
		if ln, err = net.Listen("tcp", address); err == nil {
			return ln
		}
		time.Sleep(10 * time.Millisecond)
	}
	t.Fatal(err)
	return nil
}

// Config returns the configuration of the peer id, with a listener and an empty journal.
func (c *Cluster) Config(id string) cluster.Config {
	ln := c.Listeners[id]
	delete(c.Listeners, id)
	if ln == nil {
		ln = Listen(c.T, c.Address(id))
	}
	sm := &journal.FSM{}
	c.Journals[id] = sm
	cfg := cluster.Config{
		ID: id, Dir: filepath.Join(c.Dir, id), Listener: ln, InitialVoters: c.Peers,
		TLSProvider: c.CA.Identity(c.T, id), StateMachine: sm, Timing: FastTiming, Dial: c.Net.dialer(id),
		Logger: slog.New(firstStart{testkit.Logger(id).Handler(), c}),
	}
	if c.Joiners[id] != "" {
		cfg.InitialVoters, cfg.JoinPeers = nil, c.Peers
	}
	if c.Configure != nil {
		c.Configure(id, &cfg)
	}
	return cfg
}

// StartedNode returns the peer id, or nil until it was started.
func (c *Cluster) StartedNode(id string) *cluster.Node {
	n, _ := c.latest.Load(id)
	node, _ := n.(*cluster.Node)
	return node
}

// Address returns the address of the peer id.
func (c *Cluster) Address(id string) string {
	for _, p := range c.Peers {
		if p.ID == id {
			return p.Address
		}
	}
	return c.Joiners[id]
}

// firstStart fails the test when a peer says, before any peer was stopped, that another one has formed
// the cluster. An operator would remove data because of that.
type firstStart struct {
	slog.Handler
	c *Cluster
}

func (h firstStart) Enabled(context.Context, slog.Level) bool { return true }

func (h firstStart) WithAttrs(a []slog.Attr) slog.Handler {
	return firstStart{h.Handler.WithAttrs(a), h.c}
}

func (h firstStart) Handle(ctx context.Context, r slog.Record) error {
	r.Attrs(func(a slog.Attr) bool {
		if !h.c.HasStopped.Load() && strings.Contains(a.Value.String(), "has formed cluster") {
			h.c.T.Errorf("at the first start: %s: %v", r.Message, a.Value)
		}
		return true
	})
	if !h.Handler.Enabled(ctx, r.Level) {
		return nil
	}
	return h.Handler.Handle(ctx, r)
}

// TryStart starts the peer id.
func (c *Cluster) TryStart(id string) error {
	n, err := cluster.Start(context.Background(), c.Config(id))
	if err == nil {
		c.Nodes[id] = n
		c.latest.Store(id, n)
	}
	return err
}

// Start starts peers, and fails the test after an error.
func (c *Cluster) Start(ids ...string) {
	c.T.Helper()
	for _, id := range ids {
		if err := c.TryStart(id); err != nil {
			c.T.Fatalf("start %s: %v", id, err)
		}
	}
}

// StartAll starts all of Peers.
func (c *Cluster) StartAll() {
	c.T.Helper()
	for _, p := range c.Peers {
		c.Start(p.ID)
	}
}

// Stop stops the peer id, if it runs.
func (c *Cluster) Stop(id string) {
	c.T.Helper()
	c.HasStopped.Store(true)
	n := c.Nodes[id]
	if n == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	if err := n.Shutdown(ctx); err != nil {
		c.T.Errorf("stop %s: %v", id, err)
	}
	delete(c.Nodes, id)
}

// StopAll stops all peers.
func (c *Cluster) StopAll() {
	for id := range c.Nodes {
		c.Stop(id)
	}
	for _, ln := range c.Listeners {
		_ = ln.Close()
	}
}

// Leader waits for a leader that all running peers follow.
func (c *Cluster) Leader() *cluster.Node {
	c.T.Helper()
	var l *cluster.Node
	found := false
	defer func() {
		for id, n := range c.Nodes {
			if !found {
				c.T.Logf("%s: %+v", id, n.Status())
			}
		}
	}()
	testkit.Eventually(c.T, "a leader that all follow", func() bool {
		l = nil
		for _, n := range c.Nodes {
			if s := n.Status(); s.State == cluster.StateLeader {
				l = n
			}
		}
		if l == nil {
			return false
		}
		for _, n := range c.Nodes {
			if n.Status().Leader != l.ID() {
				return false
			}
		}
		return true
	})
	found = true
	return l
}

// Follower waits for a leader, and returns another peer.
func (c *Cluster) Follower() *cluster.Node {
	c.T.Helper()
	l := c.Leader()
	for _, p := range c.Peers {
		if n := c.Nodes[p.ID]; n != nil && n != l {
			return n
		}
	}
	c.T.Fatal("no follower")
	return nil
}

// Propose proposes s at the peer n until it is applied.
func (c *Cluster) Propose(n *cluster.Node, s string) cluster.ProposalResult {
	c.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	for {
		r, err := n.Propose(ctx, []byte(s))
		if err == nil {
			return r
		}
		// On a busy machine, a leader may lose a lease as short as the tests use. Then the test
		// reads whether the proposal was applied, as a client would.
		if !errors.Is(err, cluster.ErrUnknownOutcome) {
			c.T.Fatalf("propose %.40q at %s: %v", s, n.ID(), err)
		}
		index, err := n.WaitRead(ctx)
		if err != nil {
			c.T.Fatalf("propose %.40q at %s: its outcome is unknown, and %v", s, n.ID(), err)
		}
		if c.Journals[n.ID()].Has(s) {
			return cluster.ProposalResult{Index: index}
		}
	}
}

// WaitInSync waits until all nodes have applied the same commands, and returns them.
func (c *Cluster) WaitInSync() []string {
	c.T.Helper()
	var first []string
	testkit.Eventually(c.T, "equal state on all peers", func() bool {
		first = nil
		for id, n := range c.Nodes {
			all := c.Journals[id].All()
			if n.AppliedIndex() < c.Journals[id].Last() { // the node counts a command after the journal has it
				return false
			}
			if first == nil {
				first = all
			} else if strings.Join(first, "\n") != strings.Join(all, "\n") {
				return false
			}
		}
		return true
	})
	return first
}

// NewAddress returns an address for the peer id, which no peer knows yet.
func (c *Cluster) NewAddress(id string) (address string) {
	c.T.Helper()
	if c.Listeners[id] != nil {
		_ = c.Listeners[id].Close()
	}
	c.Net.mu.Lock()
	defer c.Net.mu.Unlock()
	// The system may return a port that a stopped peer had.
	for address == "" || c.Net.owner[address] != "" {
		ln := Listen(c.T, "127.0.0.1:0")
		defer func() {
			if c.Listeners[id] != ln {
				_ = ln.Close()
			}
		}()
		c.Listeners[id], address = ln, ln.Addr().String()
	}
	c.Net.owner[address] = id
	c.Joiners[id] = address
	return address
}

// Context returns a context for one request, with a generous timeout.
func Context(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), 45*time.Second)
	t.Cleanup(cancel)
	return ctx
}
