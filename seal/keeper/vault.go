// Package keeper has the Keeper, a process that holds shares of root keys in memory and gives them
// to the attested Nexus peers of one cluster. It also has the client with which Nexus peers reach a
// Keeper.
//
// A Keeper does not know what its shares are for, whether they are right, or which other Keepers
// hold some. It authenticates with SPIFFE over mTLS. It admits Nexus peers and, for SPIKE's old
// contribution route only, Bootstrap. All other handshakes fail.
//
// Shares are in locked memory, never on disk and never in logs. A restart loses them, and an
// unsealed Nexus peer places them again. The buffers of net/http and TLS are ordinary memory.
//
// The package assumes that members may be stale or racing, but not malicious. Other Nexus peers may be
// malicious. They get no share that they did not bring, although they can occupy an empty Keeper.
package keeper

import (
	"crypto/subtle"
	"fmt"
	"slices"
	"sync"

	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/seal/internal/erase"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
)

const (
	shareSize = 32
	// maxPending bounds the sets that are held without being settled. Two initialisations may race.
	// Then the loser may place its share after the winner has checked its own. That share must not
	// evict the winner's.
	maxPending = 8
	// maxRetired bounds the remembered ids of dropped sets. They stop a peer with a stale view from
	// bringing a set back.
	maxRetired = 64
)

// held is a stored share.
type held struct {
	slot    seal.Slot
	current bool // the share is settled; at most one is
	share   *locked.Buffer
	roster  Roster   // peers that may have this share
	left    []string // members that a recovery left out while this share was here
}

// admits reports whether the peer may have this share.
func (h *held) admits(peer string) bool { return h.roster.lists(peer) || slices.Contains(h.left, peer) }

// learn replaces the roster by a newer one.
func (h *held) learn(r Roster) {
	if !r.newerThan(h.roster) {
		return
	}
	gone := slices.DeleteFunc(slices.Clone(h.roster.IDs), r.lists)
	h.left = slices.DeleteFunc(h.left, func(id string) bool { return slices.Contains(gone, id) })
	if r.Incarnation > h.roster.Incarnation {
		h.left = append(h.left, gone...)
		h.left = h.left[max(0, len(h.left)-maxMembers):]
	}
	h.roster = r
}

// vault is the memory of a Keeper. Its rules:
//
//   - It serves one cluster id: the configured one, or the first that places a share, until a
//     restart.
//   - A new share is pending. The current share stays until another one is settled. Settling drops
//     the previous current share, and all shares of lower incarnations.
//   - A request is stale if its incarnation is lower than the settled one, or if its set was
//     dropped.
//   - A request to settle is also stale if it is based on an older state of the cluster than the
//     last one. The order in which sets arrive does not show which is newer, because a refill may
//     place an older one later.
//   - Each share has the roster that came with it, and only the peers in that roster get it or change
//     that roster. So the roster of a planted share gives no right to a real one.
//   - A peer that brings the very share that is held has the root key, and may bring a newer roster.
//   - Members that a recovery left out may still have the share that they could have before. That
//     recovery may have been a mistake, and their data the good one. A rekey ends that, and so does
//     taking them in and removing them.
//   - Only a member can add another set: see isMember.
//   - A rehearsal changes nothing while a share of the real cluster is here.
//
// It is safe for concurrent use.
type vault struct {
	mu          sync.Mutex
	cluster     [16]byte // id of the served cluster; zero until the first share
	incarnation uint64   // highest settled incarnation
	// Highest log index with which the current share was settled; 0 if none was.
	asOf        uint64
	shares      []*held // oldest first
	retired     [][16]byte
	contributed *locked.Buffer // SPIKE's bare contribution; our routes never read it
}

// newVault returns an empty vault for one cluster. A zero id means the first cluster that places a
// share.
func newVault(cluster [16]byte) *vault { return &vault{cluster: cluster} }

// admit checks the cluster and the set of a request, and the peer that sent it. It returns the share
// of that set if there is one, also with ErrNotMember. The caller holds mu.
func (v *vault) admit(peer string, c seal.ClusterRef, set [16]byte) (*held, error) {
	switch h := v.find(c, set); {
	case v.cluster != [16]byte{} && v.cluster != c.ID:
		return nil, seal.ErrForeignSet
	case c.Incarnation < v.incarnation, slices.Contains(v.retired, set):
		return nil, seal.ErrStale
	case h != nil && h.admits(peer), h == nil && v.isMember(peer):
		return h, nil
	default:
		return h, seal.ErrNotMember
	}
}

// isMember reports whether the peer is in the roster of the current share. While no share is settled,
// it must be in the rosters of all shares. The caller holds mu.
func (v *vault) isMember(peer string) bool {
	if i := slices.IndexFunc(v.shares, func(h *held) bool { return h.current }); i >= 0 {
		return v.shares[i].roster.lists(peer)
	}
	return !slices.ContainsFunc(v.shares, func(h *held) bool { return !h.roster.lists(peer) })
}

// isClosedTo reports whether r is the roster of a rehearsal, and this Keeper serves a real cluster. The
// caller holds mu.
func (v *vault) isClosedTo(r Roster) bool {
	return r.isRehearsal() && slices.ContainsFunc(v.shares, func(h *held) bool { return h.roster.isReal() })
}

// learn gives a newer roster to the shares that its sender may have. The caller holds mu.
func (v *vault) learn(peer string, r Roster) {
	for _, h := range v.shares {
		if h.admits(peer) {
			h.learn(r)
		}
	}
}

