package snapshot_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
)

// log is a Source with a growing log. Old entries can be compacted.
type log struct {
	mu      sync.Mutex
	last    uint64
	first   uint64 // earlier entries are compacted
	keyring string
}

func (l *log) grow(n uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last += n
}

func (l *log) committed() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.last
}

func (l *log) Entries(after uint64, _ int) ([]snapshot.LogEntry, uint64, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if after >= l.last {
		return nil, after, nil
	}
	if after+1 < l.first {
		return nil, after, snapshot.ErrCompacted
	}
	through := min(l.last, after+5)
	return entriesOf(after+1, through), through, nil
}

func (l *log) State() (snapshot.Header, func(io.Writer) error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	last := l.last
	return snapshot.Header{LastIndex: last, Term: 3, FormatLevel: 2}, func(w io.Writer) error {
		_, err := io.WriteString(w, wantState("empty", 1, last))
		return err
	}
}

func (l *log) Keyring() ([]byte, uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return []byte(l.keyring), l.last
}

func (l *log) CommitIndex(context.Context) (uint64, error) { return l.committed(), nil }

// unreliable is a bucket that fails like a real store: it did nothing, or it carried out the
// request and the answer was lost.
type unreliable struct {
	*memory
	mu sync.Mutex
	// One of this many calls fails; 0 means none, and 1 means all. With down, all calls fail and
	// none is carried out.
	every int
}

const down = -1

var errStore = fmt.Errorf("%w: 503 Slow Down", snapshot.ErrUnavailable)

func (u *unreliable) fails(per int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.every = per
}

func (u *unreliable) trip() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.every == down || u.every > 0 && rand.IntN(u.every) == 0
}

func (u *unreliable) persists() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.every != down && rand.IntN(2) == 0
}

func (u *unreliable) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if u.trip() {
		if u.persists() {
			_ = u.memory.Create(ctx, name, size, body) // stored, although an error is returned
		}
		return errStore
	}
	return u.memory.Create(ctx, name, size, body)
}

func shipper(a *snapshot.Archive, l *log, more func(*snapshot.ShipperConfig)) *snapshot.Shipper {
	cfg := snapshot.ShipperConfig{
		Archive:       a,
		Source:        l,
		CommitTracker: snapshot.NewCommitTracker(l.committed, time.Now),
		Cipher:        box(1),
		ClusterID:     cluster,
		Incarnation:   1,
		PeerID:        "nexus-1",
	}
	if more != nil {
		more(&cfg)
	}
	return snapshot.NewShipper(cfg)
}

// replayed returns the state that the archive restores to.
func replayed(t *testing.T, a *snapshot.Archive) (state string, last uint64) {
	t.Helper()
	list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
	plan, err := snapshot.PlanRestore(list, 0, 0)
	if err != nil {
		t.Fatal(err)
	}
	var s sum
	if _, _, err := a.Replay(ctx, plan, box(1), &s, nil); err != nil {
		t.Fatal(err)
	}
	return s.state, plan.TargetIndex
}

