package seal

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/seal/internal/sealpb"
)

// RekeyOptions describes a requested rekey.
type RekeyOptions struct {
	// ID identifies the request. If a rekey with this id is already committed, a repeated call only
	// finishes it.
	ID [16]byte
	SplitOptions
	// Incarnation is the cluster's incarnation as its peers know it. After a recovery from a lost
	// majority it is higher than that of the state. Then the new keys are for the higher one, and
	// Keepers refuse peers of the previous incarnation.
	Incarnation uint64
}

// Rekey replaces the root key of the cluster and splits the new one among the Keepers. It has the
// same steps as Initialize.
//
// The keyring keeps its keys and is encrypted under the new root key. So every process continues
// with the keys that it has, and Unseal fetches the new root key later. Until the commit the old
// shares open the state, and from the commit on the new ones do. The log decides when that is.
//
// A failed rekey abandons its pending set. A crashed one leaves it, and the next Rekey or CancelPendingShareSet
// removes it.
//
// Errors: ErrNotInitialized, ErrOperatorSealed (also if an operator sealed during the rekey),
// ErrSealed and ErrStaleSealState (this process does not have the keys of the committed set),
// ErrInvalidShareSet, *SharePlacementError, ErrKeyChangeSuperseded (another rekey won), ErrRekeyRolledBack. Any other
// error leaves the outcome unknown: repeat the call with the same id.
func (s *Seal) Rekey(ctx context.Context, ledger StateLog, r RekeyOptions) error {
	ticket := s.keyDropGeneration()
	st, err := ledger.State(ctx)
	if err != nil {
		return fmt.Errorf("seal: failed to read the cluster state before a rekey: %w", err)
	}
	if err := checkUnsealable(st); err != nil {
		return err
	}
	if err := r.validate(); err != nil {
		return err
	}
	if isRekeyAttempt(st.CommittedShareSet.ID, r.ID) {
		return s.finishRekey(ctx, st, r)
	}
	old, err := s.acquireKeys()
	if err != nil {
		return err
	}
	defer old.release()
	if !old.belongsTo(st) {
		return ErrStaleSealState
	}
	cluster := ClusterRef{st.Cluster.ID, max(st.Cluster.Incarnation, r.Incarnation)}
	p, err := newShareSetProposal(newRekeyAttemptID(r.ID), cluster, r.SplitOptions)
	if err != nil {
		return err
	}
	defer destroyAll(p.shares)
	p.incarnation, p.supersededSetID, p.sealGeneration = cluster.Incarnation, st.CommittedShareSet.ID, st.SealGeneration
	k, err := s.commitShareSet(ctx, ledger, p, func(ctx context.Context) (*sealpb.Keyring, error) {
		// Read the keyring only now: while a set is pending, no rotation can change it before the
		// commit.
		now, err := ledger.State(ctx)
		switch {
		case err != nil:
			return nil, fmt.Errorf("seal: failed to read the keyring for a rekey: %w", err)
		case now.CommittedShareSet == nil || now.CommittedShareSet.ID != p.supersededSetID ||
			now.PendingShareSet == nil ||
			now.PendingShareSet.ID != p.shareSet.ID:
			return nil, ErrKeyChangeSuperseded
		}
		ring, err := openKeyring(old.rootKey.Bytes(), st.Cluster, p.supersededSetID, now.EncryptedKeyring)
		if err == nil && len(ring.GetInheritedFrom()) == 0 {
			ring.InheritedFrom = p.supersededSetID[:]
		}
		return ring, err
	})
	if err != nil {
		return s.rollBackRekey(ctx, ledger, p, r, err)
	}
	s.activateNewShareSet(ctx, ledger, p)
	s.log.Info("rekeyed: a new root key is split among the Keepers",
		"cluster", cluster.String(), "shares", r.ShareCount, "threshold", r.Threshold)
	// Activation can take long. Keys of any other set came from the Keepers since, and are not older.
	if err := s.installKeysIf(k, ticket, func(inUse *unsealedKeys) bool {
		return inUse.shareSet.ID == p.supersededSetID
	}); errors.Is(err, ErrSealed) {
		s.log.Info("this peer was sealed during the rekey; the next unseal fetches the new root key from the Keepers",
			"error", err)
	}
	return nil
}

