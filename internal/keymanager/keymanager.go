// Package keymanager manages the keys at one peer. It gets them from the Keepers or from recovery
// shares, and follows the cluster's keyring. It drops them when an operator seals the cluster or
// the peer. It also gives Keepers their shares again, and rotates and replaces keys.
//
// The package assumes that the state machine calls Changed for each change, and that the store
// serves only while it is open. It guarantees:
//
//   - Keys are dropped while the entry that seals the cluster is applied. So this peer serves no
//     newer state with them.
//   - While an operator's seal holds, no keys come back, not even after a restart.
//   - Without force, no request of an operator destroys the last copy of the root key
//     (lastkeys.go).
//
// Package seal has the cryptography. This package decides when to use it, and with which state.
package keymanager

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/internal/timeslice"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

const (
	loopStepTimeout = 5 * time.Second // bound on one step of a loop
	// KeeperCallTimeout bounds a call to one Keeper. It is shorter than a step, so that a step can
	// finish even if Keepers hang.
	KeeperCallTimeout = 3 * time.Second
	// maxUnsealBackoff bounds the pause between attempts to unseal.
	maxUnsealBackoff = 5 * time.Second
)

// Store serves requests that need the keys.
type Store interface {
	// Open starts serving. It fails if the cluster was sealed in the meantime.
	Open() error
	Close()
	Sealed() bool
	// RunSystemOp runs act and records it as an action of this peer itself. The parameter by is the
	// setting or the earlier request that caused it.
	RunSystemOp(requestID, op, triggeredBy, detail string, action func() error) error
}

// PeerKeyStatus is a member's report about its keys.
type PeerKeyStatus struct {
	ID               string
	IsUnreachable    bool // the member does not answer
	IsClusterForming bool // the member belongs to no formed cluster yet
	IsVoter          bool
	IsServing        bool     // the member serves requests with its keys
	ShareSetID       string   // share set whose root key it uses, in hex; empty if it has none
	KnownKeeperNames []string // names of the Keepers that it knows
}

// PeerDirectory reports the state of the members.
type PeerDirectory interface {
	// KeyStatuses asks every member, including this peer.
	KeyStatuses() []PeerKeyStatus
	// LeaderKeyStatus asks the leader. It returns false if no leader is known.
	LeaderKeyStatus() (PeerKeyStatus, bool)
	// OtherPeerIDs returns the ids of the other members.
	OtherPeerIDs() []string
	// PeerAllowlist returns the members as this peer knows them, for the Keepers.
	PeerAllowlist() keeper.PeerAllowlist
}

// Config has the settings of a Manager and the other parts of its peer.
type Config struct {
	PeerID    string // id of this peer
	DataDir   string // data directory; it contains the mark of a sealed peer
	Replica   *replica.Replica
	Seal      *seal.Seal
	Keepers   []Keeper
	Store     Store
	Peers     PeerDirectory
	Transport rpc.Transport
	Scheduler *timeslice.Scheduler // of all long requests at this peer
	// Incarnation returns the incarnation of the peer's data.
	Incarnation func() uint64
	// CheckMayUnseal returns an error if this peer may not have keys, for example because it is no longer a
	// member.
	CheckMayUnseal func() error
	// BeforeStoreOpens is called each time before the store opens. The store stays closed if it returns
	// an error.
	BeforeStoreOpens func(context.Context) error
	// CheckInitAllowed returns an error if the cluster should not get a root key.
	CheckInitAllowed func(context.Context) error

	ShareRefillInterval time.Duration // time between two refills of the Keepers
	KeyMaxAge           time.Duration // age at which a key is rotated; 0 means never
	// QuorumTime returns a time that a majority confirms, for the age of keys. KeyMaxAge needs it.
	QuorumTime func(context.Context) (time.Time, error)
	Now        func() time.Time
	Logger     *slog.Logger
}

// Manager manages the keys at one peer. It is safe for concurrent use.
type Manager struct {
	cfg     Config
	replica *replica.Replica
	seal    *seal.Seal
	store   Store
	log     *slog.Logger
	now     func() time.Time
	ctx     context.Context // ends when the peer stops

	shareCollector     *seal.ShareCollector // collected recovery shares
	keeperMonitor      *keeperMonitor
	peerAllowlistAlarm peerAllowlistAlarm
	wakeUnsealLoop     chan struct{} // wakes the unsealing loop
	// keyringMu orders the calls of seal.Follow: each view taken under it is newer than the previous
	// one.
	keyringMu sync.Mutex

	peerSealMu             sync.Mutex  // held while an operator seals or unseals this peer
	isPeerSealedByOperator atomic.Bool // an operator sealed this peer, not the cluster
	// keyLossReasonCount counts the reasons why this peer may soon lose its keys. While it is above 0, other
	// peers do not count on them.
	keyLossReasonCount  atomic.Int32
	pendingSelfRemovals *pendingSelfRemovals // removals of this peer that are in flight

	mu                sync.Mutex // guards reason
	missingKeysReason string     // why this peer lacks the keys that it should have
}

