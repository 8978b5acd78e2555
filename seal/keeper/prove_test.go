package keeper_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/spike-ha/spike-ha/internal/daemon/version"
	"github.com/spike-ha/spike-ha/internal/identity"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

func TestProve(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r := serve(t, a, "keeper-1", keeper.ServerOptions{})
	c := client(t, r, "keeper-1", issued(t, a, "/spike/nexus/nexus-1", time.Hour))
	nonce := [32]byte{1, 2, 3}
	if _, err := c.ProveShare(t.Context(), slot(1, 1, 1, 1), nonce); !errors.Is(err, seal.ErrNoShare) {
		t.Errorf("an empty Keeper: %v", err)
	}
	if err := errors.Join(c.PlaceShare(t.Context(), slot(1, 1, 1, 1), share(7)),
		c.PlaceShare(t.Context(), slot(1, 1, 2, 1), share(8))); err != nil {
		t.Fatal(err)
	}
	for set, b := range map[byte]byte{1: 7, 2: 8} { // one pending and one current set
		got, err := c.ProveShare(t.Context(), slot(1, 1, set, 1), nonce)
		if err != nil || got != seal.ShareProof(share(b), slot(1, 1, set, 1), "keeper-1", nonce) {
			t.Errorf("set %d: %x, %v", set, got, err)
		}
		if bytes.Contains(got[:], share(b)[:8]) {
			t.Error("the proof holds the share")
		}
	}
	for what, c2 := range map[string]struct {
		slot seal.ShareRef
		want error
	}{
		"another index":   {slot(1, 1, 1, 2), seal.ErrOtherShareSet},
		"another set":     {slot(1, 1, 9, 1), seal.ErrOtherShareSet},
		"another cluster": {slot(2, 1, 1, 1), seal.ErrOtherCluster},
	} {
		if _, err := c.ProveShare(t.Context(), c2.slot, nonce); !errors.Is(err, c2.want) {
			t.Errorf("%s: %v", what, err)
		}
	}
	boot := issued(t, a, "/spike/bootstrap", time.Hour)
	for _, route := range []string{"/v1/keeper/prove", "/v1/keeper/status"} {
		if status, body, _, err := raw(t, r, boot, route, "{}"); err != nil || status != http.StatusForbidden {
			t.Errorf("bootstrap at %s: %d %s, %v", route, status, body, err)
		}
	}
}

// An identity that asks too often is refused, and others are not. The status reports it. The client
// does not mistake the refusal for a missing share.
func TestThrottledAndRemembered(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	began := time.Now().Add(-time.Second)
	r := serve(t, a, "keeper-1", keeper.ServerOptions{})
	greedy := keeper.Unlimited(client(t, r, "keeper-1", issued(t, a, "/spike/nexus/greedy", time.Hour)))
	decent := keeper.Unlimited(client(t, r, "keeper-1", issued(t, a, "/spike/nexus/decent", time.Hour)))
	if err := decent.PlaceShare(t.Context(), slot(1, 1, 1, 1), share(1)); err != nil {
		t.Fatal(err)
	}
	var refused uint64
	for range 40 {
		switch _, err := greedy.FetchShare(t.Context(), slot(1, 1, 1, 1)); {
		case errors.Is(err, seal.ErrThrottled):
			refused++
		case err != nil:
			t.Fatal(err)
		}
	}
	if refused < 20 { // on a slow machine some more may pass
		t.Errorf("%d of 40 were refused", refused)
	}
	if _, err := decent.FetchShare(t.Context(), slot(1, 1, 1, 1)); err != nil {
		t.Errorf("another peer: %v", err)
	}
	// The answer that there is no share is not limited.
	for range 30 {
		if _, err := decent.FetchShare(t.Context(), slot(1, 1, 9, 1)); !errors.Is(err, seal.ErrOtherShareSet) {
			t.Fatal(err)
		}
	}
	s, err := decent.Status(t.Context())
	if err != nil || s.Version != version.Release || s.StartedAt.Before(began) || len(s.HeldShares) != 1 ||
		s.HeldShares[0].ShareRef != slot(1, 1, 1, 1) {
		t.Fatalf("%+v, %v", s, err)
	}
	found := map[string]keeper.CallerStats{}
	for _, q := range s.Callers {
		found[strings.TrimPrefix(q.Peer, "spiffe://spike.ist/spike/nexus/")+" "+q.Op] = q
	}
	if q := found["greedy fetch"]; q.Count != 40 || q.Refused != refused || q.Last.Before(began) {
		t.Errorf("%+v", q)
	}
	if q := found["decent fetch"]; q.Count != 31 || q.Refused != 0 {
		t.Errorf("%+v", q)
	}
	if len(found) != 4 || found["decent place"].Count != 1 || found["decent status"].Count != 1 {
		t.Errorf("%+v", s.Callers)
	}
}

