// Package localcluster runs the programs of one cluster on this machine. Each Keeper and each peer
// is a process. The development authority gives each process its identity. "spikectl dev" and the
// end-to-end tests use this package.
//
// It assumes that no other process uses the directory. It guarantees that a process takes its
// settings only from its flags. On Linux, no process outlives this one.
//
// The callers handle three things themselves, because they differ:
//
//  1. Ports: a development cluster keeps its ports, and tests run in parallel.
//  2. The key: a development cluster unseals itself with its recovery shares, and the cluster of a
//     test is always new.
//  3. The end: a development cluster stops in order, and a test kills the processes.
package localcluster

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/internal/identity/devca"
	"github.com/spike-ha/spike-ha/internal/localcluster/process"
)

// TrustDomain is SPIKE's default trust domain, so that SPIKE's programs need no other setting.
const TrustDomain = "spike.ist"

// Options are the locations of the cluster and its programs, and the settings of its authority.
type Options struct {
	Dir       string // directory for logs and data, used by this cluster only
	SocketDir string // directory for the sockets that serve identities; see devca.Options.Dir
	BinDir    string // directory with the programs nexus and keeper
	// File that keeps the authority's key; "" for a new authority at each start.
	CAFile  string
	SVIDTTL time.Duration // lifetime of SVIDs; 0 selects devca.DefaultSVIDTTL
}

// Cluster holds the authority and the processes of a cluster.
type Cluster struct {
	Authority *devca.Authority
	// CreateProcesses sets Keepers and Peers.
	Keepers, Peers []*process.Child

	options Options
	spawner *process.Spawner
	log     *os.File // log file of the authority
}

// Open starts the authority. The caller must close the cluster.
func Open(ctx context.Context, o Options) (*Cluster, error) {
	for _, sub := range []string{"logs", "data"} {
		if err := os.MkdirAll(filepath.Join(o.Dir, sub), 0o700); err != nil {
			return nil, err
		}
	}
	log, err := os.OpenFile(filepath.Join(o.Dir, "logs", "authority.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return nil, err
	}
	authority, err := devca.Serve(context.WithoutCancel(ctx), devca.Options{
		SocketDir:   o.SocketDir,
		TrustDomain: TrustDomain,
		SVIDTTL:     o.SVIDTTL,
		CAFile:      o.CAFile,
		Logger:      slog.New(slog.NewTextHandler(log, nil)),
	})
	if err != nil {
		log.Close()
		return nil, err
	}
	return &Cluster{Authority: authority, options: o, spawner: process.NewSpawner(), log: log}, nil
}

// Peer describes a peer before its start.
type Peer struct {
	APIAddress, MetricsAddress string // each host:port
	DataDir                    string
	ExtraArgs                  []string // further flags, including the one that names the other peers
}

// PeerName returns the name of a peer. i begins with 0.
func PeerName(i int) string { return fmt.Sprintf("nexus-%d", i+1) }

// KeeperName returns the name of a Keeper. i begins with 0.
func KeeperName(i int) string { return fmt.Sprintf("keeper-%d", i+1) }

// CreateProcesses creates the processes, but does not start them. The Keepers listen at the given addresses,
// and the peers use these Keepers. Before Start, the caller may change the fields of each process.
func (c *Cluster) CreateProcesses(keeperAddresses []string, peers []Peer) error {
	var urls []string
	for i, address := range keeperAddresses {
		name := KeeperName(i)
		child, err := c.newServerProcess("keeper", name, address, "--id", name, "--listen", address,
			"--trust-root", TrustDomain, "--endpoint-socket")
		if err != nil {
			return err
		}
		c.Keepers = append(c.Keepers, child)
		urls = append(urls, name+"="+child.Address)
	}
	for i, p := range peers {
		name := PeerName(i)
		child, err := c.newServerProcess("nexus", name, p.APIAddress, "--id", name, "--data-dir", p.DataDir,
			"--listen", p.APIAddress,
			"--metrics-listen", p.MetricsAddress,
			"--keepers", strings.Join(urls, ","), "--trust-root", TrustDomain, "--endpoint-socket")
		if err != nil {
			return err
		}
		child.Args = append(child.Args, p.ExtraArgs...)
		c.Peers = append(c.Peers, child)
	}
	return nil
}

// newServerProcess creates a process. args must end with the flag that takes the name of the socket.
func (c *Cluster) newServerProcess(program, name, address string, args ...string) (*process.Child, error) {
	socket, err := c.Authority.AddIdentity("/spike/" + program + "/" + name)
	if err != nil {
		return nil, err
	}
	return c.NewChild(filepath.Join(c.options.BinDir, program), name, address, append(args, socket)...), nil
}

// NewChild creates a process that logs into the cluster's directory, and ends with the cluster.
// The caller starts it.
func (c *Cluster) NewChild(binary, name, address string, args ...string) *process.Child {
	// As a variable, because programs of an earlier version refuse flags that they do not know.
	env := []string{"SPIKE_DEVELOPMENT=true"}
	return &process.Child{
		Name:    name,
		Env:     env,
		Address: "https://" + address,
		Binary:  binary,
		Args:    args,
		LogFile: filepath.Join(c.options.Dir, "logs", name+".log"),
		Spawner: c.spawner,
	}
}

// Start starts the Keepers, then the peers.
func (c *Cluster) Start() error {
	for _, child := range slices.Concat(c.Keepers, c.Peers) {
		if err := child.Start(); err != nil {
			return err
		}
	}
	return nil
}

// Close ends the authority, and kills every process that still runs.
func (c *Cluster) Close() {
	c.Authority.Close()
	c.spawner.Close()
	c.log.Close()
}
