package seal

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/seal/internal/locked"
	"github.com/spike-ha/spike-ha/seal/internal/sealpb"
)

// maxReplicatedKeyringBytes bounds the size of a keyring in the ledger, to about 15,000 keys.
const maxReplicatedKeyringBytes = 1 << 20

// RotatablePurposes lists the purposes whose keys RotateKeys replaces. The path and token-mac keys stay for the
// life of the cluster. A new path key would change every token, and the state machine finds records
// by token. A new token-mac key would make the retry of a write look like another request, and
// would invalidate index tokens.
var RotatablePurposes = []KeyPurpose{PurposeArchive, PurposeAuditPath, PurposeCipherAPI, PurposeData}

// RotateKeys gives each of the purposes a new key, in one entry of the ledger. From then on the new key
// encrypts, and the previous keys only decrypt. Each process starts to use the new keyring in
// ReloadKeyring. Errors: ErrSealed, ErrOperatorSealed, ErrNotInitialized, ErrShareSetPending, ErrKeyChangeSuperseded
// (other changes overtook every attempt), ErrStaleSealState, ErrNoKeyForPurpose, ErrTooLarge. Any other error
// leaves the outcome unknown.
func (s *Seal) RotateKeys(ctx context.Context, ledger StateLog, purposes []KeyPurpose) error {
	for _, p := range purposes {
		if !slices.Contains(RotatablePurposes, p) {
			return fmt.Errorf("%w that can be rotated: %q", ErrNoKeyForPurpose, p)
		}
	}
	return s.updateKeyring(ctx, ledger, func(_ State, ring *sealpb.Keyring) error {
		for _, r := range ring.GetRings() {
			if slices.Contains(purposes, KeyPurpose(r.GetPurpose())) {
				r.Epochs = slices.Insert(r.Epochs, 0, newEpoch(s.cfg.Now()))
			}
		}
		if !slices.ContainsFunc(RotatablePurposes, func(p KeyPurpose) bool { return !slices.Contains(purposes, p) }) {
			ring.InheritedFrom = nil // no key in use is from a previous root key any more
		}
		return nil
	})
}

// MarkKeysArchived moves retired keys of a purpose to the archived part of the keyring. It skips keys that
// are already archived.
//
// The caller has found no record under these keys in a state of the given generation. A restore
// raises the generation, and may bring such records back. Then MarkKeysArchived fails with ErrKeyChangeSuperseded, and
// the caller must search again. Further errors: as RotateKeys, and ErrNoKeyForPurpose for a current or unknown
// key.
func (s *Seal) MarkKeysArchived(
	ctx context.Context, ledger StateLog, p KeyPurpose, ids [][]byte, generation uint64,
) error {
	if len(ids) == 0 {
		return nil
	}
	return s.updateKeyring(ctx, ledger, func(st State, ring *sealpb.Keyring) error {
		if st.SealGeneration != generation {
			return ErrKeyChangeSuperseded
		}
		live, archived := ringForPurpose(&ring.Rings, p), ringForPurpose(&ring.Archived, p)
		for _, id := range ids {
			is := func(e *sealpb.Epoch) bool { return bytes.Equal(e.GetId(), id) }
			at := slices.IndexFunc(live.Epochs, is)
			switch {
			case at > 0:
				live.Epochs[at].ArchivedUnixNano = s.cfg.Now().UnixNano()
				archived.Epochs = append(archived.Epochs, live.Epochs[at])
				live.Epochs = slices.Delete(live.Epochs, at, at+1)
			case !slices.ContainsFunc(archived.Epochs, is):
				return fmt.Errorf("%w: %x is not a retired %s key", ErrNoKeyForPurpose, id, p)
			}
		}
		slices.SortStableFunc(archived.Epochs, func(a, b *sealpb.Epoch) int {
			return cmp.Compare(b.CreatedUnixNano, a.CreatedUnixNano)
		})
		return nil
	})
}

// errKeyringUnchanged stops a change of the keyring that would change nothing.
var errKeyringUnchanged = errors.New("seal: the keyring needs no change, so nothing is written")

// PruneKeys permanently deletes the archived keys that were archived before a given time, and returns
// their number. Data under them can never be decrypted again. So the caller must know that no
// archive, disk or backup from before that time will be needed. Errors: as RotateKeys.
func (s *Seal) PruneKeys(ctx context.Context, ledger StateLog, before time.Time) (pruned int, err error) {
	err = s.updateKeyring(ctx, ledger, func(_ State, ring *sealpb.Keyring) error {
		pruned = 0
		var kept []*sealpb.Ring
		for _, r := range ring.GetArchived() {
			r.Epochs = slices.DeleteFunc(r.Epochs, func(e *sealpb.Epoch) bool {
				if !time.Unix(0, e.GetArchivedUnixNano()).Before(before) {
					return false
				}
				locked.Wipe(e.GetKey())
				pruned++
				return true
			})
			if len(r.Epochs) > 0 {
				kept = append(kept, r)
			}
		}
		if pruned == 0 {
			return errKeyringUnchanged
		}
		ring.Archived = kept
		return nil
	})
	if errors.Is(err, errKeyringUnchanged) {
		return 0, nil
	}
	return pruned, err
}

// ringForPurpose returns the ring of a purpose. It adds an empty one if there is none.
func ringForPurpose(rings *[]*sealpb.Ring, p KeyPurpose) *sealpb.Ring {
	for _, r := range *rings {
		if KeyPurpose(r.GetPurpose()) == p {
			return r
		}
	}
	r := &sealpb.Ring{Purpose: string(p)}
	*rings = append(*rings, r)
	return r
}

