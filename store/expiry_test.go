package store_test

import (
	"context"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/store"
)

// A version is due. Before the leader deletes it, the secret is purged and written again. The new
// version has the same number, and its own time.
func TestExpirySparesANewVersionWithTheSameNumber(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	write := func(s *store.Store) {
		if _, err := s.PutMetadata(ctx, su, "a", store.MetadataChange{DeleteAfter: new(time.Hour)}); err != nil {
			t.Fatal(err)
		}
		if _, err := s.PutSecret(ctx, su, "a", values("x"), nil); err != nil {
			t.Fatal(err)
		}
	}
	write(w.other(func(c *store.Config) { c.Now = func() time.Time { return time.Now().Add(-2 * time.Hour) } }))
	other := w.other()
	w.log.before = func(*fsmpb.Command) {
		if _, err := other.PurgeSecret(ctx, su, "a"); err != nil {
			t.Fatal(err)
		}
		write(other)
	}
	running, stop := context.WithCancel(ctx)
	defer stop()
	w.RunExpiry(running, func() bool { // leads for one round
		if w.log.before == nil {
			stop()
		}
		return running.Err() == nil
	})
	if _, err := w.GetSecret(ctx, su, "a", 0); err != nil {
		t.Error(err)
	}
}
