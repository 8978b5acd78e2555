package cluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/goleak"

	"github.com/spike-ha/spike-ha/cluster/internal/testkit"
)

func TestMain(m *testing.M) {
	goleak.VerifyTestMain(m)
}

// journal is a state machine that keeps every command in order.
type journal struct {
	mu      sync.Mutex
	entries [][]byte
	index   uint64
	refuse  string        // Apply fails on this command
	hold    chan struct{} // when set, Apply waits for it

	holdRestore <-chan struct{} // when set, Restore waits for it
	restores    int             // snapshots whose restore has begun
	restored    []uint64        // indexes of the snapshots that were restored
}

func (j *journal) Apply(index, term uint64, commands [][]byte) ([][]byte, error) {
	j.mu.Lock()
	hold := j.hold
	j.mu.Unlock()
	if hold != nil {
		<-hold
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, c := range commands {
		if j.refuse != "" && string(c) == j.refuse {
			return nil, errors.New("unknown level")
		}
	}
	out := make([][]byte, len(commands))
	for i, c := range commands {
		j.entries = append(j.entries, bytes.Clone(c))
		out[i] = fmt.Appendf(nil, "%d:%s", len(j.entries), c[:min(len(c), 32)])
	}
	j.index = index
	return out, nil
}

func (j *journal) Snapshot() (Snapshot, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return journalSnapshot{j.entries[:len(j.entries):len(j.entries)], j.index}, nil
}

type journalSnapshot struct {
	entries [][]byte
	index   uint64
}

func (s journalSnapshot) Write(w io.Writer) error {
	b := binary.BigEndian.AppendUint64(nil, s.index)
	b = binary.BigEndian.AppendUint64(b, uint64(len(s.entries)))
	for _, e := range s.entries {
		b = binary.BigEndian.AppendUint32(b, uint32(len(e)))
		b = append(b, e...)
	}
	_, err := w.Write(b)
	return err
}

func (j *journal) Restore(r io.Reader) error {
	j.mu.Lock()
	j.restores++
	hold := j.holdRestore
	j.mu.Unlock()
	if hold != nil {
		<-hold
	}
	b, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	if len(b) < 16 {
		return errors.New("short journal")
	}
	index, n := binary.BigEndian.Uint64(b), binary.BigEndian.Uint64(b[8:])
	b = b[16:]
	var entries [][]byte
	for range n {
		l := binary.BigEndian.Uint32(b)
		entries = append(entries, b[4:4+l])
		b = b[4+l:]
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	j.index, j.entries = index, entries
	j.restored = append(j.restored, index)
	return nil
}

func (j *journal) all() []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	out := make([]string, len(j.entries))
	for i, e := range j.entries {
		out[i] = string(e)
	}
	return out
}

func (j *journal) last() uint64 {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.index
}

func (j *journal) has(s string) bool {
	for _, e := range j.all() {
		if e == s {
			return true
		}
	}
	return false
}

// network lets tests cut peers off. A blocked pair of peers cannot dial, and loses its open
// connections.
type network struct {
	mu      sync.Mutex
	blocked map[[2]string]bool // pairs of a peer and an address that it cannot reach
	conns   map[*cutConn]struct{}
	owner   map[string]string        // address → peer
	drag    map[string]time.Duration // duration of each long write to a peer
	rate    map[string]int           // bytes per second that a connection to a peer carries
}

func newNetwork() *network {
	return &network{blocked: map[[2]string]bool{}, conns: map[*cutConn]struct{}{}, owner: map[string]string{}, drag: map[string]time.Duration{}, rate: map[string]int{}}
}

// cutConn silently loses all data while its pair is blocked.
type cutConn struct {
	net.Conn
	nw       *network
	from, to string
}

func (w *network) isCut(from, to string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.blocked[[2]string{from, to}]
}

func (c *cutConn) Write(b []byte) (int, error) {
	c.nw.mu.Lock()
	drag, rate := c.nw.drag[c.to], c.nw.rate[c.to]
	c.nw.mu.Unlock()
	if rate > 0 {
		time.Sleep(time.Duration(len(b)) * time.Second / time.Duration(rate))
	}
	if len(b) > 2048 && drag > 0 {
		time.Sleep(drag)
	}
	return c.Conn.Write(b)
}

func (c *cutConn) Close() error {
	c.nw.mu.Lock()
	delete(c.nw.conns, c)
	c.nw.mu.Unlock()
	return c.Conn.Close()
}

func (w *network) dialer(from string) func(context.Context, string, string) (net.Conn, error) {
	return func(ctx context.Context, nw, address string) (net.Conn, error) {
		w.mu.Lock()
		to := w.owner[address]
		w.mu.Unlock()
		if w.isCut(from, to) {
			select {
			case <-ctx.Done():
				return nil, ctx.Err()
			case <-time.After(50 * time.Millisecond):
				return nil, errors.New("cut off")
			}
		}
		c, err := new(net.Dialer).DialContext(ctx, nw, address)
		if err != nil {
			return nil, err
		}
		cc := &cutConn{c, w, from, to}
		w.mu.Lock()
		defer w.mu.Unlock()
		if w.blocked[[2]string{from, to}] { // blocked during the dial
			_ = c.Close()
			return nil, errors.New("cut off")
		}
		w.conns[cc] = struct{}{}
		return cc, nil
	}
}

// cut separates two peers in both directions, and breaks their connections.
func (w *network) cut(a, b string) {
	w.mu.Lock()
	w.blocked[[2]string{a, b}], w.blocked[[2]string{b, a}] = true, true
	var broken []*cutConn
	for c := range w.conns {
		if c.from == a && c.to == b || c.from == b && c.to == a {
			broken = append(broken, c)
		}
	}
	w.mu.Unlock()
	for _, c := range broken {
		_ = c.Close()
	}
}

// narrow limits each connection to a peer to rate bytes per second. 0 means no limit.
func (w *network) narrow(to string, rate int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.rate[to] = rate
}

func (w *network) heal() {
	w.mu.Lock()
	defer w.mu.Unlock()
	clear(w.blocked)
}

// testCluster is a set of peers on the loopback interface.
type testCluster struct {
	t      testing.TB
	ca     *testkit.Authority
	net    *network
	dir    string
	peers  []Peer
	tune   func(id string, c *Config)
	nodes  map[string]*Node
	latest sync.Map // nodes by id, for use in other goroutines
	sms    map[string]*journal
	lns    map[string]net.Listener
	joins  map[string]string // addresses of peers that join a formed cluster

	stopped atomic.Bool // a peer was stopped
}

// reluctant makes all peers except n1 wait long before they start an election. So n1 leads until it
// stops, even on a busy machine.
func reluctant(id string, c *Config) {
	if id != "n1" {
		c.Timing = Timing{Heartbeat: 3 * time.Second, Election: 3 * time.Second, Lease: 1500 * time.Millisecond}
	}
}

// fast is slow enough for a busy machine with the race detector. No test may require that a peer
// never pauses for so long.
var fast = Timing{Heartbeat: 500 * time.Millisecond, Election: 500 * time.Millisecond, Lease: 500 * time.Millisecond}

// steady is for tests in which the leader must stay, or a transfer must succeed at the first attempt.
func steady(_ string, c *Config) {
	c.Timing = Timing{Heartbeat: 2 * time.Second, Election: 2 * time.Second, Lease: 2 * time.Second}
}

// manual is for tests in which no pause of the machine may change the leader. Its timeouts are as long as
// a test waits for anything, so elections happen only through elect.
func manual(_ string, c *Config) {
	c.Timing = Timing{Heartbeat: time.Minute, Election: time.Minute, Lease: time.Minute, DiskStall: time.Minute, DiskTimeout: time.Minute}
}

// elect makes the peer id start an election, as a transfer of leadership does, and waits until it leads.
// No other peer may lead or have a longer log.
func (c *testCluster) elect(id string) *Node {
	c.t.Helper()
	for _, n := range c.nodes {
		eventually(c.t, "Raft started", peerDirectory{n.members, n}.IsRaftRunning)
	}
	c.nodes[id].transport.Deliver(raft.RPC{
		Command:  &raft.TimeoutNowRequest{RPCHeader: raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax}},
		RespChan: make(chan raft.RPCResponse, 1),
	})
	return c.leader()
}