// Two peers ship at the same time, stop, and follow one another. The backend fails, the log is
// compacted, and keyrings change. The archive must restore to the state of the log, within a second
// after the backend works again.
func TestSlowShippers(t *testing.T) {
	t.Parallel()
	for range 20 {
		synctest.Test(t, func(t *testing.T) {
			store := &unreliable{memory: newMemory()}
			a := snapshot.New(store, "p", t.TempDir())
			l := &log{keyring: "first"}
			store.fails(3)
			stop := func() {}
			compacted := false
			for round := range 6 {
				run, cancel := context.WithCancel(t.Context())
				for range 1 + rand.IntN(2) {
					go shipper(a, l, func(c *snapshot.ShipperConfig) { c.SnapshotInterval = 20 * time.Second }).Run(run)
				}
				for range 10 + rand.IntN(20) {
					l.grow(rand.Uint64N(12))
					time.Sleep(rand.N(2 * time.Second))
				}
				if rand.IntN(2) == 0 {
					l.mu.Lock()
					l.keyring = fmt.Sprint("keyring ", round)
					l.last++ // each keyring comes with an entry
					l.mu.Unlock()
				}
				if rand.IntN(8) == 0 { // an outage, during which unshipped entries are compacted
					store.fails(1)
					l.grow(30)
					time.Sleep(5 * time.Second)
					l.mu.Lock()
					l.first, compacted = l.last-3, true
					l.mu.Unlock()
					store.fails(3)
				}
				stop()
				stop = cancel
			}
			l.grow(7)
			store.fails(0)
			time.Sleep(2 * time.Minute) // longer than any pause after an error
			l.grow(1)
			time.Sleep(1100 * time.Millisecond)
			synctest.Wait()
			stop()
			synctest.Wait()
			state, last := replayed(t, a)
			if last != l.last || state != wantState("empty", 1, l.last) {
				t.Errorf("the archive leads to index %d, the log to %d", last, l.last)
			}
			list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
			first := slices.IndexFunc(list, func(i snapshot.ObjectInfo) bool { return i.Kind == snapshot.KindSnapshot })
			for index := list[first].LastIndex; index <= last && !compacted; index++ {
				if _, err := snapshot.PlanRestore(list, 1, index); err != nil {
					t.Fatalf("no way back to index %d, though the log was there all the time: %v", index, err)
				}
			}
			item, err := newestKeyring(list)
			if err != nil {
				t.Fatal(err)
			}
			if _, b, err := a.ReadKeyring(ctx, item); err != nil || string(b) != l.keyring {
				t.Errorf("keyring %q, %v; it is %q", b, err, l.keyring)
			}
		})
	}
}

// A segment was lost in the backend. The next shipper makes a snapshot at once, so that the archive leads to
// the newest entry again.
func TestGapIsClosedAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := newMemory()
		a := snapshot.New(store, "", t.TempDir())
		l := &log{keyring: "k"}
		l.grow(3)
		ship := func() {
			run, cancel := context.WithCancel(t.Context())
			go shipper(a, l, func(c *snapshot.ShipperConfig) { c.SnapshotInterval = 24 * time.Hour }).Run(run)
			for range 3 {
				time.Sleep(2 * time.Second)
				l.grow(4)
			}
			time.Sleep(2 * time.Second)
			cancel()
			synctest.Wait()
		}
		ship()
		list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
		at := slices.IndexFunc(list, func(i snapshot.ObjectInfo) bool { return i.Kind == snapshot.KindLogSegment })
		if err := store.Delete(ctx, list[at].Name); err != nil {
			t.Fatal(err)
		}
		ship()
		if _, last := replayed(t, a); last != l.committed() {
			t.Errorf("the archive leads to index %d, the log to %d", last, l.committed())
		}
	})
}

