package membership

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
)

// ValidateID returns an error when id cannot be the id of a peer.
func ValidateID(id string) error {
	if id == "" || len(id) > mux.MaxPeerIDLen || strings.ContainsFunc(id, func(r rune) bool {
		return !(r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' || r == '-' || r == '_' ||
			r == '.')
	}) {
		return fmt.Errorf("cluster: %q is not a valid peer id: must be 1 to %d letters, digits, '-', '_' or '.'",
			id, mux.MaxPeerIDLen)
	}
	return nil
}

func validateAddress(address string) error {
	host, port, err := net.SplitHostPort(address)
	if err != nil || host == "" || port == "" || len(address) > 300 {
		return fmt.Errorf("%w: address %q must have the form host:port", ErrInvalidChange, address)
	}
	return nil
}

// The operations below are for operators. Any peer accepts them, and the leader makes the change.
// cluster.Node explains the errors.

// AddLearner makes the peer id, which answers at address, a member without a vote.
func (ms *Manager) AddLearner(ctx context.Context, id, address string) error {
	if err := ValidateID(id); err != nil {
		return fmt.Errorf("%w: %w", ErrInvalidChange, err)
	}
	if err := validateAddress(address); err != nil {
		return err
	}
	return ms.requestChange(ctx, peerpb.ChangeRequest_OP_ADD, id, address)
}

// Promote gives a learner a vote. It returns *NotCaughtUpError when the learner lags.
func (ms *Manager) Promote(ctx context.Context, id string) error {
	return ms.requestChange(ctx, peerpb.ChangeRequest_OP_PROMOTE, id, "")
}

// Demote turns a voter into a learner. It returns *QuorumError when that would put the quorum at
// risk.
func (ms *Manager) Demote(ctx context.Context, id string) error {
	return ms.requestChange(ctx, peerpb.ChangeRequest_OP_DEMOTE, id, "")
}

// Remove takes a member out of the cluster. For a voter, the conditions of Demote apply.
func (ms *Manager) Remove(ctx context.Context, id string) error {
	return ms.requestChange(ctx, peerpb.ChangeRequest_OP_REMOVE, id, "")
}

// Transfer hands leadership to the peer to, or to any voter when to is "".
func (ms *Manager) Transfer(ctx context.Context, targetID string) error {
	return ms.requestChange(ctx, peerpb.ChangeRequest_OP_TRANSFER, targetID, "")
}

// UpdateAddress asks the leader to record the new address of the member id. A peer may move only itself.
func (ms *Manager) UpdateAddress(ctx context.Context, id, address string) error {
	return ms.requestChangeOnce(ctx, peerpb.ChangeRequest_OP_MOVE, id, address)
}

// requestChange sends a change to the leader. When the leader changes, it asks the next one.
func (ms *Manager) requestChange(ctx context.Context, op peerpb.ChangeRequest_Op, id, address string) error {
	if _, ok := ctx.Deadline(); !ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, ms.cfg.RequestTimeout)
		defer cancel()
	}
	for {
		err := ms.requestChangeOnce(ctx, op, id, address)
		again := errors.Is(err, mux.ErrNoLeader) ||
			errors.Is(err, mux.ErrNotReady) && op != peerpb.ChangeRequest_OP_TRANSFER
		if !again || errors.Is(err, mux.ErrUnknownOutcome) {
			return err
		}
		pause := time.NewTimer(20 * time.Millisecond)
		select {
		case <-pause.C:
		case <-ms.ctx.Done():
		case <-ctx.Done():
		}
		pause.Stop()
		switch {
		case ms.ctx.Err() != nil:
			return mux.ErrStopped
		case ms.wasRemoved.Load():
			return fmt.Errorf("%w: %w", mux.ErrNotReady, ErrRemoved)
		case ctx.Err() != nil:
			return err
		}
	}
}

func (ms *Manager) requestChangeOnce(ctx context.Context, op peerpb.ChangeRequest_Op, id, address string) error {
	if ms.log.LeaderTerm() > 0 {
		return ms.applyChange(ctx, op, id, address)
	}
	leader := ms.log.LeaderID()
	if leader == "" || leader == ms.cfg.ID {
		return errNotLeader
	}
	conn, err := ms.mux.BulkConn(ctx, leader)
	if err != nil {
		return errNotLeader
	}
	resp, err := peerpb.NewPeerClient(conn).Change(ctx,
		&peerpb.ChangeRequest{Scope: ms.ClusterScope(), Op: op, Id: id, Address: address})
	if err != nil {
		return fmt.Errorf("%w: the request to leader %s failed: %w", mux.ErrUnknownOutcome, leader, err)
	}
	return decodeChangeResult(id, resp)
}

