package keymanager

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/failpoint"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/wait"
	"github.com/spike-ha/spike-ha/seal"
)

const (
	// A batch is one entry of the log. Its size changes within these bounds, so that an entry takes
	// about targetReencryptBatchDuration. Then no client's write waits long behind it.
	targetReencryptBatchDuration = 10 * time.Millisecond
	minReencryptBatchRecords     = 64
	maxReencryptBatchRecords     = fsm.MaxRecordsPerReseal
	maxReencryptBatchBytes       = 256 << 10
)

var errNotLeader = errors.New("this peer is no longer the leader")

// reencryptStaleRecords finds all records under a retired data key and encrypts them again under the current one.
// When there are none left, it archives the retired keys. No write can add such a record: it names
// the key that it uses, and the state machine refuses a retired one. A restore can, so the keys are
// archived only in the generation that was searched.
func (c *Manager) reencryptStaleRecords() error {
	retired, err := c.seal.RetiredEpochs(seal.PurposeData)
	if err != nil || len(retired) == 0 {
		return err
	}
	stale := func(sealed []byte) bool {
		epoch := seal.CiphertextEpochID(sealed)
		return slices.ContainsFunc(retired, func(id []byte) bool { return bytes.Equal(id, epoch) })
	}
	view := c.replica.View() // read after the keys, so it includes the entry that retired them
	b := reencryptBatch{manager: c, sealGeneration: view.Seal().Generation, maxRecords: 2 * minReencryptBatchRecords}
	for s := range view.Secrets() {
		if stale(s.Custom) {
			if err := b.addSecretCiphertext(s, replica.KindCustomMetadata, 0, s.Custom); err != nil {
				return err
			}
		}
		for _, v := range s.Versions {
			if stale(v.Value) {
				if err := b.addSecretCiphertext(s, replica.KindSecretValue, v.Version, v.Value); err != nil {
					return err
				}
			}
		}
	}
	for p := range view.Policies() {
		if stale(p.Body) {
			if err := b.addPolicy(p); err != nil {
				return err
			}
		}
	}
	switch {
	// Some were found, so the next call looks again for records that changed in the meantime.
	case b.totalStaleRecords > 0:
		if err := b.flush(); err != nil {
			return err
		}
		if b.reencryptedCount > 0 {
			c.log.Info("re-encrypted records with the current data key",
				"records", b.reencryptedCount, "found", b.totalStaleRecords, "damaged", b.damagedCount)
		}
		return nil
	case !c.replica.IsLeader():
		return errNotLeader
	}
	ctx, cancel := c.loopStepContext()
	defer cancel()
	var ids []string
	for _, id := range retired {
		ids = append(ids, hex.EncodeToString(id))
	}
	failpoint.Hit(failpoint.BeforeRetiredKeysArchive)
	return c.store.RunSystemOp(rotationRequestID, "key.archive", "key rotation",
		"data "+strings.Join(ids, " "), func() error {
			return replica.TranslateKeyringError(c.seal.MarkKeysArchived(ctx, c.sealStateLog(), seal.PurposeData,
				retired,
				b.sealGeneration))
		})
}

// reencryptBatch collects ciphertexts until they fill an entry.
type reencryptBatch struct {
	manager *Manager
	// sealGeneration is that of the seal in the view that reseal reads. A restore in the meantime
	// changes it, because it may bring other records with the same revisions.
	sealGeneration    uint64
	dataKeyEpoch      []byte // data key of the ciphertexts in op, or an older one
	reencryptOp       *fsmpb.Reseal
	maxRecords        int // current limit of records in the batch
	recordCount       int
	sizeBytes         int
	totalStaleRecords int // stale records in all batches
	reencryptedCount  int // replaced records in all batches
	damagedCount      int // damaged records in all batches, which keep their key from being archived
}