// The status shows how far a shipper is behind while the backend is down, and that it has caught up
// afterwards.
func TestShippingStatus(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := &unreliable{memory: newMemory()}
		a := snapshot.New(store, "", t.TempDir())
		l := &log{keyring: "k"}
		l.grow(3)
		commits := snapshot.NewCommitTracker(l.committed, time.Now)
		s := shipper(a, l, func(c *snapshot.ShipperConfig) { c.CommitTracker = commits })
		run, cancel := context.WithCancel(t.Context())
		defer cancel()
		go commits.Run(run)
		go s.Run(run)
		time.Sleep(3 * time.Second)
		if st := s.Status(); !st.IsRunning || st.ShippedIndex != 3 || st.OldestUnshippedAge != 0 || st.Error != "" ||
			st.NewestSnapshot.LastIndex != 3 {
			t.Errorf("%+v", st)
		}
		store.fails(down)
		time.Sleep(time.Hour)
		if st := s.Status(); st.OldestUnshippedAge != 0 {
			t.Errorf("nothing has changed, and it is behind: %+v", st)
		}
		l.grow(4)
		time.Sleep(10 * time.Second)
		if st := s.Status(); st.ShippedIndex != 3 || st.OldestUnshippedAge < 10*time.Second ||
			st.OldestUnshippedAge > 11*time.Second ||
			st.Error == "" {
			t.Errorf("in an outage: %+v", st)
		}
		// The next leader knows the age of the missing part when it knows which part is missing.
		next := shipper(a, l, func(c *snapshot.ShipperConfig) { c.CommitTracker = commits })
		running, end := context.WithCancel(run)
		go next.Run(running)
		time.Sleep(500 * time.Millisecond)
		time.Sleep(time.Minute)
		if st := next.Status(); st.ShippedIndex != 3 || st.OldestUnshippedAge < 70*time.Second ||
			st.OldestUnshippedAge > 72*time.Second {
			t.Errorf("after a change of leaders: %+v", st)
		}
		end()
		store.fails(0)
		time.Sleep(time.Minute)
		if st := s.Status(); st.ShippedIndex != 7 || st.OldestUnshippedAge != 0 || st.Error != "" {
			t.Errorf("after it: %+v", st)
		}
		if _, last := replayed(t, a); last != 7 {
			t.Errorf("the archive leads to %d", last)
		}
		time.Sleep(2 * time.Hour)
		if st := s.Status(); st.NewestSnapshot.LastIndex != 7 {
			t.Errorf("no snapshot was made on schedule: %+v", st)
		}
		objects := len(store.objects)
		time.Sleep(5 * time.Hour)
		if now := len(store.objects); now != objects {
			t.Errorf("%d objects were made while nothing happened", now-objects)
		}
		cancel()
		synctest.Wait()
		if s.Status().IsRunning {
			t.Error("it is active after its end")
		}
	})
}

// The archive gets an object only after the keyring with its key.
func TestKeyringGoesFirst(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := newMemory()
		a := snapshot.New(&keyringFirst{store, t}, "", t.TempDir())
		l := &log{keyring: "k"}
		l.grow(3)
		run, cancel := context.WithCancel(t.Context())
		defer cancel()
		go shipper(a, l, nil).Run(run)
		for range 5 {
			l.grow(2)
			time.Sleep(2 * time.Second)
		}
	})
}

type keyringFirst struct {
	*memory
	t *testing.T
}

func (k *keyringFirst) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if item, ok := snapshot.ParseObjectName(name); ok && item.Kind != snapshot.KindKeyring {
		if len(names(k.t, k.memory)) == 0 {
			k.t.Errorf("%s came before the keyring", name)
		}
	}
	return k.memory.Create(ctx, name, size, body)
}

func names(t testing.TB, m *memory) (list []string) {
	for o, err := range m.List(ctx, "", "") {
		if err != nil {
			t.Fatal(err)
		}
		if item, ok := snapshot.ParseObjectName(o.Name); ok && item.Kind == snapshot.KindKeyring {
			list = append(list, o.Name)
		}
	}
	return list
}

// rotating is a log whose keyring changes whenever entries are read. So the entries or their
// encryption may need the new keyring.
type rotating struct{ *log }

func (r rotating) Entries(after uint64, most int) ([]snapshot.LogEntry, uint64, error) {
	list, through, err := r.log.Entries(after, most)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.keyring = fmt.Sprintf("<keyring for %d>", through)
	return list, through, err
}

// keyed is a bucket that records objects that were stored before the current keyring.
type keyed struct {
	*memory
	log  *log
	lack []string
}

func (k *keyed) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	present, _ := k.log.Keyring()
	k.mu.Lock()
	there := strings.Contains(name, "/keyring/")
	for other, object := range k.objects {
		there = there || strings.Contains(other, "/keyring/") && bytes.Contains(object, present)
	}
	if !there {
		k.lack = append(k.lack, name)
	}
	k.mu.Unlock()
	return k.memory.Create(ctx, name, size, body)
}

