package store_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// hangingLog is a log that never answers.
type hangingLog struct{}

func (hangingLog) WaitRead(ctx context.Context) (uint64, error) {
	<-ctx.Done()
	return 0, secret.Errorf(secret.CodeUnavailable, "no leader")
}

func (l hangingLog) Propose(ctx context.Context, _ []byte) ([]byte, error) {
	return nil, errOf(l.WaitRead(ctx))
}

func TestEachOperationEndsAtItsTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newPopulatedFixture(t)
		for timeout, want := range map[time.Duration]time.Duration{0: 5 * time.Second, 1: 1} {
			s := w.newPeerStore(func(c *store.Config) { c.RaftLog, c.OperationTimeout = hangingLog{}, timeout })
			for _, o := range operations(s, su) {
				began := time.Now()
				if err := o.do(); secret.CodeOf(err) != secret.CodeUnavailable || time.Since(began) != want {
					t.Errorf("%s after %v: %v", o.op, time.Since(began), err)
				}
			}
		}
	})
}

// A read ends as soon as the peer reaches its index or is sealed, and otherwise after two seconds.
func TestReadWaitsForItsIndex(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		happens func(*fixture)
		code    secret.Code
		takes   time.Duration
	}{
		{func(w *fixture) { w.put("b", "1"); synctest.Wait(); w.put("a", "1") }, "", 0},
		{func(w *fixture) { w.Close() }, secret.CodeSealed, 0},
		{func(w *fixture) { w.put("a", "1") }, secret.CodeUnavailable, 2 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newFixture(t)
			w.indexReads(true)
			r, began, done := atIndex(su, w.IndexToken(w.ReadStateIndex()+2)), time.Now(), make(chan error)
			for range 2 {
				go func() { done <- errOf(w.GetSecret(ctx, r, "a", 0)) }()
			}
			synctest.Wait()
			c.happens(w)
			for range 2 {
				if err := <-done; secret.CodeOf(err) != c.code || time.Since(began) != c.takes {
					t.Errorf("after %v: %v, want %q", time.Since(began), err, c.code)
				}
			}
		})
	}
}

func TestWriterWaitsForPathLock(t *testing.T) {
	t.Parallel()
	for code, happens := range map[secret.Code]func(w *fixture, leave func()){
		secret.CodeOverloaded: func(_ *fixture, leave func()) { leave() },
		secret.CodeSealed:     func(w *fixture, _ func()) { w.Close() },
	} {
		synctest.Test(t, func(t *testing.T) {
			w, done := newFixture(t), make(chan error, 1)
			waiting, leave := context.WithCancel(ctx)
			defer leave()
			w.log.before = func(*fsmpb.Command) {
				w.put("b", "1") // another path has its own queue
				go func() { done <- errOf(w.PutSecret(waiting, su, "a", values("2"), nil)) }()
				synctest.Wait()
				happens(w, leave)
				synctest.Wait()
			}
			w.put("a", "1")
			wantCode(t, <-done, code)
		})
	}
}

// Without a leader, a proposal is repeated, unless the process was frozen meanwhile.
func TestProposalWaitsForALeader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for frozen, code := range map[bool]secret.Code{false: "", true: secret.CodeUnavailable} {
			w, r := newFixture(t), su
			r.PredatesProcessFreeze = func() bool { return frozen && w.log.fail == nil }
			w.log.fail = func() (bool, error) {
				w.log.fail = nil
				return false, secret.Errorf(secret.CodeUnavailable, "no leader")
			}
			wantCode(t, errOf(w.PutSecret(ctx, r, "a", values("1"), nil)), code)
			// A frozen process gives no negative answer either.
			wantCode(t, errOf(w.PurgeSecret(ctx, r, "a")), code)
		}
	})
}

func TestIdleWatchWaitsAtMostTwentySeconds(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		for wait, rounds := range map[time.Duration]int{0: 1, 1: 2, time.Hour: 2} {
			began, before := time.Now(), w.log.rounds()
			w.watch(su, store.WatchQuery{MaxWait: wait})
			if n := w.log.rounds() - before; time.Since(began) != min(wait, 20*time.Second) || n != rounds {
				t.Errorf("a wait of %v took %v and %d rounds", wait, time.Since(began), n)
			}
		}
	})
}

// A watch is woken at once, even after others of the same scope or length have left.
func TestWatchOutlastsOtherWatches(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w, done := newFixture(t), make(chan store.WatchBatch, 1)
		go func() {
			b, _ := w.Watch(ctx, su, store.WatchQuery{Prefix: "ab", MaxWait: time.Hour})
			done <- b
		}()
		for _, q := range []store.WatchQuery{{Prefix: "ab"}, {Prefix: "cd"}, {Path: "ab"}} {
			q.MaxWait = time.Second
			w.watch(su, q)
		}
		began := time.Now()
		w.put("a", "1")
		w.put("ab", "1")
		if got := describeEvents(<-done); !slices.Equal(got, []string{"put ab [1]"}) || time.Since(began) != 0 {
			t.Errorf("%q after %v", got, time.Since(began))
		}
	})
}