// HandleChange answers a peer that forwards a change to the leader.
func (ms *Manager) HandleChange(ctx context.Context, req *peerpb.ChangeRequest) (*peerpb.ChangeResponse, error) {
	if !ms.IsOwnCluster(req.GetScope()) {
		return &peerpb.ChangeResponse{Verdict: peerpb.ChangeResponse_VERDICT_FOREIGN}, nil
	}
	if from, err := mux.CallerID(ctx); err != nil ||
		req.GetOp() == peerpb.ChangeRequest_OP_MOVE && from != req.GetId() {
		return encodeChangeResult(fmt.Errorf("%w: a peer may change only its own address", ErrInvalidChange)), nil
	}
	return encodeChangeResult(ms.applyChange(ctx, req.GetOp(), req.GetId(), req.GetAddress())), nil
}

var changeErrorVerdicts = []struct {
	err     error
	verdict peerpb.ChangeResponse_Verdict
}{
	{mux.ErrUnknownOutcome, peerpb.ChangeResponse_VERDICT_UNKNOWN},
	{errNotLeader, peerpb.ChangeResponse_VERDICT_NOT_LEADER},
	{ErrChangeInProgress, peerpb.ChangeResponse_VERDICT_BUSY},
	{ErrInvalidChange, peerpb.ChangeResponse_VERDICT_INVALID},
	{mux.ErrUnknownPeer, peerpb.ChangeResponse_VERDICT_NO_MEMBER},
	{mux.ErrTransferTargetNotReady, peerpb.ChangeResponse_VERDICT_SILENT},
	{ErrMemberExists, peerpb.ChangeResponse_VERDICT_EXISTS},
	{ErrAddressUnreachable, peerpb.ChangeResponse_VERDICT_ADDRESS},
	{mux.ErrForeignData, peerpb.ChangeResponse_VERDICT_FOREIGN},
	{mux.ErrNotReady, peerpb.ChangeResponse_VERDICT_NOT_READY},
	{mux.ErrNoLeader, peerpb.ChangeResponse_VERDICT_NOT_LEADER},
}

func encodeChangeResult(err error) *peerpb.ChangeResponse {
	if err == nil {
		return &peerpb.ChangeResponse{Verdict: peerpb.ChangeResponse_VERDICT_OK}
	}
	resp := &peerpb.ChangeResponse{Message: err.Error()}
	var behind *NotCaughtUpError
	var risk *QuorumError
	switch {
	case errors.As(err, &behind):
		resp.Verdict = peerpb.ChangeResponse_VERDICT_BEHIND
		resp.Applied, resp.Commit, resp.Bound = behind.AppliedIndex, behind.CommitIndex, behind.MaxLag
		return resp
	case errors.As(err, &risk):
		resp.Verdict = peerpb.ChangeResponse_VERDICT_AT_RISK
		resp.Voters, resp.Need, resp.Unreachable = uint32(risk.RemainingVoters), uint32(risk.VotersNeeded),
			risk.UnreachableVoters
		return resp
	}
	for _, v := range changeErrorVerdicts {
		if errors.Is(err, v.err) {
			resp.Verdict = v.verdict
			return resp
		}
	}
	return resp // VERDICT_UNKNOWN: the change may have been made
}

func decodeChangeResult(id string, resp *peerpb.ChangeResponse) error {
	switch resp.GetVerdict() {
	case peerpb.ChangeResponse_VERDICT_OK:
		return nil
	case peerpb.ChangeResponse_VERDICT_BEHIND:
		return &NotCaughtUpError{id, resp.GetApplied(), resp.GetCommit(), resp.GetBound()}
	case peerpb.ChangeResponse_VERDICT_AT_RISK:
		return &QuorumError{id, int(resp.GetVoters()), int(resp.GetNeed()), resp.GetUnreachable()}
	}
	for _, v := range changeErrorVerdicts {
		if resp.GetVerdict() == v.verdict {
			if resp.GetMessage() == "" {
				return v.err
			}
			return &remoteError{v.err, resp.GetMessage()}
		}
	}
	return fmt.Errorf("%w: unexpected response from the leader: %v", mux.ErrUnknownOutcome, resp.GetVerdict())
}
