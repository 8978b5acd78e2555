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
	// inheritedKeyGracePeriod bounds the time for which keys of the previous root key stay in use because some
	// peer lacks the new root key. Then the leader rotates the keys, and that peer is sealed until
	// it gets the new root key.
	inheritedKeyGracePeriod = 10 * time.Minute
	// unreachableGracePeriod is how long that rotation waits for a member that does not answer. The member may
	// only be slow, and still serve with the previous root key.
	unreachableGracePeriod = 5 * time.Second
)

// runKeyRotation does two things while this peer leads. It rotates keys that are too old, and it
// encrypts records under retired keys again. The state shows which records are left, so a new
// leader continues where the previous one stopped. Failed steps are retried.
func (c *Manager) runKeyRotation() {
	var looked time.Time
	var inherited InheritedKeyWait
	var set []byte
	for wait.Sleep(c.ctx, rotationCheckInterval) {
		if id := c.replica.View().Seal().GetCommitted().GetId(); !bytes.Equal(id, set) {
			set, inherited = id, InheritedKeyWait{} // each rekey has a wait of its own
		}
		if !c.replica.IsLeader() || c.store.Sealed() {
			inherited.lastLaggingAt = c.now() // this peer does not ask the others now
			continue
		}
		if c.cfg.KeyMaxAge > 0 && time.Since(looked) >= keyAgeCheckInterval {
			looked = time.Now()
			if err := c.rotateOldKeys(); err != nil {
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

// rotateOldKeys rotates the keys that are too old by the time that a majority confirms.
func (c *Manager) rotateOldKeys() error {
	now, err := c.cfg.QuorumTime(c.ctx)
	if err != nil {
		return err
	}
	return c.RotateByAge(now)
}

// RotateByAge rotates the keys that are older than KeyMaxAge.
func (c *Manager) RotateByAge(now time.Time) error {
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
	ctx, cancel := c.stepContext()
	defer cancel()
	return c.store.RunSystemOp(rotationRequestID, "key.rotate", "setting key-max-age", strings.Join(old, " "),
		func() error { return c.RotateKeys(ctx, types.RotateRequest{Purposes: old}) })
}

// InheritedKeyWait is what RotateInheritedKeys remembers between its calls.
type InheritedKeyWait struct {
	Since         time.Time // when the wait began; zero while there is none
	lastLaggingAt time.Time // the latest time at which a peer may have served with the previous root key
}

// RotateInheritedKeys rotates the keys that were created under the previous root key, because holders
// of old shares and an old disk may have them. First it waits until every serving peer uses the new
// root key, so that the rotation seals no peer. It waits at most inheritedKeyGracePeriod.
//
// It waits longer in two cases:
//
//   - No voter has the new root key. A leader that sealed itself would have no successor.
//   - The Keepers could not unseal the cluster again. Then the few peers with the new root key are
//     the last copies.
func (c *Manager) RotateInheritedKeys(w *InheritedKeyWait) error {
	state := c.replica.View().Seal()
	set, ok := c.seal.ShareSetInUse()
	behind := ok && !bytes.Equal(set[:], state.GetCommitted().GetId())
	if !ok || !behind && !c.seal.HasInheritedKeys() || state.Pending != nil {
		*w = InheritedKeyWait{}
		return nil
	}
	if w.Since.IsZero() {
		*w = InheritedKeyWait{Since: c.now(), lastLaggingAt: c.now()}
	}
	ctx, cancel := c.stepContext()
	defer cancel()
	late, ahead, silent := c.peersOnOldRootKey()
	if len(late) > 0 {
		w.lastLaggingAt = c.now()
	}
	switch waited := c.now().Sub(w.Since); {
	case len(late) == 0 && silent && c.now().Sub(w.lastLaggingAt) < unreachableGracePeriod:
		return nil
	case (behind || len(late) > 0) && waited < inheritedKeyGracePeriod:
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
			return replica.TranslateKeyringError(c.seal.RotateKeys(ctx, shareSetPinnedLog{c.sealStateLog(), set[:]},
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
		case h.IsServing && h.ShareSet != committed:
			peerIDs = append(peerIDs, h.ID)
		case h.IsServing && h.IsVoter:
			voterHasNewKey = true
		}
	}
	return peerIDs, voterHasNewKey, anyUnreachable
}
