package keymanager

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"

	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/internal/replica"
	"github.com/spike-ha/spike-ha/seal"
)

// raftSealStateLog implements seal.StateLog with the replicated log.
type raftSealStateLog struct{ *replica.Replica }

func (c *Manager) sealStateLog() raftSealStateLog { return raftSealStateLog{c.replica} }

func (l raftSealStateLog) State(ctx context.Context) (seal.State, error) {
	view, err := l.LinearizableView(ctx)
	if err != nil {
		return seal.State{}, err
	}
	return replica.SealState(view), nil
}

// shareSetPinnedStateLog is a ledger that refuses states in which another share set is committed. A rotation uses it,
// because its check of the members holds for one set alone.
type shareSetPinnedStateLog struct {
	raftSealStateLog
	shareSetID []byte
}

func (l shareSetPinnedStateLog) State(ctx context.Context) (seal.State, error) {
	st, err := l.raftSealStateLog.State(ctx)
	if err == nil && st.CommittedShareSet != nil && !bytes.Equal(st.CommittedShareSet.ID[:], l.shareSetID) {
		return seal.State{}, seal.ErrStaleSealState
	}
	return st, err
}

func (l raftSealStateLog) BeginShareSet(
	ctx context.Context, set seal.ShareSet, supersedes [16]byte, generation uint64,
) error {
	pb := &fsmpb.ShareSet{
		Id:        set.ID[:],
		Shares:    uint32(set.ShareCount),
		Threshold: uint32(set.Threshold),
		Keepers:   set.KeeperNames,
	}
	for _, f := range set.ShareFingerprints {
		pb.Fingerprints = append(pb.Fingerprints, f[:])
	}
	return l.propose(ctx, &fsmpb.Command{
		Basis: replica.SealPrecondition(generation),
		Op:    &fsmpb.Command_BeginShareSet{BeginShareSet: &fsmpb.BeginShareSet{Set: pb, Supersedes: supersedes[:]}},
	})
}

func (l raftSealStateLog) CommitShareSet(ctx context.Context, c seal.ShareSetCommit, generation uint64) error {
	commit := &fsmpb.CommitShareSet{
		Id:          c.Set[:],
		Keyring:     c.EncryptedKeyring,
		Epochs:      replica.EpochsToProto(c.CurrentEpochs),
		Incarnation: c.Incarnation,
	}
	return l.propose(ctx, &fsmpb.Command{
		Basis: replica.SealPrecondition(generation),
		Op:    &fsmpb.Command_CommitShareSet{CommitShareSet: commit},
	})
}

func (l raftSealStateLog) AbandonShareSet(ctx context.Context, setID [16]byte) error {
	return l.propose(ctx, &fsmpb.Command{
		Op: &fsmpb.Command_AbandonShareSet{AbandonShareSet: &fsmpb.AbandonShareSet{Id: setID[:]}},
	})
}

func (l raftSealStateLog) ReplaceKeyring(
	ctx context.Context, setID [16]byte, oldKeyring, keyring []byte, epochs []seal.KeyEpochRef, generation uint64,
) error {
	old := sha256.Sum256(oldKeyring)
	r := &fsmpb.ReplaceKeyring{
		Committed: setID[:],
		Replaces:  old[:],
		Keyring:   keyring,
		Epochs:    replica.EpochsToProto(epochs),
	}
	result, err := l.ProposeCommand(ctx, &fsmpb.Command{
		Basis: replica.SealPrecondition(generation),
		Op:    &fsmpb.Command_ReplaceKeyring{ReplaceKeyring: r},
	})
	switch {
	case err != nil:
		return err
	case result.Code == fsmpb.Code_CONFLICT && len(result.GetCurrent().GetPendingSet()) > 0:
		return seal.ErrShareSetPending
	}
	return sealErrorFromResult(result)
}

func (l raftSealStateLog) propose(ctx context.Context, command *fsmpb.Command) error {
	result, err := l.ProposeCommand(ctx, command)
	if err != nil {
		return err
	}
	return sealErrorFromResult(result)
}

// sealErrorFromResult returns the error of package seal for a result.
func sealErrorFromResult(result *fsmpb.Result) error {
	switch result.Code {
	case fsmpb.Code_OK:
		return nil
	case fsmpb.Code_SEALED, fsmpb.Code_BASIS_MOVED:
		return seal.ErrOperatorSealed
	case fsmpb.Code_CONFLICT, fsmpb.Code_SUPERSEDED:
		return seal.ErrKeyChangeSuperseded
	}
	return fmt.Errorf("the state machine rejected the share set or keyring change: %s %s", result.Code, result.Reason)
}
