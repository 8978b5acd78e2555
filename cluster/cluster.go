package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sort"
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
	"github.com/spike-ha/spike-ha/cluster/membership"
	"github.com/spike-ha/spike-ha/internal/durable"
)

// Types of other packages that callers use.
type (
	StateMachine    = raftfsm.StateMachine
	StateSnapshot   = raftfsm.StateSnapshot
	PeerTLSProvider = mux.PeerTLSProvider
)

// CallHandler answers calls of one kind. from is the authenticated caller. The caller receives an error
// as text, in a RemoteError.
type CallHandler func(ctx context.Context, from string, payload []byte) ([]byte, error)

// Timing holds the timeouts and intervals of a peer. A zero value selects the default. All peers
// should have the same values.
type Timing struct {
	// HeartbeatTimeout is how long a follower waits for a leader's message before it starts an election.
	// Default: 500 ms.
	HeartbeatTimeout time.Duration
	// ElectionTimeout is how long a candidate waits before it starts the next election. At least
	// Heartbeat. Default: 500 ms.
	ElectionTimeout time.Duration
	// LeaderLeaseTimeout is how long a leader continues without answers from a majority before it steps down. At
	// most HeartbeatTimeout, which is the default.
	LeaderLeaseTimeout time.Duration
	// CommitTimeout is how long an idle follower waits before it learns the commit index. A read there does not
	// wait: see reads.broadcastCommitIndex. A leader sends messages at this rate when nothing happens. Default: 50 ms.
	CommitTimeout time.Duration
	// LeaderDiskStallTimeout is how long a leader may take for one write to its log before another peer may take
	// over. At most FatalDiskWriteTimeout. Default: 2 s.
	LeaderDiskStallTimeout time.Duration
	// FatalDiskWriteTimeout is how long a peer may take for one write to its log before it stops. Default: 10 s.
	FatalDiskWriteTimeout time.Duration
	// RaftProgressTimeout is how long Raft may make no progress, although it could, before the peer stops. The
	// peer must then be started again: see watchdog. Default: 30 s.
	RaftProgressTimeout time.Duration
	// FollowerLagAlarmDelay is how long a follower may answer, but lack committed entries, before the leader
	// raises an alarm. Default: 30 s.
	FollowerLagAlarmDelay time.Duration
	// StableLeaderAfter is how long a peer must have had a leader before a cluster that was recovered
	// elsewhere can no longer end it. Default: 30 s.
	StableLeaderAfter time.Duration
	// RequestTimeout limits a call whose context has no deadline. Default: 10 s.
	RequestTimeout time.Duration
	// MaxConnAge is roughly how long a connection is used before a new one replaces it, so that
	// rotated certificates take effect. Default: 30 min.
	MaxConnAge time.Duration
}