// Five peers with one identity ask without a pause, and more often than the Keeper answers at once.
// The Keeper refuses none of them.
func TestClientsStayWithinTheLimit(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r, shared := serve(t, a, "k", keeper.ServerOptions{}), issued(t, a, "/spike/nexus", time.Hour)
	var peers sync.WaitGroup
	for range 5 {
		c := client(t, r, "k", shared)
		peers.Go(func() {
			for n := range 24 {
				if _, err := c.ListShares(t.Context()); err != nil {
					t.Errorf("request %d: %v", n, err)
					return
				}
			}
		})
	}
	peers.Wait()
}

// A peer with a previous share set cannot make a Keeper drop the share of the current one. This
// also holds for a Keeper that has restarted and does not know the old set.
func TestStaleStateDropsNoShare(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	nexus := issued(t, a, "/spike/nexus/n", time.Hour)
	var keepers []seal.Keeper
	for _, name := range []string{"k1", "k2", "k3"} {
		keepers = append(keepers, client(t, serve(t, a, name, keeper.ServerOptions{}), name, nexus))
	}
	l := &ledger{state: seal.State{Cluster: seal.ClusterRef{ID: [16]byte{1}, Incarnation: 1}}}
	old := seal.New(seal.Config{Logger: quiet})
	defer old.DropKeys()
	if err := old.Initialize(t.Context(), l,
		seal.SplitOptions{Keepers: keepers, ShareCount: 3, Threshold: 2}); err != nil {
		t.Fatal(err)
	}
	before := l.state
	// Another set replaces it. The first Keeper has restarted in between.
	l.state = seal.State{Cluster: before.Cluster, LogIndex: before.LogIndex}
	keepers[0] = client(t, serve(t, a, "k1", keeper.ServerOptions{}), "k1", nexus)
	fresh := seal.New(seal.Config{Logger: quiet})
	defer fresh.DropKeys()
	if err := fresh.Initialize(t.Context(), l,
		seal.SplitOptions{Keepers: keepers, ShareCount: 3, Threshold: 2}); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		if _, err := old.RefillKeepers(t.Context(), before, keepers); err != nil {
			t.Fatal(err)
		}
	}
	if reports, err := fresh.InspectKeepers(t.Context(), l.state, keepers); err != nil ||
		seal.CountHealthyKeepers(reports) != 3 {
		t.Fatalf("%+v, %v", reports, err)
	}
}

// BenchmarkUnseal measures a restarted peer: five Keepers, three shares needed, all connections
// new. The lower bound is the same five handshakes with an empty request each, at the same time.
func BenchmarkUnseal(b *testing.B) {
	a := authority(b, "spike.ist")
	l := &ledger{state: seal.State{Cluster: seal.ClusterRef{ID: [16]byte{1}, Incarnation: 1}}}
	var servers []*running
	names := []string{"k1", "k2", "k3", "k4", "k5"}
	for _, name := range names {
		servers = append(servers, serve(b, a, name, keeper.ServerOptions{}))
	}
	connect := func(source *identity.SVIDSource) (keepers []seal.Keeper) {
		for i, name := range names {
			keepers = append(keepers, client(b, servers[i], name, source))
		}
		return keepers
	}
	s := seal.New(seal.Config{Logger: quiet})
	if err := s.Initialize(context.Background(), l, seal.SplitOptions{
		Keepers:    connect(issued(b, a, "/spike/nexus/first", time.Hour)),
		ShareCount: 5,
		Threshold:  3,
	}); err != nil {
		b.Fatal(err)
	}
	s.DropKeys()
	var sources []*identity.SVIDSource // enough identities to stay within the limits of the Keepers
	for range 64 {
		sources = append(sources,
			issued(b, a, "/spike/nexus/n"+string(rune('a'+len(sources)%26))+string(rune('a'+len(sources)/26)),
				time.Hour))
	}
	at := 0
	next := func() *identity.SVIDSource { at++; return sources[at%len(sources)] }
	b.Run("cold", func(b *testing.B) {
		for b.Loop() {
			b.StopTimer()
			keepers := connect(next())
			b.StartTimer()
			if _, err := s.Unseal(context.Background(), l.state, keepers); err != nil {
				b.Fatal(err)
			}
			b.StopTimer()
			s.DropKeys()
			for _, k := range keepers {
				k.(*keeper.Client).Close()
			}
			b.StartTimer()
		}
		b.ReportMetric(float64(b.Elapsed().Milliseconds())/float64(b.N), "ms/unseal")
	})
	b.Run("floor", func(b *testing.B) {
		for b.Loop() {
			source := next()
			var wg sync.WaitGroup
			for _, r := range servers {
				wg.Go(func() {
					conn, err := tls.Dial("tcp", strings.TrimPrefix(r.url, "https://"),
						identity.RequireTLS13(source.ClientTLSConfig(func(spiffeid.ID) error { return nil },
							"http/1.1")))
					if err != nil {
						b.Error(err)
						return
					}
					conn.Close()
				})
			}
			wg.Wait()
		}
		b.ReportMetric(float64(b.Elapsed().Milliseconds())/float64(b.N), "ms/handshakes")
	})
}
