// Package keeper has the Keeper, a process that holds shares of root keys in memory and gives them
// to the attested Nexus peers of one cluster. It also has the client with which Nexus peers reach a
// Keeper.
//
// A Keeper does not know what its shares are for, whether they are right, or which other Keepers
// hold some. It authenticates with SPIFFE over mTLS. It admits Nexus peers and, for SPIKE's old
// contribution route only, BootstrapDomains. All other handshakes fail.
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
	// maxPendingShares bounds the sets that are held without being activated. Two initializations may race.
	// Then the loser may place its share after the winner has checked its own. That share must not
	// evict the winner's.
	maxPendingShares = 8
	// maxRetiredShareSets bounds the remembered ids of dropped sets. They stop a peer with a stale view from
	// bringing a set back.
	maxRetiredShareSets = 64
)

// storedShare is a stored share.
type storedShare struct {
	ref                      seal.ShareRef
	isActivated              bool // the share is activated; at most one is
	share                    *locked.Buffer
	allowedMembers           PeerAllowlist // peers that may have this share
	membersDroppedByRecovery []string      // members that a recovery left out while this share was here
}

// isAllowed reports whether the peer may have this share.
func (h *storedShare) isAllowed(peer string) bool {
	return h.allowedMembers.contains(peer) || slices.Contains(h.membersDroppedByRecovery, peer)
}

// updateMembers replaces the roster by a newer one.
func (h *storedShare) updateMembers(r PeerAllowlist) {
	if !r.isNewerThan(h.allowedMembers) {
		return
	}
	gone := slices.DeleteFunc(slices.Clone(h.allowedMembers.IDs), r.contains)
	h.membersDroppedByRecovery = slices.DeleteFunc(h.membersDroppedByRecovery, func(id string) bool {
		return slices.Contains(gone, id)
	})
	if r.Incarnation > h.allowedMembers.Incarnation {
		h.membersDroppedByRecovery = append(h.membersDroppedByRecovery, gone...)
		h.membersDroppedByRecovery = h.membersDroppedByRecovery[max(0,
			len(h.membersDroppedByRecovery)-maxAllowlistPeers):]
	}
	h.allowedMembers = r
}

// shareStore is the memory of a Keeper. Its rules:
//
//   - It serves one cluster id: the configured one, or the first that places a share, until a
//     restart.
//   - A new share is pending. The current share stays until another one is activated. Activation drops
//     the previous current share, and all shares of lower incarnations.
//   - A request is stale if its incarnation is lower than the activated one, or if its set was
//     dropped.
//   - A request to activate is also stale if it is based on an older state of the cluster than the
//     last one. The order in which sets arrive does not show which is newer, because a refill may
//     place an older one later.
//   - Each share has the roster that came with it, and only the peers in that roster get it or change
//     that roster. So the roster of a planted share gives no right to a real one.
//   - A peer that brings the very share that is held has the root key, and may bring a newer roster.
//   - Members that a recovery left out may still have the share that they could have before. That
//     recovery may have been a mistake, and their data the good one. A rekey ends that, and so does
//     taking them in and removing them.
//   - Only a member can add another set: see isAllowedPeer.
//   - A rehearsal changes nothing while a share of the real cluster is here.
//
// It is safe for concurrent use.
type shareStore struct {
	mu          sync.Mutex
	clusterID   [16]byte // id of the served cluster; zero until the first share
	incarnation uint64   // highest activated incarnation
	// Highest log index with which the current share was activated; 0 if none was.
	activatedAtIndex   uint64
	shares             []*storedShare // oldest first
	retiredShareSetIDs [][16]byte
	spikeProtocolShare *locked.Buffer // SPIKE's bare contribution; our routes never read it
}

// newShareStore returns an empty shareStore for one cluster. A zero id means the first cluster that places a
// share.
func newShareStore(cluster [16]byte) *shareStore { return &shareStore{clusterID: cluster} }

