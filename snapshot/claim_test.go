package snapshot_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/snapshot"
	"github.com/spike-ha/spike-ha/snapshot/internal/archivepb"
	"github.com/spike-ha/spike-ha/snapshot/quorum"
)

func claimed(incarnation uint64, nonce byte) snapshot.IncarnationClaim {
	return snapshot.IncarnationClaim{
		ClusterID:      cluster,
		Incarnation:    incarnation,
		Nonce:          [32]byte{nonce},
		ClaimantPeerID: "nexus-1",
		InitialPeers:   []string{"nexus-1=a:1", "nexus-2=b:1"},
		ClaimedAt:      time.Unix(1700000000, 0).UTC(),
	}
}

// Of many peers that claim one incarnation, exactly one succeeds, and the others learn which one. A
// repeated claim of the winner succeeds again.
func TestClaims(t *testing.T) {
	t.Parallel()
	d, err := snapshot.NewDirectoryBucket(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	a := snapshot.New(d, "p", "")
	const many = 8
	results := make([]error, many)
	var wg sync.WaitGroup
	for i := range results {
		wg.Go(func() { results[i] = a.ClaimIncarnation(ctx, claimed(7, byte(i))) })
	}
	wg.Wait()
	winner := -1
	for i, err := range results {
		if err == nil {
			if winner >= 0 {
				t.Fatalf("%d and %d have it", winner, i)
			}
			winner = i
		}
	}
	for i, err := range results {
		var other *snapshot.IncarnationClaimedError
		if i != winner &&
			(!errors.As(err, &other) || other.ExistingClaim.Nonce != [32]byte{byte(winner)} ||
				!strings.Contains(err.Error(), "nexus-1=a:1,nexus-2=b:1")) {
			t.Errorf("%d: %v", i, err)
		}
	}
	if err := a.ClaimIncarnation(ctx, claimed(7, byte(winner))); err != nil {
		t.Errorf("again: %v", err)
	}
	list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))
	item, ok := snapshot.FindIncarnationClaim(list, 7)
	if !ok || snapshot.HighestIncarnation(list) != 7 || snapshot.HighestIncarnationWithSnapshot(list) != 0 {
		t.Errorf("%+v", list)
	}
	if _, ok := snapshot.FindIncarnationClaim(list, 6); ok {
		t.Error("there is a claim of 6")
	}
	_, drop := snapshot.SplitByRetention(append(list, item), snapshot.Retention{}, nil)
	if len(drop) != 0 {
		t.Errorf("retention drops %+v", drop)
	}
	if _, err := a.LogIndexAtTime(ctx, list, 7, time.Now()); !errors.Is(err, snapshot.ErrNoSnapshot) {
		t.Errorf("a claim leads to an index: %v", err)
	}
}

// losing is a bucket whose next Create returns an error. It may have stored the object.
type losing struct {
	*memory
	persists bool
}

func (l losing) Create(ctx context.Context, name string, size int64, body io.ReadSeeker) error {
	if l.persists {
		if err := l.memory.Create(ctx, name, size, body); err != nil {
			return err
		}
	}
	return snapshot.ErrUnavailable
}

// A failed claim is repeated. If the failed claim was stored, the claimant recognizes it as its
// own. No other peer can claim the incarnation in between.
func TestClaimThatFailed(t *testing.T) {
	t.Parallel()
	for _, persists := range []bool{false, true} {
		m := newMemory()
		if err := snapshot.New(losing{m, persists}, "", "").ClaimIncarnation(ctx, claimed(7, 1)); !errors.Is(err,
			snapshot.ErrUnavailable) {
			t.Fatal(err)
		}
		a := snapshot.New(m, "", "")
		other := a.ClaimIncarnation(ctx, claimed(7, 2))
		if taken := errors.As(other, new(*snapshot.IncarnationClaimedError)); taken != persists {
			t.Errorf("persists: %t; another: %v", persists, other)
		}
		mine := a.ClaimIncarnation(ctx, claimed(7, 1))
		if (mine == nil) != persists {
			t.Errorf("persists: %t; again: %v", persists, mine)
		}
	}
}

// In several backends, too, at most one peer gets an incarnation: while each backend fails at times, and
// while one backend lies, by showing each peer only what that peer has stored. If no backend fails, one
// peer gets it.
func TestSlowClaimInSeveralStores(t *testing.T) {
	t.Parallel()
	for seed := range uint64(600) {
		fails, liar := seed%2 == 0, int(seed/2%4) // 3: none lies
		if fails {
			liar = 3
		}
		stores := []*memory{newMemory(), newMemory(), newMemory()}
		var winners atomic.Int32
		var wg sync.WaitGroup
		for peer := range byte(3) {
			wg.Go(func() {
				r := rand.New(rand.NewPCG(seed, uint64(peer)))
				mine, won := newMemory(), false
				for range 3 {
					var seen []quorum.Backend
					for i, m := range stores {
						b := snapshot.Bucket(m)
						if i == liar {
							b = mine
						}
						if fails && r.IntN(3) == 0 {
							b = losing{m, r.IntN(2) == 0}
						}
						seen = append(seen, quorum.Backend{Bucket: b})
					}
					err := snapshot.New(quorum.New(seen, 2), "", "").ClaimIncarnation(ctx, claimed(7, peer))
					won = won || err == nil
				}
				if won {
					winners.Add(1)
				}
			})
		}
		wg.Wait()
		if n := winners.Load(); n > 1 || n == 0 && !fails {
			t.Fatalf("seed %d: %d peers have the incarnation", seed, n)
		}
	}
}

