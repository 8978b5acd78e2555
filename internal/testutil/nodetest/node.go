package nodetest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spike-ha/spike-ha/api/types"
	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/backup"
	"github.com/spike-ha/spike-ha/internal/keymanager"
	"github.com/spike-ha/spike-ha/internal/node"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/internal/replica/rpc"
	"github.com/spike-ha/spike-ha/seal"
	"github.com/spike-ha/spike-ha/snapshot"
)

// Node is a running peer, with hooks for what no client can see or cause.
type Node struct {
	*node.Node
	parts node.Components
}

// TransferLeadershipTo transfers leadership to the peer id.
func (n *Node) TransferLeadershipTo(ctx context.Context, id string) error {
	return n.parts.Cluster.TransferLeadership(ctx, id)
}

// ProposeUnknownLevel proposes a command of a level that no peer supports. Each peer that applies it
// stops. ProposeUnknownLevel returns no result.
func (n *Node) ProposeUnknownLevel(ctx context.Context) {
	_, _ = n.parts.Replica.ProposeCommand(ctx, &fsmpb.Command{Level: 1 << 20})
}

// Damaged returns the number of records that this peer could not decrypt since it opened its
// store.
func (n *Node) Damaged() int { return n.parts.Store.UndecryptableRecordCount() }

// RotateByAge rotates the keys that are too old at a given time.
func (n *Node) RotateByAge(now time.Time) error { return n.parts.KeyManager.RotateKeysPastMaxAge(now) }

// OnKeyringLag calls report if this peer is unsealed when an entry is published, but does not use
// the data key of that entry's state.
func (n *Node) OnKeyringLag(report func()) { n.parts.Machine.Observe(keyringLagObserver{n, report}) }

type keyringLagObserver struct {
	n      *Node
	report func()
}

func (k keyringLagObserver) Changed(d fsm.Delta) {
	for _, e := range d.View.Seal().Epochs {
		if id, err := k.n.parts.Seal.CurrentEpochID(seal.PurposeData); e.Purpose == string(seal.PurposeData) &&
			err == nil &&
			!k.n.parts.Store.Sealed() && !bytes.Equal(id, e.Id) {
			k.report()
		}
	}
}

// RotateInherited rotates the keys that a rekey has left, as if they had been there since the
// given time.
func (n *Node) RotateInherited(since time.Time) error {
	return n.parts.KeyManager.RotateInheritedKeys(&keymanager.InheritedKeyRotationWait{Since: since})
}

// Applied returns the index that this peer has applied.
func (n *Node) Applied() uint64 { return n.parts.Machine.View().Index() }

// Hashes returns the hashes of a state that has every acknowledged write. A follower may apply a
// write only after its client has the answer.
func (n *Node) Hashes(ctx context.Context) (all, data [32]byte, err error) {
	if _, err := n.parts.Replica.WaitRead(ctx); err != nil {
		return all, data, err
	}
	data, all = n.parts.Machine.View().StateHashes()
	return all, data, nil
}

// UnsealFromKeepers delivers keys like an unsealing that began before this peer was sealed individually.
func (n *Node) UnsealFromKeepers(ctx context.Context) error {
	var keepers []seal.Keeper
	for _, k := range n.parts.Keepers {
		keepers = append(keepers, k)
	}
	_, err := n.parts.Seal.Unseal(ctx, replica.SealState(n.parts.Machine.View()), keepers)
	return err
}

// HasKeys reports whether this peer has keys.
func (n *Node) HasKeys() bool { return !n.parts.Seal.IsSealed() }

// TriggerUnseal makes this peer check whether it should have keys.
func (n *Node) TriggerUnseal() { n.parts.KeyManager.TriggerUnseal() }

// PlanRestore plans a restore into the running cluster, as a superuser can.
func (n *Node) PlanRestore(ctx context.Context, target types.RestoreArchiveRequest) (types.RestorePlan, error) {
	return n.parts.Backup.Restore(ctx, target, func(types.RestoreProgress) {})
}

// RestoreLive carries out the plan with this code. The restore waits while progress runs.
func (n *Node) RestoreLive(
	ctx context.Context, code string, progress func(types.RestoreProgress),
) (types.RestorePlan, error) {
	return n.parts.Backup.Restore(ctx, types.RestoreArchiveRequest{Confirm: code}, progress)
}

// Staged describes the staging area of this peer's state.
func (n *Node) Staged() (fsm.StagedRestore, bool) { return n.parts.Machine.View().StagedRestore() }

// ClearAbandonedRestore makes this peer check the staging area, as if at these times.
func (n *Node) ClearAbandonedRestore(times ...time.Time) error {
	var s backup.StagedRestoreProgress
	for _, now := range times {
		if err := n.parts.Backup.ClearAbandonedRestore(&s, now); err != nil {
			return err
		}
	}
	return nil
}

// Stage opens a staging area, like another restore.
func (n *Node) Stage(ctx context.Context, id byte) error {
	result, err := n.parts.Replica.ProposeCommand(ctx, &fsmpb.Command{
		Op: &fsmpb.Command_BeginRestore{
			BeginRestore: fsm.New(fsm.Options{}).View().BeginRestoreCommand([16]byte{id}, [16]byte{id}),
		},
	})
	if err == nil && result.Code != fsmpb.Code_OK {
		err = errors.New(result.Reason)
	}
	return err
}

// Cipher returns what makes archived objects of the cluster.
func (n *Node) Cipher() snapshot.Cipher { return backup.NewCipher(n.parts.Seal) }

// ReportWrongStateHash makes this peer tell the others that its state differs from theirs.
func (n *Node) ReportWrongStateHash() {
	rpc.Handle(n.parts.Transport, "accord.newest", func(context.Context, struct{}) (map[string]any, error) {
		return map[string]any{"index": n.parts.Machine.View().Index(), "hash": fmt.Sprintf("%064d", 1)}, nil
	})
}

// SubmitShareDirectly delivers a recovery share that was sent to this peer while it was the leader.
func (n *Node) SubmitShareDirectly(ctx context.Context, share types.SubmitShareRequest) error {
	_, err := rpc.Call[types.SubmitShareRequest, types.SubmitShareResponse](ctx, n.parts.Transport,
		n.Health().Peer, "custody.share", share)
	return err
}

// PutDamaged creates a secret with a flipped bit in the ciphertext of its name or of its value.
func (n *Node) PutDamaged(ctx context.Context, path string, part replica.RecordKind) error {
	keys := replica.Crypter{Seal: n.parts.Seal}
	token, keyID, tokenErr := keys.LookupTokenFor(replica.KindSecretValue, path)
	name, nameErr := keys.Encrypt(replica.KindSecretPath, token, 0, []byte(path))
	value, valueErr := keys.Encrypt(replica.KindSecretValue, token, 1, []byte("{}"))
	if err := errors.Join(tokenErr, nameErr, valueErr); err != nil {
		return err
	}
	damaged := value
	if part == replica.KindSecretPath {
		damaged = name
	}
	damaged[len(damaged)-1] ^= 1
	tx := &fsmpb.Transaction{Operations: []*fsmpb.Operation{
		{Kind: fsmpb.Operation_PUT, Token: token[:], PathKeyId: keyID, Name: name, Version: 1, Value: value},
	}}
	result, err := n.parts.Replica.ProposeCommand(ctx, &fsmpb.Command{
		Basis: replica.SealPrecondition(n.parts.Machine.View().Seal().Generation),
		Op:    &fsmpb.Command_Transaction{Transaction: tx},
	})
	if err == nil && result.Code != fsmpb.Code_OK {
		err = errors.New(result.Reason)
	}
	return err
}
