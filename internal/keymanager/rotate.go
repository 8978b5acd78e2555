package keymanager

import (
	"bytes"
	"encoding/hex"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/seal"
)

const (
	// rotationCheckInterval is the time between two searches of the leader for records to encrypt again.
	rotationCheckInterval = time.Second
	// keyAgeCheckInterval is the time between two checks of the age of the keys.
	keyAgeCheckInterval = time.Minute
	// maxInheritedKeyRotationDelay bounds the time for which keys of the previous root key stay in use because some
	// peer lacks the new root key. Then the leader rotates the keys, and that peer is sealed until
	// it gets the new root key.
	maxInheritedKeyRotationDelay = 10 * time.Minute
	// unreachablePeerRotationDelay is how long that rotation waits for a member that does not answer. The member may
	// only be slow, and still serve with the previous root key.
	unreachablePeerRotationDelay = 5 * time.Second
)

// runKeyRotation does two things while this peer leads. It rotates keys that are too old, and it
// encrypts records under retired keys again. The state shows which records are left, so a new
// leader continues where the previous one stopped. Failed steps are retried.
func (c *Manager) runKeyRotation() {
	var looked time.Time
	var inherited InheritedKeyRotationWait
	var set []byte
	for wait.Sleep(c.ctx, rotationCheckInterval) {
		if id := c.replica.View().Seal().GetCommitted().GetId(); !bytes.Equal(id, set) {
			set, inherited = id, InheritedKeyRotationWait{} // each rekey has a wait of its own
		}
		if !c.replica.IsLeader() || c.store.Sealed() {
			inherited.oldRootKeyLastUsedAt = c.now() // this peer does not ask the others now
			continue
		}
		if c.cfg.KeyMaxAge > 0 && time.Since(looked) >= keyAgeCheckInterval {
			looked = time.Now()
			if err := c.rotateOldKeysByQuorumTime(); err != nil {
				c.log.Warn("failed to rotate keys older than --key-max-age; retrying", "error", err)
			}
		}
		if err := c.RotateInheritedKeys(&inherited); err != nil {
			c.log.Warn("failed to rotate the keys created under the previous root key; retrying", "error", err)
		}
		if err := c.reencryptStaleRecords(); err != nil {
			c.log.Info("re-encryption of records was interrupted; retrying", "reason", err)
		}
	}
}

// rotationRequestID is the request id of this package's own actions in the audit log.
const rotationRequestID = "key-rotation"

// rotateOldKeysByQuorumTime rotates the keys that are too old by the time that a majority confirms.
func (c *Manager) rotateOldKeysByQuorumTime() error {
	now, err := c.cfg.QuorumTime(c.ctx)
	if err != nil {
		return err
	}
	return c.RotateKeysPastMaxAge(now)
}

// RotateKeysPastMaxAge rotates the keys that are older than KeyMaxAge.
func (c *Manager) RotateKeysPastMaxAge(now time.Time) error {
	epochs, err := c.seal.Epochs(replica.SealState(c.replica.View()))
	if err != nil {
		return err
	}
	var old []string
	for _, e := range epochs {
		if e.Status == seal.EpochCurrent && slices.Contains(seal.RotatablePurposes, e.Purpose) &&
			now.Sub(e.Created) > c.cfg.KeyMaxAge {
			old = append(old, string(e.Purpose))
		}
	}
	if len(old) == 0 {
		return nil
	}
	ctx, cancel := c.loopStepContext()
	defer cancel()
	return c.store.RunSystemOp(rotationRequestID, "key.rotate", "setting key-max-age", strings.Join(old, " "),
		func() error { return c.RotateKeys(ctx, types.RotateRequest{Purposes: old}) })
}

// InheritedKeyRotationWait is what RotateInheritedKeys remembers between its calls.
type InheritedKeyRotationWait struct {
	Since                time.Time // when the wait began; zero while there is none
	oldRootKeyLastUsedAt time.Time // the latest time at which a peer may have served with the previous root key
}

// RotateInheritedKeys rotates the keys that were created under the previous root key, because holders
// of old shares and an old disk may have them. First it waits until every serving peer uses the new
// root key, so that the rotation seals no peer. It waits at most maxInheritedKeyRotationDelay.
//
// It waits longer in two cases:
//
//   - No voter has the new root key. A leader that sealed itself would have no successor.
//   - The Keepers could not unseal the cluster again. Then the few peers with the new root key are
//     the last copies.
func (c *Manager) RotateInheritedKeys(w *InheritedKeyRotationWait) error {
	state := c.replica.View().Seal()
	set, ok := c.seal.ShareSetInUse()
	behind := ok && !bytes.Equal(set[:], state.GetCommitted().GetId())
	if !ok || !behind && !c.seal.HasKeysFromPreviousRoot() || state.Pending != nil {
		*w = InheritedKeyRotationWait{}
		return nil
	}
	if w.Since.IsZero() {
		*w = InheritedKeyRotationWait{Since: c.now(), oldRootKeyLastUsedAt: c.now()}
	}
	ctx, cancel := c.loopStepContext()
	defer cancel()
	late, ahead, silent := c.peersOnOldRootKey()
	if len(late) > 0 {
		w.oldRootKeyLastUsedAt = c.now()
	}
	switch waited := c.now().Sub(w.Since); {
	case len(late) == 0 && silent && c.now().Sub(w.oldRootKeyLastUsedAt) < unreachablePeerRotationDelay:
		return nil
	case (behind || len(late) > 0) && waited < maxInheritedKeyRotationDelay:
		return nil
	case behind && !ahead:
		return nil
	case (behind || len(late) > 0) &&
		c.describeKeyLossRisk(ctx, replica.SealState(c.replica.View()), func(string) bool { return true }) != "":
		return nil
	// After this leader has dropped its keys, a peer with keys takes over.
	case behind:
		c.log.Warn("the leader did not get the new root key in time; sealing it until it does, so that another peer " +
			"can rotate the old keys")
		c.dropKeys()
		c.TriggerUnseal()
		return nil
	case len(late) > 0:
		c.log.Warn("some peers did not get the new root key in time; they stay sealed until they do", "peers", late)
	}
	var names []string
	for _, p := range seal.RotatablePurposes {
		names = append(names, string(p))
	}
	return c.store.RunSystemOp(rotationRequestID, "key.rotate", "rekey", strings.Join(names, " "),
		func() error {
			return replica.TranslateKeyringError(c.seal.RotateKeys(ctx,
				shareSetPinnedStateLog{c.sealStateLog(), set[:]},
				seal.RotatablePurposes))
		})
}

// peersOnOldRootKey returns the serving peers that do not use the committed root key yet. ahead reports
// whether a voter uses it, and so could lead. silent reports whether a member does not answer.
func (c *Manager) peersOnOldRootKey() (peerIDs []string, voterHasNewKey, anyUnreachable bool) {
	committed := hex.EncodeToString(c.replica.View().Seal().GetCommitted().GetId())
	for _, h := range c.cfg.Peers.KeyStatuses() {
		switch {
		case h.IsUnreachable:
			anyUnreachable = true
		case h.IsServing && h.ShareSetID != committed:
			peerIDs = append(peerIDs, h.ID)
		case h.IsServing && h.IsVoter:
			voterHasNewKey = true
		}
	}
	return peerIDs, voterHasNewKey, anyUnreachable
}