func (v *vault) find(c seal.ClusterRef, set [16]byte) *held {
	for _, h := range v.shares {
		if h.slot.Cluster == c && h.slot.Set == set {
			return h
		}
	}
	return nil
}

// place stores a copy of the share.
func (v *vault) place(peer string, slot seal.Slot, share []byte, roster Roster) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.isClosedTo(roster) {
		return seal.ErrForeignSet
	}
	h, err := v.admit(peer, slot.Cluster, slot.Set)
	if h != nil && h.slot == slot && subtle.ConstantTimeCompare(h.share.Bytes(), share) == 1 {
		h.learn(roster)
		v.learn(peer, roster)
		return nil
	}
	if err != nil {
		return err
	}
	v.learn(peer, roster)
	v.cluster = slot.Cluster.ID
	if len(roster.IDs) == 0 {
		roster.IDs = []string{peer}
	}
	placed := held{slot: slot, share: keep(share), roster: roster}
	if h != nil { // other bytes are another share: nothing of the previous roster stays
		h.share.Destroy()
		placed.current = h.current
		*h = placed
		return nil
	}
	pending := 0
	for _, h := range v.shares {
		if !h.current {
			pending++
		}
	}
	if pending >= maxPending {
		v.drop(slices.IndexFunc(v.shares, func(h *held) bool { return !h.current }))
	}
	v.shares = append(v.shares, &placed)
	return nil
}

// keep copies a share into locked memory.
func keep(share []byte) *locked.Buffer {
	buffer := locked.New(shareSize)
	erase.Do(func() { copy(buffer.Bytes(), share) }) // copies through registers, which Do clears
	return buffer
}

func (v *vault) drop(i int) {
	v.shares[i].share.Destroy()
	erase.Soon() // also erases copies from parsing the share
	v.shares = slices.Delete(v.shares, i, i+1)
}

// missing returns the error for an admitted request that has no share here.
func (v *vault) missing() error {
	if len(v.shares) == 0 {
		return seal.ErrNoShare
	}
	return seal.ErrOtherSet
}

// fetch passes the share to use, which must not keep it.
func (v *vault) fetch(peer string, slot seal.Slot, use func(share []byte) error) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	h, err := v.admit(peer, slot.Cluster, slot.Set)
	if err != nil {
		return err
	}
	if h == nil || h.slot.Index != slot.Index {
		return v.missing()
	}
	return use(h.share.Bytes())
}

// prove answers a challenge with the share, under the given Keeper's name.
func (v *vault) prove(peer string, slot seal.Slot, keeper string, nonce [32]byte) (proof [32]byte, err error) {
	err = v.fetch(peer, slot, func(share []byte) error {
		proof = seal.Proof(share, slot, keeper, nonce)
		return nil
	})
	return proof, err
}

func (v *vault) settle(peer string, c seal.ClusterRef, set [16]byte, asOf uint64, roster Roster) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.isClosedTo(roster) {
		return seal.ErrForeignSet
	}
	h, err := v.admit(peer, c, set)
	switch {
	case err != nil:
		return err
	case h == nil:
		return v.missing()
	}
	v.learn(peer, roster) // a removal must arrive, whatever else is wrong
	if !h.current && !v.isMember(peer) {
		return seal.ErrNotMember
	}
	if c.Incarnation > v.incarnation { // a higher incarnation has another log, with its own indexes
		v.asOf = 0
	}
	if asOf < v.asOf && !h.current {
		return seal.ErrStale
	}
	v.asOf = max(v.asOf, asOf)
	if h.current {
		return nil
	}
	for i := len(v.shares) - 1; i >= 0; i-- {
		if old := v.shares[i]; old.current || old.slot.Cluster.Incarnation < c.Incarnation {
			v.retire(old.slot.Set)
			v.drop(i)
		}
	}
	h.current, v.incarnation = true, c.Incarnation
	return nil
}

func (v *vault) retire(set [16]byte) {
	if len(v.retired) == maxRetired {
		v.retired = slices.Delete(v.retired, 0, 1)
	}
	v.retired = append(v.retired, set)
}

// slots lists the slots of the stored shares.
func (v *vault) slots() []HeldSlot {
	v.mu.Lock()
	defer v.mu.Unlock()
	out := make([]HeldSlot, len(v.shares))
	for i, h := range v.shares {
		out[i] = HeldSlot{Slot: h.slot, Current: h.current, Members: h.roster.IDs}
	}
	return out
}

// HeldSlot describes a share that a Keeper has, without its bytes.
type HeldSlot struct {
	seal.Slot
	Current bool     // the share is settled
	Members []string // ids of the peers in the share's roster; must not be changed
}

// String returns a readable form.
func (h HeldSlot) String() string {
	return fmt.Sprintf("share %d of set %x of cluster %s (current: %v)", h.Index, h.Set, h.Cluster, h.Current)
}

// contribute stores SPIKE's bare share, which has no cluster and no index.
func (v *vault) contribute(share []byte) {
	buffer := keep(share)
	v.mu.Lock()
	defer v.mu.Unlock()
	v.contributed.Destroy()
	v.contributed = buffer
}

// contribution passes the bare share to use. It returns false if the peer may have none.
func (v *vault) contribution(peer string, use func(share []byte)) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.contributed == nil || !v.isMember(peer) {
		return false
	}
	use(v.contributed.Bytes())
	return true
}

// wipe drops and wipes every share.
func (v *vault) wipe() {
	v.mu.Lock()
	defer v.mu.Unlock()
	for len(v.shares) > 0 {
		v.drop(0)
	}
	v.contributed.Destroy()
	v.contributed = nil
}