// Each object is stored after the keyring that opens it. If all peers were lost in between, the
// object could never be read.
func TestKeyringComesFirst(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := &log{last: 3, keyring: "<first>"}
		bucket := &keyed{memory: newMemory(), log: l}
		s := shipper(snapshot.New(bucket, "", t.TempDir()), l, func(c *snapshot.ShipperConfig) {
			c.Source = rotating{l}
		})
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		go func() {
			defer close(done)
			s.Run(ctx)
		}()
		for range 3 {
			l.grow(7)
			time.Sleep(2 * time.Second)
		}
		cancel()
		<-done
		if len(bucket.lack) > 0 || len(bucket.objects) < 8 {
			t.Errorf("of %d objects these came without their keyring: %q", len(bucket.objects), bucket.lack)
		}
	})
}

// After a failed scheduled snapshot, the pause before the next attempt grows, because each attempt
// writes the whole state. The status shows the error, although the log is shipped.
func TestScheduledSnapshotThatFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store := &noSnapshots{memory: newMemory()}
		l := &log{keyring: "k"}
		l.grow(3)
		commits := snapshot.NewCommitTracker(l.committed, time.Now)
		s := shipper(snapshot.New(store, "", t.TempDir()), l, func(c *snapshot.ShipperConfig) {
			c.CommitTracker = commits
		})
		run, cancel := context.WithCancel(t.Context())
		defer cancel()
		go commits.Run(run)
		go s.Run(run)
		time.Sleep(time.Minute)
		store.refuse(true)
		l.grow(1)
		time.Sleep(3 * time.Hour)
		if tries := store.refuse(true); tries == 0 || tries > 25 {
			t.Errorf("%d tries in two hours", tries)
		}
		if st := s.Status(); st.ShippedIndex != 4 || st.Error == "" {
			t.Errorf("%+v", st)
		}
		store.refuse(false)
		time.Sleep(time.Hour)
		if st := s.Status(); st.NewestSnapshot.LastIndex != 4 || st.Error != "" {
			t.Errorf("afterwards: %+v", st)
		}
		cancel()
		synctest.Wait()
	})
}

// noSnapshots is a backend that can be told to refuse snapshots.
type noSnapshots struct {
	*memory
	lock    sync.Mutex // guards the next fields
	refuses bool
	tries   int
}

// refuse turns the refusals on or off. It returns the number of snapshots refused so far.
func (s *noSnapshots) refuse(on bool) int {
	s.lock.Lock()
	defer s.lock.Unlock()
	s.refuses = on
	return s.tries
}

func (s *noSnapshots) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if strings.Contains(name, "/snapshot/") {
		s.lock.Lock()
		refuses := s.refuses
		if refuses {
			s.tries++
		}
		s.lock.Unlock()
		if refuses {
			return errors.New("the disk of the store is full")
		}
	}
	return s.memory.Create(ctx, name, size, body)
}

// advance moves the clock of a synctest bubble, and lets its goroutines finish their work.
func advance(d time.Duration) {
	<-time.After(d)
	synctest.Wait()
}

func TestWakeShipsAtOnceUnlessTheStoreFails(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		store, l := &unreliable{memory: newMemory()}, &log{last: 1}
		a := snapshot.New(store, "", t.TempDir())
		s := shipper(a, l, nil)
		go s.Run(t.Context())
		synctest.Wait()
		for step, every := range []int{0, down, 0} {
			store.fails(every)
			l.grow(1)
			s.Wake()
			synctest.Wait()
			if st := s.Status(); st.ShippedIndex != 2 || !st.LastSuccess.Equal(time.Now()) {
				t.Errorf("step %d: %+v", step, st)
			}
		}
		// The log has no keyring, so the first object is the segment.
		list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
		if h, err := a.ReadHeader(ctx, list[0]); err != nil || h.FirstIndex != 2 || h.Term != 3 {
			t.Errorf("%+v, %v", h, err)
		}
	})
}

