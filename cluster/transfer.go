package cluster

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/readindex"
	"github.com/spike-ha/spike-ha/cluster/internal/transport"
	"github.com/spike-ha/spike-ha/internal/wait"
)

// TransferLeadership hands leadership to the peer to. When to is "", it chooses a voter that has
// the whole log. It returns ErrNoLeader when this peer does not lead. ErrTransferTargetNotReady and
// ErrUnknownPeer mean that nothing was done.
func (n *Node) TransferLeadership(ctx context.Context, targetID string) error {
	if !n.isLeader() {
		return fmt.Errorf("%w: this peer is not the leader", ErrNoLeader)
	}
	r := n.raft.Load()
	var others []raft.Server
	for _, s := range r.GetConfiguration().Configuration().Servers {
		if s.Suffrage == raft.Voter && string(s.ID) != n.cfg.ID {
			others = append(others, s)
		}
	}
	named := slices.IndexFunc(others, func(s raft.Server) bool { return string(s.ID) == targetID })
	switch {
	case targetID == n.cfg.ID:
		return nil
	case len(others) == 0:
		return fmt.Errorf("%w: there is no other voter to transfer leadership to", ErrUnknownPeer)
	case targetID != "" && named < 0:
		return fmt.Errorf("%w: %q is not a voter, so it cannot become the leader", ErrUnknownPeer, targetID)
	case targetID != "":
		others = others[named : named+1]
	}
	next, err := n.pickTransferTarget(ctx, r, others)
	if err != nil {
		return err
	}
	if !n.pendingFutures.tryAdd() {
		return ErrStopped
	}
	n.leaderTransfersInFlight.Add(1)
	done := make(chan error, 1)
	go func() {
		defer n.pendingFutures.wg.Done()
		defer n.leaderTransfersInFlight.Add(-1)
		done <- n.pendingFutures.await(r.LeadershipTransferToServer(next.ID, next.Address))
	}()
	select {
	case err := <-done:
		if err != nil {
			return fmt.Errorf("failed to transfer leadership: %w", err)
		}
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// pickTransferTarget returns the first candidate that answers, in this leader's term, that it has all
// entries of the current log.
//
// It asks the candidates before the library starts the transfer. The library would wait for a peer
// that is down, or that it does not contact yet after it was down. Meanwhile it would refuse all
// proposals (hashicorp/raft#696).
func (n *Node) pickTransferTarget(ctx context.Context, r *raft.Raft, candidates []raft.Server) (raft.Server, error) {
	ctx, cancel := context.WithTimeout(ctx, transport.LeaderTransferTimeout)
	defer cancel()
	term, last := r.CurrentTerm(), r.LastIndex()
	found := make(chan raft.Server, len(candidates))
	for _, s := range candidates {
		go func() {
			for ctx.Err() == nil {
				if a, err := n.queryPeer(ctx, string(s.ID), readindex.QueryTerm); err == nil && a.Term == term &&
					a.LastIndex >= last {
					found <- s
					return
				}
				wait.Sleep(ctx, 10*time.Millisecond)
			}
		}()
	}
	select {
	case s := <-found:
		return s, nil
	case <-ctx.Done():
	}
	if len(candidates) == 1 {
		return raft.Server{}, fmt.Errorf("%w (%s)", ErrTransferTargetNotReady, candidates[0].ID)
	}
	return raft.Server{}, fmt.Errorf("%w (all other voters were tried as the new leader)", ErrTransferTargetNotReady)
}
