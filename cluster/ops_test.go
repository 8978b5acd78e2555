package cluster_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"

	"github.com/spike-ha/spike-ha/cluster"
	"github.com/spike-ha/spike-ha/cluster/internal/clustertest"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/cluster/internal/storage"
)

// load proposes unique commands at all peers until it is stopped. It sorts the commands by the
// answers that their proposers got.
type load struct {
	wg   sync.WaitGroup
	stop chan struct{}

	mu                 sync.Mutex
	acked, lost, never map[string]bool
}

func startLoad(c *clustertest.Cluster, writers int) *load {
	l := &load{stop: make(chan struct{}), acked: map[string]bool{}, lost: map[string]bool{}, never: map[string]bool{}}
	var nodes []*cluster.Node
	for _, p := range c.Peers {
		nodes = append(nodes, c.Nodes[p.ID])
	}
	for w := range writers {
		l.wg.Add(1)
		go func() {
			defer l.wg.Done()
			n := nodes[w%len(nodes)]
			for i := 0; ; i++ {
				select {
				case <-l.stop:
					return
				default:
				}
				cmd := fmt.Sprintf("w%d-%d", w, i)
				ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
				_, err := n.Propose(ctx, []byte(cmd))
				cancel()
				l.mu.Lock()
				switch {
				case err == nil:
					l.acked[cmd] = true
				case errors.Is(err, cluster.ErrUnknownOutcome):
					l.lost[cmd] = true
				case errors.Is(err, cluster.ErrNoLeader), errors.Is(err, cluster.ErrNotReady),
					errors.Is(err, cluster.ErrStopped), errors.Is(err, cluster.ErrOverloaded):
					l.never[cmd] = true
				default:
					panic(err)
				}
				l.mu.Unlock()
				if errors.Is(err, cluster.ErrStopped) {
					return
				}
			}
		}()
	}
	return l
}

func (l *load) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.acked)
}

// check compares these answers with the commands that were applied.
func (l *load) check(t *testing.T, applied []string) {
	t.Helper()
	close(l.stop)
	l.wg.Wait()
	seen := map[string]bool{}
	for _, a := range applied {
		if seen[a] {
			t.Errorf("%s was applied twice", a)
		}
		seen[a] = true
		if l.never[a] {
			t.Errorf("%s was applied, but its proposer was told that it was not proposed", a)
		}
	}
	for a := range l.acked {
		if !seen[a] {
			t.Errorf("%s was acknowledged and is not there", a)
		}
	}
	t.Logf("%d acknowledged, %d unknown, %d certainly not proposed, %d applied",
		len(l.acked), len(l.lost), len(l.never), len(applied))
}

func TestAcknowledgementsOverLeaderShutdowns(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Leader()
	l := startLoad(c, 12)
	for range 2 {
		at := l.count()
		eventually(t, "progress", func() bool { return l.count() > at+100 })
		old := c.Leader()
		c.Stop(old.ID())
		at = l.count()
		eventually(t, "progress without the old leader", func() bool { return l.count() > at+100 })
		c.Start(old.ID())
		c.Leader()
	}
	eventually(t, "the end of the load", func() bool { return l.count() > 500 })
	l.wait(t)
	l.check(t, c.WaitInSync())
}

func (l *load) wait(t *testing.T) {
	t.Helper()
	close(l.stop)
	l.wg.Wait()
	l.stop = make(chan struct{})
}

func TestSlowAcknowledgementsOverPartitions(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Leader()
	l := startLoad(c, 12)
	for range 3 {
		at := l.count()
		eventually(t, "progress", func() bool { return l.count() > at+50 })
		old := c.Leader()
		for _, p := range c.Peers {
			if p.ID != old.ID() {
				c.Net.Cut(old.ID(), p.ID)
			}
		}
		at = l.count()
		eventually(t, "progress on the majority's side", func() bool { return l.count() > at+50 })
		c.Net.Heal()
		c.Leader()
	}
	l.wait(t)
	c.Leader()
	c.Propose(c.Nodes["n1"], "last")
	l.check(t, c.WaitInSync())
}

