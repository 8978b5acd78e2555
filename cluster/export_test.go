package cluster

import (
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/internal/transport"
	"github.com/spike-ha/spike-ha/cluster/membership"
)

// This file gives the tests that run whole clusters the parts of a peer.

const (
	MaxBatchesInFlight = maxBatchesInFlight
	MaxQueuedProposals = maxQueuedProposals
	MaxCallBytes       = maxCallBytes
)

func (c *Config) SetBeforeStore(hook func() error)      { c.beforeRaftDiskWrite = hook }
func (c *Config) SetRPCIdleTimeout(d time.Duration)     { c.rpcIdleTimeout = d }
func (c *Config) SetWatchdogTicks(ticks chan time.Time) { c.watchdogTicks = ticks }
func (c *Config) DisableHeartbeatResponder()            { c.disableHeartbeatResponder = true }

func (n *Node) Config() Config                     { return n.cfg }
func (n *Node) Raft() *raft.Raft                   { return n.raft.Load() }
func (n *Node) Data() *storage.RaftStores          { return n.raftStores }
func (n *Node) Mux() *mux.Mux                      { return n.mux }
func (n *Node) Transport() *transport.Transport    { return n.transport }
func (n *Node) FSM() *raftfsm.Adapter              { return n.fsm }
func (n *Node) MembershipLog() membership.RaftNode { return membershipAdapter{n} }
func (n *Node) RaftHung() <-chan struct{}          { return n.raftHung }
func (n *Node) WatchdogTicks() chan<- time.Time    { return n.cfg.watchdogTicks }
func (n *Node) IsLeader() bool                     { return n.isLeader() }
func (n *Node) IsRaftRunning() bool                { return peerDirectory{n.members, n}.IsRaftRunning() }
func (n *Node) TakeSnapshot() error                { return n.takeRaftSnapshot(n.raft.Load()) }
func (n *Node) CountTransferRejection()            { n.proposalQueue.leaderTransferRejections.Add(1) }
func (n *Node) RoundTimeout() time.Duration        { return n.quorumRoundTimeout() }

// QueueSize returns the number of proposals in memory, and the number and size of those that wait.
func (n *Node) QueueSize() (kept, queued, bytes int) {
	n.proposalQueue.mu.Lock()
	defer n.proposalQueue.mu.Unlock()
	return len(n.proposalQueue.proposals), n.proposalQueue.queuedCount, n.proposalQueue.queuedBytes
}
