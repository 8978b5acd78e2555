package store_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/clock"
	"github.com/spike-ha/spike-ha/internal/store"
	"github.com/spike-ha/spike-ha/secret"
)

// A version is due. Before the leader deletes it, the secret is purged and written again. The new
// version has the same number, and its own time.
func TestExpirySparesANewVersionWithTheSameNumber(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	write := func(s *store.Store) {
		if _, err := s.PutMetadata(ctx, su, "a", store.MetadataChange{DeleteAfter: new(time.Hour)}); err != nil {
			t.Fatal(err)
		}
		if _, err := s.PutSecret(ctx, su, "a", values("x"), nil); err != nil {
			t.Fatal(err)
		}
	}
	write(w.newPeerStore(func(c *store.Config) { c.Now = func() time.Time { return time.Now().Add(-2 * time.Hour) } }))
	other := w.newPeerStore()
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

// Each version is deleted at its own time. The records name the peer, the path and a new request.
func TestExpiryIsPunctualAndAudited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		for _, after := range []time.Duration{2 * time.Second, time.Second} {
			wantCode(t, errOf(w.PutMetadata(ctx, su, "a", store.MetadataChange{DeleteAfter: &after})), "")
			w.put("a", "x")
			w.put("a", "x")
		}
		sealed := w.newPeerStore()
		sealed.Close()
		for _, s := range []*store.Store{w.Store, sealed} {
			go s.RunExpiry(t.Context(), func() bool { return true })
		}
		path, _ := w.keys.HashPath("a")
		previous := ""
		for _, want := range []string{"deleted a [3 4]", "deleted a [1 2]"} {
			n, from := w.audit.len(), w.ReadStateIndex()
			<-time.After(time.Second)
			synctest.Wait()
			w.wantRecords(n, "secret.expire intent allow", "secret.expire outcome allow ok")
			a := w.audit.last()
			got := describeEvents(w.watch(su, store.WatchQuery{AfterIndex: from}))
			if !slices.Equal(got, []string{want}) || a.Path != path || a.Caller == "" || a.RequestID == previous {
				t.Errorf("%q, %+v", got, a)
			}
			previous = a.RequestID
		}
	})
}

func TestUndeletedVersionExpiresAgain(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		wantCode(t, errOf(w.PutMetadata(ctx, su, "a", store.MetadataChange{DeleteAfter: new(time.Minute)})), "")
		w.put("a", "x")
		go w.RunExpiry(t.Context(), func() bool { return true })
		for range 2 {
			<-time.After(58 * time.Second)
			wantCode(t, errOf(w.GetSecret(ctx, su, "a", 0)), "")
			<-time.After(4 * time.Second)
			wantCode(t, errOf(w.GetSecret(ctx, su, "a", 0)), secret.CodeNotFound)
			wantCode(t, errOf(w.UndeleteVersions(ctx, su, "a", nil)), "")
		}
	})
}

// noQuorumClock is a clock that is a year ahead, and that no majority confirms.
type noQuorumClock struct{}

func (noQuorumClock) Now() time.Time { return time.Now().AddDate(1, 0, 0) }
func (noQuorumClock) Agreed(context.Context) (time.Time, error) {
	return time.Time{}, clock.ErrNoMajority
}

func TestDeadlinesNeedAMajority(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		wantCode(t, errOf(w.PutMetadata(ctx, su, "a", store.MetadataChange{DeleteAfter: new(time.Hour)})), "")
		w.put("a", "x")
		s := w.newPeerStore(func(c *store.Config) {
			c.Clock = noQuorumClock{}
			c.SelfIdentity = secret.Caller{ID: "spiffe://example.org/spike/nexus/b", Role: secret.RoleNexus}
		})
		go s.RunExpiry(t.Context(), func() bool { return true })
		<-time.After(time.Minute)
		wantCode(t, errOf(s.GetSecret(ctx, su, "a", 1)), "")
		wantCode(t, errOf(s.PutSecret(ctx, su, "a", values("y"), nil)), secret.CodeUnavailable)
		wantCode(t, errOf(s.PutSecret(ctx, su, "without/deadline", values("y"), nil)), "")
	})
}