// A read on any peer shows every command that was acknowledged before the read began, even while
// leadership moves.
func TestReadsAreLinearizable(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	c.Leader()
	var acked atomic.Uint64
	var rounds atomic.Int64
	stop := make(chan struct{})
	var wg sync.WaitGroup
	defer func() { // before the peers stop, also after a failure
		close(stop)
		wg.Wait()
	}()
	for w := range 3 {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for i := 0; ; i++ {
				select {
				case <-stop:
					return
				default:
				}
				r, err := c.Nodes[c.Peers[rand.IntN(3)].ID].Propose(context.Background(),
					fmt.Appendf(nil, "%d-%d", w, i))
				if err != nil {
					continue
				}
				for {
					was := acked.Load()
					if r.Index <= was || acked.CompareAndSwap(was, r.Index) {
						break
					}
				}
			}
		}()
	}
	for range 6 {
		wg.Add(1)
		go func() {
			defer wg.Done()
			for {
				select {
				case <-stop:
					return
				default:
				}
				id := c.Peers[rand.IntN(3)].ID
				must := acked.Load()
				index, err := c.Nodes[id].WaitRead(context.Background())
				if err != nil {
					continue
				}
				rounds.Add(1)
				sm := c.Journals[id]
				saw := sm.Last()
				if saw < must || index < must || saw < index {
					t.Errorf("%s: %d was acknowledged before the read, index %d, state at %d", id, must, index, saw)
				}
			}
		}()
	}
	for range 4 {
		at := rounds.Load()
		eventually(t, "reads", func() bool { return rounds.Load() > at+200 })
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		_ = c.Leader().TransferLeadership(ctx, "")
		cancel()
	}
}

// A deposed leader that does not know it yet must not answer a read.
func TestStaleLeaderCannotRead(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		if id == "n1" { // n1 takes itself for the leader for a long time
			cfg.Timing = cluster.Timing{
				HeartbeatTimeout:   10 * time.Second,
				ElectionTimeout:    10 * time.Second,
				LeaderLeaseTimeout: 10 * time.Second,
			}
		}
	}
	c.StartAll()
	eventually(t, "n1 leads", func() bool {
		l := c.Leader()
		if l.ID() == "n1" {
			return true
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		defer cancel()
		_ = l.TransferLeadership(ctx, "n1")
		return false
	})
	if _, err := c.Nodes["n1"].WaitRead(context.Background()); err != nil {
		t.Fatal(err)
	}
	c.Net.Cut("n1", "n2")
	c.Net.Cut("n1", "n3")
	eventually(t, "another leader", func() bool {
		return c.Nodes["n2"].Status().State == cluster.StateLeader ||
			c.Nodes["n3"].Status().State == cluster.StateLeader
	})
	r := c.Propose(c.Nodes["n2"], "newer")
	if s := c.Nodes["n1"].Status(); s.State != cluster.StateLeader {
		t.Fatalf("the old leader found out too early: %+v", s)
	}
	ctx, cancel := context.WithTimeout(context.Background(), 500*time.Millisecond)
	defer cancel()
	if index, err := c.Nodes["n1"].WaitRead(ctx); !errors.Is(err, cluster.ErrNotReady) {
		t.Errorf("the deposed leader answered %d (%v), acknowledged was %d", index, err, r.Index)
	}
}

// Without the barrier, the read would wait for the commit timeout.
func TestIdleFollowerCatchesUpAtOnce(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(_ string, cfg *cluster.Config) { cfg.Timing.CommitTimeout = time.Hour }
	c.StartAll()
	l, f := c.Leader(), c.Follower()
	for i := range 5 {
		c.Propose(l, fmt.Sprint(i))
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		if _, err := f.WaitRead(ctx); err != nil {
			t.Fatal(err)
		}
		cancel()
		if !c.Journals[f.ID()].Has(fmt.Sprint(i)) {
			t.Fatal("read before it was applied")
		}
	}
}