// authorize checks the cluster and the set of a request, and the peer that sent it. It returns the share
// of that set if there is one, also with ErrPeerNotAllowed. The caller holds mu.
func (v *shareStore) authorize(peer string, c seal.ClusterRef, shareSetID [16]byte) (*storedShare, error) {
	switch h := v.findShare(c, shareSetID); {
	case v.clusterID != [16]byte{} && v.clusterID != c.ID:
		return nil, seal.ErrOtherCluster
	case c.Incarnation < v.incarnation, slices.Contains(v.retiredShareSetIDs, shareSetID):
		return nil, seal.ErrStaleRequest
	case h != nil && h.isAllowed(peer), h == nil && v.isAllowedPeer(peer):
		return h, nil
	default:
		return h, seal.ErrPeerNotAllowed
	}
}

// isAllowedPeer reports whether the peer is in the roster of the current share. While no share is activated,
// it must be in the rosters of all shares. The caller holds mu.
func (v *shareStore) isAllowedPeer(peer string) bool {
	if i := slices.IndexFunc(v.shares, func(h *storedShare) bool { return h.isActivated }); i >= 0 {
		return v.shares[i].allowedMembers.contains(peer)
	}
	return !slices.ContainsFunc(v.shares, func(h *storedShare) bool { return !h.allowedMembers.contains(peer) })
}

// isBlockedRehearsal reports whether r is the roster of a rehearsal, and this Keeper serves a real cluster. The
// caller holds mu.
func (v *shareStore) isBlockedRehearsal(r PeerAllowlist) bool {
	return r.isRehearsal() &&
		slices.ContainsFunc(v.shares, func(h *storedShare) bool { return h.allowedMembers.isProduction() })
}

// updateMembers gives a newer roster to the shares that its sender may have. The caller holds mu.
func (v *shareStore) updateMembers(peer string, r PeerAllowlist) {
	for _, h := range v.shares {
		if h.isAllowed(peer) {
			h.updateMembers(r)
		}
	}
}

func (v *shareStore) findShare(c seal.ClusterRef, shareSetID [16]byte) *storedShare {
	for _, h := range v.shares {
		if h.ref.Cluster == c && h.ref.Set == shareSetID {
			return h
		}
	}
	return nil
}

// placeShare stores a copy of the share.
func (v *shareStore) placeShare(peer string, ref seal.ShareRef, share []byte, members PeerAllowlist) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.isBlockedRehearsal(members) {
		return seal.ErrOtherCluster
	}
	h, err := v.authorize(peer, ref.Cluster, ref.Set)
	if h != nil && h.ref == ref && subtle.ConstantTimeCompare(h.share.Bytes(), share) == 1 {
		h.updateMembers(members)
		v.updateMembers(peer, members)
		return nil
	}
	if err != nil {
		return err
	}
	v.updateMembers(peer, members)
	v.clusterID = ref.Cluster.ID
	if len(members.IDs) == 0 {
		members.IDs = []string{peer}
	}
	placed := storedShare{ref: ref, share: lockedCopy(share), allowedMembers: members}
	if h != nil { // other bytes are another share: nothing of the previous roster stays
		h.share.Destroy()
		placed.isActivated = h.isActivated
		*h = placed
		return nil
	}
	pending := 0
	for _, h := range v.shares {
		if !h.isActivated {
			pending++
		}
	}
	if pending >= maxPendingShares {
		v.dropShare(slices.IndexFunc(v.shares, func(h *storedShare) bool { return !h.isActivated }))
	}
	v.shares = append(v.shares, &placed)
	return nil
}

// lockedCopy copies a share into locked memory.
func lockedCopy(share []byte) *locked.Buffer {
	buffer := locked.New(shareSize)
	erase.Do(func() { copy(buffer.Bytes(), share) }) // copies through registers, which Do clears
	return buffer
}

func (v *shareStore) dropShare(i int) {
	v.shares[i].share.Destroy()
	erase.ScheduleGC() // also erases copies from parsing the share
	v.shares = slices.Delete(v.shares, i, i+1)
}

// missingShareError returns the error for an admitted request that has no share here.
func (v *shareStore) missingShareError() error {
	if len(v.shares) == 0 {
		return seal.ErrNoShare
	}
	return seal.ErrOtherShareSet
}

