package cluster

import (
	"context"
	"maps"
	"math"
	"os"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/raftlogger"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/internal/transport"
	"github.com/spike-ha/spike-ha/cluster/membership"
	"github.com/spike-ha/spike-ha/internal/heartbeat"
)

// Node is one running peer. Any goroutine may call its methods at any time after Start.
type Node struct {
	*life
	cfg Config

	lock  *os.File
	data  *storage.Data
	guard *storage.Guard // data with checks, for the Raft library
	// Index up to which an earlier run of this peer has seen the log committed. Constant after open.
	replayed uint64

	port      *mux.Port
	transport *transport.Transport // Raft's messages, sent through port
	machine   *raftfsm.Machine
	raft      atomic.Pointer[raft.Raft] // nil until the cluster has formed

	members *membership.Members
	queue   *queue // proposals that wait
	reads   *reads
	hub     *hub // tells which peer leads
	calls   handlers

	futures   futures      // requests that the library still has to answer
	transfers atomic.Int32 // transfers of leadership that were requested and are in flight
	alarms    *alarm.Set
	pulse     pulse
	taken     storage.Counter // snapshots that this peer took
	untaken   atomic.Uint64   // snapshots that failed
}

func newNode(c Config) *Node {
	n := &Node{
		cfg:   c,
		life:  newLife(c.Logger.With("peer", c.ID)),
		pulse: pulse{started: time.Now()},
		calls: handlers{of: maps.Clone(c.Handlers)},
	}
	n.stop = n.shutDown
	n.futures.life = n.life
	n.machine = raftfsm.New(c.StateMachine, n.fail, n.configured)
	n.alarms = alarm.NewSet(n.log)
	n.hub = newHub()
	n.queue = newQueue(n)
	n.reads = newReads(n)
	return n
}

// dialTimeout limits connecting to a peer. It is about the duration of an election, so that an
// unreachable peer cannot delay decisions of the reachable ones.
func (n *Node) dialTimeout() time.Duration {
	return max(2*n.cfg.Timing.Election, 500*time.Millisecond)
}

// open opens and checks the data of this peer.
func (n *Node) open(ctx context.Context) (err error) {
	c := n.cfg
	n.members, n.data, err = membership.Open(ctx, n.ctx, membership.Config{
		ID: c.ID, Dir: c.Dir, Advertise: c.Advertise, Peers: c.Peers, Join: c.Join,
		ColdStart: c.ColdStart, Origin: c.Origin, AutoJoin: c.AutoJoin, TakeIn: c.TakeIn, Levels: c.Levels,
		DeadAfter: c.DeadAfter, MinVoters: c.MinVoters, RemoveDead: c.RemoveDead,
		Election: c.Timing.Election, Settled: c.Timing.Settled, Patience: c.Timing.Patience, Answer: n.answerTimeout(),
		Logger: n.log, AfterMarker: c.afterMarker,
	}, memberLog{n}, n.alarms, storage.Options{SnapshotBytes: c.SnapshotBytes, BeforeStore: c.beforeStore, Logger: raftlogger.New(n.log)})
	if err == nil {
		n.guard = n.data.Guard(n.fail)
		n.replayed = max(n.data.Log.Committed(), 1) // the first entry forms the cluster
	}
	return err
}

// serve opens the port. It starts Raft when the cluster has formed before.
func (n *Node) serve() error {
	t := n.cfg.Timing
	n.port = mux.New(n.ctx, mux.Config{
		ID: n.cfg.ID, Listener: n.cfg.Listener, Security: n.cfg.Security, Logger: n.log, DialTCP: n.cfg.Dial,
		DialTimeout: n.dialTimeout(), ConnAge: t.ConnAge, Stale: max(3*t.Election, time.Second),
	}, directory{n.members, n})
	s := n.port.Raft()
	grace := heartbeat.Grace
	if n.cfg.unsafeNoResponder {
		grace = math.MaxInt64
	}
	n.transport = transport.New(raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		ServerAddressProvider:   s,
		Logger:                  raftlogger.New(n.log),
		Stream:                  s,
		MaxPool:                 3,
		MaxRPCsInFlight:         1, // no pipelining: hashicorp/raft#612
		Timeout:                 n.cfg.silence,
		MsgpackUseNewTimeFormat: true,
	}), transport.Options{
		Grace: grace, Dir: n.cfg.Dir, Begin: n.begin, End: n.wg.Done, Admits: n.admits, Installed: n.diverges, Log: n.log, Alarms: n.alarms,
		Peek: func() (heartbeat.Peek, bool) {
			r := n.raft.Load()
			return r, r != nil
		},
	})
	return n.members.Start(n.port)
}

// directory gives the port the members of this peer's cluster, and tells it whether Raft runs.
type directory struct {
	*membership.Members
	n *Node
}

func (d directory) RaftRuns() bool { return d.n.raft.Load() != nil && d.IsVerified() }

// run starts the goroutines that work in the background.
func (n *Node) run() {
	n.port.Serve(service{n: n}, n.members.OnlyMembers, n.answerQuestion)
	n.goDo(n.members.Run)
	n.goDo(n.queue.run)
	n.goDo(n.watch)
	go n.watchdog()
	n.goDo(n.compact)
	n.goDo(n.runCommitted)
	n.running.Store(true)
	if n.Err() != nil {
		go n.stop()
	}
}