func TestSlowSnapshotsAndCatchingUp(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(_ string, cfg *cluster.Config) { cfg.SnapshotAfterLogBytes = 64 << 10 }
	c.StartAll()
	l := c.Leader()
	f := c.Follower()
	c.Propose(l, "first")
	c.Stop(f.ID())
	pad := string(bytes.Repeat([]byte("x"), 2048))
	for i := range 400 {
		c.Propose(l, fmt.Sprint(i, pad))
	}
	eventually(t, "a snapshot and a short log", func() bool {
		first, err := l.Data().Log.FirstIndex()
		return err == nil && first > 20 && l.Status().SnapshotIndex > 20
	})
	c.Start(f.ID())
	if got := c.WaitInSync(); len(got) != 401 {
		t.Errorf("%d commands", len(got))
	}
	if s := c.Nodes[f.ID()]; s.AppliedIndex() != l.AppliedIndex() {
		t.Errorf("applied %d, the leader %d", s.AppliedIndex(), l.AppliedIndex())
	}
	c.Propose(c.Nodes[f.ID()], "second")
	before := c.WaitInSync()
	c.StopAll()
	c.StartAll()
	for id, n := range c.Nodes {
		if _, err := n.WaitRead(context.Background()); err != nil {
			t.Fatal(err)
		}
		if got := c.Journals[id].All(); len(got) != len(before) {
			t.Errorf("%s has %d commands after a restart, not %d", id, len(got), len(before))
		}
	}
	// A damaged snapshot is reported. The peer does not use an older one instead.
	c.Stop("n1")
	list, err := filepath.Glob(filepath.Join(c.Dir, "n1", "snapshots", "*", "state.bin"))
	must(t, err)
	for _, p := range list {
		b, err := os.ReadFile(p)
		must(t, err)
		b[len(b)-1] ^= 1
		must(t, os.WriteFile(p, b, 0o600))
	}
	if err := c.TryStart("n1"); !errors.Is(err, cluster.ErrCorruptSnapshot) {
		t.Errorf("damaged snapshot: %v", err)
	}
}

// A peer without its log file has lost its term and vote, even when snapshots are left. It must not
// vote again.
func TestLostLogBesideASnapshot(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	l := c.Leader()
	c.Propose(l, "only")
	must(t, l.TakeSnapshot())
	id := l.ID()
	c.Stop(id)
	must(t, os.Remove(filepath.Join(c.Dir, id, storage.LogFile)))
	if err := c.TryStart(id); !errors.Is(err, cluster.ErrRaftDataLost) {
		t.Errorf("a peer started without its term and vote: %v", err)
	}
}

// A peer that was restored from a snapshot must reach the index of a read, even when the snapshot
// ends in a barrier.
func TestReadAfterASnapshotThatEndsInABarrier(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	l := c.Leader()
	c.Propose(l, "only")
	r := l.Raft()
	for range 3 {
		must(t, r.Barrier(time.Second).Error())
	}
	must(t, l.TakeSnapshot())
	if s := l.Status(); s.SnapshotIndex <= s.AppliedIndex {
		t.Fatalf("the snapshot does not end in a barrier: %+v", s)
	}
	id := l.ID()
	c.Stop(id)
	c.Start(id)
	c.Leader()
	for at, n := range c.Nodes {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		if _, err := n.WaitRead(ctx); err != nil {
			t.Errorf("%s: %v", at, err)
		}
		cancel()
		if n.AppliedIndex() != c.Nodes[id].AppliedIndex() {
			t.Errorf("%s applied %d, %s %d", at, n.AppliedIndex(), id, c.Nodes[id].AppliedIndex())
		}
	}
}

func TestCorruptEntryAtStart(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1")
	c.StartAll()
	n := c.Leader()
	for i := range 10 {
		c.Propose(n, fmt.Sprintf("command-%d", i))
	}
	c.StopAll()
	path := filepath.Join(c.Dir, "n1", storage.LogFile)
	db, err := bbolt.Open(path, 0o600, nil)
	must(t, err)
	var key []byte
	must(t, db.Update(func(tx *bbolt.Tx) error {
		b := tx.Bucket([]byte("logs"))
		k, v := b.Cursor().Last()
		key = bytes.Clone(k)
		v = bytes.Clone(v)
		i := bytes.Index(v, []byte("command-9"))
		v[i] ^= 0x20
		return b.Put(key, v)
	}))
	must(t, db.Close())
	var corrupt *cluster.CorruptLogError
	if err := c.TryStart("n1"); !errors.As(err, &corrupt) || corrupt.File != path || corrupt.Index != uint64(key[7]) {
		t.Errorf("flipped bit: %v", err)
	}
	db, err = bbolt.Open(path, 0o600, nil)
	must(t, err)
	must(t, db.Update(func(tx *bbolt.Tx) error {
		key[7]--
		return tx.Bucket([]byte("logs")).Delete(key)
	}))
	must(t, db.Close())
	if err := c.TryStart("n1"); !errors.As(err, &corrupt) || corrupt.Index != uint64(key[7]) {
		t.Errorf("missing entry: %v", err)
	}
}

