package store_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/audit"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/internal/timeslice"
	"github.com/spike-ha/spike-ha/secret"
)

// describeEvents returns the events of a batch as "kind path versions", in order.
func describeEvents(b store.WatchBatch) (list []string) {
	for _, e := range b.Events {
		list = append(list, fmt.Sprintf("%s %s %v", e.Kind, e.Path, e.Versions))
	}
	return list
}

func (w *fixture) put(path, value string) uint64 {
	w.t.Helper()
	c, err := w.PutSecret(ctx, su, path, values(value), nil)
	if err != nil {
		w.t.Fatal(err)
	}
	return c.RaftIndex
}

func (w *fixture) watch(r store.Request, q store.WatchQuery) store.WatchBatch {
	w.t.Helper()
	b, err := w.Watch(ctx, r, q)
	if err != nil {
		w.t.Fatal(err)
	}
	return b
}

// startWatch starts a watch and returns once it waits. The returned function waits for the result.
func (w *fixture) startWatch(r store.Request, q store.WatchQuery) func() (store.WatchBatch, error) {
	w.t.Helper()
	q.MaxWait = store.MaxWatchWait
	before := store.WaiterCount(w.Store)
	var b store.WatchBatch
	var err error
	done := make(chan struct{})
	go func() {
		defer close(done)
		b, err = w.Watch(ctx, r, q)
	}()
	for deadline := time.Now().
		Add(store.MaxWatchWait); store.WaiterCount(w.Store) == before; time.Sleep(time.Millisecond) { // a poll
		if time.Now().After(deadline) {
			w.t.Fatal("the watch does not wait")
		}
		select {
		case <-done:
			w.t.Fatalf("it did not wait: %v, %v", b, err)
		default:
		}
	}
	return func() (store.WatchBatch, error) {
		w.t.Helper()
		select {
		case <-done:
		case <-time.After(store.MaxWatchWait / 2):
			w.t.Fatal("nothing but the end of its wait would end the watch")
		}
		return b, err
	}
}

// Each kind of change is reported with its versions and its index, in order and without values.
// All changes of a transaction have the same index.
func TestWatchReportsEveryEventKind(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	const canary = "canary-value-91c2"
	from := w.ReadStateIndex()
	w.put("a/b", canary)
	w.put("a/b", canary)
	var last uint64
	for _, change := range []func() (store.WriteResult, error){
		func() (store.WriteResult, error) { return w.DeleteVersions(ctx, su, "a/b", []secret.Version{2, 1}) },
		func() (store.WriteResult, error) { return w.UndeleteVersions(ctx, su, "a/b", []secret.Version{1}) },
		func() (store.WriteResult, error) { return w.DestroyVersions(ctx, su, "a/b", []secret.Version{1}) },
		func() (store.WriteResult, error) { return w.PurgeSecret(ctx, su, "a/b") },
		func() (store.WriteResult, error) {
			done, err := w.Transact(ctx, su, []store.Op{
				{Kind: "put", Path: "z/1", Values: values(canary)},
				{Kind: "put", Path: "a/c", Values: values(canary)},
			})
			return store.WriteResult{RaftIndex: done.RaftIndex}, err
		},
	} {
		c, err := change()
		if err != nil {
			t.Fatal(err)
		}
		last = c.RaftIndex
	}
	b := w.watch(su, store.WatchQuery{AfterIndex: from})
	want := []string{
		"put a/b [1]", "put a/b [2]", "deleted a/b [1 2]", "undeleted a/b [1]", "destroyed a/b [1]", "purged a/b []",
		"put z/1 [1]", "put a/c [1]",
	}
	if !reflect.DeepEqual(describeEvents(b), want) {
		t.Errorf("%q", describeEvents(b))
	}
	if text := fmt.Sprintf("%+v", b); strings.Contains(text, canary) {
		t.Error("a value is in the batch")
	}
	for i, e := range b.Events {
		if i > 0 && e.RaftIndex < b.Events[i-1].RaftIndex || e.RaftIndex <= from || e.Time.IsZero() {
			t.Error(e)
		}
	}
	if n := len(b.Events); b.Events[n-1].RaftIndex != last || b.Events[n-2].RaftIndex != last || b.ThroughIndex < last {
		t.Errorf("the transaction is not one index: %+v", b.Events[n-2:])
	}
	for q, want := range map[store.WatchQuery]int{
		{Prefix: "a/"}:   7,
		{Prefix: "a"}:    7,
		{Prefix: "z/1"}:  1,
		{Path: "a/b"}:    6,
		{Path: "a"}:      0,
		{Prefix: "a/b/"}: 0,
	} {
		q.AfterIndex = from
		if got := w.watch(su, q); len(got.Events) != want || got.ThroughIndex != w.ReadStateIndex() {
			t.Errorf("%+v: %q", q, describeEvents(got))
		}
	}
	if got := w.watch(su, store.WatchQuery{}); len(got.Events) != 0 || got.ThroughIndex != w.ReadStateIndex() {
		t.Errorf("from now on: %+v", got)
	}
}

