package quorum_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/snapshot/buckettest"
	"github.com/spike-ha/spike-ha/snapshot/quorum"
)

// faulty is a backend that does before each request what a test wants.
type faulty struct {
	snapshot.Bucket
	before func(ctx context.Context) error
}

func (f faulty) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if err := f.before(ctx); err != nil {
		return err
	}
	return f.Bucket.Create(ctx, name, size, body)
}

func (f faulty) Open(ctx context.Context, name string) (io.ReadCloser, snapshot.Object, error) {
	if err := f.before(ctx); err != nil {
		return nil, snapshot.Object{}, err
	}
	return f.Bucket.Open(ctx, name)
}

func (f faulty) List(ctx context.Context, prefix, after string) iter.Seq2[snapshot.Object, error] {
	return func(yield func(snapshot.Object, error) bool) {
		if err := f.before(ctx); err != nil {
			yield(snapshot.Object{}, err)
			return
		}
		f.Bucket.List(ctx, prefix, after)(yield)
	}
}

func (f faulty) Delete(ctx context.Context, name string) error {
	if err := f.before(ctx); err != nil {
		return err
	}
	return f.Bucket.Delete(ctx, name)
}

// idleTimeout is the time without progress after which a backend is given up.
const idleTimeout = 10 * time.Second

func dead(context.Context) error { return snapshot.ErrUnavailable }

func hangs(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func directories(t *testing.T, n int) (list []quorum.Backend) {
	t.Helper()
	for i := range n {
		d, err := snapshot.NewDirectoryBucket(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		list = append(list, quorum.Backend{
			Bucket: d,
			Prefix: []string{"", "p", "some/where"}[i%3],
			Name:   fmt.Sprint("store ", i),
		})
	}
	return list
}

func TestBucket(t *testing.T) {
	t.Parallel()
	for name, before := range map[string]func(context.Context) error{
		"all work":    nil,
		"one is dead": dead,
		"one hangs":   hangs,
	} {
		for at := range 3 {
			t.Run(fmt.Sprint(name, " ", at), func(t *testing.T) {
				t.Parallel()
				stores := directories(t, 3)
				if before != nil {
					stores[at].Bucket = faulty{stores[at].Bucket, before}
				}
				synctest.Test(t, func(t *testing.T) {
					b := quorum.New(stores, 2)
					buckettest.Run(t, b)
					faults := b.Faults()
					if before == nil && len(faults) > 0 ||
						before != nil && (len(faults) != 1 || faults[0].BackendName != stores[at].Name) {
						t.Errorf("the faults are %v", faults)
					}
				})
			})
		}
	}
}

// Without a quorum nothing is acknowledged, and a list does not pretend to be complete.
func TestOperationsFailWithoutQuorum(t *testing.T) {
	t.Parallel()
	stores := directories(t, 3)
	stores[0].Bucket, stores[2].Bucket = faulty{stores[0].Bucket, dead}, faulty{stores[2].Bucket, dead}
	b := quorum.New(stores, 2)
	if err := put(b, "a", "x"); !errors.Is(err, snapshot.ErrUnavailable) {
		t.Errorf("created: %v", err)
	}
	if _, err := names(b); !errors.Is(err, snapshot.ErrUnavailable) {
		t.Errorf("listed: %v", err)
	}
	if _, _, err := b.Open(t.Context(), "b"); !errors.Is(err, snapshot.ErrUnavailable) {
		t.Errorf("opened: %v", err)
	}
	if err := b.Delete(t.Context(), "a"); !errors.Is(err, snapshot.ErrUnavailable) {
		t.Errorf("deleted: %v", err)
	}
}

func put(b snapshot.Bucket, name, content string) error {
	return b.Create(context.Background(), name, int64(len(content)), strings.NewReader(content))
}

func names(b snapshot.Bucket) (list []string, err error) {
	for o, err := range b.List(context.Background(), "", "") {
		if err != nil {
			return nil, err
		}
		list = append(list, o.Name)
	}
	return list, nil
}

func slow(context.Context) error {
	time.Sleep(idleTimeout - time.Second)
	return nil
}

// A backend that hangs, or answers just in time, delays one call, and then no other until it was left
// alone for a while.
func TestStalledBackendIsSkipped(t *testing.T) {
	t.Parallel()
	for name, before := range map[string]func(context.Context) error{"hangs": hangs, "slow": slow} {
		for at := range 3 {
			stores := directories(t, 3)
			stores[at].Bucket = faulty{stores[at].Bucket, before}
			synctest.Test(t, func(t *testing.T) {
				b := quorum.New(stores, 2)
				for i, late := range []bool{true, false, false} {
					began := time.Now()
					if err := put(b, fmt.Sprint(i), "x"); err != nil {
						t.Fatal(err)
					}
					if took := time.Since(began); (took > 0) != late {
						t.Errorf("store %d %s: object %d took %s", at, name, i, took)
					}
				}
				began := time.Now()
				for i := range 3 {
					if err := b.Delete(t.Context(), fmt.Sprint(i)); err != nil {
						t.Fatal(err)
					}
				}
				if took := time.Since(began); took > 0 {
					t.Errorf("store %d %s: deleting took %s", at, name, took)
				}
				time.Sleep(idleTimeout) // until the slow store has returned
			})
		}
	}
}

// A backend that hangs forever, and ignores the end of its context, holds a bounded number of calls.
func TestStuckCallsAreBounded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		stores := directories(t, 3)
		goOn := make(chan struct{})
		defer close(goOn)
		var calls atomic.Int32
		stores[0].Bucket = faulty{stores[0].Bucket, func(context.Context) error {
			calls.Add(1)
			<-goOn
			return snapshot.ErrUnavailable
		}}
		b := quorum.New(stores, 2)
		for range 50 {
			for _, c := range b.Replicas() {
				_, _, _ = c.Open(t.Context(), "a")
				for range c.List(t.Context(), "", "") {
				}
			}
		}
		if n := calls.Load(); n > 20 {
			t.Errorf("it holds %d calls", n)
		}
	})
}