// When a checksum does not match at run time, the peer stops without a panic.
func TestSlowCorruptEntryAtRunTimeStopsThePeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.PreferFirstPeer
	c.StartAll()
	l, f := c.Leader(), c.Follower()
	c.Stop(f.ID())
	bad := c.Propose(l, "bad").Index
	for i := range storage.LogCacheEntries + 10 {
		c.Propose(l, fmt.Sprint(i))
	}
	var e raft.Log
	must(t, l.Data().Log.RawBoltStore().GetLog(bad, &e))
	e.Data = append([]byte(nil), e.Data...)
	e.Data[len(e.Data)-1] ^= 1
	must(t, l.Data().Log.RawBoltStore().StoreLog(&e))
	c.Start(f.ID()) // this peer needs the damaged entry
	select {
	case <-l.Done():
	// The library contacts a peer that was silent for long only after ten seconds.
	case <-time.After(time.Minute):
		t.Fatal("the peer goes on with a damaged log")
	}
	var corrupt *cluster.CorruptLogError
	if err := l.Err(); !errors.As(err, &corrupt) || corrupt.Index != bad {
		t.Errorf("it stopped because of: %v", err)
	}
	delete(c.Nodes, l.ID())
	c.Leader()
	c.Propose(c.Nodes[f.ID()], "others go on")
	if got := c.WaitInSync(); got[0] != "bad" {
		t.Errorf("the damage spread: %q", got[0])
	}
}

// A command that the state machine does not know is never acknowledged.
func TestStateMachineThatCannotGoOnStopsThePeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.StartAll()
	l := c.Leader()
	c.Propose(l, "fine")
	for _, sm := range c.Journals {
		sm.FailOn("poison")
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if _, err := l.Propose(ctx, []byte("poison")); !errors.Is(err, cluster.ErrUnknownOutcome) {
		t.Errorf("the proposer was told: %v", err)
	}
	// The next leader also meets the entry and stops. The last peer may never learn that the entry
	// was committed.
	stopped := func() map[string]*cluster.Node {
		m := map[string]*cluster.Node{}
		for id, n := range c.Nodes {
			select {
			case <-n.Done():
				m[id] = n
			default:
			}
		}
		return m
	}
	eventually(t, "two peers to stop", func() bool { return len(stopped()) >= 2 })
	for id, n := range stopped() {
		if n.Err() == nil {
			t.Errorf("%s stopped without a reason", id)
		}
		if _, err := n.Propose(ctx, []byte("x")); !errors.Is(err, cluster.ErrStopped) {
			t.Errorf("propose at a stopped peer: %v", err)
		}
		if _, err := n.WaitRead(ctx); !errors.Is(err, cluster.ErrStopped) {
			t.Errorf("read at a stopped peer: %v", err)
		}
		if s := n.Status(); s.State != cluster.StateStopped || s.Problem == nil {
			t.Errorf("%+v", s)
		}
	}
	for id, sm := range c.Journals { // the last peer may not have learned either that the first entry was committed
		if got := sm.All(); len(got) > 1 || len(got) == 0 && stopped()[id] != nil {
			t.Errorf("%s applied %q", id, got)
		}
	}
}

