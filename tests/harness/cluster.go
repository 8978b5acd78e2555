// Package harness runs clusters of the real programs and causes faults in them. It starts clusters
// with package localcluster. It can kill, freeze and restart processes, make disks fail, and cut
// each link between two peers in one or both directions.
//
// It does not know what a test checks. Only namespaces and failing disks need root. Links need
// Linux.
package harness

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/client"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/internal/identity/devca"
	"github.com/spike-ha/spike-ha/internal/localcluster"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
	"github.com/spike-ha/spike-ha/internal/testutil/s3server"
	"github.com/spike-ha/spike-ha/secret"
	"github.com/spike-ha/spike-ha/tests/harness/faultfs"
)

// Parts of package localcluster that tests need.
const TrustDomain = localcluster.TrustDomain

var (
	PeerName   = localcluster.PeerName
	KeeperName = localcluster.KeeperName
	Poll       = localcluster.RetryUntilSuccess
)

// SuperuserPath is the SPIFFE path of an identity with all rights.
const SuperuserPath = "/spike/pilot/role/superuser"

// Options describe the cluster to start.
type Options struct {
	Dir      string // used by this cluster only; short, because socket paths have a limit
	Binaries string // directory with nexus and keeper
	// BinariesByProcess has the directories of other builds, by the name of the process.
	BinariesByProcess map[string]string
	Voters            int // voters that form the cluster: nexus-1 …
	Learners          int // learners that join; their names continue the numbers
	Keepers           int // keeper-1 …; 0 means 1
	// LinkProxies puts a proxy before the port of each peer. Namespaces gives each process a separate
	// network instead. This needs Linux, root, and the commands ip, tc and nft.
	LinkProxies, Namespaces bool
	// FaultyDisks puts a file system with faults under the data directory of each peer. This needs root.
	FaultyDisks bool
	// S3Archive runs an S3 server, to which all peers archive.
	S3Archive bool
	// VaultAPI gives each peer a port with Vault's API.
	VaultAPI bool
	// Supervise restarts peers that end by themselves.
	Supervise bool
	// SVIDLifetime is the lifetime of SVIDs; 0 means devca.DefaultSVIDTTL.
	SVIDLifetime time.Duration
	// Args are additional arguments of every nexus. ArgsByPeer has those of single peers, by name.
	Args       []string
	ArgsByPeer map[string][]string
	// Env has additional variables for every process.
	Env []string
	// Failpoints makes every process read from a file the step at which it dies. Arm writes this
	// file. The programs must be built with the tag failpoints.
	Failpoints bool
}

// Cluster is a running cluster. It is safe for concurrent use.
type Cluster struct {
	Authority  *devca.Authority
	Links      *Links          // nil without Options.LinkProxies and Options.Namespaces
	S3Proxy    *s3server.Proxy // proxy before the S3 server; nil without Options.S3Archive
	ArchiveURL string          // address of the archive in that store

	o        Options
	local    *localcluster.Cluster
	network  *network // nil without Options.Namespaces
	peers    []*process.Child
	keepers  []*process.Child
	disks    []*faultfs.FS
	s3Server *s3server.Server
	metrics  []string
	closing  chan struct{} // closed by Close

	mu             sync.Mutex // guards the next fields
	addresses      []string   // addresses of the peers for one another
	readdressCount int        // number of times that all of them have changed
}

// Start starts all processes, initializes the cluster, and waits until all peers serve. ctx bounds
// the whole start. The caller must close the cluster, even after an error.
func Start(ctx context.Context, o Options) (*Cluster, error) {
	if o.Keepers == 0 {
		o.Keepers = 1
	}
	c := &Cluster{o: o, closing: make(chan struct{})}
	return c, c.start(ctx)
}

func (c *Cluster) start(ctx context.Context) (err error) {
	c.local, err = localcluster.Open(ctx, localcluster.Options{
		Dir:       c.o.Dir,
		SocketDir: c.path("sockets"),
		BinDir:    c.o.Binaries,
		SVIDTTL:   c.o.SVIDLifetime,
	})
	if err != nil {
		return err
	}
	c.Authority = c.local.Authority
	if err := c.plan(ctx); err != nil {
		return err
	}
	if c.o.FaultyDisks {
		if err := c.mount(); err != nil {
			return err
		}
	}
	if err := c.local.Start(); err != nil {
		return err
	}
	return c.bringUp(ctx)
}