// Config describes one peer.
type Config struct {
	ID       string       // stable name; equals the id in this peer's certificate
	Dir      string       // data directory, used by this peer only; created when missing
	Listener net.Listener // the peer port; the node closes it
	// AdvertiseAddress is the address at which other peers reach this one. The default is this peer's
	// address in InitialVoters. When the cluster has another address, the peer asks the leader to change
	// it. Without any value, the cluster keeps the address that it has.
	AdvertiseAddress string

	// InitialVoters are the voters of the first start, this peer included. The list is identical on all
	// peers. After the cluster has formed, only the addresses matter.
	InitialVoters []Peer

	// JoinPeers lists members of a formed cluster, not necessarily all of them. A peer without data that
	// has this list does not form a cluster. It waits until an operator adds it (AddLearner), and
	// joins as a learner. Later the list only gives addresses to try first. Peers may be empty when
	// Join is set.
	JoinPeers []Peer

	// With ColdStart, the peers begin with the state in RestoreSource instead of an empty cluster. All of
	// them must be empty. A peer with data ignores it.
	ColdStart         bool
	ColdStartProvider ColdStartStateProvider // required with ColdStart

	// AutoJoinIDPattern is a pattern for ids, as of path.Match. A peer without data whose id matches it, at the
	// peer itself and at the leader, needs no operator: it joins as a learner, and gets a vote once it
	// has caught up. It needs AdvertiseAddress.
	AutoJoinIDPattern string
	// AutoAddPeer changes the members because of a setting. It calls AddLearner, or Promote if address is
	// "". It is required with ColdStart and AutoJoinIDPattern, and to finish a cold start that has begun.
	AutoAddPeer func(ctx context.Context, setting, id, address string) error

	// FormatLevels returns the newest format level that the state machine knows, and the level in use.
	// The leader does not admit a peer that knows less than the leader uses. Optional.
	FormatLevels func() (knows, uses uint32)

	// DeadMemberTimeout is how long a member may be silent before the leader calls RemoveDeadMember for it.
	// RemoveDeadMember calls Remove, refuses, or fails. With 0, the default, no member is removed. A voter stays when
	// fewer than MinVotersAfterCleanup voters (default 3) would be left.
	DeadMemberTimeout     time.Duration
	MinVotersAfterCleanup int
	RemoveDeadMember      func(ctx context.Context, id string, silent time.Duration) error

	TLSProvider  PeerTLSProvider
	StateMachine StateMachine
	// CallHandlerByKind answer the calls of other peers, by kind. Node.Handle adds more.
	CallHandlerByKind map[string]CallHandler
	Logger            *slog.Logger // default: discard
	Timing            Timing

	SnapshotAfterLogBytes int64 // least size of new log entries after which a snapshot is taken; default 16 MiB
	MaxCommandBytes       int   // largest proposal; default 2 MiB, at most 6 MiB

	// OnMembersChanged, if set, gets each committed change of the members, whatever caused it, with its
	// index in the log. It must not block. It misses the changes that arrive inside a snapshot, and
	// may get those of the last second before a crash again.
	OnMembersChanged func(index uint64, members []Member)

	// Dial replaces net.Dialer.DialContext, for hosts and tests with their own network.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// AfterDataDirMarkerWrite is called when a marker is durable, for tests that crash there.
	AfterDataDirMarkerWrite func(context.Context, peerpb.Phase) error

	// disableHeartbeatResponder leaves all heartbeats to the main loop. A test uses it to show why the
	// responder is needed.
	disableHeartbeatResponder bool
	// watchdogTicks, if set, replaces the watchdog's ticker, for tests that must not depend on time.
	watchdogTicks chan time.Time
	// rpcIdleTimeout is how long a Raft message may make no progress, for tests; default 10 s.
	rpcIdleTimeout time.Duration
	// beforeRaftDiskWrite is called before entries, terms and votes are stored, for tests with slow or failing
	// disks.
	beforeRaftDiskWrite func() error
}

const (
	maxCallBytes           = 4 << 20 // limit for the payload of a Call, and for its answer
	maxQueuedProposals     = 8192    // proposals that may wait in one peer
	maxQueuedProposalBytes = 64 << 20
	maxCallKindLen         = 64
)