// A watch starts no read-index round until a relevant change happens, which it then reports.
// This test is not parallel, because the flood must end within the wait.
func TestWatchWaits(t *testing.T) {
	w := newFixture(t)
	w.allow("p", "a", secret.Read|secret.List)
	for _, c := range []struct {
		r store.Request
		q store.WatchQuery
	}{
		{su, store.WatchQuery{Path: "a/b"}},
		{su, store.WatchQuery{Prefix: "a/"}},
		{su, store.WatchQuery{}},
		{web, store.WatchQuery{}},
	} {
		from, q := w.ReadStateIndex(), c.q
		q.AfterIndex = from
		result := w.startWatch(c.r, q)
		reads := w.log.rounds()
		if q.Prefix != "" || q.Path != "" || c.r.Caller == web.Caller { // it does not show everything
			for i := range 50 {
				w.put("elsewhere", fmt.Sprint(i))
				if store.UnwokenWaiterCount(w.Store, from) != 1 {
					t.Fatalf("%+v: woken by what happened elsewhere", q)
				}
			}
		}
		if got := w.log.rounds(); got != reads {
			t.Errorf("%+v: %d rounds while nothing of it happened", q, got-reads)
		}
		index := w.put("a/b", "x")
		b, err := result()
		if err != nil || len(b.Events) != 1 || b.Events[0].RaftIndex != index || b.ThroughIndex != index {
			t.Errorf("%+v: %+v, %v", q, b, err)
		}
		if got := w.log.rounds(); got != reads+1 {
			t.Errorf("%+v: %d rounds for one batch", q, got-reads)
		}
	}
	// The feed may have dropped the events that the watch waited through, because they were not
	// relevant to it.
	result := w.startWatch(su, store.WatchQuery{Path: "quiet", AfterIndex: w.ReadStateIndex()})
	long := strings.Repeat("f", 500)
	w.flood(long, store.FeedBytes/len(long))
	index := w.put("quiet", "x")
	if b, err := result(); err != nil || len(b.Events) != 1 || b.Events[0].RaftIndex != index {
		t.Errorf("after a flood: %+v, %v", describeEvents(b), err)
	}
	b := w.watch(su, store.WatchQuery{Path: "quiet", MaxWait: time.Millisecond})
	if len(b.Events) != 0 || b.ThroughIndex != w.ReadStateIndex() {
		t.Errorf("at the end of the wait: %+v", b)
	}
}

// A watch that waits shows what a new policy grants, even if that changes at once.
func TestWatchShowsWhatIsGranted(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.allow("p", "a", secret.Read|secret.List)
	for i := range 50 {
		path := fmt.Sprint("granted/", i)
		result := w.startWatch(web, store.WatchQuery{AfterIndex: w.ReadStateIndex()})
		w.allow("q", path, secret.Read|secret.List)
		w.put(path, "x")
		if b, err := result(); err != nil || !reflect.DeepEqual(describeEvents(b), []string{"put " + path + " [1]"}) {
			t.Fatalf("%q, %v", describeEvents(b), err)
		}
	}
}

// cancelingContext is the context of a caller that leaves after the first look at it.
type cancelingContext struct {
	context.Context
	leave context.CancelCauseFunc
}

func (l cancelingContext) Err() error {
	defer l.leave(errDisk)
	return l.Context.Err()
}

