package store_test

import (
	"bytes"
	"log/slog"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// After the whole state was replaced, an open store has the same indexes as one that opens then.
func TestIndexesAfterAReset(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	write := func(paths ...string) {
		for _, path := range paths {
			_, err := w.PutMetadata(ctx, su, path, store.MetadataChange{DeleteAfter: ptr(time.Hour)})
			if err != nil {
				t.Fatal(err)
			}
			w.put(path, "x")
		}
	}
	write("changed", "equal", "made-again", "purged")
	var then bytes.Buffer
	if err := w.machine.View().WriteSnapshot(&then); err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{"made-again", "purged"} {
		if _, err := w.PurgeSecret(ctx, su, path); err != nil {
			t.Fatal(err)
		}
	}
	write("changed", "made-again", "new")
	if err := w.machine.Restore(&then); err != nil {
		t.Fatal(err)
	}
	if names := w.names(); !slices.Equal(names, []string{"changed", "equal", "made-again", "purged"}) {
		t.Error(names)
	}
	if got, want := store.Indexes(w.Store), store.Indexes(w.newPeerStore()); !reflect.DeepEqual(got, want) {
		t.Errorf("indexes %v, want %v", got, want)
	}
}

// Lists and watches omit a damaged name. The peer reports it when it opens, and retries at a reset.
func TestDamagedNameIsOmittedUntilItDecrypts(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	check := func(damaged int, names ...string) {
		t.Helper()
		var logged bytes.Buffer
		w.newPeerStore(func(c *store.Config) { c.Logger = slog.New(slog.NewTextHandler(&logged, nil)) })
		if w.UndecryptableRecordCount() != damaged || !slices.Equal(w.names(), names) ||
			(logged.Len() > 0) != (damaged > 0) {
			t.Errorf("%d damaged, %q, log %q", w.UndecryptableRecordCount(), w.names(), &logged)
		}
	}
	var without, with bytes.Buffer
	from := w.put("a", "1")
	wantCode(t, w.machine.View().WriteSnapshot(&without), "")
	w.keys.lost = "lost"
	w.allow("lost", "a", secret.Read)
	wantCode(t, errOf(w.DeletePolicy(ctx, su, "lost")), "")
	w.put("lost", "1")
	check(1, "a")
	wantCode(t, w.Open(), "") // an open store keeps its feed
	if b := w.watch(su, store.WatchQuery{AfterIndex: from}); len(b.Events) != 0 {
		t.Error(describeEvents(b))
	}
	w.keys.lost = ""
	wantCode(t, w.machine.View().WriteSnapshot(&with), "")
	wantCode(t, w.machine.Restore(&with), "")
	check(0, "a", "lost")
	w.keys.lost = "lost"
	wantCode(t, w.machine.Restore(&without), "")
	check(0, "a")
}

func TestSealedStoreDecryptsNothing(t *testing.T) {
	t.Parallel()
	for name, seal := range map[string]func(*fixture, *store.Store){
		"closed": func(_ *fixture, s *store.Store) { s.Close(); s.Close() },
		"sealed by an operator": func(w *fixture, s *store.Store) {
			w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_SetSeal{SetSeal: &fsmpb.SetSeal{Sealed: true}}})
			wantCode(t, s.Open(), secret.CodeSealed)
			w.log.must(t, &fsmpb.Command{Op: &fsmpb.Command_SetSeal{SetSeal: &fsmpb.SetSeal{ExpectedGeneration: 1}}})
			wantCode(t, w.Open(), "")
		},
	} {
		w := newFixture(t)
		s, f := w.newFaultyStore()
		seal(w, s)
		f.left = 1
		if w.put("a", "1"); f.failed != "" || !s.Sealed() || s.UndecryptableRecordCount() != 0 {
			t.Errorf("%s: it called %q; sealed: %t", name, f.failed, s.Sealed())
		}
	}
}