// plan prepares the processes, and starts the services that they need.
func (c *Cluster) plan(ctx context.Context) error {
	total := c.o.Voters + c.o.Learners
	if c.o.LinkProxies || c.o.Namespaces {
		c.Links = newLinks(total)
	}
	if c.o.Namespaces {
		network, err := newNetwork(c.Links, total+c.o.Keepers)
		if err != nil {
			return err
		}
		c.network, c.Links.driver = network, network
	}
	listen := make([]string, total)
	for i := range total {
		var err error
		if listen[i], err = c.linkAddress(i, 0); err != nil {
			return err
		}
	}
	c.addresses = slices.Clone(listen)
	if c.o.LinkProxies && !c.o.Namespaces {
		proxy, err := newProxy(c.Links, slices.Clone(listen), c.pids)
		if err != nil {
			return err
		}
		c.Links.driver = proxy
		for i := range total {
			c.addresses[i] = proxy.address(i)
		}
	}
	archive, err := c.startS3(ctx)
	if err != nil {
		return err
	}
	keepers := make([]string, c.o.Keepers)
	for i := range keepers {
		if keepers[i], err = c.address(total+i, 8554); err != nil {
			return err
		}
	}
	peers := make([]localcluster.Peer, total)
	for i := range peers {
		p := &peers[i]
		if p.APIAddress, err = c.address(i, 8553); err != nil {
			return err
		}
		if p.MetricsAddress, err = c.address(i, 9553); err != nil {
			return err
		}
		c.metrics = append(c.metrics, p.MetricsAddress)
		p.DataDir = c.DataDir(i)
		vault, err := c.vaultArgs(i)
		if err != nil {
			return err
		}
		p.ExtraArgs = slices.Concat(archive, vault, c.o.Args, c.o.ArgsByPeer[PeerName(i)],
			c.addressArgs(i, listen[i], c.addresses))
	}
	if err := c.local.CreateProcesses(keepers, peers); err != nil {
		return err
	}
	c.peers, c.keepers = c.local.Peers, c.local.Keepers
	for node, p := range slices.Concat(c.peers, c.keepers) {
		c.applyProcessOptions(p, node)
	}
	return nil
}

func (c *Cluster) vaultArgs(i int) ([]string, error) {
	if !c.o.VaultAPI {
		return nil, nil
	}
	address, err := c.address(i, 8200)
	return []string{"--vault-listen", address}, err
}

// VaultAddress returns the address of Vault's API at peer i. It needs Options.VaultAPI.
func (c *Cluster) VaultAddress(i int) string {
	args := c.peers[i].Args
	return args[slices.Index(args, "--vault-listen")+1]
}

// applyProcessOptions sets the options of a process that the test has chosen.
func (c *Cluster) applyProcessOptions(p *process.Child, node int) {
	if dir := c.o.BinariesByProcess[p.Name]; dir != "" {
		p.Binary = filepath.Join(dir, filepath.Base(p.Binary))
	}
	if c.network != nil {
		p.Spawner = c.network.nodes[node]
	}
	p.Env = append(p.Env, c.o.Env...)
	if c.o.Failpoints {
		p.Env = append(p.Env, "SPIKE_FAILPOINT=@"+c.path("data", p.Name+".failpoint"))
	}
	if c.o.Supervise && node < len(c.peers) {
		p.OnUnexpectedExit = c.supervise
	}
}

// address returns the address of node i, in the list of all peers and Keepers. It is a port in the
// node's own network, or a free port of this machine.
func (c *Cluster) address(node, port int) (string, error) {
	if c.network == nil {
		return freeAddress()
	}
	return fmt.Sprintf("%s:%d", c.network.address(node), port), nil
}

// linkAddress returns the address for the other peers. It changes when a peer moves.
func (c *Cluster) linkAddress(node, place int) (string, error) {
	if c.network == nil {
		return freeAddress()
	}
	return c.network.linkAddress(node, place) + ":8555", nil
}

// addressArgs returns the arguments of peer i with its own address and those of the other peers.
func (c *Cluster) addressArgs(i int, listen string, addresses []string) []string {
	var voters []string
	for v := range c.o.Voters {
		voters = append(voters, PeerName(v)+"="+addresses[v])
	}
	others := "--peers"
	if i >= c.o.Voters {
		others = "--join"
	}
	return []string{"--peer-listen", listen, others, strings.Join(voters, ",")}
}

// Readdress gives every peer a new address for the others, and a new list of all addresses. No peer
// may run.
func (c *Cluster) Readdress() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.readdressCount++
	listen := make([]string, len(c.peers))
	for i := range c.peers {
		if c.network != nil {
			if err := c.network.setLinkAddress(i, c.readdressCount); err != nil {
				return err
			}
		}
		var err error
		if listen[i], err = c.linkAddress(i, c.readdressCount); err != nil {
			return err
		}
		c.addresses[i] = listen[i]
		if p, ok := c.linkDriver().(*proxy); ok {
			if c.addresses[i], err = p.readdress(i, listen[i]); err != nil {
				return err
			}
		}
	}
	for i, peer := range c.peers {
		fixed := slices.Index(peer.Args, "--peer-listen")
		peer.Args = slices.Concat(peer.Args[:fixed], c.addressArgs(i, listen[i], c.addresses),
			[]string{"--advertise", c.addresses[i]})
	}
	return nil
}

