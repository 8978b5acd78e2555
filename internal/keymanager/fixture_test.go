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

// testPeer is a Manager with a real state machine and a real seal. Its log applies commands at once,
// and its Keepers are in memory. It needs no cluster, network or certificate.
type testPeer struct {
	*keymanager.Manager
	t         *testing.T
	world     *fixture
	seal      *seal.Seal
	store     *fakeStore
	scheduler timeslice.Scheduler
	dir       string
	members   atomic.Pointer[[]keymanager.PeerKeyStatus] // reports of the other members, set by the test
	halt      func()                                     // ends the loops, and leaves the keys
	stop      func()
	// afterReport, if set, runs once, after the members have reported.
	afterReport atomic.Pointer[func()]
	// noKeys, if set, makes the test fail when the peer gets keys.
	noKeys atomic.Bool
}

// fixture is the data that outlasts a peer: the replicated state and the Keepers.
type fixture struct {
	log      *fakeLog
	keepers  []*fakeKeeper
	roster   atomic.Pointer[keeper.PeerAllowlist] // current members, set by the test
	ahead    atomic.Int64                         // nanoseconds by which the test has advanced the clock
	noRefill atomic.Bool                          // the Keepers take no shares
	frozen   atomic.Pointer[time.Time]            // if set, the time that the clock always shows
}

func (w *fixture) now() time.Time {
	if at := w.frozen.Load(); at != nil {
		return *at
	}
	return time.Now().Add(time.Duration(w.ahead.Load()))
}

func newFixture(t *testing.T) *fixture {
	w := &fixture{log: &fakeLog{machine: fsm.New(fsm.Options{})}}
	w.roster.Store(&keeper.PeerAllowlist{})
	for _, name := range []string{"keeper-1", "keeper-2", "keeper-3"} {
		w.keepers = append(w.keepers, &fakeKeeper{world: w, name: name, shares: map[seal.ShareRef][]byte{}})
	}
	if _, err := replica.New(w.log, w.log.machine, time.Now).ProposeCommand(ctx, &fsmpb.Command{
		Op: &fsmpb.Command_Found{Found: &fsmpb.Found{
			ClusterId:   bytes.Repeat([]byte{1}, 16),
			Incarnation: 1,
			Settings: &fsmpb.Settings{
				MaxVersions:     10,
				StateLimitBytes: 1 << 30,
				WireRecovery:    true,
				WindowEntries:   1 << 10,
			},
		}},
	}); err != nil {
		t.Fatal(err)
	}
	return w
}

// start starts the peer with the data directory dir, and its loops.
func (w *fixture) start(t *testing.T, dir string) *testPeer {
	t.Helper()
	ctx, cancel := context.WithCancel(ctx)
	keys := seal.New(seal.Config{Logger: slog.New(slog.DiscardHandler), KeeperCallTimeout: time.Minute})
	p := &testPeer{t: t, world: w, seal: keys, store: &fakeStore{machine: w.log.machine, seal: keys}, dir: dir}
	p.setMembers()
	var keepers []keymanager.Keeper
	for _, k := range w.keepers {
		keepers = append(keepers, k)
	}
	nothing := func(context.Context) error { return nil }
	var err error
	p.Manager, err = keymanager.New(ctx, keymanager.Config{
		PeerID:              "nexus-1",
		DataDir:             dir,
		Replica:             replica.New(w.log, w.log.machine, time.Now),
		Seal:                p.seal,
		Keepers:             keepers,
		Store:               p.store,
		Peers:               p,
		Transport:           fakeLink{},
		Scheduler:           &p.scheduler,
		Incarnation:         func() uint64 { return 1 },
		CheckMayUnseal:      func() error { return nil },
		BeforeStoreOpens:    p.beforeOpening,
		CheckInitAllowed:    nothing,
		ShareRefillInterval: time.Hour,
		Now:                 w.now,
		Logger:              slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	w.log.machine.Observe(p.Manager)
	p.RegisterHandlers()
	done := make(chan struct{})
	go func() { defer close(done); p.Run() }()
	p.halt = func() { cancel(); <-done }
	p.stop = sync.OnceFunc(func() {
		p.halt()
		p.seal.DropKeys()
		p.WipeCollectedShares()
	})
	t.Cleanup(p.stop)
	return p
}

func (p *testPeer) beforeOpening(context.Context) error {
	if p.noKeys.Load() && !p.seal.IsSealed() {
		p.t.Error("the peer has got keys")
	}
	return nil
}

// newUnsealedPeer starts a peer and initializes the cluster.
func newUnsealedPeer(t *testing.T) *testPeer {
	t.Helper()
	p := newFixture(t).start(t, t.TempDir())
	if err := p.Initialize(ctx, types.InitRequest{}); err != nil {
		t.Fatal(err)
	}
	if p.store.Sealed() {
		t.Fatal("it was initialized, and does not serve")
	}
	return p
}

// eventually waits until a condition holds.
func (p *testPeer) eventually(what string, is func() bool) {
	p.t.Helper()
	for deadline := time.Now().Add(time.Minute); !is(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			p.t.Fatalf("waited too long until %s: %s", what, p.MissingKeysReason())
		}
	}
}

// KeyStatuses implements keymanager.PeerDirectory. It returns this peer and the members that the test sets.
func (p *testPeer) KeyStatuses() []keymanager.PeerKeyStatus {
	if after := p.afterReport.Swap(nil); after != nil {
		defer (*after)()
	}
	self := keymanager.PeerKeyStatus{
		ID:               "nexus-1",
		IsVoter:          true,
		IsServing:        !p.store.Sealed(),
		KnownKeeperNames: []string{"keeper-1", "keeper-2", "keeper-3"},
	}
	if set, ok := p.seal.ShareSetInUse(); ok {
		self.ShareSetID = hex.EncodeToString(set[:])
	}
	return append([]keymanager.PeerKeyStatus{self}, *p.members.Load()...)
}

func (p *testPeer) setMembers(others ...keymanager.PeerKeyStatus) { p.members.Store(&others) }

// restartKeepers restarts every Keeper, so that all lose their shares.
func (w *fixture) restartKeepers() {
	for _, k := range w.keepers {
		k.restart()
	}
}

func (p *testPeer) PeerAllowlist() keeper.PeerAllowlist { return *p.world.roster.Load() }

func (p *testPeer) LeaderKeyStatus() (keymanager.PeerKeyStatus, bool) {
	return keymanager.PeerKeyStatus{}, false
}
func (p *testPeer) OtherPeerIDs() []string { return nil }

// fakeLog applies each command at once.
type fakeLog struct {
	machine *fsm.Machine
	mu      sync.Mutex // orders the commands
	index   uint64
	// beforeRead, if set, runs once, at the start of a read.
	beforeRead atomic.Pointer[func()]
}

func (l *fakeLog) Propose(_ context.Context, command []byte) ([]byte, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.index++
	results, err := l.machine.Apply(l.index, 1, [][]byte{command})
	if err != nil {
		return nil, err
	}
	return results[0], nil
}

func (l *fakeLog) WaitRead(context.Context) (uint64, error) {
	if before := l.beforeRead.Swap(nil); before != nil {
		(*before)()
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.index, nil
}

func (l *fakeLog) IsLeader() bool { return true }

// fakeStore opens unless the cluster is sealed or the peer has no keys.
type fakeStore struct {
	machine *fsm.Machine
	seal    *seal.Seal
	mu      sync.Mutex // orders Open and Close
	open    atomic.Bool
	// beforeArchiving, if set, runs when the peer has decided to archive keys.
	beforeArchiving atomic.Pointer[func()]
}

func (d *fakeStore) Open() error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.seal.IsSealed() {
		return seal.ErrSealed
	}
	if d.machine.View().Seal().Sealed {
		return seal.ErrOperatorSealed
	}
	d.open.Store(true)
	return nil
}

func (d *fakeStore) Close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.open.Store(false)
}

