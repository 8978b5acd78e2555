// Package nodetest runs a whole cluster in one test process: a development authority, Keepers
// and Nexus peers. They use real TLS on loopback and real files. The cluster ends with the
// test.
package nodetest

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/identity/devca"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

// TrustDomain is the trust domain of test clusters.
const TrustDomain = "example.org"

// Timeout is the longest time for every wait. It is long because test machines are busy.
const Timeout = 2 * time.Minute

// Options configures a cluster. Zero values mean three peers and three Keepers.
type Options struct {
	Peers, Keepers int
	// Configure changes the configuration of a peer before its first start.
	Configure func(i int, c *node.Config)
	// SVIDTTL is the life of the SVIDs. 0 means an hour.
	SVIDTTL time.Duration
	// Log, if set, also receives the log of the peers.
	Log slog.Handler
}

// Cluster is a running cluster. Most of its methods fail the test instead of returning errors.
type Cluster struct {
	T         testing.TB
	Authority *devca.Authority
	Dir       string

	options Options
	log     *slog.Logger
	peers   []*testPeer
	keepers []*testKeeper
	mu      sync.Mutex
	sources []*identity.SVIDSource
}

type testPeer struct {
	cfg                     node.Config
	apiAddress, peerAddress string // addresses, which stay the same after restarts
	node                    *Node
}

type testKeeper struct {
	name, address string
	stop          context.CancelFunc
	done          chan struct{}
}

// New starts a cluster. It is formed, but has no root key until Bootstrap.
func New(t testing.TB, o Options) *Cluster {
	t.Helper()
	if o.Peers == 0 {
		o.Peers = 3
	}
	if o.Keepers == 0 {
		o.Keepers = 3
	}
	// The path of a socket may have only about a hundred bytes, and the paths of t.TempDir are
	// long.
	dir, err := os.MkdirTemp("", "spike")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	log := slog.Handler(slog.NewTextHandler(t.Output(), &slog.HandlerOptions{Level: slog.LevelWarn}))
	if o.Log != nil {
		log = slog.NewMultiHandler(log, o.Log)
	}
	c := &Cluster{T: t, Dir: dir, options: o, log: slog.New(log)}
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	c.Authority, err = devca.Serve(ctx, devca.Options{
		SocketDir:   filepath.Join(dir, "id"),
		TrustDomain: TrustDomain,
		SVIDTTL:     o.SVIDTTL,
		Logger:      slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Authority.Close)
	for i := range o.Keepers {
		k := &testKeeper{name: fmt.Sprintf("keeper-%d", i+1)}
		c.keepers = append(c.keepers, k)
		c.StartKeeper(i)
	}
	var all []string
	var listeners [][2]net.Listener
	for i := range o.Peers {
		pair := [2]net.Listener{Listen(t, "127.0.0.1:0"), Listen(t, "127.0.0.1:0")}
		listeners = append(listeners, pair)
		all = append(all, fmt.Sprintf("nexus-%d=%s", i+1, pair[1].Addr()))
	}
	for i := range o.Peers {
		c.addPeer(listeners[i], func(cfg *node.Config) { cfg.Cluster.InitialPeers = strings.Join(all, ",") })
	}
	for i := range c.peers {
		c.Start(i)
	}
	t.Cleanup(func() {
		for i := range c.peers {
			c.Stop(i)
		}
		for i := range c.keepers {
			c.StopKeeper(i)
		}
		for _, s := range c.sources {
			s.Close()
		}
	})
	return c
}

// addPeer prepares the next peer, without starting it.
func (c *Cluster) addPeer(listeners [2]net.Listener, list func(*node.Config)) {
	i := len(c.peers)
	cfg := node.DefaultConfig()
	cfg.ID = fmt.Sprintf("nexus-%d", i+1)
	cfg.DataDir = filepath.Join(c.Dir, cfg.ID)
	cfg.Identity.DefaultTrustDomains, cfg.IsDevelopmentCluster = TrustDomain, true
	cfg.Cluster.HeartbeatTimeout = time.Second // keeps the leader stable on a busy machine with the race detector
	cfg.Identity.WorkloadAPISocket = c.WorkloadSocket("/spike/nexus/" + cfg.ID)
	cfg.API.Listener, cfg.Cluster.Listener = listeners[0], listeners[1]
	var keepers []string
	for _, k := range c.keepers {
		keepers = append(keepers, k.name+"=https://"+k.address)
	}
	cfg.KeyManager.KeeperURLs = strings.Join(keepers, ",")
	list(&cfg)
	if c.options.Configure != nil {
		c.options.Configure(i, &cfg)
	}
	c.peers = append(c.peers, &testPeer{
		cfg:         cfg,
		apiAddress:  listeners[0].Addr().String(),
		peerAddress: listeners[1].Addr().String(),
	})
}

// StartJoiningPeer starts another peer that wants to join the cluster. It returns the peer's number, its id
// and the address of its peer port. The peer waits until it is added.
func (c *Cluster) StartJoiningPeer() (i int, id, address string) {
	c.T.Helper()
	i = len(c.peers)
	var present []string
	for _, p := range c.peers {
		present = append(present, p.cfg.ID+"="+p.peerAddress)
	}
	c.addPeer([2]net.Listener{Listen(c.T, "127.0.0.1:0"), Listen(c.T, "127.0.0.1:0")}, func(cfg *node.Config) {
		cfg.Cluster.PeersToJoin = strings.Join(present, ",")
	})
	c.Start(i)
	return i, c.peers[i].cfg.ID, c.peers[i].peerAddress
}

// NewBootstrapped starts a cluster, gives it its root key and waits until all peers serve.
func NewBootstrapped(t testing.TB, o Options) *Cluster {
	t.Helper()
	c := New(t, o)
	c.Bootstrap()
	c.WaitReady()
	return c
}

// Listen opens a listener. If the port has just been released, it waits for it.
func Listen(t testing.TB, address string) net.Listener {
	t.Helper()
	var l net.Listener
	Eventually(t, "port "+address, func() (err error) {
		l, err = net.Listen("tcp", address)
		return err
	})
	return l
}

// Eventually waits until check returns nil.
func Eventually(t testing.TB, what string, check func() error) {
	t.Helper()
	deadline := time.Now().Add(Timeout)
	for {
		err := check()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("%s: not within %s: %v", what, Timeout, err)
		}
		time.Sleep(20 * time.Millisecond) // a poll, not a synchronization: the deadline above decides
	}
}