// linkDriver returns the links between the peers, or nil if nothing is between them.
func (c *Cluster) linkDriver() linkDriver {
	if c.Links == nil {
		return nil
	}
	return c.Links.driver
}

// ArmFailpoint makes a process kill itself when it next reaches a step. After a restart it runs normally. An
// empty step disarms the process. Arm needs Options.Failpoints.
func (c *Cluster) ArmFailpoint(p *process.Child, step failpoint.Name) error {
	file := c.path("data", p.Name+".failpoint")
	if step == "" {
		return os.RemoveAll(file)
	}
	if err := os.WriteFile(file+".new", []byte(step), 0o600); err != nil {
		return err
	}
	return os.Rename(file+".new", file) // atomic
}

// ArmFreeze makes a process freeze at a step, until it is thawed.
func (c *Cluster) ArmFreeze(p *process.Child, step failpoint.Name) error {
	return c.ArmFailpoint(p, failpoint.FreezePrefix+step)
}

// DisarmFailpoint undoes ArmFailpoint. It reports whether that was in time: otherwise the process has reached the step.
func (c *Cluster) DisarmFailpoint(p *process.Child) bool {
	return os.Remove(c.path("data", p.Name+".failpoint")) == nil
}

// ReachedFailpoint reports whether a process died or froze at the step of the last ArmFailpoint.
func (c *Cluster) ReachedFailpoint(p *process.Child) bool {
	_, err := os.Stat(c.path("data", p.Name+".failpoint"))
	return errors.Is(err, os.ErrNotExist)
}

// bringUp forms and initializes the cluster, and adds the learners.
func (c *Cluster) bringUp(ctx context.Context) error {
	boot, done, err := c.Client(ctx, "/spike/bootstrap")
	if err != nil {
		return err
	}
	defer done()
	if err := Poll(ctx, func() error {
		err := boot.Init(ctx, types.InitRequest{AllowArchiveOfOtherCluster: true}) // clusters may share an archive
		if secret.CodeOf(err) == secret.CodeConflict {
			return nil
		}
		return err
	}); err != nil {
		return fmt.Errorf("giving the cluster its key: %w", err)
	}
	operator, done, err := c.Client(ctx, SuperuserPath)
	if err != nil {
		return err
	}
	defer done()
	for i := c.o.Voters; i < len(c.peers); i++ {
		if err := operator.AddMember(ctx, PeerName(i), c.PeerAddress(i)); err != nil {
			return fmt.Errorf("adding %s: %w", PeerName(i), err)
		}
	}
	return Poll(ctx, func() error { return c.CheckConverged(ctx, operator) })
}

// CheckConverged returns nil if all members serve the same state at one index.
func (c *Cluster) CheckConverged(ctx context.Context, operator *client.Client) error {
	status, err := operator.Status(ctx)
	if err != nil {
		return err
	}
	if len(status.Peers) != len(c.peers) {
		return fmt.Errorf("%d members", len(status.Peers))
	}
	for _, p := range status.Peers {
		first := status.Peers[0]
		switch {
		case !p.Reachable || p.Sealed || p.DamagedRecords > 0:
			return fmt.Errorf("%s is %s, sealed %v, with %d damaged records: %s",
				p.ID, p.State, p.Sealed, p.DamagedRecords, p.Reason)
		case p.AppliedIndex != first.AppliedIndex:
			return fmt.Errorf("%s is at index %d, %s at %d", p.ID, p.AppliedIndex, first.ID, first.AppliedIndex)
		case p.StateHash != first.StateHash:
			return fmt.Errorf("%w: %s and %s at index %d", ErrDiverged, p.ID, first.ID, p.AppliedIndex)
		}
	}
	return nil
}

// ErrDiverged means that two peers have different states at one index.
var ErrDiverged = errors.New("the states of two peers differ")

// Peer returns the process of a peer.
func (c *Cluster) Peer(i int) *process.Child { return c.peers[i] }

// DataDir returns the data directory of peer i.
func (c *Cluster) DataDir(i int) string {
	if c.o.FaultyDisks {
		return c.path("disks", PeerName(i), "data")
	}
	return c.path("data", PeerName(i))
}

// Peers returns the number of peers, including learners.
func (c *Cluster) Peers() int { return len(c.peers) }

// Keeper returns the process of a Keeper.
func (c *Cluster) Keeper(i int) *process.Child { return c.keepers[i] }

// Keepers returns the number of Keepers.
func (c *Cluster) Keepers() int { return len(c.keepers) }

// PeerAddress returns the address of a peer for the other peers.
func (c *Cluster) PeerAddress(i int) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.addresses[i]
}