// A watch with many changes to decide on shares time slices with other long requests. While it has no slice,
// it ends with its caller, or answers with the changes that it has come to. None is lost.
func TestWatchIsTimeSliced(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	var long timeslice.Scheduler
	s := w.newPeerStore(func(c *store.Config) { c.Scheduler, c.OperationTimeout = &long, 10*time.Millisecond })
	from := w.ReadStateIndex()
	write := func(secrets int) {
		var ops []store.Op
		for i := range secrets {
			ops = append(ops, store.Op{Kind: "put", Path: fmt.Sprint("s", i), Values: values("x")})
		}
		if _, err := w.Transact(ctx, su, ops); err != nil {
			t.Fatal(err)
		}
	}
	for range 40 {
		write(3)
	}
	last := w.ReadStateIndex()
	write(64)
	var seen []string
	err := long.RunSlice(ctx, "another", func() {
		at := from
		for at < last {
			b, err := s.Watch(ctx, su, store.WatchQuery{AfterIndex: at})
			if n := len(b.Events); err != nil || n == 0 || n > 16 || n%3 != 0 ||
				b.Events[n-1].RaftIndex != b.ThroughIndex {
				t.Fatalf("%d events up to %d, %v", n, b.ThroughIndex, err)
			}
			seen, at = append(seen, describeEvents(b)...), b.ThroughIndex
		}
		_, err := s.Watch(ctx, su, store.WatchQuery{AfterIndex: at})
		wantCode(t, err, secret.CodeOverloaded) // not even one entry

		var gone cancelingContext
		gone.Context, gone.leave = context.WithCancelCause(ctx)
		_, err = s.Watch(gone, su, store.WatchQuery{AfterIndex: from})
		wantCode(t, err, secret.CodeUnavailable)
	})
	if err != nil {
		t.Fatal(err)
	}
	if want := describeEvents(w.watch(su, store.WatchQuery{AfterIndex: from})); !reflect.DeepEqual(seen, want[:120]) ||
		len(want) != 184 {
		t.Errorf("%d of %d changes: %q", len(seen), len(want), seen)
	}
}

// flood makes at least n changes of one secret, with many changes in each entry.
func (w *fixture) flood(path string, n int) {
	w.t.Helper()
	const each = 1024
	for ; n > 0; n -= each + 1 {
		w.put(path, "x")
		token, _, _ := w.keys.LookupTokenFor(replica.KindSecretValue, path)
		record, _ := w.machine.View().Secret(token)
		var commands [][]byte
		for i := range uint64(each) {
			o := &fsmpb.Operation{
				Kind:             fsmpb.Operation_DELETE,
				Token:            token[:],
				ExpectedRevision: record.Revision + i,
				Versions:         []uint64{1},
			}
			if i == each-1 {
				o.Kind, o.Versions = fsmpb.Operation_PURGE, nil
			}
			b, err := fsm.EncodeCommand(&fsmpb.Command{
				Op: &fsmpb.Command_Transaction{Transaction: &fsmpb.Transaction{Operations: []*fsmpb.Operation{o}}},
			})
			if err != nil {
				w.t.Fatal(err)
			}
			commands = append(commands, b)
		}
		if _, err := w.log.entry(commands...); err != nil {
			w.t.Fatal(err)
		}
	}
}

// Events older than the feed are reported as forgotten, and never silently omitted. The kept
// events are complete.
func TestWatchFailsAfterFeedCompaction(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	from := w.ReadStateIndex()
	w.put("a/b", "x")
	w.flood("flood", store.FeedEvents/2)
	kept := w.ReadStateIndex()
	if b := w.watch(su, store.WatchQuery{AfterIndex: from}); len(b.Events) < 1000 {
		t.Fatal("nothing was to be forgotten yet")
	}
	w.flood("flood", store.FeedEvents/2)
	_, err := w.Watch(ctx, su, store.WatchQuery{AfterIndex: from})
	wantCode(t, err, secret.CodeWatchIndexCompacted)
	// A batch consists of whole entries, and the next one begins where it ends.
	count, at, entries := 0, kept, map[uint64]bool{}
	for at < w.ReadStateIndex() {
		b := w.watch(su, store.WatchQuery{AfterIndex: at})
		count += len(b.Events)
		seen := map[uint64]bool{}
		for _, e := range b.Events {
			if entries[e.RaftIndex] || e.RaftIndex <= at || e.RaftIndex > b.ThroughIndex {
				t.Fatalf("index %d in the batch from %d to %d", e.RaftIndex, at, b.ThroughIndex)
			}
			seen[e.RaftIndex] = true
		}
		for index := range seen {
			entries[index] = true
		}
		if len(b.Events) > 3000 {
			t.Fatalf("a batch of %d", len(b.Events))
		}
		at = b.ThroughIndex
	}
	if rest := count % 1025; count < store.FeedEvents/2 || rest != 0 {
		t.Errorf("%d events", count)
	}
}

