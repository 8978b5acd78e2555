package keymanager

import (
	"context"
	"crypto/rand"
	"maps"
	"sync"
	"time"

	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// A removed peer drops its keys. Two removals at the same time, or a removal and a seal, must not
// each count on the keys that the other one takes. So a removal has three steps:
//
//  1. It gives notice to the member. From then on, the member reports that it leaves.
//  2. It checks that the cluster can be unsealed without that member.
//  3. It changes the membership.
//
// Of two such operations, at least one sees the other's notice in its check. A member that does not
// answer gets no notice, but no check counts on a silent member either.

const (
	rpcAnnouncePeerRemoval = "custody.notice"
	// removalAnnounceTimeout bounds each wait that a notice adds to a removal.
	removalAnnounceTimeout = time.Second
	// peerRemovalTimeout bounds a removal after its notice.
	peerRemovalTimeout = 10 * time.Second
	// removalAnnouncementTTL is the time after which a notice expires, because its sender may have crashed.
	removalAnnouncementTTL = 2 * peerRemovalTimeout
)

// RemovePeerSafely calls remove, which takes the member id out of the cluster. It refuses if the cluster could
// not be unsealed again without the keys of that member.
func (c *Manager) RemovePeerSafely(ctx context.Context, id string, remove func(context.Context) error) error {
	st, err := c.sealStateLog().State(ctx)
	if err != nil {
		return replica.WrapUnavailable(err)
	}
	if c.canUnsealWithoutPeers(ctx, st) {
		return remove(ctx)
	}
	ctx, cancel := context.WithTimeout(ctx, peerRemovalTimeout)
	defer cancel()
	removal := rand.Text()
	c.announceRemovalToPeer(id, peerRemovalAnnouncement{RemovalID: removal})
	if err = c.checkSafeToDropKeys(ctx, st, func(member string) bool { return member == id }); err == nil {
		err = remove(ctx)
	}
	if err != nil && secret.CodeOf(err) != secret.CodeOutcomeUnknown {
		c.announceRemovalToPeer(id, peerRemovalAnnouncement{RemovalID: removal, Withdrawn: true})
	}
	return err
}

// canUnsealWithoutPeers reports whether this peer can tell at once that the cluster needs the keys of no peer.
func (c *Manager) canUnsealWithoutPeers(ctx context.Context, st seal.State) bool {
	if st.CommittedShareSet == nil || st.RecoverySharesWritten || st.Sealed {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, removalAnnounceTimeout)
	defer cancel()
	proven, _ := c.handleProveShares(ctx, st.CommittedShareSet.ID)
	return proven.ProvenShareCount >= st.CommittedShareSet.Threshold
}

// peerRemovalAnnouncement tells a member that it is about to be removed.
type peerRemovalAnnouncement struct {
	RemovalID string `json:"removal"`             // random id of the removal
	Withdrawn bool   `json:"withdrawn,omitempty"` // the removal was refused
}

// announceRemovalToPeer ignores errors, because a dead member must be removable.
func (c *Manager) announceRemovalToPeer(id string, n peerRemovalAnnouncement) {
	ctx, cancel := context.WithTimeout(c.ctx, removalAnnounceTimeout)
	defer cancel()
	_, _ = rpc.Call[peerRemovalAnnouncement, struct{}](ctx, c.cfg.Transport, id, rpcAnnouncePeerRemoval, n)
}

// pendingSelfRemovals holds the notices that this peer has received. It is safe for concurrent use.
type pendingSelfRemovals struct {
	now func() time.Time

	mu                sync.Mutex           // guards expiry
	expiryByRemovalID map[string]time.Time // end of each notice, by the id of its removal
}

func (ns *pendingSelfRemovals) handleAnnouncement(
	_ context.Context, n peerRemovalAnnouncement,
) (done struct{}, err error) {
	ns.mu.Lock()
	defer ns.mu.Unlock()
	if n.Withdrawn {
		delete(ns.expiryByRemovalID, n.RemovalID)
	} else {
		ns.expiryByRemovalID[n.RemovalID] = ns.now().Add(removalAnnouncementTTL)
	}
	return done, nil
}

// hasAny reports whether a notice is in force.
func (ns *pendingSelfRemovals) hasAny() bool {
	ns.mu.Lock()
	defer ns.mu.Unlock()
	maps.DeleteFunc(ns.expiryByRemovalID, func(_ string, end time.Time) bool { return ns.now().After(end) })
	return len(ns.expiryByRemovalID) > 0
}
