// Package membership manages the members of the cluster, as one peer sees them. It forms the
// cluster once, lets later peers join, and changes members on the leader. It finds out when this
// peer was removed, or was left behind by a recovery. For stopped peers, it creates data from a
// given state (CreateDataDirFromState), and turns the only survivor into a cluster of its own (Recover).
//
// # Assumptions
//
// The log replicates configurations, and commits a change when a majority has it (RaftNode). The port
// proves the id of each caller. No other process uses the data directory.
//
// # Guarantees
//
//   - A peer without data takes part only when the cluster forms for the first time, or after an
//     operator added it. In the second case it joins as a learner. A voter that lost its data stays
//     out until an operator removes it.
//   - Only members exchange Raft's messages with this peer. A peer never learns that a caller is a
//     member from that caller alone.
//   - The leader decides on a change with the newest configuration, which a majority has confirmed.
//     The change fails when another change was made in between.
//   - A voter loses its vote only when a majority of the remaining voters is alive.
//   - A peer that was left behind by a recovery does not serve its data again, unless an operator calls
//     that recovery a mistake.
//   - Each step begins with a durable marker. After a crash at any step, the peer continues from
//     there.
//
// # Files
//
//	marker.go                the durable record of the cluster that this peer belongs to
//	addresses.go             the addresses of peers
//	form.go, coldstart.go    begin a cluster, on the coordinator
//	prepare.go               the same, on the other peers
//	join.go                  lets this peer join a cluster
//	view.go                  decides which peers count as members, also while this peer's log is old
//	check.go                 finds out that this peer was removed
//	fence.go                 finds out that a recovery left this peer or another one behind
//	change.go                makes changes, on the leader
//	request.go               sends changes to the leader, from any peer
//	cleanup.go               removes dead members
//	seed.go, recover.go      work on the data of stopped peers
package membership

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/alarm"
	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// RaftNode is the part of this peer's replicated log that its membership needs. Any goroutine may call
// its methods. mux.ErrNotReady and mux.ErrNoLeader mean that nothing was done.
type RaftNode interface {
	// Start runs Raft on the data of this peer. It is called once.
	Start() error
	// LeaderID returns the id of the leader that this peer knows, or "".
	LeaderID() string
	// LeaderTerm returns the term in which this peer leads, or 0 when it does not lead.
	LeaderTerm() (term uint64)
	// Configuration returns the newest configuration, committed or not. It is empty until there is
	// one.
	Configuration() raft.Configuration
	// ConfigurationIndex returns the index of that configuration, and whether it is committed.
	ConfigurationIndex() (index uint64, committed bool, err error)
	// LastPosition returns the end of this peer's log. It is zero until Raft runs.
	LastPosition() LogPosition
	// ConfirmLeadership returns nil once a majority of the voters has confirmed, after the call, that this
	// peer leads.
	ConfirmLeadership(context.Context) error
	// ReachableMembers returns the members among the given ones that answer this leader in its term.
	ReachableMembers(context.Context, []raft.Server) map[string]bool
	// CheckCaughtUp returns nil when the learner id has enough of the log to vote. Otherwise it returns
	// a *NotCaughtUpError.
	CheckCaughtUp(ctx context.Context, id string) error
	// ChangeConfiguration commits a configuration in which one server has changed. It fails with
	// ErrChangeInProgress when the newest configuration is no longer the one at index.
	ChangeConfiguration(ctx context.Context, op raft.ConfigurationChangeCommand, server raft.Server, index uint64) error
	// Transfer hands leadership to the peer to, or to any voter when to is "".
	Transfer(ctx context.Context, targetID string) error
	// Fail stops this peer. It must then be started again.
	Fail(error)
}

// Peer is a configured member.
type Peer struct {
	ID      string
	Address string // host:port of the peer port, resolved at each dial
}

// Member is a server in a configuration. Before the cluster forms, it is a configured peer.
type Member struct {
	ID, Address string
	Voter       bool
}

// Config has the settings of membership. cluster.Config and cluster.Timing explain them.
type Config struct {
	ID, Dir, AdvertiseAddress string
	InitialVoters, JoinPeers  []Peer // sorted by id

	ColdStart         bool
	ColdStartProvider ColdStartStateProvider
	AutoJoinIDPattern string
	AutoAddPeer       func(ctx context.Context, setting, id, address string) error
	FormatLevels      func() (knows, uses uint32)

	DeadMemberTimeout     time.Duration
	MinVotersAfterCleanup int
	RemoveDeadMember      func(ctx context.Context, id string, silent time.Duration) error

	ElectionTimeout   time.Duration // Raft's election timeout
	StableLeaderAfter time.Duration // time with a leader after which no recovery elsewhere ends this peer
	RequestTimeout    time.Duration // limit for a call whose context has no deadline
	PeerProbeTimeout  time.Duration // longest time that RaftNode.ReachableMembers takes

	Logger *slog.Logger
	// Called when a marker is durable, for tests that crash there.
	AfterDataDirMarkerWrite func(context.Context, peerpb.Phase) error
}