func TestShipperIsBehindUntilItKnowsTheArchive(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var logged strings.Builder
		s := shipper(snapshot.New(unlisted{newMemory()}, "", ""), new(log),
			func(c *snapshot.ShipperConfig) { c.Logger = slog.New(slog.NewTextHandler(&logged, nil)) })
		before := s.Status().OldestUnshippedAge
		go s.Run(t.Context())
		advance(time.Minute)
		if st := s.Status(); before != 0 || st.OldestUnshippedAge != time.Minute {
			t.Errorf("%s before Run, then %+v", before, st)
		}
		if text := logged.String(); strings.Count(text, "\n") != 1 {
			t.Errorf("want one warning for the outage: %q", text)
		}
	})
}

// A successor continues from the archive. A segment that is listed late raises no alarm.
func TestStaleListIsNotTruncation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		a, l := snapshot.New(newMemory(), "", t.TempDir()), &log{last: 5}
		first := putSnapshot(t, a, 1, 3, "state")
		s := shipper(a, l, func(c *snapshot.ShipperConfig) {
			c.KnownShippedIndex = l.committed
			c.Now = func() time.Time { return time.Time{} } // the time of each object in memory
		})
		go s.Run(t.Context())
		advance(4 * time.Second)
		putSegment(t, a, 1, 4, 5)
		advance(time.Second)
		if st := s.Status(); st.IndexBeforeTruncation != 0 || st.ShippedIndex != 5 ||
			st.NewestSnapshot.Name != first.Name {
			t.Errorf("%+v", st)
		}
	})
}

// gated is a log whose snapshots wait for the test to send their result.
type gated struct {
	*log
	begun  atomic.Int32
	result chan error
}

func (g *gated) State() (snapshot.Header, func(io.Writer) error) {
	g.begun.Add(1)
	h, _ := g.log.State()
	return h, func(io.Writer) error { return <-g.result }
}

// Snapshots begin on time and one by one. The pause doubles with each failure, until one succeeds.
func TestScheduleOfSnapshots(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := &gated{log: &log{last: 1}, result: make(chan error)}
		defer close(g.result)
		s := shipper(snapshot.New(newMemory(), "", t.TempDir()), g.log, func(c *snapshot.ShipperConfig) {
			c.Source, c.SnapshotInterval = g, 5*time.Second
		})
		run, cancel := context.WithCancel(t.Context())
		defer cancel()
		go s.Run(run)
		for i, step := range []struct {
			result  error
			seconds time.Duration
		}{{nil, 5}, {errStore, 10}, {errStore, 20}, {nil, 5}, {errStore, 10}} {
			g.result <- step.result
			g.grow(1)
			for n, wait := range []time.Duration{step.seconds - 1, 1, 2} {
				advance(wait * time.Second)
				if got, want := int(g.begun.Load()), i+1+min(n, 1); got != want {
					t.Fatalf("step %d, wait %d: %d snapshots have begun, want %d", i, n, got, want)
				}
			}
		}
		cancel()
		if synctest.Wait(); !s.Status().IsRunning {
			t.Error("Run has ended before its snapshot")
		}
		g.result <- context.Canceled
		if synctest.Wait(); s.Status().Error != "" {
			t.Error("a canceled snapshot counts as a failure")
		}
	})
}

func TestSaveNeverMovesTheStatusBack(t *testing.T) {
	t.Parallel()
	l := &log{keyring: "k"}
	s := shipper(snapshot.New(newMemory(), "", t.TempDir()), l, nil)
	for _, l.last = range []uint64{5, 5, 4} {
		item, err := s.SaveSnapshot(ctx)
		st := s.Status()
		if err != nil || item.LastIndex != l.last || st.ShippedIndex != 5 || st.NewestSnapshot.LastIndex != 5 {
			t.Errorf("at index %d: %+v, %v", l.last, st, err)
		}
	}
}
