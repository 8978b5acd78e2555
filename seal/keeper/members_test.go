package keeper_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/spike-ha/spike-ha/internal/identity/devca"
	"github.com/spike-ha/spike-ha/internal/rehearsal"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/keeper"
)

// A Keeper that knows the members of its cluster gives nothing to other Nexus peers, and takes
// nothing from them. The newest roster counts, in whatever order the rosters arrive.
func TestMembersOnly(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r := serve(t, a, "keeper-1", keeper.ServerOptions{})
	peer := func(id string, index uint64, members ...string) *keeper.Client {
		t.Helper()
		return newMemberClient(t, a, r.url, id, keeper.PeerAllowlist{IDs: members, Incarnation: 1, LogIndex: index})
	}
	may := func(what string, err error) {
		t.Helper()
		if err != nil {
			t.Errorf("%s: %v", what, err)
		}
	}
	mayNot := func(what string, err error) {
		t.Helper()
		if !errors.Is(err, seal.ErrPeerNotAllowed) {
			t.Errorf("%s: %v", what, err)
		}
	}
	ctx, at := t.Context(), slot(1, 1, 1, 1)
	fetch := func(c *keeper.Client) error {
		got, err := c.FetchShare(ctx, at)
		if err == nil && !slices.Equal(got, share(7)) {
			t.Errorf("the share is %x", got)
		}
		return err
	}
	one, two := peer("n1", 5, "n1", "n2"), peer("n2", 5, "n1", "n2")
	may("the first share", one.PlaceShare(ctx, at, share(7)))
	may("a member", fetch(two))

	stray := peer("n3", 9, "n3")
	mayNot("a stranger fetches", fetch(stray))
	_, err := stray.ProveShare(ctx, at, [32]byte{})
	mayNot("a stranger asks for a proof", err)
	mayNot("a stranger places", stray.PlaceShare(ctx, at, share(8)))
	mayNot("a stranger places another set", stray.PlaceShare(ctx, slot(1, 1, 2, 1), share(7)))
	mayNot("a stranger settles", stray.ActivateShare(ctx, at.Cluster, at.Set, 1))
	may("a member after that", fetch(two))

	may("another roster", peer("n1", 8, "n1", "n3").ActivateShare(ctx, at.Cluster, at.Set, 2))
	mayNot("a removed member", fetch(two))
	may("an older roster", one.ActivateShare(ctx, at.Cluster, at.Set, 2))
	mayNot("a removed member after an older roster", fetch(two))
	may("a new member", fetch(stray))

	// A new leader has the root key from recovery shares, and no member introduced it.
	leader := peer("n4", 10, "n1", "n4")
	mayNot("a peer that is not introduced", fetch(leader))
	may("a peer that has the share", leader.PlaceShare(ctx, at, share(7)))
	may("that peer afterwards", fetch(leader))
}