func newTestCluster(t testing.TB, ids ...string) *testCluster {
	t.Helper()
	c := &testCluster{t: t, ca: testkit.NewAuthority(t), net: newNetwork(), dir: t.TempDir(),
		nodes: map[string]*Node{}, sms: map[string]*journal{}, lns: map[string]net.Listener{}, joins: map[string]string{}}
	for _, id := range ids {
		ln := listen(t, "127.0.0.1:0")
		c.lns[id] = ln
		c.net.owner[ln.Addr().String()] = id
		c.peers = append(c.peers, Peer{ID: id, Address: ln.Addr().String()})
	}
	t.Cleanup(c.stopAll)
	return c
}

func listen(t testing.TB, address string) net.Listener {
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

func (c *testCluster) config(id string) Config {
	ln := c.lns[id]
	delete(c.lns, id)
	if ln == nil {
		ln = listen(c.t, c.address(id))
	}
	sm := &journal{}
	c.sms[id] = sm
	cfg := Config{
		ID: id, Dir: filepath.Join(c.dir, id), Listener: ln, Peers: c.peers,
		Security: c.ca.Identity(c.t, id), StateMachine: sm, Timing: fast, Dial: c.net.dialer(id),
		Logger: slog.New(firstStart{testLogger(id).Handler(), c}),
	}
	if c.joins[id] != "" {
		cfg.Peers, cfg.Join = nil, c.peers
	}
	if c.tune != nil {
		c.tune(id, &cfg)
	}
	return cfg
}

// started returns the peer id, or nil until it was started.
func (c *testCluster) started(id string) *Node {
	n, _ := c.latest.Load(id)
	node, _ := n.(*Node)
	return node
}

func (c *testCluster) address(id string) string {
	for _, p := range c.peers {
		if p.ID == id {
			return p.Address
		}
	}
	return c.joins[id]
}

// firstStart fails the test when a peer says, before any peer was stopped, that another one has formed
// the cluster. An operator would remove data because of that.
type firstStart struct {
	slog.Handler
	c *testCluster
}

func (h firstStart) Enabled(context.Context, slog.Level) bool { return true }

func (h firstStart) WithAttrs(a []slog.Attr) slog.Handler {
	return firstStart{h.Handler.WithAttrs(a), h.c}
}

func (h firstStart) Handle(ctx context.Context, r slog.Record) error {
	r.Attrs(func(a slog.Attr) bool {
		if !h.c.stopped.Load() && strings.Contains(a.Value.String(), "has formed cluster") {
			h.c.t.Errorf("at the first start: %s: %v", r.Message, a.Value)
		}
		return true
	})
	if !h.Handler.Enabled(ctx, r.Level) {
		return nil
	}
	return h.Handler.Handle(ctx, r)
}

func testLogger(id string) *slog.Logger {
	if os.Getenv("CLUSTER_LOG") == "" {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelInfo})).With("at", id)
}