// The body belongs to the caller again after Create, also when a backend that was late goes on.
func TestBodyAfterCreate(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		stores := directories(t, 3)
		goOn, read := make(chan struct{}), make(chan error)
		stores[2].Bucket = ignorant{stores[2].Bucket, goOn, read}
		body := strings.NewReader("content")
		if err := quorum.New(stores, 2).Create(t.Context(), "a", int64(body.Len()), body); err != nil {
			t.Fatal(err)
		}
		close(goOn)
		if err := <-read; err == nil {
			t.Error("the body was read after Create had returned")
		}
	})
}

// ignorant is a backend that ignores the end of its context, and reads the body when it may go on.
type ignorant struct {
	snapshot.Bucket
	goOn chan struct{}
	read chan error
}

func (i ignorant) Create(_ context.Context, _ string, _ int64, body io.ReadSeeker) error {
	<-i.goOn
	_, err := io.ReadAll(body)
	i.read <- err
	return err
}

// Whatever fails in the meantime, an acknowledged object can be listed and read from any stores that
// leave N-W dead.
func TestAcknowledgedObjectsSurviveBackendFailures(t *testing.T) {
	t.Parallel()
	for seed := range uint64(60) {
		r := rand.New(rand.NewPCG(seed, 1))
		n := 2 + r.IntN(4)
		needed := quorum.Majority(n) + r.IntN(n-quorum.Majority(n)+1)
		good := directories(t, n)
		shaky := slices.Clone(good)
		var mu sync.Mutex // guards r
		for i := range shaky {
			shaky[i].Bucket = shakyStore{faulty{good[i].Bucket, func(context.Context) error {
				mu.Lock()
				defer mu.Unlock()
				if r.IntN(3) == 0 {
					return snapshot.ErrUnavailable
				}
				return nil
			}}, func() bool {
				mu.Lock()
				defer mu.Unlock()
				return r.IntN(4) == 0
			}}
		}
		var stored []string
		for i := range 30 {
			name := fmt.Sprint(i % 20) // the last ones are attempts to store an object again
			err := put(quorum.New(shaky, needed), name, "content of "+name)
			if err == nil || errors.Is(err, snapshot.ErrExists) {
				stored = append(stored, name)
			}
		}
		slices.Sort(stored)
		left := slices.Clone(good)
		for _, i := range r.Perm(n)[:n-needed] {
			left[i].Bucket = faulty{left[i].Bucket, dead}
		}
		b := quorum.New(left, needed)
		there, err := names(b)
		if err != nil {
			t.Fatal(err)
		}
		for _, name := range stored {
			f, _, err := b.Open(t.Context(), name)
			if err != nil || !slices.Contains(there, name) {
				t.Fatalf("seed %d: %s of %d stores, quorum %d: %v; listed: %v", seed, name, n, needed, err, there)
			}
			content, err := io.ReadAll(f)
			if f.Close(); err != nil || string(content) != "content of "+name {
				t.Fatalf("seed %d: %q, %v", seed, content, err)
			}
		}
	}
}

// shakyStore loses answers, too.
type shakyStore struct {
	faulty
	loses func() bool
}

func (s shakyStore) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	err := s.faulty.Create(ctx, name, size, body)
	if s.loses() {
		return snapshot.ErrUnavailable
	}
	return err
}
