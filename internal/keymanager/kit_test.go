package keymanager_test

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/internal/timeslice"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

var ctx = context.Background()

// peer is a Custody with a real state machine and a real seal. Its log applies commands at once,
// and its Keepers are in memory. It needs no cluster, network or certificate.
type peer struct {
	*keymanager.Custody
	t       *testing.T
	world   *world
	seal    *seal.Seal
	door    *door
	turns   timeslice.Turns
	dir     string
	members atomic.Pointer[[]keymanager.Holder] // reports of the other members, set by the test
	halt    func()                              // ends the loops, and leaves the keys
	stop    func()
	// afterReport, if set, runs once, after the members have reported.
	afterReport atomic.Pointer[func()]
	// noKeys, if set, makes the test fail when the peer gets keys.
	noKeys atomic.Bool
}

// world is the data that outlasts a peer: the replicated state and the Keepers.
type world struct {
	log      *log
	keepers  []*memory
	roster   atomic.Pointer[keeper.Roster] // current members, set by the test
	ahead    atomic.Int64                  // nanoseconds by which the test has advanced the clock
	noRefill atomic.Bool                   // the Keepers take no shares
	frozen   atomic.Pointer[time.Time]     // if set, the time that the clock always shows
}

func (w *world) now() time.Time {
	if at := w.frozen.Load(); at != nil {
		return *at
	}
	return time.Now().Add(time.Duration(w.ahead.Load()))
}

func newWorld(t *testing.T) *world {
	w := &world{log: &log{machine: fsm.New(fsm.Options{})}}
	w.roster.Store(&keeper.Roster{})
	for _, name := range []string{"keeper-1", "keeper-2", "keeper-3"} {
		w.keepers = append(w.keepers, &memory{world: w, name: name, shares: map[seal.Slot][]byte{}})
	}
	if _, err := replica.New(w.log, w.log.machine, time.Now).Command(ctx, &fsmpb.Command{Op: &fsmpb.Command_Found{Found: &fsmpb.Found{ClusterId: bytes.Repeat([]byte{1}, 16), Incarnation: 1,
		Settings: &fsmpb.Settings{MaxVersions: 10, StateLimitBytes: 1 << 30, WireRecovery: true, WindowEntries: 1 << 10}}}}); err != nil {
		t.Fatal(err)
	}
	return w
}

// start starts the peer with the data directory dir, and its loops.
func (w *world) start(t *testing.T, dir string) *peer {
	t.Helper()
	life, cancel := context.WithCancel(ctx)
	keys := seal.New(seal.Config{Logger: slog.New(slog.DiscardHandler), KeeperTimeout: time.Minute})
	p := &peer{t: t, world: w, seal: keys, door: &door{machine: w.log.machine, seal: keys}, dir: dir}
	p.setMembers()
	var keepers []keymanager.Keeper
	for _, k := range w.keepers {
		keepers = append(keepers, k)
	}
	nothing := func(context.Context) error { return nil }
	var err error
	p.Custody, err = keymanager.New(life, keymanager.Config{ID: "nexus-1", Dir: dir, Replica: replica.New(w.log, w.log.machine, time.Now), Seal: p.seal, Keepers: keepers,
		Door: p.door, Members: p, Link: calls{}, Turns: &p.turns, Incarnation: func() uint64 { return 1 }, Barred: func() error { return nil }, BeforeOpening: p.beforeOpening, MayInitialise: nothing,
		KeeperInterval: time.Hour, Now: w.now, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	w.log.machine.Observe(p.Custody)
	p.Serve()
	done := make(chan struct{})
	go func() { defer close(done); p.Run() }()
	p.halt = func() { cancel(); <-done }
	p.stop = sync.OnceFunc(func() {
		p.halt()
		p.seal.Lock()
		p.DropCollected()
	})
	t.Cleanup(p.stop)
	return p
}

func (p *peer) beforeOpening(context.Context) error {
	if p.noKeys.Load() && !p.seal.Sealed() {
		p.t.Error("the peer has got keys")
	}
	return nil
}

// opened starts a peer and initialises the cluster.
func opened(t *testing.T) *peer {
	t.Helper()
	p := newWorld(t).start(t, t.TempDir())
	if err := p.Initialise(ctx, types.InitRequest{}); err != nil {
		t.Fatal(err)
	}
	if p.door.Sealed() {
		t.Fatal("it was initialised, and does not serve")
	}
	return p
}

// eventually waits until a condition holds.
func (p *peer) eventually(what string, is func() bool) {
	p.t.Helper()
	for deadline := time.Now().Add(time.Minute); !is(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			p.t.Fatalf("waited too long until %s: %s", what, p.Reason())
		}
	}
}

// Holders implements keymanager.Members. It returns this peer and the members that the test sets.
func (p *peer) Holders() []keymanager.Holder {
	if after := p.afterReport.Swap(nil); after != nil {
		defer (*after)()
	}
	self := keymanager.Holder{ID: "nexus-1", Votes: true, Serves: !p.door.Sealed(), Keepers: []string{"keeper-1", "keeper-2", "keeper-3"}}
	if set, ok := p.seal.ShareSetInUse(); ok {
		self.ShareSet = hex.EncodeToString(set[:])
	}
	return append([]keymanager.Holder{self}, *p.members.Load()...)
}

func (p *peer) setMembers(others ...keymanager.Holder) { p.members.Store(&others) }

// lose restarts every Keeper, so that all lose their shares.
func (w *world) lose() {
	for _, k := range w.keepers {
		k.restart()
	}
}

func (p *peer) Roster() keeper.Roster { return *p.world.roster.Load() }

func (p *peer) Leader() (keymanager.Holder, bool) { return keymanager.Holder{}, false }
func (p *peer) Others() []string                  { return nil }

// log applies each command at once.
type log struct {
	machine *fsm.Machine
	mu      sync.Mutex // orders the commands
	index   uint64
	// beforeRead, if set, runs once, at the start of a read.
	beforeRead atomic.Pointer[func()]
}

func (l *log) Propose(_ context.Context, command []byte) ([]byte, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.index++
	results, err := l.machine.Apply(l.index, 1, [][]byte{command})
	if err != nil {
		return nil, err
	}
	return results[0], nil
}

func (l *log) WaitRead(context.Context) (uint64, error) {
	if before := l.beforeRead.Swap(nil); before != nil {
		(*before)()
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.index, nil
}

func (l *log) Leads() bool { return true }

// door opens unless the cluster is sealed or the peer has no keys.
type door struct {
	machine *fsm.Machine
	seal    *seal.Seal
	mu      sync.Mutex // orders Open and Close
	open    atomic.Bool
	// beforeArchiving, if set, runs when the peer has decided to archive keys.
	beforeArchiving atomic.Pointer[func()]
}

func (d *door) Open() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.seal.Sealed() {
		return seal.ErrSealed
	}
	if d.machine.View().Seal().Sealed {
		return seal.ErrOperatorSealed
	}
	d.open.Store(true)
	return nil
}

func (d *door) Close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.open.Store(false)
}

