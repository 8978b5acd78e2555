package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
)

// ProposalResult is the outcome of a proposal that was applied.
type ProposalResult struct {
	Index, Term uint64
	Data        []byte // answer of the state machine
}

// Propose adds command to the log. It returns once the leader has applied the command; the entry is
// then on the disks of a majority. Any peer accepts proposals. Proposals made at about the same
// time share an entry.
//
// Propose waits for a leader until ctx ends (Timing.RequestTimeout when ctx has no deadline). The caller
// must not change command after it calls Propose: it may still be in flight after an error.
//
// Errors: ErrNoLeader, ErrNotReady, ErrOverloaded, ErrMessageTooLarge and ErrStopped mean that the command
// was certainly not proposed. ErrUnknownOutcome means that it may be applied now, later or never.
func (n *Node) Propose(ctx context.Context, command []byte) (ProposalResult, error) {
	if len(command) > n.cfg.MaxCommandBytes {
		return ProposalResult{}, fmt.Errorf("%w: the Raft command has %d bytes, but at most %d are allowed",
			ErrMessageTooLarge, len(command), n.cfg.MaxCommandBytes)
	}
	if n.members.IsRemoved() {
		return ProposalResult{}, n.noLeaderError()
	}
	ctx, cancel := n.withDefaultTimeout(ctx)
	defer cancel()
	said := &n.proposalQueue.stats
	defer prometheus.NewTimer(said.latency).ObserveDuration()
	said.commandBytes.Add(uint64(len(command)))
	it := newProposal(command, false)
	if err := n.proposalQueue.add(it); err != nil {
		said.refusedCount.Add(1)
		return ProposalResult{}, err
	}
	out := n.proposalQueue.await(ctx, it)
	switch {
	case out.err == nil:
		said.appliedCount.Add(1)
	case !errors.Is(out.err, ErrUnknownOutcome):
		said.refusedCount.Add(1)
	default:
		said.unknownOutcomeCount.Add(1)
	}
	return out.result, out.err
}

// withDefaultTimeout sets the deadline Timing.RequestTimeout on a context that has none.
func (n *Node) withDefaultTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, n.cfg.Timing.RequestTimeout)
}

// proposal is one waiting proposal. Its state decides what its proposer may be told when it gives up. A
// withdrawn item was queued, and was certainly not proposed. An abandoned item was taken already,
// and may have been proposed.
type proposal struct {
	command     []byte
	isForwarded bool // came from a follower, and so is never forwarded again
	state       atomic.Int32
	result      chan proposalResultOrError // capacity 1
}

const (
	proposalQueued int32 = iota
	proposalDequeued
	proposalCanceledInQueue
	proposalCanceledInFlight
)

type proposalResultOrError struct {
	result ProposalResult
	err    error
}

func newProposal(command []byte, isForwarded bool) *proposal {
	return &proposal{command: command, isForwarded: isForwarded, result: make(chan proposalResultOrError, 1)}
}

// proposalStats counts the answers that proposers at this peer got. Safe for concurrent use.
type proposalStats struct {
	appliedCount, refusedCount, unknownOutcomeCount atomic.Uint64
	commandBytes                                    atomic.Uint64        // total size of the commands
	latency                                         prometheus.Histogram // time until the answer
}