// A leader whose disk hangs continues to send heartbeats. It must still stop within a limited time,
// so that another peer can lead.
func TestHangingDiskStopsThePeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	var hung atomic.Pointer[string]
	release := make(chan struct{})
	c.Configure = func(id string, cfg *cluster.Config) {
		withManualWatchdogTicks(id, cfg)
		cfg.SetBeforeStore(func() error {
			if at := hung.Load(); at != nil && *at == id {
				<-release
			}
			return nil
		})
	}
	c.StartAll()
	l := c.Leader()
	c.Propose(l, "before")
	hung.Store(new(l.ID()))
	proposed := make(chan error, 1)
	go func() {
		_, err := l.Propose(clustertest.Context(t), []byte("during"))
		proposed <- err
	}()
	eventually(t, "the write to begin", func() bool { return l.Data().Log.WriteBeginEndCount()%2 == 1 })
	eventually(t, "the watchdog to stop the peer", func() bool { return !tick(l) })
	if err := <-proposed; !errors.Is(err, cluster.ErrUnknownOutcome) {
		t.Errorf("the proposer was told: %v", err)
	}
	<-l.Done()
	if !errors.Is(l.Err(), cluster.ErrDiskHung) {
		t.Errorf("it stopped because of %v", l.Err())
	}
	delete(c.Nodes, l.ID())
	c.Propose(c.Leader(), "after")
	if err := c.TryStart(l.ID()); !errors.Is(err, cluster.ErrDirInUse) {
		t.Errorf("a second life began while the first waits for the disk: %v", err)
	}
	close(release)
	hung.Store(nil)
	eventually(t, "the first life to end", func() bool { return c.TryStart(l.ID()) == nil })
	c.Propose(c.Nodes[l.ID()], "again")
	c.WaitInSync()
}

// A leader that cannot write its log stops. It acknowledges nothing, and gives up leadership.
func TestFailingDiskStopsThePeer(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	var broken atomic.Pointer[string]
	c.Configure = func(id string, cfg *cluster.Config) {
		cfg.SetBeforeStore(func() error {
			if at := broken.Load(); at != nil && *at == id {
				return errors.New("no space left on device")
			}
			return nil
		})
	}
	c.StartAll()
	l, f := c.Leader(), c.Follower()
	c.Propose(l, "before")
	broken.Store(new(l.ID()))
	if _, err := l.Propose(context.Background(), []byte("during")); !errors.Is(err, cluster.ErrUnknownOutcome) {
		t.Errorf("the proposer was told: %v", err)
	}
	select {
	case <-l.Done():
	case <-time.After(20 * time.Second):
		t.Fatal("the peer goes on without a disk")
	}
	if l.Err() == nil {
		t.Error("it stopped without a reason")
	}
	delete(c.Nodes, l.ID())
	c.Leader() // otherwise the proposal may go to the leader that is stopping
	c.Propose(f, "after")
	if got := c.WaitInSync(); len(got) != 2 {
		t.Errorf("%q", got)
	}
	broken.Store(nil)
	c.Start(l.ID())
	c.Leader()
	if got := c.WaitInSync(); len(got) != 2 {
		t.Errorf("after it came back: %q", got)
	}
}

func TestOverloadIsRefusedEarly(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1")
	c.StartAll()
	n := c.Leader()
	hold := make(chan struct{})
	sm := c.Journals["n1"]
	sm.HoldApply(hold)
	var over, unknown, never atomic.Int64
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var wg sync.WaitGroup
	for i := range cluster.MaxQueuedProposals + 2000 {
		wg.Add(1)
		go func() {
			defer wg.Done()
			_, err := n.Propose(ctx, fmt.Append(nil, i))
			switch {
			case errors.Is(err, cluster.ErrOverloaded):
				over.Add(1)
			case errors.Is(err, cluster.ErrUnknownOutcome):
				unknown.Add(1)
			case errors.Is(err, cluster.ErrNotReady):
				never.Add(1)
			default:
				t.Error(err)
			}
		}()
	}
	eventually(t, "refusals", func() bool { return over.Load() >= 1000 })
	cancel()
	wg.Wait()
	close(hold)
	if over.Load() < 1000 || unknown.Load() > cluster.MaxBatchesInFlight*raftfsm.MaxCommandsPerEntry ||
		unknown.Load() == 0 {
		t.Errorf("%d refused, %d unknown, %d never proposed", over.Load(), unknown.Load(), never.Load())
	}
	sm.HoldApply(nil)
	c.Propose(n, "after")
	if got := len(c.Journals["n1"].All()); got > int(unknown.Load())+1 {
		t.Errorf("%d applied, %d unknown: some were told that they were not proposed", got, unknown.Load())
	}
	if _, err := n.Propose(context.Background(), make([]byte, 3<<20)); !errors.Is(err, cluster.ErrMessageTooLarge) {
		t.Errorf("too large: %v", err)
	}
}