// Watch refuses an index in the future and another incarnation. It also refuses bad scopes, but
// reveals that only to allowed callers.
func TestWatchRefuses(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.allow("p", "a", secret.Read|secret.List)
	long := strings.Repeat("a", 501)
	for _, c := range []struct {
		r    store.Request
		q    store.WatchQuery
		code secret.Code
	}{
		{su, store.WatchQuery{AfterIndex: w.ReadStateIndex() + 1}, secret.CodeInvalid},
		{
			su,
			store.WatchQuery{Prefix: "a", AfterIndex: w.ReadStateIndex() + 1, Incarnation: 9},
			secret.CodeWatchIndexCompacted,
		},
		{su, store.WatchQuery{Prefix: "a", AfterIndex: w.ReadStateIndex(), Incarnation: 1}, ""},
		{su, store.WatchQuery{AfterIndex: 1}, secret.CodeWatchIndexCompacted},
		{su, store.WatchQuery{Path: "a", Prefix: "b"}, secret.CodeInvalid},
		{su, store.WatchQuery{Path: "../a"}, secret.CodeInvalid},
		{su, store.WatchQuery{Prefix: "a//"}, secret.CodeInvalid},
		{su, store.WatchQuery{Path: long}, secret.CodeInvalid},
		{su, store.WatchQuery{Prefix: long}, secret.CodeInvalid},
		{web, store.WatchQuery{Path: "a/../b"}, secret.CodeInvalid},
		{web, store.WatchQuery{Path: "a/b"}, ""},
		{web, store.WatchQuery{Path: "b/../a"}, secret.CodeDenied},
		{web, store.WatchQuery{Path: "b", AfterIndex: w.ReadStateIndex() + 1}, secret.CodeDenied},
		{web, store.WatchQuery{Path: long}, secret.CodeDenied},
	} {
		before := w.audit.len()
		_, err := w.Watch(ctx, c.r, c.q)
		if secret.CodeOf(err) != c.code {
			t.Errorf("%+v: %v", c.q, err)
		}
		if got := w.audit.since(before); len(got) != 1 {
			t.Errorf("%+v: records %q", c.q, got)
		}
	}
}

// The watch of a prefix shows only what list and metadata would reveal.
func TestWatchShowsWhatIsAllowed(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	from := w.ReadStateIndex()
	_, err := w.Watch(ctx, web, store.WatchQuery{Prefix: "a"})
	wantCode(t, err, secret.CodeDenied)
	w.allow("both", "a/both", secret.Read|secret.List)
	w.allow("list", "a/list", secret.List)
	w.allow("read", "a/read", secret.Read)
	for _, path := range []string{"a/both/1", "a/list/1", "a/read/1", "a/none/1", "a/both"} {
		w.put(path, "x")
	}
	if got, want := describeEvents(w.watch(web, store.WatchQuery{AfterIndex: from})),
		[]string{"put a/both/1 [1]", "put a/both [1]"}; !reflect.DeepEqual(got, want) {
		t.Errorf("%q", got)
	}
	for path, code := range map[string]secret.Code{
		"a/both/1": "",
		"a/read/1": "",
		"a/list/1": secret.CodeDenied,
		"a/none/1": secret.CodeDenied,
	} {
		b, err := w.Watch(ctx, web, store.WatchQuery{Path: path, AfterIndex: from})
		if secret.CodeOf(err) != code || err == nil && len(b.Events) != 1 {
			t.Errorf("%s: %+v, %v", path, b, err)
		}
	}
}

