package keeper_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

// A refill waits for the slowest Keeper. A rekey that leaves out this Keeper does not, and may
// overtake the refill. Then the refill uses the previous share set. It must not make Keepers drop
// the shares of the new set. This also holds for Keepers that restarted, and for those where the
// new set was never activated.
func TestRefillOvertakenByARekey(t *testing.T) {
	t.Parallel()
	for what, restarted := range map[string]int{"nobody was settled": 0, "one restarted": 1, "two restarted": 2} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			a := authority(t, "spike.ist")
			nexus := issued(t, a, "/spike/nexus/n", time.Hour)
			start := func(name string) *keeper.Client {
				return client(t, serve(t, a, name, keeper.ServerOptions{}), name, nexus)
			}
			var keepers []seal.Keeper
			for _, name := range []string{"k1", "k2", "k3"} {
				keepers = append(keepers, unsettled{start(name)})
			}
			l := &ledger{state: seal.State{Cluster: seal.ClusterRef{ID: [16]byte{1}, Incarnation: 1}}}
			slow, quick := seal.New(seal.Config{Logger: quiet}), seal.New(seal.Config{Logger: quiet})
			defer slow.DropKeys()
			defer quick.DropKeys()
			if err := slow.Initialize(t.Context(), l,
				seal.SplitOptions{Keepers: keepers, ShareCount: 3, Threshold: 2}); err != nil {
				t.Fatal(err)
			}
			before, _ := l.State(t.Context())
			if _, err := quick.Unseal(t.Context(), before, keepers); err != nil {
				t.Fatal(err)
			}
			for i, k := range keepers {
				keepers[i] = k.(unsettled).Client
			}
			for i, name := range []string{"k1", "k2"}[:restarted] {
				keepers[i] = start(name)
			}

			last := waiting{keepers[2].(*keeper.Client), make(chan struct{})}
			refilled := make(chan error, 1)
			go func() {
				_, err := slow.RefillKeepers(t.Context(), before, []seal.Keeper{keepers[0], keepers[1], last})
				refilled <- err
			}()
			for _, k := range keepers[:2] { // a restarted Keeper gets its share again
				for deadline := time.Now().Add(30 * time.Second); ; {
					if slots, err := k.ListShares(t.Context()); err == nil && len(slots) == 1 {
						break
					} else if time.Now().After(deadline) {
						t.Fatal(slots, err)
					}
				}
			}
			if err := quick.Rekey(t.Context(), l, seal.RekeyOptions{
				ID:           [16]byte{7},
				SplitOptions: seal.SplitOptions{Keepers: keepers[:2], ShareCount: 2, Threshold: 2},
			}); err != nil {
				t.Fatal(err)
			}
			close(last.may)
			if err := <-refilled; err != nil {
				t.Fatal(err)
			}
			after, _ := l.State(t.Context())
			if reports, err := quick.InspectKeepers(t.Context(), after, keepers); err != nil ||
				seal.CountHealthyKeepers(reports) != 2 {
				t.Fatalf("the new set lost shares: %+v, %v", reports, err)
			}
		})
	}
}

// waiting is a Keeper that answers challenges only after the test allows it.
type waiting struct {
	*keeper.Client
	may chan struct{}
}

func (k waiting) ProveShare(ctx context.Context, ref seal.ShareRef, nonce [32]byte) ([32]byte, error) {
	<-k.may
	return k.Client.ProveShare(ctx, ref, nonce)
}

// unsettled is a Keeper that ignores ActivateShare.
type unsettled struct{ *keeper.Client }

func (unsettled) ActivateShare(context.Context, seal.ClusterRef, [16]byte, uint64) error {
	return errors.New("not in time")
}