func (c *Config) applyDefaults() {
	def := func(d *time.Duration, v time.Duration) {
		if *d == 0 {
			*d = v
		}
	}
	def(&c.Timing.HeartbeatTimeout, 500*time.Millisecond)
	def(&c.Timing.ElectionTimeout, max(500*time.Millisecond, c.Timing.HeartbeatTimeout))
	def(&c.Timing.LeaderLeaseTimeout, c.Timing.HeartbeatTimeout)
	def(&c.Timing.CommitTimeout, 50*time.Millisecond)
	def(&c.Timing.FatalDiskWriteTimeout, 10*time.Second)
	def(&c.Timing.LeaderDiskStallTimeout, min(2*time.Second, c.Timing.FatalDiskWriteTimeout))
	def(&c.Timing.RaftProgressTimeout, 30*time.Second)
	def(&c.Timing.FollowerLagAlarmDelay, 30*time.Second)
	def(&c.Timing.StableLeaderAfter, 30*time.Second)
	def(&c.Timing.RequestTimeout, 10*time.Second)
	def(&c.Timing.MaxConnAge, 30*time.Minute)
	if c.SnapshotAfterLogBytes == 0 {
		c.SnapshotAfterLogBytes = 16 << 20
	}
	if c.MaxCommandBytes == 0 {
		c.MaxCommandBytes = 2 << 20
	}
	if c.rpcIdleTimeout == 0 {
		c.rpcIdleTimeout = 10 * time.Second
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Dial == nil {
		c.Dial = new(net.Dialer).DialContext
	}
	if c.MinVotersAfterCleanup <= 0 {
		c.MinVotersAfterCleanup = 3
	}
}

func (c *Config) applyDefaultsAndValidate() error {
	c.applyDefaults()
	switch {
	case c.ColdStart && (c.ColdStartProvider == nil || len(c.InitialVoters) == 0):
		return errors.New("cluster: ColdStart needs RestoreSource and Peers")
	case (c.ColdStart || c.AutoJoinIDPattern != "") && c.AutoAddPeer == nil:
		return errors.New(
			"invalid cluster configuration: ColdStart or AutoJoin is set, but the callback AutoAddPeer is nil")
	case c.DeadMemberTimeout > 0 && c.RemoveDeadMember == nil:
		return errors.New("invalid cluster configuration: DeadAfter is set, but the callback RemoveDead is nil")
	case c.Dir == "" || c.Listener == nil || c.TLSProvider == nil || c.StateMachine == nil:
		return errors.New("cluster: Dir, Listener, Security and StateMachine are required")
	case c.MaxCommandBytes > 6<<20 || c.MaxCommandBytes < 0 || c.SnapshotAfterLogBytes < 0:
		return errors.New("cluster: MaxCommandBytes or SnapshotBytes out of range")
	case len(c.InitialVoters) > membership.MaxMembers || len(c.JoinPeers) > membership.MaxMembers:
		return fmt.Errorf("cluster: more than %d peers", membership.MaxMembers)
	}
	return c.normalizePeers()
}

// normalizePeers checks InitialVoters and JoinPeers, sorts InitialVoters, and sets the default of AdvertiseAddress.
func (c *Config) normalizePeers() error {
	peers := append([]Peer(nil), c.InitialVoters...)
	sort.Slice(peers, func(i, j int) bool { return peers[i].ID < peers[j].ID })
	self := false
	addresses := make(map[string]bool)
	for i, p := range peers {
		if err := membership.ValidateID(p.ID); err != nil {
			return err
		}
		if i > 0 && peers[i-1].ID == p.ID || p.Address == "" || addresses[p.Address] {
			return fmt.Errorf("cluster: peer %s must be listed once, with an address that no other peer has", p.ID)
		}
		addresses[p.Address] = true
		if p.ID == c.ID {
			self = true
			if c.AdvertiseAddress == "" {
				c.AdvertiseAddress = p.Address
			}
		}
	}
	if err := membership.ValidateID(c.ID); err != nil {
		return err
	}
	for _, p := range c.JoinPeers {
		if err := membership.ValidateID(p.ID); err != nil {
			return err
		}
		if p.ID == c.ID || p.Address == "" {
			return fmt.Errorf("cluster: join target %q must be another peer and must have an address", p.ID)
		}
	}
	if !self && (len(c.JoinPeers) == 0 || len(c.InitialVoters) > 0) {
		return fmt.Errorf("cluster: this peer, %q, is not in its own list of peers", c.ID)
	}
	c.InitialVoters = peers
	return nil
}

// Start opens and checks the data, and serves the peer port. It forms or resumes the cluster in the
// background. ctx bounds Start only.
//
// When the cluster formed before, Start returns after the state was restored from the snapshot. The
// rest of the log follows once a leader is known.
//
// Errors: ErrDirInUse, ErrForeignData, ErrNewerFormat, ErrCorruptDataDirMarker, *CorruptLogError,
// ErrCorruptSnapshot, ErrRaftDataLost, or an error of the state machine. When Start fails, it closes
// the listener.
func Start(ctx context.Context, c Config) (_ *Node, err error) {
	defer func() {
		if err != nil && c.Listener != nil {
			_ = c.Listener.Close()
		}
	}()
	if err := c.applyDefaultsAndValidate(); err != nil {
		return nil, err
	}
	if err := durable.MkdirAll(c.Dir); err != nil {
		return nil, fmt.Errorf("failed to create the data directory: %w", err)
	}
	n := newNode(c)
	defer func() {
		if err != nil {
			n.closeResources()
		}
	}()
	if n.dataDirLock, err = storage.LockDir(c.Dir); err != nil {
		return nil, err
	}
	if err := n.openStorage(ctx); err != nil {
		return nil, err
	}
	if err := n.startTransport(); err != nil {
		return nil, err
	}
	n.startBackground()
	return n, nil
}