func TestCallReachesPeerHandlers(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		clustertest.SteadyTiming(id, cfg)
		cfg.CallHandlerByKind = map[string]cluster.CallHandler{
			"who": func(_ context.Context, from string, p []byte) ([]byte, error) {
				return []byte(id + "<" + from + ":" + string(p)), nil
			},
			"no": func(context.Context, string, []byte) ([]byte, error) { return nil, errors.New("not today") },
			"huge": func(context.Context, string, []byte) ([]byte, error) {
				return make([]byte, cluster.MaxCallBytes+1), nil
			},
		}
	}
	c.StartAll()
	l, f := c.Leader(), c.Follower()
	ctx := context.Background()
	for _, to := range []string{cluster.Leader, l.ID(), f.ID()} {
		want := to
		if to == cluster.Leader {
			want = l.ID()
		}
		got, err := f.Call(ctx, to, "who", []byte("x"))
		if err != nil || string(got) != want+"<"+f.ID()+":x" {
			t.Errorf("call %s: %q, %v", to, got, err)
		}
	}
	var remote *cluster.RemoteError
	if _, err := f.Call(ctx, cluster.Leader, "no", nil); !errors.As(err, &remote) || remote.Message != "not today" ||
		remote.Peer != l.ID() {
		t.Errorf("refused: %v", err)
	}
	if _, err := f.Call(ctx, cluster.Leader, "what", nil); !errors.Is(err, cluster.ErrNoHandler) {
		t.Errorf("unknown kind: %v", err)
	}
	if _, err := f.Call(ctx, "n9", "who", nil); !errors.Is(err, cluster.ErrUnknownPeer) {
		t.Errorf("unknown peer: %v", err)
	}
	if _, err := f.Call(ctx, cluster.Leader, "who", make([]byte, cluster.MaxCallBytes+1)); !errors.Is(err,
		cluster.ErrMessageTooLarge) {
		t.Errorf("too large: %v", err)
	}
	if _, err := f.Call(ctx, cluster.Leader, "huge", nil); !errors.Is(err, cluster.ErrMessageTooLarge) {
		t.Errorf("answer too large: %v", err)
	}
	l.Handle("later", func(context.Context, string, []byte) ([]byte, error) { return nil, nil })
	if _, err := f.Call(ctx, cluster.Leader, "later", nil); err != nil {
		t.Error(err)
	}
}

func TestLeadershipMovesAndIsAnnounced(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = clustertest.SteadyTiming
	c.StartAll()
	l, f := c.Leader(), c.Follower()
	mine, theirs := l.LeaderChanges(), f.LeaderChanges()
	if !<-mine {
		t.Error("the leader was not told that it leads")
	}
	if err := f.TransferLeadership(context.Background(), ""); !errors.Is(err, cluster.ErrNoLeader) {
		t.Errorf("transfer by a follower: %v", err)
	}
	if err := l.TransferLeadership(context.Background(), "n9"); !errors.Is(err, cluster.ErrUnknownPeer) {
		t.Errorf("transfer to a stranger: %v", err)
	}
	must(t, l.TransferLeadership(context.Background(), f.ID()))
	if <-mine || !<-theirs {
		t.Error("announced the wrong way round")
	}
	if got := c.Leader(); got != f {
		t.Errorf("%s leads", got.ID())
	}
	c.Stop(l.ID())
	if _, open := <-mine; open {
		t.Error("the channel stays open after the end")
	}
}

// Connections are replaced before their certificates expire, and the leader keeps its leadership.
func TestSlowConnectionsAreReplaced(t *testing.T) {
	t.Parallel()
	c := clustertest.New(t, "n1", "n2", "n3")
	c.Configure = func(id string, cfg *cluster.Config) {
		clustertest.SteadyTiming(id, cfg)
		cfg.Timing.MaxConnAge = 200 * time.Millisecond
	}
	c.StartAll()
	l := c.Leader()
	term := l.Status().Term
	seen := map[string]bool{}
	proposed := 0
	eventually(t, "connections were replaced several times", func() bool {
		proposed++
		c.Propose(l, fmt.Sprint(proposed))
		for _, conn := range c.Net.Conns() {
			seen[conn.LocalAddr().String()] = true
		}
		return len(seen) >= 24
	})
	if s := l.Status(); s.State != cluster.StateLeader || s.Term != term {
		t.Errorf("leadership was lost: %+v", s)
	}
}