// addSecretCiphertext adds a value of a secret, or with version 0 its custom metadata.
func (b *reencryptBatch) addSecretCiphertext(
	s *fsmpb.Secret, kind replica.RecordKind, version uint64, oldCiphertext []byte,
) error {
	sealed, err := b.reencrypt(kind, fsm.LookupToken(s.Token), version, oldCiphertext)
	if sealed != nil {
		b.reencryptOp.Versions = append(b.reencryptOp.Versions, &fsmpb.ResealedVersion{
			Token:    s.Token,
			Revision: s.Revision,
			Version:  version,
			Value:    sealed,
		})
	}
	return err
}

func (b *reencryptBatch) addPolicy(p *fsmpb.Policy) error {
	sealed, err := b.reencrypt(replica.KindPolicy, fsm.LookupToken(p.Token), 0, p.Body)
	if sealed != nil {
		b.reencryptOp.Policies = append(b.reencryptOp.Policies,
			&fsmpb.ResealedPolicy{Token: p.Token, Revision: p.Revision, Body: sealed})
	}
	return err
}

// reencrypt returns the ciphertext under the current key, or nil if the old one does not decrypt.
func (b *reencryptBatch) reencrypt(
	kind replica.RecordKind, token fsm.LookupToken, version uint64, oldCiphertext []byte,
) ([]byte, error) {
	b.totalStaleRecords++
	if b.recordCount >= b.maxRecords || b.sizeBytes+len(oldCiphertext) > maxReencryptBatchBytes && b.recordCount > 0 {
		if err := b.flush(); err != nil {
			return nil, err
		}
	}
	k := replica.Crypter{Seal: b.manager.seal}
	if b.reencryptOp == nil {
		epoch, err := k.CurrentDataKeyID() // read before anything is encrypted, as for any write
		if err != nil {
			return nil, err
		}
		b.reencryptOp, b.dataKeyEpoch = &fsmpb.Reseal{}, epoch
	}
	plain, err := k.Decrypt(kind, token, version, oldCiphertext)
	if errors.Is(err, seal.ErrDecrypt) {
		b.damagedCount++
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer clear(plain)
	sealed, err := k.Encrypt(kind, token, version, plain)
	if err != nil {
		return nil, err
	}
	b.recordCount++
	b.sizeBytes += len(sealed)
	return sealed, nil
}

// flush proposes the collected records, and then waits for as long as that took. So clients have at
// least half of the log's capacity, and more when the log is slow.
func (b *reencryptBatch) flush() error {
	if b.recordCount == 0 {
		return nil
	}
	if !b.manager.replica.IsLeader() {
		return errNotLeader
	}
	ctx, cancel := b.manager.loopStepContext()
	defer cancel()
	began := time.Now()
	failpoint.Hit(failpoint.BeforeReencryptCommit)
	result, err := b.manager.replica.ProposeCommand(ctx, &fsmpb.Command{
		Basis: &fsmpb.Basis{DataEpoch: b.dataKeyEpoch, SealGeneration: &b.sealGeneration},
		Op:    &fsmpb.Command_Reseal{Reseal: b.reencryptOp},
	})
	switch {
	case err != nil:
		return err
	case result.Code != fsmpb.Code_OK:
		return fmt.Errorf("the state machine rejected a batch of re-encrypted records: %s", result.Code)
	}
	failpoint.Hit(failpoint.AfterReencryptCommit)
	b.reencryptedCount += int(result.Resealed)
	b.reencryptOp, b.recordCount, b.sizeBytes = nil, 0, 0
	took := time.Since(began)
	switch {
	case took < targetReencryptBatchDuration:
		b.maxRecords = min(b.maxRecords*2, maxReencryptBatchRecords)
	case took > 2*targetReencryptBatchDuration:
		b.maxRecords = max(b.maxRecords/2, minReencryptBatchRecords)
	}
	if !wait.Sleep(b.manager.ctx, took) {
		return context.Canceled
	}
	return nil
}
