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

// raftLedger implements seal.Ledger with the replicated log.
type raftLedger struct{ *replica.Replica }

func (c *Manager) ledger() raftLedger { return raftLedger{c.replica} }

func (l raftLedger) State(ctx context.Context) (seal.State, error) {
	view, err := l.LinearizableView(ctx)
	if err != nil {
		return seal.State{}, err
	}
	return replica.SealState(view), nil
}

// shareSetPinnedLedger is a ledger that refuses states in which another share set is committed. A rotation uses it,
// because its check of the members holds for one set alone.
type shareSetPinnedLedger struct {
	raftLedger
	shareSetID []byte
}

func (l shareSetPinnedLedger) State(ctx context.Context) (seal.State, error) {
	st, err := l.raftLedger.State(ctx)
	if err == nil && st.Committed != nil && !bytes.Equal(st.Committed.ID[:], l.shareSetID) {
		return seal.State{}, seal.ErrStaleState
	}
	return st, err
}

func (l raftLedger) BeginShareSet(
	ctx context.Context, set seal.ShareSet, supersedes [16]byte, generation uint64,
) error {
	pb := &fsmpb.ShareSet{
		Id:        set.ID[:],
		Shares:    uint32(set.Shares),
		Threshold: uint32(set.Threshold),
		Keepers:   set.Keepers,
	}
	for _, f := range set.Fingerprints {
		pb.Fingerprints = append(pb.Fingerprints, f[:])
	}
	return l.propose(ctx, &fsmpb.Command{
		Basis: replica.SealPrecondition(generation),
		Op:    &fsmpb.Command_BeginShareSet{BeginShareSet: &fsmpb.BeginShareSet{Set: pb, Supersedes: supersedes[:]}},
	})
}

func (l raftLedger) CommitShareSet(ctx context.Context, c seal.ShareSetCommit, generation uint64) error {
	commit := &fsmpb.CommitShareSet{
		Id:          c.Set[:],
		Keyring:     c.Keyring,
		Epochs:      replica.EpochsToProto(c.Epochs),
		Incarnation: c.Incarnation,
	}
	return l.propose(ctx, &fsmpb.Command{
		Basis: replica.SealPrecondition(generation),
		Op:    &fsmpb.Command_CommitShareSet{CommitShareSet: commit},
	})
}

func (l raftLedger) AbandonShareSet(ctx context.Context, setID [16]byte) error {
	return l.propose(ctx, &fsmpb.Command{
		Op: &fsmpb.Command_AbandonShareSet{AbandonShareSet: &fsmpb.AbandonShareSet{Id: setID[:]}},
	})
}

func (l raftLedger) ReplaceKeyring(
	ctx context.Context, setID [16]byte, oldKeyring, keyring []byte, epochs []seal.Epoch, generation uint64,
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
	return resultError(result)
}

func (l raftLedger) propose(ctx context.Context, command *fsmpb.Command) error {
	result, err := l.ProposeCommand(ctx, command)
	if err != nil {
		return err
	}
	return resultError(result)
}

// resultError returns the error of package seal for a result.
func resultError(result *fsmpb.Result) error {
	switch result.Code {
	case fsmpb.Code_OK:
		return nil
	case fsmpb.Code_SEALED, fsmpb.Code_BASIS_MOVED:
		return seal.ErrOperatorSealed
	case fsmpb.Code_CONFLICT, fsmpb.Code_SUPERSEDED:
		return seal.ErrSuperseded
	}
	return fmt.Errorf("the state machine rejected the share set or keyring change: %s %s", result.Code, result.Reason)
}