func (d *fakeStore) Sealed() bool { return !d.open.Load() }
func (d *fakeStore) RunSystemOp(_, op, _, _ string, action func() error) error {
	if before := d.beforeArchiving.Load(); before != nil && op == "key.archive" {
		(*before)()
	}
	return action()
}

// fakeLink delivers the calls of a peer to itself.
type fakeLink map[string]func(context.Context, []byte) ([]byte, error)

func (c fakeLink) Call(ctx context.Context, to, kind string, payload []byte) ([]byte, error) {
	if to != "nexus-1" && to != rpc.ToLeader {
		return nil, errDown
	}
	return c[kind](ctx, payload)
}

func (c fakeLink) Handle(kind string, h func(context.Context, []byte) ([]byte, error)) { c[kind] = h }

// fakeKeeper is a Keeper in memory.
type fakeKeeper struct {
	world *fixture
	name  string
	down  atomic.Bool // the Keeper neither gives nor proves its share

	// beforeProof, if set, runs once, when the Keeper is asked for a proof.
	beforeProof atomic.Pointer[func()]
	// beforeSettle, if set, runs once, when the Keeper is told to settle a set.
	beforeSettle atomic.Pointer[func()]
	statuses     atomic.Int64 // number of calls of Status

	mu     sync.Mutex // guards the fields below
	shares map[seal.ShareRef][]byte
	roster keeper.PeerAllowlist
	// onSettle, if set, replaces the next call of ActivateShare. The Keeper learns the roster that it returns.
	onSettle func() (keeper.PeerAllowlist, error)
}

var errDown = errors.New("it does not answer")

// restart drops the shares.
func (m *fakeKeeper) restart() {
	m.mu.Lock()
	defer m.mu.Unlock()
	clear(m.shares)
}

func (m *fakeKeeper) Name() string { return m.name }

func (m *fakeKeeper) PlaceShare(_ context.Context, slot seal.ShareRef, share []byte) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.world.noRefill.Load() {
		return errDown
	}
	m.shares[slot] = append([]byte(nil), share...)
	return nil
}

func (m *fakeKeeper) FetchShare(_ context.Context, slot seal.ShareRef) ([]byte, error) {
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

func (m *fakeKeeper) ActivateShare(_ context.Context, _ seal.ClusterRef, set [16]byte, _ uint64) (err error) {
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
	if r := *m.world.roster.Load(); r.LogIndex > m.roster.LogIndex {
		m.roster = r
	}
	for slot := range m.shares {
		if slot.Set != set {
			delete(m.shares, slot)
		}
	}
	return nil
}

func (m *fakeKeeper) ProveShare(ctx context.Context, slot seal.ShareRef, nonce [32]byte) ([32]byte, error) {
	if before := m.beforeProof.Swap(nil); before != nil {
		(*before)()
	}
	share, err := m.FetchShare(ctx, slot)
	if err != nil {
		return [32]byte{}, err
	}
	return seal.ShareProof(share, slot, m.name, nonce), nil
}

func (m *fakeKeeper) ListShares(context.Context) (slots []seal.ShareRef, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for slot := range m.shares {
		slots = append(slots, slot)
	}
	return slots, nil
}

func (m *fakeKeeper) Status(context.Context) (keeper.Status, error) {
	m.statuses.Add(1)
	m.mu.Lock()
	defer m.mu.Unlock()
	status := keeper.Status{Version: "test"}
	for slot := range m.shares {
		status.HeldShares = append(status.HeldShares, keeper.HeldShare{ShareRef: slot, AllowedPeerIDs: m.roster.IDs})
	}
	return status, nil
}
