package keeper

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"github.com/spike-ha/spike-ha/seal"
)

func TestSettlingFollowsTheNewestState(t *testing.T) {
	t.Parallel()
	v := newShareStore([16]byte{})
	defer v.wipe()
	for i, c := range []struct {
		set               byte
		incarnation, asOf uint64
		want              error
		held              []byte // sets afterwards
	}{
		{1, 1, 20, nil, []byte{1}},
		{1, 1, 5, nil, []byte{1}}, // a late repetition
		{2, 1, 19, seal.ErrStaleRequest, []byte{1, 2}},
		{3, 1, 20, nil, []byte{2, 3}},
		{4, 2, 1, nil, []byte{4}},
	} {
		s := someSlot
		s.Set[0], s.Cluster.Incarnation = c.set, c.incarnation
		err := errors.Join(v.placeShare("", s, canary, PeerAllowlist{}),
			v.activateShare("", s.Cluster, s.Set, c.asOf, PeerAllowlist{}))
		if !errors.Is(err, c.want) ||
			!slices.EqualFunc(v.list(), c.held, func(h HeldShare, set byte) bool { return h.Set[0] == set }) {
			t.Errorf("step %d: %v, holds %v", i, err, v.list())
		}
	}
}

func TestOnlyALaterRosterIsNewer(t *testing.T) {
	t.Parallel()
	ascending := []PeerAllowlist{
		{}, {Incarnation: 1, LogIndex: 8}, {Incarnation: 1, LogIndex: 9}, {Incarnation: 2, LogIndex: 1},
	}
	for i, a := range ascending {
		for j, b := range ascending {
			if got := a.isNewerThan(b); got != (i > j) {
				t.Errorf("%v is newer than %v: %t", a, b, got)
			}
		}
	}
}

func TestOnlyTheLatestLeftOutMembersAreRemembered(t *testing.T) {
	t.Parallel()
	v := newShareStore([16]byte{})
	defer v.wipe()
	if err := v.placeShare("", someSlot, canary, PeerAllowlist{}); err != nil {
		t.Fatal(err)
	}
	for i := range uint64(maxAllowlistPeers + 2) {
		v.shares[0].updateMembers(PeerAllowlist{IDs: []string{fmt.Sprint(i)}, Incarnation: i + 1, LogIndex: 1})
	}
	for peer, want := range map[string]error{"0": seal.ErrPeerNotAllowed, "1": nil} {
		if _, err := v.proveShare(peer, someSlot, "k", [32]byte{}); !errors.Is(err, want) {
			t.Errorf("%s: %v", peer, err)
		}
	}
}
