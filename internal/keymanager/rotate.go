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
	// rotateEvery is the time between two searches of the leader for records to encrypt again.
	rotateEvery = time.Second
	// ageEvery is the time between two checks of the age of the keys.
	ageEvery = time.Minute
	// inheritFor bounds the time for which keys of the previous root key stay in use because some
	// peer lacks the new root key. Then the leader rotates the keys, and that peer is sealed until
	// it gets the new root key.
	inheritFor = 10 * time.Minute
	// silentFor is how long that rotation waits for a member that does not answer. The member may
	// only be slow, and still serve with the previous root key.
	silentFor = 5 * time.Second
)

// runRotate does two things while this peer leads. It rotates keys that are too old, and it
// encrypts records under retired keys again. The state shows which records are left, so a new
// leader continues where the previous one stopped. Failed steps are retried.
func (c *Custody) runRotate() {
	var looked time.Time
	var inherited Wait
	var set []byte
	for wait.Sleep(c.life, rotateEvery) {
		if id := c.replica.View().Seal().GetCommitted().GetId(); !bytes.Equal(id, set) {
			set, inherited = id, Wait{} // each rekey has a wait of its own
		}
		if !c.replica.Leads() || c.door.Sealed() {
			inherited.late = c.now() // this peer does not ask the others now
			continue
		}
		if c.cfg.KeyMaxAge > 0 && time.Since(looked) >= ageEvery {
			looked = time.Now()
			if err := c.rotateOldKeys(); err != nil {
				c.log.Warn("keys that are too old could not be rotated; it is tried again", "error", err)
			}
		}
		if err := c.RotateInherited(&inherited); err != nil {
			c.log.Warn("the keys of the previous root key could not be rotated; it is tried again", "error", err)
		}
		if err := c.reseal(); err != nil {
			c.log.Info("sealing records anew was interrupted; it goes on", "reason", err)
		}
	}
}

// ownAccord is the request id of this package's own actions in the audit log.
const ownAccord = "key-rotation"

// rotateOldKeys rotates the keys that are too old by the time that a majority confirms.
func (c *Custody) rotateOldKeys() error {
	now, err := c.cfg.AgreedTime(c.life)
	if err != nil {
		return err
	}
	return c.RotateByAge(now)
}

// RotateByAge rotates the keys that are older than KeyMaxAge.
func (c *Custody) RotateByAge(now time.Time) error {
	epochs, err := c.seal.Epochs(replica.SealState(c.replica.View()))
	if err != nil {
		return err
	}
	var old []string
	for _, e := range epochs {
		if e.Status == seal.Current && slices.Contains(seal.Rotatable, e.Purpose) && now.Sub(e.Created) > c.cfg.KeyMaxAge {
			old = append(old, string(e.Purpose))
		}
	}
	if len(old) == 0 {
		return nil
	}
	ctx, cancel := c.step()
	defer cancel()
	return c.door.OfOwnAccord(ownAccord, "key.rotate", "setting key-max-age", strings.Join(old, " "),
		func() error { return c.RotateKeys(ctx, types.RotateRequest{Purposes: old}) })
}

// Wait is what RotateInherited remembers between its calls.
type Wait struct {
	Since time.Time // when the wait began; zero while there is none
	late  time.Time // the latest time at which a peer may have served with the previous root key
}

// RotateInherited rotates the keys that were created under the previous root key, because holders
// of old shares and an old disk may have them. First it waits until every serving peer uses the new
// root key, so that the rotation seals no peer. It waits at most inheritFor.
//
// It waits longer in two cases:
//
//   - No voter has the new root key. A leader that sealed itself would have no successor.
//   - The Keepers could not unseal the cluster again. Then the few peers with the new root key are
//     the last copies.
func (c *Custody) RotateInherited(w *Wait) error {
	state := c.replica.View().Seal()
	set, ok := c.seal.ShareSetInUse()
	behind := ok && !bytes.Equal(set[:], state.GetCommitted().GetId())
	if !ok || !behind && !c.seal.Inherited() || state.Pending != nil {
		*w = Wait{}
		return nil
	}
	if w.Since.IsZero() {
		*w = Wait{Since: c.now(), late: c.now()}
	}
	ctx, cancel := c.step()
	defer cancel()
	late, ahead, silent := c.behind()
	if len(late) > 0 {
		w.late = c.now()
	}
	switch waited := c.now().Sub(w.Since); {
	case len(late) == 0 && silent && c.now().Sub(w.late) < silentFor:
		return nil
	case (behind || len(late) > 0) && waited < inheritFor:
		return nil
	case behind && !ahead:
		return nil
	case (behind || len(late) > 0) && c.lostWithout(ctx, replica.SealState(c.replica.View()), func(string) bool { return true }) != "":
		return nil
	// After this leader has dropped its keys, a peer with keys takes over.
	case behind:
		c.log.Warn("this leader has not got the new root key in time; it is sealed until it does, so that another can rotate the keys of the previous root key")
		c.drop()
		c.Wake()
		return nil
	case len(late) > 0:
		c.log.Warn("some peers have not got the new root key in time; they are sealed until they do", "peers", late)
	}
	var names []string
	for _, p := range seal.Rotatable {
		names = append(names, string(p))
	}
	return c.door.OfOwnAccord(ownAccord, "key.rotate", "rekey", strings.Join(names, " "),
		func() error {
			return replica.KeyringError(c.seal.Rotate(ctx, pinned{c.ledger(), set[:]}, seal.Rotatable))
		})
}

// behind returns the serving peers that do not use the committed root key yet. ahead reports
// whether a voter uses it, and so could lead. silent reports whether a member does not answer.
func (c *Custody) behind() (list []string, ahead, silent bool) {
	committed := hex.EncodeToString(c.replica.View().Seal().GetCommitted().GetId())
	for _, h := range c.cfg.Members.Holders() {
		switch {
		case h.Silent:
			silent = true
		case h.Serves && h.ShareSet != committed:
			list = append(list, h.ID)
		case h.Serves && h.Votes:
			ahead = true
		}
	}
	return list, ahead, silent
}