// Manager is the membership as one peer sees it. Any goroutine may call its methods.
type Manager struct {
	cfg        Config
	log        RaftNode
	alarms     *alarm.Set
	raftStores *storage.RaftStores
	mux        *mux.Mux        // set by Start
	ctx        context.Context // ends when the peer begins to stop

	formationMu   sync.Mutex // held during a step, which changes the marker and may start Raft
	dataDirMarker atomic.Pointer[peerpb.Marker]

	isRaftRunning atomic.Bool // true while Raft runs
	changeMu      sync.Mutex  // held while this peer, as leader, changes the members
	addressBook   addressBook

	// members that other peers reported, while this peer's log is older
	peerReportedMembers atomic.Pointer[reportedMemberList]
	// True from a start with earlier data until the other voters were asked for the members.
	memberListUnverified atomic.Bool
	// True when the log has reached the position at which this peer joined.
	hasReachedJoinPosition atomic.Bool

	wasRemoved atomic.Bool // the leader answered that this peer is not a member
	// Ticks of runMembershipCheck that found a leader, minus those that found none. Bounded.
	netTicksWithLeader atomic.Int64
	// ticks of runMembershipCheck until the alarm PeerSplitBrain ends, see handlePeerIncarnation
	splitBrainAlarmTicksLeft atomic.Int64

	mu              sync.Mutex // guards problem
	blockingProblem error      // reason why forming or joining is blocked, or nil
}

// Open reads the marker in c.Dir and opens the peer's data. It checks that they belong together.
// The caller has locked the directory. opening bounds the call. ctx bounds everything that Members
// does later.
func Open(
	openCtx, ctx context.Context, c Config, log RaftNode, alarms *alarm.Set, o storage.Options,
) (*Manager, *storage.RaftStores, error) {
	m, err := ReadDataDirMarker(c.Dir)
	if err != nil {
		return nil, nil, err
	}
	if m != nil && m.GetSelf() != c.ID {
		return nil, nil, fmt.Errorf(
			"%w: %s holds the data of peer %q, this peer is %q: check --data-dir and --id; nothing was changed",
			mux.ErrForeignData, c.Dir, m.GetSelf(), c.ID)
	}
	switch m.GetPhase() {
	case peerpb.Phase_PHASE_RECOVERING:
		return nil, nil, fmt.Errorf("%s: %w", c.Dir, ErrRecoveryInterrupted)
	case peerpb.Phase_PHASE_SUPERSEDED:
		return nil, nil, fmt.Errorf("%s: %w", c.Dir, ErrIncarnationSuperseded)
	}
	data, err := openRaftStores(openCtx, c.Dir, m, o)
	if err != nil {
		return nil, nil, err
	}
	ms := &Manager{cfg: c, log: log, alarms: alarms, raftStores: data, ctx: ctx}
	ms.dataDirMarker.Store(m)
	return ms, data, nil
}

// Start sets the port through which this peer reaches the others. It runs Raft when the cluster has
// formed before.
func (ms *Manager) Start(p *mux.Mux) error {
	ms.mux = p
	if _, _, formed := ms.Identity(); formed {
		ms.memberListUnverified.Store(true)
		return ms.startRaft()
	}
	return nil
}

// Run forms or joins the cluster, and looks after the members, until the peer stops.
func (ms *Manager) Run() {
	var wg sync.WaitGroup
	for _, loop := range []func(){
		ms.runClusterFormation, ms.runMembershipCheck, ms.runIncarnationCheck, ms.runDeadMemberCleanup,
	} {
		wg.Go(loop)
	}
	wg.Wait()
}

// WaitForFormationStep waits until no step is in progress. Once the peer stops, no new step begins, so Raft cannot
// be started after WaitForFormationStep.
func (ms *Manager) WaitForFormationStep() {
	ms.formationMu.Lock()
	defer ms.formationMu.Unlock()
}

// IsRemoved reports whether this peer knows that it is no longer a member.
func (ms *Manager) IsRemoved() bool { return ms.wasRemoved.Load() }

// BlockingProblem returns the reason why forming or joining is blocked, or ErrRemoved.
func (ms *Manager) BlockingProblem() error {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	return ms.blockingProblem
}

func (ms *Manager) setBlockingProblem(err error) {
	ms.mu.Lock()
	was := ms.blockingProblem
	ms.blockingProblem = err
	ms.mu.Unlock()
	if err != nil && ms.ctx.Err() == nil && (was == nil || was.Error() != err.Error()) {
		ms.cfg.Logger.Warn("this peer cannot form or join the cluster yet", "reason", err)
	}
}

// startRaft runs Raft. It writes the first configuration before, unless the log has it already. Start
// calls it, or a step does, and only once.
func (ms *Manager) startRaft() error {
	if m := ms.dataDirMarker.Load(); m.GetPhase() == peerpb.Phase_PHASE_READY {
		first := ms.bootstrapRaftConfig
		if m.GetJoined() {
			first = ms.initJoinedPeer
		}
		if err := first(m); err != nil {
			return err
		}
	}
	if err := ms.log.Start(); err != nil {
		return err
	}
	ms.isRaftRunning.Store(true)
	return nil
}

// findServer returns the server with the given id, if the configuration has it.
func findServer(c raft.Configuration, id string) (raft.Server, bool) {
	for _, s := range c.Servers {
		if string(s.ID) == id {
			return s, true
		}
	}
	return raft.Server{}, false
}