// fetchShare passes the share to use, which must not keep it.
func (v *shareStore) fetchShare(peer string, ref seal.ShareRef, use func(share []byte) error) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	h, err := v.authorize(peer, ref.Cluster, ref.Set)
	if err != nil {
		return err
	}
	if h == nil || h.ref.ShareIndex != ref.ShareIndex {
		return v.missingShareError()
	}
	return use(h.share.Bytes())
}

// proveShare answers a challenge with the share, under the given Keeper's name.
func (v *shareStore) proveShare(
	peer string, ref seal.ShareRef, keeper string, nonce [32]byte,
) (proof [32]byte, err error) {
	err = v.fetchShare(peer, ref, func(share []byte) error {
		proof = seal.ShareProof(share, ref, keeper, nonce)
		return nil
	})
	return proof, err
}

func (v *shareStore) activateShare(
	peer string, c seal.ClusterRef, shareSetID [16]byte, stateIndex uint64, members PeerAllowlist,
) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.isBlockedRehearsal(members) {
		return seal.ErrOtherCluster
	}
	h, err := v.authorize(peer, c, shareSetID)
	switch {
	case err != nil:
		return err
	case h == nil:
		return v.missingShareError()
	}
	v.updateMembers(peer, members) // a removal must arrive, whatever else is wrong
	if !h.isActivated && !v.isAllowedPeer(peer) {
		return seal.ErrPeerNotAllowed
	}
	if c.Incarnation > v.incarnation { // a higher incarnation has another log, with its own indexes
		v.activatedAtIndex = 0
	}
	if stateIndex < v.activatedAtIndex && !h.isActivated {
		return seal.ErrStaleRequest
	}
	v.activatedAtIndex = max(v.activatedAtIndex, stateIndex)
	if h.isActivated {
		return nil
	}
	for i := len(v.shares) - 1; i >= 0; i-- {
		if old := v.shares[i]; old.isActivated || old.ref.Cluster.Incarnation < c.Incarnation {
			v.retireShareSet(old.ref.Set)
			v.dropShare(i)
		}
	}
	h.isActivated, v.incarnation = true, c.Incarnation
	return nil
}

func (v *shareStore) retireShareSet(shareSetID [16]byte) {
	if len(v.retiredShareSetIDs) == maxRetiredShareSets {
		v.retiredShareSetIDs = slices.Delete(v.retiredShareSetIDs, 0, 1)
	}
	v.retiredShareSetIDs = append(v.retiredShareSetIDs, shareSetID)
}

// list lists the slots of the stored shares.
func (v *shareStore) list() []HeldShare {
	v.mu.Lock()
	defer v.mu.Unlock()
	out := make([]HeldShare, len(v.shares))
	for i, h := range v.shares {
		out[i] = HeldShare{ShareRef: h.ref, Current: h.isActivated, AllowedPeerIDs: h.allowedMembers.IDs}
	}
	return out
}

// HeldShare describes a share that a Keeper has, without its bytes.
type HeldShare struct {
	seal.ShareRef
	Current        bool     // the share is activated
	AllowedPeerIDs []string // ids of the peers in the share's roster; must not be changed
}

// String returns a readable form.
func (h HeldShare) String() string {
	return fmt.Sprintf("share %d of set %x of cluster %s (current: %v)", h.ShareIndex, h.Set, h.Cluster, h.Current)
}

// storeSpikeShare stores SPIKE's bare share, which has no cluster and no index.
func (v *shareStore) storeSpikeShare(share []byte) {
	buffer := lockedCopy(share)
	v.mu.Lock()
	defer v.mu.Unlock()
	v.spikeProtocolShare.Destroy()
	v.spikeProtocolShare = buffer
}

// withSpikeShare passes the bare share to use. It returns false if the peer may have none.
func (v *shareStore) withSpikeShare(peer string, use func(share []byte)) bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.spikeProtocolShare == nil || !v.isAllowedPeer(peer) {
		return false
	}
	use(v.spikeProtocolShare.Bytes())
	return true
}

// wipe drops and wipes every share.
func (v *shareStore) wipe() {
	v.mu.Lock()
	defer v.mu.Unlock()
	for len(v.shares) > 0 {
		v.dropShare(0)
	}
	v.spikeProtocolShare.Destroy()
	v.spikeProtocolShare = nil
}
