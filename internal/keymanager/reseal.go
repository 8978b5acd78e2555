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
	// about batchTime. Then no client's write waits long behind it.
	batchTime    = 10 * time.Millisecond
	leastRecords = 64
	mostRecords  = fsm.MaxResealed
	batchBytes   = 256 << 10
)

var errNotLeading = errors.New("this peer does not lead any more")

// reseal finds all records under a retired data key and encrypts them again under the current one.
// When there are none left, it archives the retired keys. No write can add such a record: it names
// the key that it uses, and the state machine refuses a retired one. A restore can, so the keys are
// archived only in the generation that was searched.
func (c *Custody) reseal() error {
	retired, err := c.seal.RetiredEpochs(seal.Data)
	if err != nil || len(retired) == 0 {
		return err
	}
	stale := func(sealed []byte) bool {
		epoch := seal.RecordEpoch(sealed)
		return slices.ContainsFunc(retired, func(id []byte) bool { return bytes.Equal(id, epoch) })
	}
	view := c.replica.View() // read after the keys, so it includes the entry that retired them
	b := batch{c: c, generation: view.Seal().Generation, size: 2 * leastRecords}
	for s := range view.Secrets() {
		if stale(s.Custom) {
			if err := b.part(s, replica.KindCustom, 0, s.Custom); err != nil {
				return err
			}
		}
		for _, v := range s.Versions {
			if stale(v.Value) {
				if err := b.part(s, replica.KindValue, v.Version, v.Value); err != nil {
					return err
				}
			}
		}
	}
	for p := range view.Policies() {
		if stale(p.Body) {
			if err := b.policy(p); err != nil {
				return err
			}
		}
	}
	switch {
	// Some were found, so the next call looks again for records that changed in the meantime.
	case b.found > 0:
		if err := b.send(); err != nil {
			return err
		}
		if b.done > 0 {
			c.log.Info("records were sealed anew", "records", b.done, "found", b.found, "damaged", b.damaged)
		}
		return nil
	case !c.replica.Leads():
		return errNotLeading
	}
	ctx, cancel := c.step()
	defer cancel()
	var ids []string
	for _, id := range retired {
		ids = append(ids, hex.EncodeToString(id))
	}
	failpoint.Hit(failpoint.NodeArchiveBefore)
	return c.door.OfOwnAccord(ownAccord, "key.archive", "key rotation", "data "+strings.Join(ids, " "), func() error {
		return replica.KeyringError(c.seal.Archive(ctx, c.ledger(), seal.Data, retired, b.generation))
	})
}

// batch collects ciphertexts until they fill an entry.
type batch struct {
	c *Custody
	// generation is that of the seal in the view that reseal reads. A restore in the meantime
	// changes it, because it may bring other records with the same revisions.
	generation uint64
	epoch      []byte // data key of the ciphertexts in op, or an older one
	op         *fsmpb.Reseal
	size       int // current limit of records in the batch
	count      int
	bytes      int
	found      int // stale records in all batches
	done       int // replaced records in all batches
	damaged    int // damaged records in all batches, which keep their key from being archived
}

// part adds a value of a secret, or with version 0 its custom metadata.
func (b *batch) part(s *fsmpb.Secret, kind replica.Kind, version uint64, stale []byte) error {
	sealed, err := b.seal(kind, fsm.Token(s.Token), version, stale)
	if sealed != nil {
		b.op.Versions = append(b.op.Versions, &fsmpb.ResealedVersion{Token: s.Token, Revision: s.Revision, Version: version, Value: sealed})
	}
	return err
}

func (b *batch) policy(p *fsmpb.Policy) error {
	sealed, err := b.seal(replica.KindPolicy, fsm.Token(p.Token), 0, p.Body)
	if sealed != nil {
		b.op.Policies = append(b.op.Policies, &fsmpb.ResealedPolicy{Token: p.Token, Revision: p.Revision, Body: sealed})
	}
	return err
}

// seal returns the ciphertext under the current key, or nil if the old one does not decrypt.
func (b *batch) seal(kind replica.Kind, token fsm.Token, version uint64, stale []byte) ([]byte, error) {
	b.found++
	if b.count >= b.size || b.bytes+len(stale) > batchBytes && b.count > 0 {
		if err := b.send(); err != nil {
			return nil, err
		}
	}
	k := replica.Keys{Seal: b.c.seal}
	if b.op == nil {
		epoch, err := k.DataEpoch() // read before anything is encrypted, as for any write
		if err != nil {
			return nil, err
		}
		b.op, b.epoch = &fsmpb.Reseal{}, epoch
	}
	plain, err := k.Decrypt(kind, token, version, stale)
	if errors.Is(err, seal.ErrOpen) {
		b.damaged++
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
	b.count++
	b.bytes += len(sealed)
	return sealed, nil
}

// send proposes the collected records, and then waits for as long as that took. So clients have at
// least half of the log's capacity, and more when the log is slow.
func (b *batch) send() error {
	if b.count == 0 {
		return nil
	}
	if !b.c.replica.Leads() {
		return errNotLeading
	}
	ctx, cancel := b.c.step()
	defer cancel()
	began := time.Now()
	failpoint.Hit(failpoint.NodeResealBefore)
	result, err := b.c.replica.Command(ctx, &fsmpb.Command{Basis: &fsmpb.Basis{DataEpoch: b.epoch, SealGeneration: &b.generation}, Op: &fsmpb.Command_Reseal{Reseal: b.op}})
	switch {
	case err != nil:
		return err
	case result.Code != fsmpb.Code_OK:
		return fmt.Errorf("the state machine refused it: %s", result.Code)
	}
	failpoint.Hit(failpoint.NodeResealAfter)
	b.done += int(result.Resealed)
	b.op, b.count, b.bytes = nil, 0, 0
	took := time.Since(began)
	switch {
	case took < batchTime:
		b.size = min(b.size*2, mostRecords)
	case took > 2*batchTime:
		b.size = max(b.size/2, leastRecords)
	}
	if !wait.Sleep(b.c.life, took) {
		return context.Canceled
	}
	return nil
}