// newMemberClient returns a client of a Keeper for a peer that knows these members.
func newMemberClient(t *testing.T, a *devca.Authority, url, id string, roster keeper.PeerAllowlist) *keeper.Client {
	t.Helper()
	c, err := keeper.NewClient(keeper.ClientOptions{
		KeeperName:    "keeper-1",
		URL:           url,
		TrustDomains:  trust.NexusDomains,
		Identity:      issued(t, a, "/spike/nexus/"+id, time.Hour),
		PeerAllowlist: func() keeper.PeerAllowlist { return roster },
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(c.Close)
	return c
}

// A recovery may have been a mistake. The cluster can then go on from a member that it left out, so
// that member can still have the share of that time: but no later one, and nothing once it was removed.
func TestMembersThatARecoveryLeftOut(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r := serve(t, a, "keeper-1", keeper.ServerOptions{})
	ctx, at := t.Context(), slot(1, 1, 1, 1)
	settle := func(id string, incarnation, index uint64, members ...string) {
		t.Helper()
		c := newMemberClient(t, a, r.url, id, keeper.PeerAllowlist{
			IDs:         members,
			Incarnation: incarnation,
			LogIndex:    index,
		})
		if err := c.ActivateShare(ctx, at.Cluster, at.Set, index); err != nil {
			t.Fatal(err)
		}
	}
	fetch := func(id string, at seal.ShareRef, want error) {
		t.Helper()
		c := newMemberClient(t, a, r.url, id, keeper.PeerAllowlist{})
		if _, err := c.FetchShare(ctx, at); !errors.Is(err, want) {
			t.Errorf("%s: %v, not %v", id, err, want)
		}
	}
	one := newMemberClient(t, a, r.url, "n1", keeper.PeerAllowlist{
		IDs:         []string{"n1", "n2", "n3", "n4"},
		Incarnation: 1,
		LogIndex:    5,
	})
	if err := one.PlaceShare(ctx, at, share(7)); err != nil {
		t.Fatal(err)
	}
	settle("n1", 1, 6, "n1", "n2", "n3") // n4 is removed
	settle("n3", 70, 3, "n3")            // and n3 recovered alone
	fetch("n1", at, nil)
	fetch("n4", at, seal.ErrPeerNotAllowed)
	settle("n3", 70, 4, "n3", "n2")
	settle("n3", 70, 5, "n3")
	fetch("n2", at, seal.ErrPeerNotAllowed)

	settle("n1", 90, 2, "n1") // the cluster goes on from n1, and not from n3
	fetch("n1", at, nil)
	fetch("n3", at, nil)
	later := slot(1, 90, 2, 1)
	two := newMemberClient(t, a, r.url, "n1", keeper.PeerAllowlist{IDs: []string{"n1"}, Incarnation: 90, LogIndex: 8})
	if err := two.PlaceShare(ctx, later, share(8)); err != nil {
		t.Fatal(err)
	}
	fetch("n3", later, seal.ErrPeerNotAllowed)
}

// A stranger writes to a Keeper that has just restarted, with a roster that names itself and can never be
// overtaken. That roster gives no right to a share that a member brings afterwards.
func TestPlantedRosterOpensNoOtherShare(t *testing.T) {
	t.Parallel()
	real := slot(1, 1, 1, 1)
	for name, planted := range map[string]struct {
		at      seal.ShareRef
		settles bool
	}{
		"another set":           {at: slot(1, 1, 9, 1)},
		"another set, settled":  {at: slot(1, 1, 9, 1), settles: true},
		"the real set":          {at: real},
		"the real set, settled": {at: real, settles: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, ctx := authority(t, "spike.ist"), t.Context()
			r := serve(t, a, "keeper-1", keeper.ServerOptions{})
			peer := func(id string, index uint64, members ...string) *keeper.Client {
				return newMemberClient(t, a, r.url, id,
					keeper.PeerAllowlist{IDs: members, Incarnation: 1, LogIndex: index})
			}
			stranger := peer("evil", 1<<62, "n1", "n2", "evil")
			plant := func() error {
				err := stranger.PlaceShare(ctx, planted.at, share(9))
				if planted.settles {
					err = errors.Join(err, stranger.ActivateShare(ctx, planted.at.Cluster, planted.at.Set, 1<<62))
				}
				return err
			}
			if err := errors.Join(plant(), peer("n1", 5, "n1", "n2").PlaceShare(ctx, real, share(7))); err != nil {
				t.Fatal(err)
			}
			_ = plant() // whatever the Keeper answers, it must give nothing away
			_ = stranger.ActivateShare(ctx, real.Cluster, real.Set, 1<<62)
			if _, err := stranger.FetchShare(ctx, real); !errors.Is(err, seal.ErrPeerNotAllowed) {
				t.Errorf("the stranger fetches the real share: %v", err)
			}
			removed := peer("n2", 5, "n1", "n2")
			if _, err := removed.FetchShare(ctx, real); err != nil {
				t.Errorf("a member fetches the real share: %v", err)
			}
			// stale beside a planted current share
			_ = peer("n1", 6, "n1").ActivateShare(ctx, real.Cluster, real.Set, 6)
			if _, err := removed.FetchShare(ctx, real); !errors.Is(err, seal.ErrPeerNotAllowed) {
				t.Errorf("a removed member fetches the real share: %v", err)
			}
		})
	}
}

// A share that came without a roster is for its sender alone.
func TestShareWithoutRoster(t *testing.T) {
	t.Parallel()
	a, ctx, at := authority(t, "spike.ist"), t.Context(), slot(1, 1, 1, 1)
	r := serve(t, a, "keeper-1", keeper.ServerOptions{})
	if err := newMemberClient(t, a, r.url, "n1", keeper.PeerAllowlist{}).PlaceShare(ctx, at, share(7)); err != nil {
		t.Fatal(err)
	}
	for id, want := range map[string]error{"n1": nil, "n2": seal.ErrPeerNotAllowed} {
		if _, err := newMemberClient(t, a, r.url, id, keeper.PeerAllowlist{}).FetchShare(ctx, at); !errors.Is(err,
			want) {
			t.Errorf("%s: %v, not %v", id, err, want)
		}
	}
}

// A rehearsal has the real cluster's id, shares and names, and a higher incarnation. It gets neither its
// roster nor its keys into a Keeper of that cluster.
func TestRehearsalCannotUseProductionKeeper(t *testing.T) {
	t.Parallel()
	a := authority(t, "spike.ist")
	r := serve(t, a, "keeper-1", keeper.ServerOptions{})
	ctx, at := t.Context(), slot(1, 1, 1, 1)
	test := newMemberClient(t, a, r.url, "n1", keeper.PeerAllowlist{
		IDs:         []string{"n1"},
		Incarnation: rehearsal.IncarnationFor(2),
		LogIndex:    9,
	})
	production := newMemberClient(t, a, r.url,
		"n2", keeper.PeerAllowlist{IDs: []string{"n1", "n2"}, Incarnation: 1, LogIndex: 5})
	// The rehearsal is first at a Keeper that has restarted.
	if err := errors.Join(test.PlaceShare(ctx, at, share(7)), production.PlaceShare(ctx, at, share(7))); err != nil {
		t.Fatal(err)
	}
	for what, err := range map[string]error{
		"the same share": test.PlaceShare(ctx, at, share(7)),
		"a rekey":        test.PlaceShare(ctx, slot(1, 1, 2, 1), share(8)),
		"settling":       test.ActivateShare(ctx, at.Cluster, at.Set, 9),
	} {
		if !errors.Is(err, seal.ErrOtherCluster) {
			t.Errorf("%s: %v", what, err)
		}
	}
	if _, err := production.FetchShare(ctx, at); err != nil {
		t.Error(err)
	}
}