func (c *testCluster) tryStart(id string) error {
	n, err := Start(context.Background(), c.config(id))
	if err == nil {
		c.nodes[id] = n
		c.latest.Store(id, n)
	}
	return err
}

func (c *testCluster) start(ids ...string) {
	c.t.Helper()
	for _, id := range ids {
		if err := c.tryStart(id); err != nil {
			c.t.Fatalf("start %s: %v", id, err)
		}
	}
}

func (c *testCluster) startAll() {
	c.t.Helper()
	for _, p := range c.peers {
		c.start(p.ID)
	}
}

func (c *testCluster) stop(id string) {
	c.t.Helper()
	c.stopped.Store(true)
	n := c.nodes[id]
	if n == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	if err := n.Shutdown(ctx); err != nil {
		c.t.Errorf("stop %s: %v", id, err)
	}
	delete(c.nodes, id)
}

func (c *testCluster) stopAll() {
	for id := range c.nodes {
		c.stop(id)
	}
	for _, ln := range c.lns {
		_ = ln.Close()
	}
}

func (c *testCluster) leader() *Node {
	c.t.Helper()
	var l *Node
	found := false
	defer func() {
		for id, n := range c.nodes {
			if !found {
				c.t.Logf("%s: %+v", id, n.Status())
			}
		}
	}()
	eventually(c.t, "a leader that all follow", func() bool {
		l = nil
		for _, n := range c.nodes {
			if s := n.Status(); s.State == StateLeader {
				l = n
			}
		}
		if l == nil {
			return false
		}
		for _, n := range c.nodes {
			if n.leaderID() != l.cfg.ID {
				return false
			}
		}
		return true
	})
	found = true
	return l
}

func (c *testCluster) follower() *Node {
	c.t.Helper()
	l := c.leader()
	for _, p := range c.peers {
		if n := c.nodes[p.ID]; n != nil && n != l {
			return n
		}
	}
	c.t.Fatal("no follower")
	return nil
}

func (c *testCluster) propose(n *Node, s string) Result {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	for {
		r, err := n.Propose(ctx, []byte(s))
		if err == nil {
			return r
		}
		// On a busy machine, a leader may lose a lease as short as the tests use. Then the test
		// reads whether the proposal was applied, as a client would.
		if !errors.Is(err, ErrUnknownOutcome) {
			c.t.Fatalf("propose %.40q at %s: %v", s, n.cfg.ID, err)
		}
		index, err := n.WaitRead(ctx)
		if err != nil {
			c.t.Fatalf("propose %.40q at %s: its outcome is unknown, and %v", s, n.cfg.ID, err)
		}
		if n.cfg.StateMachine.(*journal).has(s) {
			return Result{Index: index}
		}
	}
}

// same waits until all nodes have applied the same commands, and returns them.
func (c *testCluster) same() []string {
	c.t.Helper()
	var first []string
	eventually(c.t, "equal state on all peers", func() bool {
		first = nil
		for id, n := range c.nodes {
			all := c.sms[id].all()
			if n.Applied() < c.sms[id].last() { // the node counts a command after the journal has it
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

var (
	must       = testkit.Must
	eventually = testkit.Eventually
)
