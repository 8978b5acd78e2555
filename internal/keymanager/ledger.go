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

// ledger implements seal.Ledger with the replicated log.
type ledger struct{ *replica.Replica }

func (c *Custody) ledger() ledger { return ledger{c.replica} }

func (l ledger) State(ctx context.Context) (seal.State, error) {
	view, err := l.Fresh(ctx)
	if err != nil {
		return seal.State{}, err
	}
	return replica.SealState(view), nil
}

// pinned is a ledger that refuses states in which another share set is committed. A rotation uses it,
// because its check of the members holds for one set alone.
type pinned struct {
	ledger
	set []byte
}

func (l pinned) State(ctx context.Context) (seal.State, error) {
	st, err := l.ledger.State(ctx)
	if err == nil && st.Committed != nil && !bytes.Equal(st.Committed.ID[:], l.set) {
		return seal.State{}, seal.ErrStaleState
	}
	return st, err
}

func (l ledger) Begin(ctx context.Context, set seal.ShareSet, supersedes [16]byte, generation uint64) error {
	pb := &fsmpb.ShareSet{Id: set.ID[:], Shares: uint32(set.Shares), Threshold: uint32(set.Threshold), Keepers: set.Keepers}
	for _, f := range set.Fingerprints {
		pb.Fingerprints = append(pb.Fingerprints, f[:])
	}
	return l.change(ctx, &fsmpb.Command{Basis: replica.Basis(generation),
		Op: &fsmpb.Command_BeginShareSet{BeginShareSet: &fsmpb.BeginShareSet{Set: pb, Supersedes: supersedes[:]}}})
}

func (l ledger) Commit(ctx context.Context, c seal.Commitment, generation uint64) error {
	commit := &fsmpb.CommitShareSet{Id: c.Set[:], Keyring: c.Keyring, Epochs: replica.Epochs(c.Epochs), Incarnation: c.Incarnation}
	return l.change(ctx, &fsmpb.Command{Basis: replica.Basis(generation), Op: &fsmpb.Command_CommitShareSet{CommitShareSet: commit}})
}

func (l ledger) Abandon(ctx context.Context, setID [16]byte) error {
	return l.change(ctx, &fsmpb.Command{Op: &fsmpb.Command_AbandonShareSet{AbandonShareSet: &fsmpb.AbandonShareSet{Id: setID[:]}}})
}

func (l ledger) Replace(ctx context.Context, setID [16]byte, was, keyring []byte, epochs []seal.Epoch, generation uint64) error {
	old := sha256.Sum256(was)
	r := &fsmpb.ReplaceKeyring{Committed: setID[:], Replaces: old[:], Keyring: keyring, Epochs: replica.Epochs(epochs)}
	result, err := l.Command(ctx, &fsmpb.Command{Basis: replica.Basis(generation), Op: &fsmpb.Command_ReplaceKeyring{ReplaceKeyring: r}})
	switch {
	case err != nil:
		return err
	case result.Code == fsmpb.Code_CONFLICT && len(result.GetCurrent().GetPendingSet()) > 0:
		return seal.ErrPending
	}
	return resultError(result)
}

func (l ledger) change(ctx context.Context, command *fsmpb.Command) error {
	result, err := l.Command(ctx, command)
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
	return fmt.Errorf("the state machine refused it: %s %s", result.Code, result.Reason)
}