// Start starts peer i, also after Stop.
func (c *Cluster) Start(i int) {
	c.T.Helper()
	if err := c.TryStart(i); err != nil {
		c.T.Fatal(err)
	}
}

// TryStart starts peer i, and returns the error if that fails.
func (c *Cluster) TryStart(i int) error {
	c.T.Helper()
	p := c.peers[i]
	if p.cfg.API.Listener == nil {
		p.cfg.API.Listener, p.cfg.Cluster.Listener = Listen(c.T, p.apiAddress), Listen(c.T, p.peerAddress)
	}
	started, err := node.Start(context.Background(), p.cfg, c.log.With("peer", p.cfg.ID))
	if err == nil {
		p.node = &Node{Node: started, parts: started.Components()}
	} else {
		p.node = nil
		p.cfg.API.Listener.Close()
		p.cfg.Cluster.Listener.Close()
	}
	p.cfg.API.Listener, p.cfg.Cluster.Listener = nil, nil
	return err
}

// Stop stops peer i gracefully.
func (c *Cluster) Stop(i int) {
	c.T.Helper()
	p := c.peers[i]
	if p.node == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), Timeout)
	defer cancel()
	if err := p.node.Stop(ctx); err != nil {
		c.T.Errorf("stopping %s: %v", p.cfg.ID, err)
	}
	p.node = nil
}

// Node returns peer i, or nil while it is stopped.
func (c *Cluster) Node(i int) *Node { return c.peers[i].node }

// DataDir returns the data directory of peer i.
func (c *Cluster) DataDir(i int) string { return c.peers[i].cfg.DataDir }

// Configure changes the configuration of peer i for its next start.
func (c *Cluster) Configure(i int, change func(*node.Config)) { change(&c.peers[i].cfg) }

// Address returns the API address of peer i.
func (c *Cluster) Address(i int) string { return "https://" + c.peers[i].apiAddress }

// PeerAddress returns the address of peer i's peer port.
func (c *Cluster) PeerAddress(i int) string { return c.peers[i].peerAddress }

// KeeperAddress returns the address of Keeper i.
func (c *Cluster) KeeperAddress(i int) string { return c.keepers[i].address }

// Addresses returns the API addresses of all peers.
func (c *Cluster) Addresses() (list []string) {
	for i := range c.peers {
		list = append(list, c.Address(i))
	}
	return list
}

// WaitLeader waits for a leader and returns its number.
func (c *Cluster) WaitLeader() (leader int) {
	c.T.Helper()
	Eventually(c.T, "a leader", func() error {
		for i, p := range c.peers {
			if p.node != nil && p.node.Health().Leader {
				leader = i
				return nil
			}
		}
		return fmt.Errorf("there is none")
	})
	return leader
}