// A revocation ends a watch at once, even without any event. Events after the revocation are
// not reported, and neither are earlier ones that were still pending.
func TestWatchEndsWithARevocation(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	for _, q := range []store.WatchQuery{{Path: "a/b"}, {Prefix: "a/"}} {
		w.allow("p", "a", secret.Read|secret.List)
		q.AfterIndex = w.ReadStateIndex()
		result := w.startWatch(web, q)
		if _, err := w.DeletePolicy(ctx, su, "p"); err != nil {
			t.Fatal(err)
		}
		_, err := result()
		wantCode(t, err, secret.CodeDenied)

		// The revocation comes between the event and the batch, during the read-index round.
		w.allow("p", "a", secret.Read|secret.List)
		q.AfterIndex = w.ReadStateIndex()
		result = w.startWatch(web, q)
		var once sync.Once
		w.log.hook(func() {
			once.Do(func() {
				if _, err := w.DeletePolicy(ctx, su, "p"); err != nil {
					t.Error(err)
				}
			})
		})
		w.put("a/b", "x")
		b, err := result()
		w.log.hook(nil)
		if secret.CodeOf(err) != secret.CodeDenied || len(b.Events) > 0 {
			t.Fatalf("%+v, %v", b, err)
		}
	}
}

// A relevant change between a watch's check and its wait makes the watch check again. Other
// changes do not.
func TestWatchMissesNothingBeforeItWaits(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		happens func(w *fixture)
		waits   bool
	}{
		"nothing":   {func(*fixture) {}, true},
		"elsewhere": {func(w *fixture) { w.put("elsewhere", "x") }, true},
		"an event":  {func(w *fixture) { w.put("a/b", "x"); w.put("elsewhere", "x") }, false},
		"a policy":  {func(w *fixture) { w.allow("p", "elsewhere", secret.Read) }, false},
		"a seal":    {func(w *fixture) { w.Close() }, false},
		"a snapshot": {func(w *fixture) {
			source := newFixture(t)
			for range 5 {
				source.put("a/b", "x")
			}
			var b bytes.Buffer
			if err := errors.Join(source.machine.View().WriteSnapshot(&b), w.machine.Restore(&b)); err != nil {
				t.Error(err)
			}
		}, false},
	} {
		w := newFixture(t)
		w.put("a/b", "x")
		waits, index := store.WaitAfter(w.Store, "a/b", func() { tc.happens(w) })
		if waits != tc.waits || waits && index != w.ReadStateIndex() {
			t.Errorf("%s: it waits: %t, from index %d of %d on", name, waits, index, w.ReadStateIndex())
		}
	}
}

// Sealing ends a watch, and events from before the seal are forgotten. An installed snapshot
// has the same effect.
func TestWatchEndsWhenSealed(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	from := w.put("a/b", "x")
	result := w.startWatch(su, store.WatchQuery{AfterIndex: from})
	w.Close()
	_, err := result()
	wantCode(t, err, secret.CodeSealed)
	w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_SetSeal{SetSeal: &fsmpb.SetSeal{Sealed: true}}})
	w.log.must(t, &fsmpb.Command{
		Op: &fsmpb.Command_SetSeal{SetSeal: &fsmpb.SetSeal{Sealed: false, ExpectedGeneration: 1}},
	})
	if err := w.Open(); err != nil {
		t.Fatal(err)
	}
	_, err = w.Watch(ctx, su, store.WatchQuery{AfterIndex: from})
	wantCode(t, err, secret.CodeWatchIndexCompacted)
	w.watch(su, store.WatchQuery{AfterIndex: w.ReadStateIndex()})

	result = w.startWatch(su, store.WatchQuery{AfterIndex: w.ReadStateIndex()})
	w.log.must(t, &fsmpb.Command{
		Op: &fsmpb.Command_SetSeal{SetSeal: &fsmpb.SetSeal{Sealed: true, ExpectedGeneration: 2}},
	})
	_, err = result()
	wantCode(t, err, secret.CodeSealed)
}

// A snapshot that is installed during a watch ends it, because the events in between are
// unknown.
func TestWatchOverASnapshot(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	from := w.put("a/b", "x")
	result := w.startWatch(su, store.WatchQuery{Path: "quiet", AfterIndex: from})
	source := newFixture(t)
	for range 5 {
		source.put("quiet", "x")
	}
	var b bytes.Buffer
	err := source.machine.View().WriteSnapshot(&b)
	if err == nil {
		err = w.machine.Restore(&b)
	}
	if err != nil {
		t.Fatal(err)
	}
	_, err = result()
	wantCode(t, err, secret.CodeWatchIndexCompacted)
	w.watch(su, store.WatchQuery{AfterIndex: w.ReadStateIndex()})
}

