// Package keymanager manages the keys at one peer. It gets them from the Keepers or from recovery
// shares, and follows the cluster's keyring. It drops them when an operator seals the cluster or
// the peer. It also gives Keepers their shares again, and rotates and replaces keys.
//
// The package assumes that the state machine calls Changed for each change, and that the door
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
	stepTimeout = 5 * time.Second // bound on one step of a loop
	// KeeperTimeout bounds a call to one Keeper. It is shorter than a step, so that a step can
	// finish even if Keepers hang.
	KeeperTimeout = 3 * time.Second
	// unsealRetry bounds the pause between attempts to unseal.
	unsealRetry = 5 * time.Second
)

// Door serves requests that need the keys.
type Door interface {
	// Open starts serving. It fails if the cluster was sealed in the meantime.
	Open() error
	Close()
	Sealed() bool
	// OfOwnAccord runs act and records it as an action of this peer itself. The parameter by is the
	// setting or the earlier request that caused it.
	OfOwnAccord(id, op, by, detail string, act func() error) error
}

// Holder is a member's report about its keys.
type Holder struct {
	ID       string
	Silent   bool // the member does not answer
	Forms    bool // the member belongs to no formed cluster yet
	Votes    bool
	Serves   bool     // the member serves requests with its keys
	ShareSet string   // share set whose root key it uses, in hex; empty if it has none
	Keepers  []string // names of the Keepers that it knows
}

// Members reports the state of the members.
type Members interface {
	// Holders asks every member, including this peer.
	Holders() []Holder
	// Leader asks the leader. It returns false if no leader is known.
	Leader() (Holder, bool)
	// Others returns the ids of the other members.
	Others() []string
	// Roster returns the members as this peer knows them, for the Keepers.
	Roster() keeper.Roster
}

// Config has the settings of a Custody and the other parts of its peer.
type Config struct {
	ID      string // id of this peer
	Dir     string // data directory; it contains the mark of a sealed peer
	Replica *replica.Replica
	Seal    *seal.Seal
	Keepers []Keeper
	Door    Door
	Members Members
	Link    rpc.Link
	Turns   *timeslice.Turns // of all long requests at this peer
	// Incarnation returns the incarnation of the peer's data.
	Incarnation func() uint64
	// Barred returns an error if this peer may not have keys, for example because it is no longer a
	// member.
	Barred func() error
	// BeforeOpening is called each time before the door opens. The door stays closed if it returns
	// an error.
	BeforeOpening func(context.Context) error
	// MayInitialise returns an error if the cluster should not get a root key.
	MayInitialise func(context.Context) error

	KeeperInterval time.Duration // time between two refills of the Keepers
	KeyMaxAge      time.Duration // age at which a key is rotated; 0 means never
	// AgreedTime returns a time that a majority confirms, for the age of keys. KeyMaxAge needs it.
	AgreedTime func(context.Context) (time.Time, error)
	Now        func() time.Time
	Logger     *slog.Logger
}

// Custody manages the keys at one peer. It is safe for concurrent use.
type Custody struct {
	cfg     Config
	replica *replica.Replica
	seal    *seal.Seal
	door    Door
	log     *slog.Logger
	now     func() time.Time
	life    context.Context // ends when the peer stops

	collector *seal.Collector // collected recovery shares
	keepers   *keepers
	rosters   rosterAlarm
	wake      chan struct{} // wakes the unsealing loop
	// keyring orders the calls of seal.Follow: each view taken under it is newer than the previous
	// one.
	keyring sync.Mutex

	marking    sync.Mutex  // held while an operator seals or unseals this peer
	peerSealed atomic.Bool // an operator sealed this peer, not the cluster
	// leaving counts the reasons why this peer may soon lose its keys. While it is above 0, other
	// peers do not count on them.
	leaving atomic.Int32
	notices *notices // removals of this peer that are in flight

	mu     sync.Mutex // guards reason
	reason string     // why this peer lacks the keys that it should have
}

// New returns a Custody. It checks whether an operator has sealed this peer. All work ends with
// life.
func New(life context.Context, cfg Config) (*Custody, error) {
	c := &Custody{cfg: cfg, replica: cfg.Replica, seal: cfg.Seal, door: cfg.Door, log: cfg.Logger, now: cfg.Now, life: life,
		collector: seal.NewCollector(), wake: make(chan struct{}, 1)}
	c.keepers = &keepers{life: life, list: cfg.Keepers, replica: cfg.Replica, seal: cfg.Seal, log: cfg.Logger, now: cfg.Now, contact: make(map[string]time.Time)}
	c.notices = &notices{now: cfg.Now, expiry: make(map[string]time.Time)}
	if err := c.findMark(); err != nil {
		return nil, err
	}
	return c, nil
}

// Serve starts to answer the calls of other peers.
func (c *Custody) Serve() {
	rpc.Serve(c.cfg.Link, callSeal, c.sealHere)
	rpc.Serve(c.cfg.Link, callProve, c.proveHere)
	rpc.Serve(c.cfg.Link, callNotice, c.notices.receive)
	rpc.Serve(c.cfg.Link, callShare, c.collectHere)
	rpc.Serve(c.cfg.Link, callWake, func(context.Context, struct{}) (struct{}, error) { c.Wake(); return struct{}{}, nil })
}

// Run runs the loops that unseal, refill and rotate, until the peer stops.
func (c *Custody) Run() {
	var loops sync.WaitGroup
	for _, loop := range []func(){c.runUnseal, c.runRefill, c.runRotate} {
		loops.Go(loop)
	}
	loops.Wait()
}

// step returns a context for one step of a loop.
func (c *Custody) step() (context.Context, context.CancelFunc) {
	return context.WithTimeout(c.life, stepTimeout)
}

// Changed implements fsm.Observer.
func (c *Custody) Changed(d fsm.Delta) {
	if !d.Seal && !d.Reset {
		return
	}
	if d.View.Seal().Sealed {
		// This runs while the entry is applied, so this peer serves no newer state with the keys.
		c.drop()
	} else {
		// This also runs while the entry is applied. This peer publishes no later entry until it
		// uses the keys that the entry may need, or until it is sealed.
		_ = c.follow()
	}
	c.Wake()
}

// Wake makes this peer check at once whether it should have keys.
func (c *Custody) Wake() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// Leaves announces that this peer stops, so that other peers do not count on its keys.
func (c *Custody) Leaves() { c.leaving.Add(1) }

// Leaving reports whether this peer may soon lose its keys.
//
// A notice counts only while the peer serves. Otherwise its report would show no sign of its keys,
// and the check of the removal would find nothing to lose.
func (c *Custody) Leaving() bool {
	return c.leaving.Load() > 0 || c.notices.hasAny() && !c.door.Sealed()
}

// DropCollected wipes the collected recovery shares. In a running cluster, only the leader collects
// them.
func (c *Custody) DropCollected() { c.collector.Close() }

// Reason returns the reason why this peer lacks the keys that it should have, or an empty string.
func (c *Custody) Reason() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.reason
}

func (c *Custody) setReason(reason string) (changed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	changed = c.reason != reason
	c.reason = reason
	return changed
}