// StartKeeper starts Keeper i without a share.
func (c *Cluster) StartKeeper(i int) {
	c.T.Helper()
	k := c.keepers[i]
	if k.stop != nil {
		return
	}
	if k.address == "" {
		k.address = "127.0.0.1:0"
	}
	l := Listen(c.T, k.address)
	k.address = l.Addr().String()
	source := c.IdentitySource("/spike/keeper/" + k.name)
	domain := []spiffeid.TrustDomain{spiffeid.RequireTrustDomainFromString(TrustDomain)}
	server := keeper.NewServer(keeper.ServerOptions{
		Trust:  keeper.TrustPolicy{NexusDomains: domain, BootstrapDomains: domain},
		Logger: c.log.With("keeper", k.name),
	})
	var ctx context.Context
	ctx, k.stop = context.WithCancel(context.Background())
	k.done = make(chan struct{})
	go func() {
		defer close(k.done)
		if err := server.Serve(ctx, l, source); err != nil {
			c.T.Error(err)
		}
	}()
}

// StopKeeper stops Keeper i, which loses its share.
func (c *Cluster) StopKeeper(i int) {
	k := c.keepers[i]
	if k.stop == nil {
		return
	}
	k.stop()
	<-k.done
	k.stop = nil
}

// HangKeeper replaces Keeper i by a listener that accepts connections but never answers, until
// the test ends.
func (c *Cluster) HangKeeper(i int) {
	c.T.Helper()
	c.StopKeeper(i)
	l := Listen(c.T, c.keepers[i].address)
	var wg sync.WaitGroup
	wg.Go(func() {
		var taken []net.Conn
		for {
			conn, err := l.Accept()
			if err != nil {
				break
			}
			taken = append(taken, conn)
		}
		for _, conn := range taken {
			conn.Close()
		}
	})
	c.T.Cleanup(func() {
		l.Close()
		wg.Wait()
	})
}

// KeeperClient returns a client of KeeperClient i with the identity at path.
func (c *Cluster) KeeperClient(i int, path string) *keeper.Client {
	c.T.Helper()
	k, err := keeper.NewClient(keeper.ClientOptions{
		KeeperName:   c.keepers[i].name,
		URL:          "https://" + c.keepers[i].address,
		Identity:     c.IdentitySource(path),
		TrustDomains: []spiffeid.TrustDomain{spiffeid.RequireTrustDomainFromString(TrustDomain)},
	})
	if err != nil {
		c.T.Fatal(err)
	}
	c.T.Cleanup(k.Close)
	return k
}

// WorkloadSocket returns the Workload API socket of an identity. It creates the identity if necessary.
func (c *Cluster) WorkloadSocket(path string) string {
	c.T.Helper()
	socket, err := c.Authority.AddIdentity(path)
	if err != nil {
		c.T.Fatal(err)
	}
	return socket
}

// IdentitySource opens an identity.
func (c *Cluster) IdentitySource(path string) *identity.SVIDSource {
	c.T.Helper()
	s, err := identity.Open(context.Background(), identity.Options{
		WorkloadAPISocket: c.WorkloadSocket(path),
		FirstSVIDTimeout:  Timeout,
	})
	if err != nil {
		c.T.Fatal(err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sources = append(c.sources, s)
	return s
}

// RolePath returns the SPIFFE path of an operator's role.
func RolePath(role string) string { return "/spike/pilot/role/" + role }

// Client returns a client with the identity at path. It asks only the given peers, or all if
// there are none.
func (c *Cluster) Client(path string, peers ...int) *client.Client {
	c.T.Helper()
	return c.newClient(client.Config{TLS: c.IdentitySource(path).ClientTLSConfig(AllowAnyID)}, peers)
}

func (c *Cluster) newClient(config client.Config, peers []int) *client.Client {
	c.T.Helper()
	config.Addresses, config.Timeout = c.Addresses(), Timeout
	if len(peers) > 0 {
		config.Addresses = nil
		for _, i := range peers {
			config.Addresses = append(config.Addresses, c.Address(i))
		}
	}
	cl, err := client.New(config)
	if err != nil {
		c.T.Fatal(err)
	}
	c.T.Cleanup(cl.Close)
	return cl
}

// AllowAnyID accepts every identity of the test's authority.
func AllowAnyID(spiffeid.ID) error { return nil }

// Bootstrap gives the cluster its root key.
func (c *Cluster) Bootstrap() {
	c.T.Helper()
	if err := c.Client("/spike/bootstrap").Init(context.Background(), types.InitRequest{}); err != nil {
		c.T.Fatal(err)
	}
}

// WaitReady waits until every running peer serves.
func (c *Cluster) WaitReady() {
	c.T.Helper()
	for i, p := range c.peers {
		if p.node != nil {
			Eventually(c.T, fmt.Sprintf("peer %d serves", i+1), func() error {
				if h := p.node.Health(); h.Sealed {
					return fmt.Errorf("%+v", h)
				}
				return nil
			})
		}
	}
	c.WaitLeader()
}