// finishRekey completes a rekey that an earlier call with the same id committed.
func (s *Seal) finishRekey(ctx context.Context, st State, r RekeyOptions) error {
	set := st.CommittedShareSet
	same := set.ShareCount == r.ShareCount && set.Threshold == r.Threshold
	for i, k := range r.Keepers {
		same = same && i < len(set.KeeperNames) && set.KeeperNames[i] == k.Name()
	}
	if !same {
		return fmt.Errorf("%w: this rekey id was already used with different parameters", ErrInvalidShareSet)
	}
	s.ActivateShares(ctx, st, r.Keepers)
	return nil
}

// rollBackRekey abandons the pending set of a rekey that failed with cause. Then the set blocks no
// rotation. The outcome is also certain, because an abandoned set can never be committed.
func (s *Seal) rollBackRekey(
	ctx context.Context, ledger StateLog, p *shareSetProposal, r RekeyOptions, cause error,
) error {
	// cause may be the end of ctx.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.cfg.KeeperCallTimeout)
	defer cancel()
	failpoint.Hit(failpoint.BeforeShareSetAbandon)
	err := ledger.AbandonShareSet(ctx, p.shareSet.ID)
	if err != nil {
		now, readErr := ledger.State(ctx)
		switch {
		case readErr == nil && now.CommittedShareSet != nil && isRekeyAttempt(now.CommittedShareSet.ID, r.ID):
			// The commit of this or another attempt reached the log after all.
			return s.finishRekey(ctx, now, r)
		case readErr == nil && errors.Is(err, ErrKeyChangeSuperseded): // the set can no longer be committed
		default:
			s.log.Warn("the share set of a failed rekey may still be pending: run the rekey again, or cancel it",
				"error", err)
			return cause
		}
	}
	var placement *SharePlacementError
	for _, definite := range []error{ErrKeyChangeSuperseded, ErrOperatorSealed, ErrKeyringDecrypt, ErrTooLarge} {
		if errors.Is(cause, definite) {
			return cause
		}
	}
	if errors.As(cause, &placement) {
		return cause
	}
	// Cause reports an unknown outcome, which is known by now.
	return fmt.Errorf("%w (%v)", ErrRekeyRolledBack, cause)
}

// CancelPendingShareSet abandons the pending share set, if there is one, and returns its id. It needs no key. The
// error is ErrKeyChangeSuperseded if the set was committed or replaced in the meantime. Any other error
// leaves the outcome unknown.
func CancelPendingShareSet(ctx context.Context, ledger StateLog) (shareSetID [16]byte, err error) {
	st, err := ledger.State(ctx)
	if err != nil || st.PendingShareSet == nil {
		return shareSetID, err
	}
	return st.PendingShareSet.ID, ledger.AbandonShareSet(ctx, st.PendingShareSet.ID)
}

// Each attempt of a rekey needs its own set id, because a set id belongs to one root key. If two
// attempts shared an id, the commit of the first could be mistaken for that of the second. So the
// id begins with a mark of the request, and ends with random bytes for the attempt.

func newRekeyAttemptID(requestID [16]byte) [16]byte {
	id := newID()
	copy(id[:], requestIDPrefix(requestID))
	return id
}

// IsRekeyCommitted reports whether the rekey with this id is the last one that was committed.
func IsRekeyCommitted(st State, requestID [16]byte) bool {
	return st.CommittedShareSet != nil && isRekeyAttempt(st.CommittedShareSet.ID, requestID)
}

func isRekeyAttempt(shareSetID, requestID [16]byte) bool {
	return slices.Equal(shareSetID[:8], requestIDPrefix(requestID))
}

func requestIDPrefix(request [16]byte) []byte {
	h := sha256.Sum256([]byte(kdfLabel("spike-ha/seal/1/rekey-request", request[:])))
	return h[:8]
}

// HasKeysFromPreviousRoot reports whether the keys in use were made under a previous root key. An attacker with
// shares of that root key and a disk of that time has these keys. A RotateKeys of all RotatablePurposes
// purposes replaces them.
func (s *Seal) HasKeysFromPreviousRoot() bool {
	k, err := s.acquireKeys()
	if err != nil {
		return false
	}
	defer k.release()
	return k.hasKeysFromPreviousRoot
}

// ShareSetInUse returns the id of the set whose root key is in use; ok is false while sealed.
func (s *Seal) ShareSetInUse() (shareSetID [16]byte, ok bool) {
	k, err := s.acquireKeys()
	if err != nil {
		return shareSetID, false
	}
	defer k.release()
	return k.shareSet.ID, true
}