// maxKeyringUpdateAttempts bounds the attempts to change the keyring.
const maxKeyringUpdateAttempts = 8

// errConcurrentUpdate means that the ledger refused a keyring, because the state has changed since it was
// read.
var errConcurrentUpdate = errors.New(
	"seal: the keyring update conflicted with a concurrent change of the cluster state")

// updateKeyring edits the keyring and replaces the one in the ledger. If another change comes first, it
// edits that change's keyring. The leader changes the keyring by itself at any time, so even a
// single operator can be overtaken.
func (s *Seal) updateKeyring(ctx context.Context, ledger StateLog, edit func(State, *sealpb.Keyring) error) error {
	for range maxKeyringUpdateAttempts {
		if err := s.updateKeyringOnce(ctx, ledger, edit); !errors.Is(err, errConcurrentUpdate) {
			return err
		}
	}
	return ErrKeyChangeSuperseded
}

// updateKeyringOnce makes one attempt, from the current state.
func (s *Seal) updateKeyringOnce(ctx context.Context, ledger StateLog, edit func(State, *sealpb.Keyring) error) error {
	st, err := ledger.State(ctx)
	if err != nil {
		return fmt.Errorf("seal: failed to read the cluster state before updating the keyring: %w", err)
	}
	if err := checkUnsealable(st); err != nil {
		return err
	}
	if st.PendingShareSet != nil {
		return ErrShareSetPending
	}
	k, err := s.acquireKeys()
	if err != nil {
		return err
	}
	defer k.release()
	if !k.belongsTo(st) {
		return ErrStaleSealState
	}
	ring, err := openKeyring(k.rootKey.Bytes(), st.Cluster, st.CommittedShareSet.ID, st.EncryptedKeyring)
	if err != nil {
		return err
	}
	defer wipeKeyring(ring)
	if err := edit(st, ring); err != nil {
		return err
	}
	sealed, err := sealKeyring(k.rootKey.Bytes(), st.Cluster, st.CommittedShareSet.ID, ring)
	if err != nil {
		return err
	}
	if len(sealed) > maxReplicatedKeyringBytes {
		return fmt.Errorf("%w: the keyring holds too many keys", ErrTooLarge)
	}
	// If the new keyring did not open, its entry in the log could not be undone.
	opened, err := openKeyring(k.rootKey.Bytes(), st.Cluster, st.CommittedShareSet.ID, sealed)
	if err != nil {
		return err
	}
	wipeKeyring(opened)
	failpoint.Hit(failpoint.BeforeKeyringReplace)
	if err = ledger.ReplaceKeyring(ctx, st.CommittedShareSet.ID, st.EncryptedKeyring, sealed, currentEpochs(ring),
		st.SealGeneration); err == nil {
		failpoint.Hit(failpoint.AfterKeyringReplace)
		return nil
	}
	// The new keyring may have reached the log although the call returned an error. Only the state
	// can tell.
	now, readErr := ledger.State(ctx)
	switch {
	case readErr == nil && bytes.Equal(now.EncryptedKeyring, sealed):
		return nil
	case errors.Is(err, ErrKeyChangeSuperseded), errors.Is(err, ErrShareSetPending), errors.Is(err, ErrOperatorSealed):
		return errConcurrentUpdate // the next attempt finds a seal or a pending set that is still there
	}
	return fmt.Errorf("seal: failed to replace the keyring: %w", err) // readErr says nothing about the outcome
}

// Epochs lists the keys of the state's keyring by purpose: newest first, archived ones last.
// Errors: ErrSealed, ErrStaleSealState, ErrKeyringDecrypt.
func (s *Seal) Epochs(st State) ([]KeyEpochInfo, error) {
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	defer k.release()
	if !k.belongsTo(st) {
		return nil, ErrStaleSealState
	}
	ring, err := openKeyring(k.rootKey.Bytes(), st.Cluster, st.CommittedShareSet.ID, st.EncryptedKeyring)
	if err != nil {
		return nil, err
	}
	defer wipeKeyring(ring)
	var list []KeyEpochInfo
	add := func(r *sealpb.Ring, status KeyEpochStatus) {
		for i, e := range r.GetEpochs() {
			if i == 1 && status == EpochCurrent {
				status = EpochRetired
			}
			list = append(list, KeyEpochInfo{
				KeyPurpose(r.GetPurpose()), slices.Clone(e.GetId()), time.Unix(0, e.GetCreatedUnixNano()).UTC(), status,
			})
		}
	}
	for _, r := range ring.GetRings() {
		add(r, EpochCurrent)
		for _, a := range ring.GetArchived() {
			if a.GetPurpose() == r.GetPurpose() {
				add(a, EpochArchived)
			}
		}
	}
	return list, nil
}

// RetiredEpochs returns the ids of the keys of a purpose that decrypt and no longer encrypt. Error:
// ErrSealed.
func (s *Seal) RetiredEpochs(p KeyPurpose) (ids [][]byte, err error) {
	k, err := s.acquireKeys()
	if err != nil {
		return nil, err
	}
	defer k.release()
	for id, e := range k.keysByEpochID {
		if e.purpose == p && k.currentKeyByPurpose[p] != e {
			ids = append(ids, bytes.Clone(id[:]))
		}
	}
	slices.SortFunc(ids, bytes.Compare)
	return ids, nil
}