// If the context ends with a cause, the watch returns that cause.
func TestWatchIsCanceled(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	for _, why := range []error{secret.Errorf(secret.CodeUnavailable, "drained"), errors.New("gone")} {
		ctx, end := context.WithCancelCause(ctx)
		done := make(chan error)
		go func() {
			_, err := w.Watch(ctx, su, store.WatchQuery{MaxWait: time.Minute})
			done <- err
		}()
		end(why)
		err := <-done
		wantCode(t, err, secret.CodeUnavailable)
		if secret.CodeOf(why) == secret.CodeUnavailable && err != why {
			t.Error(err)
		}
	}
	if n := store.WaiterCount(w.Store); n != 0 {
		t.Errorf("%d are left", n)
	}
}

// A batch is recorded before it is returned. Without the record, it is not returned. A watch
// without events is recorded once, and again after a change of the policies.
func TestWatchIsAudited(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	w.allow("p", "a", secret.Read|secret.List)
	q := store.WatchQuery{Path: "a/b", AfterIndex: w.ReadStateIndex()}
	before := w.audit.len()
	for range 5 {
		w.watch(web, q)
	}
	if got := w.audit.since(before); !reflect.DeepEqual(got, []string{"secret.watch decision allow"}) {
		t.Errorf("idle: %q", got)
	}
	w.allow("q", "z", secret.Read)
	before = w.audit.len()
	w.watch(web, q)
	w.watch(web, q)
	if got := w.audit.since(before); len(got) != 1 {
		t.Errorf("under other policies: %q", got)
	}
	index := w.put("a/b", "x")
	before = w.audit.len()
	w.watch(web, q)
	w.watch(web, q)
	if got := w.audit.since(before); len(got) != 2 {
		t.Errorf("batches: %q", got)
	}
	r := w.audit.last()
	if want := fmt.Sprintf("1 events of indexes %d to %d", index, index); r.Detail != want ||
		strings.Contains(r.Path, "a/b") || r.Path == "" {
		t.Errorf("%+v", r)
	}
	w.audit.fail = func(audit.Record) error { return errDisk }
	b, err := w.Watch(ctx, web, q)
	if secret.CodeOf(err) != secret.CodeUnavailable || len(b.Events) > 0 {
		t.Errorf("without a record: %+v, %v", b, err)
	}
}

// A client that continues from the index of each answer receives each relevant change once and
// in order. This holds wherever the batches end, and whichever of two peers answers.
func TestWatchProperty(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(r *rapid.T) {
		w := newFixture(t)
		peers := []*store.Store{w.Store, w.newPeerStore()}
		from := w.ReadStateIndex()
		at := from
		q := store.WatchQuery{Prefix: rapid.SampledFrom([]string{"", "a", "a/", "b/"}).Draw(r, "prefix")}
		var want, got []string
		look := func() {
			q.AfterIndex = at
			b, err := peers[rapid.IntRange(0, 1).Draw(r, "peer")].Watch(ctx, su, q)
			if err != nil {
				r.Fatal(err)
			}
			for _, e := range b.Events {
				if e.RaftIndex <= at || e.RaftIndex > b.ThroughIndex {
					r.Fatalf("index %d between %d and %d", e.RaftIndex, at, b.ThroughIndex)
				}
			}
			got = append(got, describeEvents(b)...)
			at = b.ThroughIndex
		}
		for range rapid.IntRange(1, 30).Draw(r, "steps") {
			path := rapid.SampledFrom([]string{"a", "a/x", "a/y", "ab", "b/x"}).Draw(r, "path")
			var what string
			var c store.WriteResult
			var err error
			switch rapid.IntRange(0, 5).Draw(r, "do") {
			case 0:
				look()
				continue
			case 1:
				c, err = w.DeleteVersions(ctx, su, path, nil)
				what = "deleted"
			case 2:
				c, err = w.UndeleteVersions(ctx, su, path, nil)
				what = "undeleted"
			case 3:
				if c, err = w.PurgeSecret(ctx, su, path); err == nil {
					c.ChangedVersions = []secret.Version{}
				}
				what = "purged"
			default:
				if c, err = w.PutSecret(ctx, su, path, values("x"), nil); err == nil {
					c.ChangedVersions = []secret.Version{c.Version}
				}
				what = "put"
			}
			if err == nil && c.ChangedVersions != nil && strings.HasPrefix(path, q.Prefix) {
				want = append(want, fmt.Sprintf("%s %s %v", what, path, c.ChangedVersions))
			}
		}
		look()
		if !reflect.DeepEqual(got, want) {
			r.Fatalf("told %q, want %q", got, want)
		}
		// A watch from an index in the middle returns the rest of the same history.
		q.AfterIndex = from + uint64(rapid.IntRange(0, int(at-from)).Draw(r, "middle"))
		all, err := w.Watch(ctx, su, q)
		if err != nil {
			r.Fatal(err)
		}
		if rest := describeEvents(all); len(rest) > len(want) ||
			!reflect.DeepEqual(append([]string{}, want[len(want)-len(rest):]...), append([]string{}, rest...)) {
			r.Fatalf("from the middle %q of %q", rest, want)
		}
	})
}