// New returns a Manager. It checks whether an operator has sealed this peer. All work ends with
// ctx.
func New(ctx context.Context, cfg Config) (*Manager, error) {
	c := &Manager{
		cfg:            cfg,
		replica:        cfg.Replica,
		seal:           cfg.Seal,
		store:          cfg.Store,
		log:            cfg.Logger,
		now:            cfg.Now,
		ctx:            ctx,
		shareCollector: seal.NewShareCollector(),
		wakeUnsealLoop: make(chan struct{}, 1),
	}
	c.keeperMonitor = &keeperMonitor{
		ctx:                 ctx,
		keepers:             cfg.Keepers,
		replica:             cfg.Replica,
		seal:                cfg.Seal,
		log:                 cfg.Logger,
		now:                 cfg.Now,
		lastContactByKeeper: make(map[string]time.Time),
	}
	c.pendingSelfRemovals = &pendingSelfRemovals{now: cfg.Now, expiryByRemovalID: make(map[string]time.Time)}
	if err := c.loadPeerSealedFlag(); err != nil {
		return nil, err
	}
	return c, nil
}

// RegisterHandlers starts to answer the calls of other peers.
func (c *Manager) RegisterHandlers() {
	rpc.Handle(c.cfg.Transport, rpcSeal, c.handleSeal)
	rpc.Handle(c.cfg.Transport, rpcProveShares, c.handleProveShares)
	rpc.Handle(c.cfg.Transport, rpcAnnouncePeerRemoval, c.pendingSelfRemovals.handleAnnouncement)
	rpc.Handle(c.cfg.Transport, rpcSubmitShare, c.handleSubmitShare)
	rpc.Handle(c.cfg.Transport, rpcTriggerUnseal, func(context.Context, struct{}) (struct{}, error) {
		c.TriggerUnseal()
		return struct{}{}, nil
	})
}

// Run runs the loops that unseal, refill and rotate, until the peer stops.
func (c *Manager) Run() {
	var loops sync.WaitGroup
	for _, loop := range []func(){c.runUnseal, c.runKeeperRefill, c.runKeyRotation} {
		loops.Go(loop)
	}
	loops.Wait()
}

// loopStepContext returns a context for one step of a loop.
func (c *Manager) loopStepContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(c.ctx, loopStepTimeout)
}

// Changed implements fsm.Observer.
func (c *Manager) Changed(d fsm.Delta) {
	if !d.SealStateChanged && !d.StateReplaced {
		return
	}
	if d.View.Seal().Sealed {
		// This runs while the entry is applied, so this peer serves no newer state with the keys.
		c.dropKeys()
	} else {
		// This also runs while the entry is applied. This peer publishes no later entry until it
		// uses the keys that the entry may need, or until it is sealed.
		_ = c.reloadKeyringFromLocalView()
	}
	c.TriggerUnseal()
}

// TriggerUnseal makes this peer check at once whether it should have keys.
func (c *Manager) TriggerUnseal() {
	select {
	case c.wakeUnsealLoop <- struct{}{}:
	default:
	}
}

// MarkStopping announces that this peer stops, so that other peers do not count on its keys.
func (c *Manager) MarkStopping() { c.keyLossReasonCount.Add(1) }

// MayLoseKeysSoon reports whether this peer may soon lose its keys.
//
// A notice counts only while the peer serves. Otherwise its report would show no sign of its keys,
// and the check of the removal would find nothing to lose.
func (c *Manager) MayLoseKeysSoon() bool {
	return c.keyLossReasonCount.Load() > 0 || c.pendingSelfRemovals.hasAny() && !c.store.Sealed()
}

// WipeCollectedShares wipes the collected recovery shares. In a running cluster, only the leader collects
// them.
func (c *Manager) WipeCollectedShares() { c.shareCollector.Close() }

// MissingKeysReason returns the reason why this peer lacks the keys that it should have, or an empty string.
func (c *Manager) MissingKeysReason() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.missingKeysReason
}

func (c *Manager) setMissingKeysReason(reason string) (changed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	changed = c.missingKeysReason != reason
	c.missingKeysReason = reason
	return changed
}
