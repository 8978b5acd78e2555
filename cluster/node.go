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
	*lifecycle
	cfg Config

	dataDirLock  *os.File
	raftStores   *storage.RaftStores
	storageGuard *storage.FailStopGuard // data with checks, for the Raft library
	// Index up to which an earlier run of this peer has seen the log committed. Constant after open.
	commitIndexAtStart uint64

	mux       *mux.Mux
	transport *transport.Transport // Raft's messages, sent through port
	fsm       *raftfsm.Adapter
	raft      atomic.Pointer[raft.Raft] // nil until the cluster has formed

	members        *membership.Manager
	proposalQueue  *proposalQueue // proposals that wait
	readIndex      *readIndexer
	leaderNotifier *leaderNotifier // tells which peer leads
	callHandlers   handlerRegistry

	pendingFutures          futureTracker // requests that the library still has to answer
	leaderTransfersInFlight atomic.Int32  // transfers of leadership that were requested and are in flight
	alarms                  *alarm.Set
	watchdogStats           watchdogStats
	snapshotsTaken          storage.SnapshotCounter // snapshots that this peer took
	snapshotFailures        atomic.Uint64           // snapshots that failed
}

func newNode(c Config) *Node {
	n := &Node{
		cfg:           c,
		lifecycle:     newLifecycle(c.Logger.With("peer", c.ID)),
		watchdogStats: watchdogStats{startedAt: time.Now()},
		callHandlers:  handlerRegistry{byKind: maps.Clone(c.CallHandlerByKind)},
	}
	n.stop = n.stopComponents
	n.pendingFutures.lifecycle = n.lifecycle
	n.fsm = raftfsm.New(c.StateMachine, n.fail, n.onConfigurationCommitted)
	n.alarms = alarm.NewSet(n.log)
	n.leaderNotifier = newLeaderNotifier()
	n.proposalQueue = newProposalQueue(n)
	n.readIndex = newReadIndexer(n)
	return n
}

// dialTimeout limits connecting to a peer. It is about the duration of an election, so that an
// unreachable peer cannot delay decisions of the reachable ones.
func (n *Node) dialTimeout() time.Duration {
	return max(2*n.cfg.Timing.ElectionTimeout, 500*time.Millisecond)
}

// openStorage opens and checks the data of this peer.
func (n *Node) openStorage(ctx context.Context) (err error) {
	c := n.cfg
	n.members, n.raftStores, err = membership.Open(ctx, n.ctx, membership.Config{
		ID:                      c.ID,
		Dir:                     c.Dir,
		AdvertiseAddress:        c.AdvertiseAddress,
		InitialVoters:           c.InitialVoters,
		JoinPeers:               c.JoinPeers,
		ColdStart:               c.ColdStart,
		ColdStartProvider:       c.ColdStartProvider,
		AutoJoinIDPattern:       c.AutoJoinIDPattern,
		AutoAddPeer:             c.AutoAddPeer,
		FormatLevels:            c.FormatLevels,
		DeadMemberTimeout:       c.DeadMemberTimeout,
		MinVotersAfterCleanup:   c.MinVotersAfterCleanup,
		RemoveDeadMember:        c.RemoveDeadMember,
		ElectionTimeout:         c.Timing.ElectionTimeout,
		StableLeaderAfter:       c.Timing.StableLeaderAfter,
		RequestTimeout:          c.Timing.RequestTimeout,
		PeerProbeTimeout:        n.peerProbeTimeout(),
		Logger:                  n.log,
		AfterDataDirMarkerWrite: c.AfterDataDirMarkerWrite,
	}, membershipAdapter{n}, n.alarms, storage.Options{
		SnapshotAfterLogBytes: c.SnapshotAfterLogBytes,
		BeforeWriteHook:       c.beforeRaftDiskWrite,
		Logger:                raftlogger.New(n.log),
	})
	if err == nil {
		n.storageGuard = n.raftStores.Guard(n.fail)
		n.commitIndexAtStart = max(n.raftStores.Log.CommitIndex(), 1) // the first entry forms the cluster
	}
	return err
}

// startTransport opens the port. It starts Raft when the cluster has formed before.
func (n *Node) startTransport() error {
	t := n.cfg.Timing
	n.mux = mux.New(n.ctx, mux.Config{
		ID: n.cfg.ID, Listener: n.cfg.Listener, TLSProvider: n.cfg.TLSProvider, Logger: n.log, DialTCP: n.cfg.Dial,
		DialTimeout: n.dialTimeout(), MaxConnAge: t.MaxConnAge, TCPUserTimeout: max(3*t.ElectionTimeout, time.Second),
	}, peerDirectory{n.members, n})
	s := n.mux.RaftStreamLayer()
	grace := heartbeat.DefaultRaftLoopReplyTimeout
	if n.cfg.disableHeartbeatResponder {
		grace = math.MaxInt64
	}
	n.transport = transport.New(raft.NewNetworkTransportWithConfig(&raft.NetworkTransportConfig{
		ServerAddressProvider:   s,
		Logger:                  raftlogger.New(n.log),
		Stream:                  s,
		MaxPool:                 3,
		MaxRPCsInFlight:         1, // no pipelining: hashicorp/raft#612
		Timeout:                 n.cfg.rpcIdleTimeout,
		MsgpackUseNewTimeFormat: true,
	}), transport.Options{
		HeartbeatBypassDuration: grace,
		SnapshotSpoolDir:        n.cfg.Dir,
		TryAddGoroutine:         n.tryAddGoroutine,
		GoroutineDone:           n.wg.Done,
		ValidateSnapshot:        n.validateSnapshot,
		OnInstalled:             n.checkLogAgainstSnapshot,
		Log:                     n.log,
		Alarms:                  n.alarms,
		RaftState: func() (heartbeat.RaftState, bool) {
			r := n.raft.Load()
			return r, r != nil
		},
	})
	return n.members.Start(n.mux)
}

// peerDirectory gives the port the members of this peer's cluster, and tells it whether Raft runs.
type peerDirectory struct {
	*membership.Manager
	node *Node
}

func (d peerDirectory) IsRaftRunning() bool {
	return d.node.raft.Load() != nil && d.IsMemberListVerified()
}

// startBackground starts the goroutines that work in the background.
func (n *Node) startBackground() {
	n.mux.Serve(peerService{node: n}, n.members.RequireMember, n.handleQuery)
	n.spawn(n.members.Run)
	n.spawn(n.proposalQueue.run)
	n.spawn(n.runLeadershipObserver)
	go n.runWatchdog()
	n.spawn(n.runLogCompaction)
	n.spawn(n.runPersistCommitIndex)
	n.isRunning.Store(true)
	if n.Err() != nil {
		go n.stop()
	}
}