// The kept events are bounded in number and in bytes. No event after the floor is missing.
func TestFeedIsBounded(t *testing.T) {
	t.Parallel()
	for _, x := range []struct{ n, path int }{
		{10, 1000}, {store.FeedEvents + 10, 10}, {store.FeedBytes/1000 + 100, 1000},
	} {
		kept, bytes, whole := store.FillFeed(x.n, x.path)
		if kept > store.FeedEvents || bytes > store.FeedBytes || bytes < kept*x.path || !whole ||
			kept < min(x.n, 1000) {
			t.Errorf("of %d events with %d bytes: %d, %d bytes, whole: %t", x.n, x.path, kept, bytes, whole)
		}
	}
}

// An idle watch is recorded again after an hour. A record that could not be written does not count.
func TestIdleWatchIsRecordedEachHour(t *testing.T) {
	t.Parallel()
	w, now := newFixture(t), time.Unix(1, 0)
	s := w.newPeerStore(func(c *store.Config) { c.Now = func() time.Time { return now } })
	w.audit.fail = func(audit.Record) error { return errDisk }
	wantCode(t, errOf(s.Watch(ctx, su, store.WatchQuery{Path: "a"})), secret.CodeUnavailable)
	w.audit.fail = nil
	for _, c := range []struct {
		passes  time.Duration
		path    string
		records int
	}{{0, "a", 1}, {0, "b", 2}, {time.Hour - 1, "a", 2}, {1, "a", 3}} {
		now = now.Add(c.passes)
		if _, err := s.Watch(ctx, su, store.WatchQuery{Path: c.path}); err != nil || w.audit.len() != c.records {
			t.Errorf("%+v: %d records, %v", c, w.audit.len(), err)
		}
	}
}

// A watch needs both rights on the path itself, not only on the beginning of a pattern.
func TestWatchHidesWhatAWildcardDoesNotMatch(t *testing.T) {
	t.Parallel()
	w, p := newPopulatedFixture(t), policyNamed("list")
	p.Permissions, p.Path = secret.List, secret.Pattern{Kind: secret.Glob, Text: "*/db"}
	wantCode(t, errOf(w.PutPolicy(ctx, su, p)), "")
	q := store.WatchQuery{AfterIndex: w.ReadStateIndex()}
	for _, path := range []string{"web/db", "web/key", "other/db"} {
		w.put(path, "1")
	}
	for _, want := range []string{"put web/db [1]", "put web/db [1], put web/key [1]"} {
		if got := strings.Join(describeEvents(w.watch(web, q)), ", "); got != want {
			t.Errorf("%q, want %q", got, want)
		}
		w.allow("list", string(secret.SystemSecretsPath), secret.List)
	}
	if got := w.audit.records[w.audit.len()-3].Detail; got != fmt.Sprintf("2 events of indexes %d to %d",
		q.AfterIndex+1, q.AfterIndex+2) {
		t.Error(got)
	}
}