// PeerListen returns the address at which peer i accepts other peers, without a proxy before it.
func (c *Cluster) PeerListen(i int) string {
	args := c.peers[i].Args
	return args[slices.Index(args, "--peer-listen")+1]
}

// MetricsAddress returns the address of a peer's metrics and probes.
func (c *Cluster) MetricsAddress(i int) string { return c.metrics[i] }

// pids returns the numbers of the peers by process id.
func (c *Cluster) pids() map[int]int {
	all := map[int]int{}
	for i, p := range c.peers {
		if pid, _, ok := p.PID(); ok {
			all[pid] = i
		}
	}
	return all
}

// Source returns the identity with a SPIFFE path.
func (c *Cluster) Source(ctx context.Context, path string) (*identity.SVIDSource, error) {
	socket, err := c.Authority.AddIdentity(path)
	if err != nil {
		return nil, err
	}
	return identity.Open(ctx, identity.Options{
		WorkloadAPISocket: socket,
		FirstSVIDTimeout:  30 * time.Second,
		Logger:            slog.New(slog.DiscardHandler),
	})
}

// Client returns a client with an identity, for the given peers or for all. The caller must call
// done at the end.
func (c *Cluster) Client(ctx context.Context, path string, peers ...int) (_ *client.Client, done func(), err error) {
	return c.ClientWith(ctx, path, nil, peers...)
}

// ClientWith is Client with changes to the client's configuration.
func (c *Cluster) ClientWith(
	ctx context.Context, path string, with []func(*client.Config), peers ...int,
) (_ *client.Client, done func(), err error) {
	socket, err := c.Authority.AddIdentity(path)
	if err != nil {
		return nil, nil, err
	}
	patient := func(cfg *client.Config) { cfg.Timeout = 90 * time.Second }
	return localcluster.NewClient(ctx, socket, c.APIs(peers...), append([]func(*client.Config){patient}, with...)...)
}

// APIs returns the addresses of the given peers, or of all.
func (c *Cluster) APIs(peers ...int) (list []string) {
	for i, p := range c.peers {
		if len(peers) == 0 {
			list = append(list, p.Address)
		}
		for _, want := range peers {
			if want == i {
				list = append(list, p.Address)
			}
		}
	}
	return list
}

// WriteLogTails writes the end of each process's log to w.
func (c *Cluster) WriteLogTails(w io.Writer, bytesOfEach int) {
	names, _ := filepath.Glob(c.path("logs", "*.log"))
	for _, name := range names {
		raw, _ := os.ReadFile(name)
		fmt.Fprintf(w, "--- %s\n%s\n", filepath.Base(name), raw[max(0, len(raw)-bytesOfEach):])
	}
}

// Close kills all processes. It keeps the directory.
func (c *Cluster) Close() {
	close(c.closing)
	for _, d := range c.disks {
		d.SetFault(faultfs.Fault{}) // a process that waits for its disk cannot be killed
	}
	for _, p := range append(c.peers, c.keepers...) {
		p.Thaw()
		p.Kill()
	}
	if err := c.unmount(); err != nil {
		fmt.Fprintln(os.Stderr, err)
	}
	if w := c.linkDriver(); w != nil {
		w.close()
	}
	c.stopS3()
	if c.local != nil {
		c.local.Close()
	}
}

func (c *Cluster) path(parts ...string) string {
	return filepath.Join(append([]string{c.o.Dir}, parts...)...)
}

// ports are the ports that this process gives out. It uses a port again only after 500 others, and
// no other test process uses the same ones: the process that listens on the first port of a range
// owns the whole range. All ports are below those that systems use for outgoing connections.
// Otherwise an outgoing connection could take the port of a stopped process.
var ports struct {
	sync.Mutex
	// Listener on the first port of the range; kept until this process ends.
	claim       net.Listener
	first, next int
}

const portRange, portRanges = 500, 16

// claimPorts claims a range. The caller holds the lock.
func claimPorts() (err error) {
	for i := range portRanges {
		first := 12000 + (os.Getpid()+i)%portRanges*portRange
		if ports.claim, err = net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", first)); err == nil {
			ports.first = first
			return nil
		}
	}
	return fmt.Errorf("%d processes hand out ports already: %w", portRanges, err)
}

// freeAddress returns an address without a listener, and gives it to no other caller.
func freeAddress() (string, error) {
	ports.Lock()
	defer ports.Unlock()
	if ports.claim == nil {
		if err := claimPorts(); err != nil {
			return "", err
		}
	}
	var err error
	for range portRange {
		var l net.Listener
		ports.next = ports.next%(portRange-1) + 1
		address := fmt.Sprintf("127.0.0.1:%d", ports.first+ports.next)
		if l, err = net.Listen("tcp", address); err == nil {
			return address, l.Close()
		}
	}
	return "", fmt.Errorf("no port from %d to %d is free: %w", ports.first, ports.first+portRange-1, err)
}