// A backend that was down when a claim succeeded can have the claim of another peer. Readers go by the
// majority.
func TestReadClaimOfTheMajority(t *testing.T) {
	t.Parallel()
	stores := []*memory{newMemory(), newMemory(), newMemory()}
	if err := snapshot.New(stores[0], "", "").ClaimIncarnation(ctx, claimed(7, 1)); err != nil {
		t.Fatal(err)
	}
	seen := []quorum.Backend{
		{Bucket: losing{newMemory(), false}, Name: "0"}, {Bucket: stores[1], Name: "1"}, {Bucket: stores[2], Name: "2"},
	}
	if err := snapshot.New(quorum.New(seen, 2), "", "").ClaimIncarnation(ctx, claimed(7, 2)); err != nil {
		t.Fatal(err)
	}
	seen[0].Bucket = stores[0]
	a := snapshot.New(quorum.New(seen, 2), "", "")
	list := must[[]snapshot.ObjectInfo](t)(a.List(ctx, [16]byte{}))
	if c, err := a.ReadIncarnationClaim(ctx, list[0]); err != nil || c.Nonce != claimed(7, 2).Nonce {
		t.Errorf("%+v, %v", c, err)
	}
}

// An object that is not a valid claim gives the incarnation to no peer.
func TestDamagedClaims(t *testing.T) {
	t.Parallel()
	m := newMemory()
	a := snapshot.New(m, "", "")
	if err := a.ClaimIncarnation(ctx, claimed(7, 1)); err != nil {
		t.Fatal(err)
	}
	item := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))[0]
	good := m.objects[item.Name]
	for i := range good {
		bad := append([]byte(nil), good...)
		bad[i] ^= 1
		m.objects[item.Name] = bad
		if c, err := a.ReadIncarnationClaim(ctx, item); err == nil {
			t.Fatalf("byte %d: %+v", i, c)
		}
		if err := a.ClaimIncarnation(ctx, claimed(7, 1)); err == nil {
			t.Fatalf("byte %d: claimed", i)
		}
	}
}

// A claim that no reader would accept is not stored.
func TestInvalidClaimsAreRejected(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*snapshot.IncarnationClaim){
		"no cluster":     func(c *snapshot.IncarnationClaim) { c.ClusterID = [16]byte{} },
		"no incarnation": func(c *snapshot.IncarnationClaim) { c.Incarnation = 0 },
		"a long peer":    func(c *snapshot.IncarnationClaim) { c.ClaimantPeerID = strings.Repeat("x", 65) },
		"too many peers": func(c *snapshot.IncarnationClaim) { c.InitialPeers = slices.Repeat(c.InitialPeers, 51) },
		"too long":       func(c *snapshot.IncarnationClaim) { c.InitialPeers = []string{strings.Repeat("x", 64<<10)} },
	} {
		m, c := newMemory(), claimed(7, 1)
		change(&c)
		if err := snapshot.New(m, "", "").ClaimIncarnation(ctx, c); !errors.Is(err, snapshot.ErrFormat) ||
			len(m.objects) > 0 {
			t.Errorf("%s: %v, and %d objects", name, err, len(m.objects))
		}
	}
}

func TestClaimsNeedConditionalPut(t *testing.T) {
	t.Parallel()
	if err := snapshot.New(newMemory(), "", "").CheckClaimSupport(ctx); !errors.Is(err, snapshot.ErrNoConditionalPut) {
		t.Error(err)
	}
	d, err := snapshot.NewDirectoryBucket(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	if err := snapshot.New(d, "", "").CheckClaimSupport(ctx); err != nil {
		t.Error(err)
	}
}

// A claim is not authenticated, so any writer of the bucket can make one with a correct checksum.
// For invalid content the reader must return an error.
func TestForgedClaims(t *testing.T) {
	t.Parallel()
	m := newMemory()
	a := snapshot.New(m, "", "")
	if err := a.ClaimIncarnation(ctx, claimed(7, 1)); err != nil {
		t.Fatal(err)
	}
	item := must[[]snapshot.ObjectInfo](t)(a.List(ctx, cluster))[0]
	const magic = 16
	head := m.objects[item.Name]
	head = head[:magic+4+binary.BigEndian.Uint32(head[magic:])]
	nonce, peers := make([]byte, 32), []string{"nexus-1=a:1"}
	for name, c := range map[string]*archivepb.Claim{
		"no nonce":       {Peers: peers},
		"a short nonce":  {Nonce: nonce[:31], Peers: peers},
		"a long nonce":   {Nonce: make([]byte, 33), Peers: peers},
		"no peers":       {Nonce: nonce},
		"too many peers": {Nonce: nonce, Peers: slices.Repeat(peers, 101)},
	} {
		body := must[[]byte](t)(proto.MarshalOptions{Deterministic: true}.Marshal(c))
		sum := sha256.Sum256(append(bytes.Clone(head), body...))
		c.Sum = sum[:]
		m.objects[item.Name] = append(bytes.Clone(head), must[[]byte](t)(proto.Marshal(c))...)
		if got, err := a.ReadIncarnationClaim(ctx, item); !errors.Is(err, snapshot.ErrFormat) {
			t.Errorf("%s: %+v, %v", name, got, err)
		}
	}
}
