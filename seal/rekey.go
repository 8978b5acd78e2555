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

// Rekeying describes a requested rekey.
type Rekeying struct {
	// ID identifies the request. If a rekey with this id is already committed, a repeated call only
	// finishes it.
	ID [16]byte
	Split
	// Incarnation is the cluster's incarnation as its peers know it. After a recovery from a lost
	// majority it is higher than that of the state. Then the new keys are for the higher one, and
	// Keepers refuse peers of the previous incarnation.
	Incarnation uint64
}

// Rekey replaces the root key of the cluster and splits the new one among the Keepers. It has the
// same steps as Initialise.
//
// The keyring keeps its keys and is encrypted under the new root key. So every process continues
// with the keys that it has, and Unseal fetches the new root key later. Until the commit the old
// shares open the state, and from the commit on the new ones do. The log decides when that is.
//
// A failed rekey abandons its pending set. A crashed one leaves it, and the next Rekey or Cancel
// removes it.
//
// Errors: ErrNotInitialised, ErrOperatorSealed (also if an operator sealed during the rekey),
// ErrSealed and ErrStaleState (this process does not have the keys of the committed set),
// ErrShareSet, *PlacementError, ErrSuperseded (another rekey won), ErrGivenUp. Any other error
// leaves the outcome unknown: repeat the call with the same id.
func (s *Seal) Rekey(ctx context.Context, ledger Ledger, r Rekeying) error {
	ticket := s.ticket()
	st, err := ledger.State(ctx)
	if err != nil {
		return fmt.Errorf("seal: reading the state before a rekey: %w", err)
	}
	if err := unsealable(st); err != nil {
		return err
	}
	if err := r.check(); err != nil {
		return err
	}
	if isAttempt(st.Committed.ID, r.ID) {
		return s.finish(ctx, st, r)
	}
	old, err := s.acquire()
	if err != nil {
		return err
	}
	defer old.release()
	if !old.belongsTo(st) {
		return ErrStaleState
	}
	cluster := ClusterRef{st.Cluster.ID, max(st.Cluster.Incarnation, r.Incarnation)}
	p, err := newProposal(attemptID(r.ID), cluster, r.Split)
	if err != nil {
		return err
	}
	defer destroy(p.parts)
	p.incarnation, p.supersedes, p.generation = cluster.Incarnation, st.Committed.ID, st.Generation
	k, err := s.publish(ctx, ledger, p, func(ctx context.Context) (*sealpb.Keyring, error) {
		// Read the keyring only now: while a set is pending, no rotation can change it before the
		// commit.
		now, err := ledger.State(ctx)
		switch {
		case err != nil:
			return nil, fmt.Errorf("seal: reading the keyring for a rekey: %w", err)
		case now.Committed == nil || now.Committed.ID != p.supersedes || now.Pending == nil || now.Pending.ID != p.set.ID:
			return nil, ErrSuperseded
		}
		ring, err := openKeyring(old.root.Bytes(), st.Cluster, p.supersedes, now.Keyring)
		if err == nil && len(ring.GetInheritedFrom()) == 0 {
			ring.InheritedFrom = p.supersedes[:]
		}
		return ring, err
	})
	if err != nil {
		return s.takeBack(ctx, ledger, p, r, err)
	}
	s.settleNew(ctx, ledger, p)
	s.log.Info("rekeyed: a new root key is split among the Keepers", "cluster", cluster.String(), "shares", r.Shares, "threshold", r.Threshold)
	// Settling can take long. Keys of any other set came from the Keepers since, and are not older.
	if err := s.installIf(k, ticket, func(inUse *keys) bool { return inUse.set.ID == p.supersedes }); errors.Is(err, ErrSealed) {
		s.log.Info("sealed while rekeying; the new root key comes from the Keepers", "error", err)
	}
	return nil
}

// finish completes a rekey that an earlier call with the same id committed.
func (s *Seal) finish(ctx context.Context, st State, r Rekeying) error {
	set := st.Committed
	same := set.Shares == r.Shares && set.Threshold == r.Threshold
	for i, k := range r.Keepers {
		same = same && i < len(set.Keepers) && set.Keepers[i] == k.Name()
	}
	if !same {
		return fmt.Errorf("%w: the id of this rekey is that of another one", ErrShareSet)
	}
	s.Settle(ctx, st, r.Keepers)
	return nil
}

// takeBack abandons the pending set of a rekey that failed with cause. Then the set blocks no
// rotation. The outcome is also certain, because an abandoned set can never be committed.
func (s *Seal) takeBack(ctx context.Context, ledger Ledger, p *proposal, r Rekeying, cause error) error {
	// cause may be the end of ctx.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.cfg.KeeperTimeout)
	defer cancel()
	failpoint.Hit(failpoint.SealAbandon)
	err := ledger.Abandon(ctx, p.set.ID)
	if err != nil {
		now, readErr := ledger.State(ctx)
		switch {
		case readErr == nil && now.Committed != nil && isAttempt(now.Committed.ID, r.ID):
			// The commit of this or another attempt reached the log after all.
			return s.finish(ctx, now, r)
		case readErr == nil && errors.Is(err, ErrSuperseded): // the set can no longer be committed
		default:
			s.log.Warn("the share set of a failed rekey may still be pending: run the rekey again, or cancel it", "error", err)
			return cause
		}
	}
	var placement *PlacementError
	for _, definite := range []error{ErrSuperseded, ErrOperatorSealed, ErrKeyring, ErrTooLarge} {
		if errors.Is(cause, definite) {
			return cause
		}
	}
	if errors.As(cause, &placement) {
		return cause
	}
	// Cause reports an unknown outcome, which is known by now.
	return fmt.Errorf("%w (%v)", ErrGivenUp, cause)
}

// Cancel abandons the pending share set, if there is one, and returns its id. It needs no key. The
// error is ErrSuperseded if the set was committed or replaced in the meantime. Any other error
// leaves the outcome unknown.
func Cancel(ctx context.Context, ledger Ledger) (set [16]byte, err error) {
	st, err := ledger.State(ctx)
	if err != nil || st.Pending == nil {
		return set, err
	}
	return st.Pending.ID, ledger.Abandon(ctx, st.Pending.ID)
}

// Each attempt of a rekey needs its own set id, because a set id belongs to one root key. If two
// attempts shared an id, the commit of the first could be mistaken for that of the second. So the
// id begins with a mark of the request, and ends with random bytes for the attempt.

func attemptID(request [16]byte) [16]byte {
	id := newID()
	copy(id[:], requestMark(request))
	return id
}

// Rekeyed reports whether the rekey with this id is the last one that was committed.
func Rekeyed(st State, request [16]byte) bool {
	return st.Committed != nil && isAttempt(st.Committed.ID, request)
}

func isAttempt(set, request [16]byte) bool { return slices.Equal(set[:8], requestMark(request)) }

func requestMark(request [16]byte) []byte {
	h := sha256.Sum256([]byte(label("spike-ha/seal/1/rekey-request", request[:])))
	return h[:8]
}

// Inherited reports whether the keys in use were made under a previous root key. An attacker with
// shares of that root key and a disk of that time has these keys. A Rotate of all Rotatable
// purposes replaces them.
func (s *Seal) Inherited() bool {
	k, err := s.acquire()
	if err != nil {
		return false
	}
	defer k.release()
	return k.inherited
}

// ShareSetInUse returns the id of the set whose root key is in use; ok is false while sealed.
func (s *Seal) ShareSetInUse() (set [16]byte, ok bool) {
	k, err := s.acquire()
	if err != nil {
		return set, false
	}
	defer k.release()
	return k.set.ID, true
}