func (d *door) Sealed() bool { return !d.open.Load() }
func (d *door) OfOwnAccord(_, op, _, _ string, act func() error) error {
	if before := d.beforeArchiving.Load(); before != nil && op == "key.archive" {
		(*before)()
	}
	return act()
}

// calls delivers the calls of a peer to itself.
type calls map[string]func(context.Context, []byte) ([]byte, error)

func (c calls) Call(ctx context.Context, to, kind string, payload []byte) ([]byte, error) {
	if to != "nexus-1" && to != rpc.Leader {
		return nil, errDown
	}
	return c[kind](ctx, payload)
}

func (c calls) Handle(kind string, h func(context.Context, []byte) ([]byte, error)) { c[kind] = h }

// memory is a Keeper in memory.
type memory struct {
	world *world
	name  string
	down  atomic.Bool // the Keeper neither gives nor proves its share

	// beforeProof, if set, runs once, when the Keeper is asked for a proof.
	beforeProof atomic.Pointer[func()]
	// beforeSettle, if set, runs once, when the Keeper is told to settle a set.
	beforeSettle atomic.Pointer[func()]
	statuses     atomic.Int64 // number of calls of Status

	mu     sync.Mutex // guards the fields below
	shares map[seal.Slot][]byte
	roster keeper.Roster
	// onSettle, if set, replaces the next call of Settle. The Keeper learns the roster that it returns.
	onSettle func() (keeper.Roster, error)
}

var errDown = errors.New("it does not answer")

// restart drops the shares.
func (m *memory) restart() {
	m.mu.Lock()
	defer m.mu.Unlock()
	clear(m.shares)
}

func (m *memory) Name() string { return m.name }

func (m *memory) Place(_ context.Context, slot seal.Slot, share []byte) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.world.noRefill.Load() {
		return errDown
	}
	m.shares[slot] = append([]byte(nil), share...)
	return nil
}

func (m *memory) Fetch(_ context.Context, slot seal.Slot) ([]byte, error) {
	if m.down.Load() {
		return nil, errDown
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if share, ok := m.shares[slot]; ok {
		return append([]byte(nil), share...), nil
	}
	return nil, seal.ErrNoShare
}

func (m *memory) Settle(_ context.Context, _ seal.ClusterRef, set [16]byte, _ uint64) (err error) {
	if before := m.beforeSettle.Swap(nil); before != nil {
		(*before)()
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if instead := m.onSettle; instead != nil {
		m.onSettle = nil
		m.roster, err = instead()
		return err
	}
	if r := *m.world.roster.Load(); r.Index > m.roster.Index {
		m.roster = r
	}
	for slot := range m.shares {
		if slot.Set != set {
			delete(m.shares, slot)
		}
	}
	return nil
}

func (m *memory) Prove(ctx context.Context, slot seal.Slot, nonce [32]byte) ([32]byte, error) {
	if before := m.beforeProof.Swap(nil); before != nil {
		(*before)()
	}
	share, err := m.Fetch(ctx, slot)
	if err != nil {
		return [32]byte{}, err
	}
	return seal.Proof(share, slot, m.name, nonce), nil
}

func (m *memory) Holds(context.Context) (slots []seal.Slot, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for slot := range m.shares {
		slots = append(slots, slot)
	}
	return slots, nil
}

func (m *memory) Status(context.Context) (keeper.Status, error) {
	m.statuses.Add(1)
	m.mu.Lock()
	defer m.mu.Unlock()
	status := keeper.Status{Version: "test"}
	for slot := range m.shares {
		status.Slots = append(status.Slots, keeper.HeldSlot{Slot: slot, Members: m.roster.IDs})
	}
	return status, nil
}
