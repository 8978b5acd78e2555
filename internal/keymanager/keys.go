package keymanager

import (
	"bytes"
	"context"
	"encoding/hex"
	"iter"
	"strings"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/secret"
)

// RotateKeys puts a keyring with new keys into the log. It changes no records. The leader encrypts
// them again later (runKeyRotation).
func (c *Manager) RotateKeys(ctx context.Context, q types.RotateRequest) error {
	list := seal.RotatablePurposes
	if len(q.Purposes) > 0 {
		list = nil
		for _, p := range q.Purposes {
			list = append(list, seal.KeyPurpose(p))
		}
	}
	ledger := shareSetPinnedStateLog{c.sealStateLog(), c.replica.View().Seal().GetCommitted().GetId()}
	if err := c.CheckKeyChangeAllowed(); err != nil {
		return err
	}
	return replica.TranslateKeyringError(c.seal.RotateKeys(ctx, ledger, list))
}

// CheckKeyChangeAllowed returns an error while a serving peer lacks the committed root key. A rotation or a
// restore would seal that peer, because it cannot open the keys that they bring.
func (c *Manager) CheckKeyChangeAllowed() error {
	late, _, _ := c.peersOnOldRootKey()
	if len(late) == 0 {
		return nil
	}
	return &secret.Error{
		Code:    secret.CodeConflict,
		Subject: "keyring",
		Reason:  "rekey_unfinished",
		Message: "after the rekey " + strings.Join(late, ", ") +
			" must get the new root key from the Keepers first, or this request would seal it; " +
			"nothing was changed: see the peer's reason in 'spikectl status --format json', and retry when the peer " +
			"has the key or is sealed",
	}
}

// PruneKeys permanently deletes archived keys.
func (c *Manager) PruneKeys(ctx context.Context, q types.PruneKeysRequest) (types.PruneKeysResponse, error) {
	pruned, err := c.seal.PruneKeys(ctx, c.sealStateLog(), q.Before)
	return types.PruneKeysResponse{Pruned: pruned}, replica.TranslateKeyringError(err)
}

// KeyStatus describes the keys, and counts the records under each one. It reads the headers of the
// ciphertexts and decrypts nothing.
func (c *Manager) KeyStatus(ctx context.Context) (types.KeysResponse, error) {
	if _, err := c.sealStateLog().State(ctx); err != nil {
		return types.KeysResponse{}, replica.WrapUnavailable(err)
	}
	view := c.replica.View()
	epochs, err := c.seal.Epochs(replica.SealState(view))
	if err != nil {
		return types.KeysResponse{}, replica.TranslateKeyringError(err)
	}
	uses := make([]int, len(epochs))
	count := func(sealed []byte) {
		id := seal.CiphertextEpochID(sealed)
		for i := range epochs {
			if bytes.Equal(epochs[i].ID, id) {
				uses[i]++
				return
			}
		}
	}
	next, stop := iter.Pull(allCiphertexts(view))
	defer stop()
	err = c.cfg.Scheduler.RunInSlices(ctx, "key status", func() (more bool) {
		var some []byte
		for range 100 {
			if some, more = next(); !more {
				return false
			}
			count(some)
		}
		return true
	})
	if err != nil {
		return types.KeysResponse{}, err
	}
	pb := view.Seal()
	status := types.KeysResponse{
		Epochs:             make([]types.KeyEpoch, 0, len(epochs)),
		ShareSet:           toShareSetInfo(pb.Committed),
		PendingShareSet:    toShareSetInfo(pb.Pending),
		HasKeysFromOldRoot: c.seal.HasKeysFromPreviousRoot(),
	}
	for i, e := range epochs {
		k := types.KeyEpoch{
			Purpose: string(e.Purpose),
			ID:      hex.EncodeToString(e.ID),
			Status:  string(e.Status),
			Created: e.Created,
		}
		if e.Purpose == seal.PurposeData || e.Purpose == seal.PurposePath {
			k.Records = &uses[i]
		}
		if e.Purpose == seal.PurposeData {
			status.Records += *k.Records
			if e.Status != seal.EpochCurrent {
				status.RecordsToReencrypt += *k.Records
			}
		}
		status.Epochs = append(status.Epochs, k)
	}
	return status, nil
}

// allCiphertexts are the names, custom metadata, values and policies of a view.
func allCiphertexts(view *fsm.View) iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for s := range view.Secrets() {
			if !yield(s.Name) || !yield(s.Custom) {
				return
			}
			for _, v := range s.Versions {
				if !yield(v.Value) {
					return
				}
			}
		}
		for p := range view.Policies() {
			if !yield(p.Body) {
				return
			}
		}
	}
}

func toShareSetInfo(pb *fsmpb.ShareSet) *types.ShareSet {
	if pb == nil {
		return nil
	}
	return &types.ShareSet{
		ID:        hex.EncodeToString(pb.Id),
		Shares:    int(pb.Shares),
		Threshold: int(pb.Threshold),
		Keepers:   pb.Keepers,
	}
}
