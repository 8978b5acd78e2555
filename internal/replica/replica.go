// Package replica is this peer's copy of the cluster's state, for the services of the peer. It has
// these operations:
//
//   - Return the newest view, or a view that includes everything acknowledged so far.
//   - Send a command through the log and return its result.
//   - Encrypt and decrypt records.
//
// It assumes a log that drives the state machine, and whose errors have the codes of package
// secret. It returns errors with the same codes, so that no service needs to know how the log
// works.
package replica

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/spike-ha/spike-ha/fsm"
	"github.com/spike-ha/spike-ha/fsm/fsmpb"
	"github.com/spike-ha/spike-ha/secret"
)

// RaftLog is the replicated log. Its errors are *secret.Error. CodeUnavailable and CodeOverloaded mean
// that the command was certainly not proposed. CodeOutcomeUnknown means that it may or may not take
// effect. All calls end with their context.
type RaftLog interface {
	// Propose returns the state machine's result when the command is durable on a quorum and the
	// leader has applied it.
	Propose(ctx context.Context, command []byte) (result []byte, err error)
	// WaitRead returns an index that this peer has applied. It covers everything that any peer
	// acknowledged before the call.
	WaitRead(ctx context.Context) (index uint64, err error)
	// IsLeader reports whether this peer is the leader, as far as it knows.
	IsLeader() bool
}

// Replica is this peer's copy of the state. It is safe for concurrent use.
type Replica struct {
	RaftLog
	stateMachine        *fsm.Machine
	now                 func() time.Time
	hasSyncedWithQuorum atomic.Bool
}

// New returns a Replica for a log and its state machine. now is the clock for the times of
// commands.
func New(log RaftLog, machine *fsm.Machine, now func() time.Time) *Replica {
	return &Replica{RaftLog: log, stateMachine: machine, now: now}
}

// View returns the newest state that this peer has applied.
func (r *Replica) View() *fsm.View { return r.stateMachine.View() }

// LinearizableView returns a state that includes everything that was acknowledged before the call.
func (r *Replica) LinearizableView(ctx context.Context) (*fsm.View, error) {
	if _, err := r.WaitRead(ctx); err != nil {
		return nil, err
	}
	view := r.View()
	if view.IsBootstrapped() {
		r.hasSyncedWithQuorum.Store(true)
	}
	return view, nil
}

// HasSyncedWithQuorum reports whether this peer has confirmed its state with a majority since it started.
func (r *Replica) HasSyncedWithQuorum() bool { return r.hasSyncedWithQuorum.Load() }

// ProposeCommand sends a command through the log and returns its result.
func (r *Replica) ProposeCommand(ctx context.Context, command *fsmpb.Command) (*fsmpb.Result, error) {
	command.TimeUnixNano = r.now().UnixNano()
	encoded, err := fsm.EncodeCommand(command)
	if err != nil {
		return nil, err
	}
	answer, err := r.Propose(ctx, encoded)
	if err != nil {
		return nil, err
	}
	result := &fsmpb.Result{}
	if err := proto.Unmarshal(answer, result); err != nil { // the command may have been applied
		return nil, &secret.Error{
			Code:    secret.CodeOutcomeUnknown,
			Message: "cannot decode the leader's response; check that all peers run the same version",
			Cause:   err,
		}
	}
	return result, nil
}

// WrapUnavailable returns err unchanged if it has a code. Otherwise it returns an error that says that
// the fault is temporary.
func WrapUnavailable(err error) error {
	if err == nil || errors.As(err, new(*secret.Error)) {
		return err
	}
	return &secret.Error{
		Code:    secret.CodeUnavailable,
		Message: "this peer cannot serve requests now; retry, or use another peer",
		Cause:   err,
	}
}
