package cluster

import (
	"context"
	"errors"

	"github.com/spike-ha/spike-ha/cluster/internal/mux"
	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
)

// peerService answers the calls of other peers. The caller's id comes from the connection. A request
// must name this cluster in its scope.
type peerService struct {
	peerpb.UnimplementedPeerServer
	node *Node
}

// Package membership answers the next four calls.

func (s peerService) Form(ctx context.Context, req *peerpb.FormRequest) (*peerpb.FormResponse, error) {
	return s.node.members.HandleForm(ctx, req)
}

func (s peerService) Admit(ctx context.Context, req *peerpb.AdmitRequest) (*peerpb.AdmitResponse, error) {
	return s.node.members.HandleAdmit(ctx, req)
}

func (s peerService) Members(ctx context.Context, req *peerpb.MembersRequest) (*peerpb.MembersResponse, error) {
	return s.node.members.Members(ctx, req)
}

func (s peerService) Change(ctx context.Context, req *peerpb.ChangeRequest) (*peerpb.ChangeResponse, error) {
	return s.node.members.HandleChange(ctx, req)
}

func (s peerService) Propose(ctx context.Context, req *peerpb.ProposeRequest) (*peerpb.ProposeResponse, error) {
	resp := &peerpb.ProposeResponse{Results: make([]*peerpb.Proposed, len(req.GetCommands()))}
	all := func(o peerpb.Outcome) (*peerpb.ProposeResponse, error) {
		for i := range resp.Results {
			resp.Results[i] = &peerpb.Proposed{Outcome: o}
		}
		return resp, nil
	}
	if !s.node.members.IsOwnCluster(req.GetScope()) || !s.node.isLeader() {
		return all(peerpb.Outcome_OUTCOME_NOT_PROPOSED)
	}
	if len(req.GetCommands()) > raftfsm.MaxCommandsPerEntry {
		return all(peerpb.Outcome_OUTCOME_TOO_LARGE)
	}
	items := make([]*proposal, len(req.GetCommands()))
	for i, c := range req.GetCommands() {
		if len(c) > s.node.cfg.MaxCommandBytes {
			return all(peerpb.Outcome_OUTCOME_TOO_LARGE)
		}
		items[i] = newProposal(c, true)
	}
	if err := s.node.proposalQueue.add(items...); err != nil {
		if errors.Is(err, ErrOverloaded) {
			return all(peerpb.Outcome_OUTCOME_OVERLOADED)
		}
		return all(peerpb.Outcome_OUTCOME_NOT_PROPOSED)
	}
	size := 0
	for i, it := range items {
		out := s.node.proposalQueue.await(ctx, it)
		a := &peerpb.Proposed{}
		switch {
		case out.err == nil:
			size += len(out.result.Data)
			a.Outcome, a.Index, a.Term, a.Data = peerpb.Outcome_OUTCOME_APPLIED, out.result.Index, out.result.Term,
				out.result.Data
		case !errors.Is(out.err, ErrUnknownOutcome):
			a.Outcome = peerpb.Outcome_OUTCOME_NOT_PROPOSED
		}
		resp.Results[i] = a
	}
	if size > mux.MaxMessageBytes-(64<<10) {
		return all(peerpb.Outcome_OUTCOME_UNKNOWN)
	}
	return resp, nil
}
