package store_test

import (
	"bytes"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/store"
)

// After the whole state was replaced, an open store has the same indexes as one that opens then.
func TestIndexesAfterAReset(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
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
	if got, want := store.Indexes(w.Store), store.Indexes(w.other()); !reflect.DeepEqual(got, want) {
		t.Errorf("indexes %v, want %v", got, want)
	}
}
