package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/spike-ha/spike-ha/cluster/internal/peerpb"
	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
	"github.com/spike-ha/spike-ha/internal/metrics"
)

// proposalQueue collects proposals into batches. A leader writes a batch as one Raft entry. Another peer
// sends it to the leader as one message. Two batches may be in flight, so that the next one is
// collected while the previous one is on its way.
type proposalQueue struct {
	node       *Node
	wake       chan struct{} // capacity 1: there are new items
	batchSlots chan struct{} // capacity maxBatchesInFlight: one element for each batch in flight

	leaderTransferRejections atomic.Uint64 // batches refused because leadership was being transferred
	completedBatches         atomic.Uint64 // batches that ended otherwise
	stats                    proposalStats

	mu          sync.Mutex  // guards the fields below
	proposals   []*proposal // queued items, and some withdrawn ones: see releaseCanceled
	queuedCount int         // number of queued items
	queuedBytes int         // total size of their commands
	closed      bool
}

const maxBatchesInFlight = 2

// maxBatchBytes limits the total size of the commands in an entry. A single larger command still
// gets an entry of its own.
const maxBatchBytes = 256 << 10

// minLinkBytesPerSecond is the lowest rate, in bytes per second, expected of a link to the leader. It decides
// how long a message may take. A proposer can stop waiting earlier.
const minLinkBytesPerSecond = 64 << 10

func newProposalQueue(n *Node) *proposalQueue {
	q := &proposalQueue{node: n, wake: make(chan struct{}, 1), batchSlots: make(chan struct{}, maxBatchesInFlight)}
	q.stats.latency = metrics.NewLatencyHistogram("spike_raft_proposal_seconds",
		"Time until a Raft proposal was committed and applied.")
	return q
}

func (q *proposalQueue) add(items ...*proposal) error {
	size := 0
	for _, it := range items {
		size += len(it.command)
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		return ErrStopped
	}
	if q.queuedCount+len(items) > maxQueuedProposals || q.queuedBytes+size > maxQueuedProposalBytes {
		return ErrOverloaded
	}
	q.proposals = append(q.proposals, items...)
	q.queuedCount += len(items)
	q.queuedBytes += size
	q.signal()
	return nil
}

func (q *proposalQueue) signal() {
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

func (q *proposalQueue) await(ctx context.Context, item *proposal) proposalResultOrError {
	select {
	case out := <-item.result:
		return out
	case <-ctx.Done():
	}
	for { // requeue may move the item from taken back to queued, so both attempts can fail at first
		if item.state.CompareAndSwap(proposalQueued, proposalCanceledInQueue) {
			q.releaseCanceled(item)
			why := ErrNotReady
			if q.node.leaderID() == "" {
				why = ErrNoLeader
			}
			return proposalResultOrError{err: fmt.Errorf("%w (not proposed: %w)", why, context.Cause(ctx))}
		}
		if item.state.CompareAndSwap(proposalDequeued, proposalCanceledInFlight) {
			select {
			case out := <-item.result: // the answer came just in time
				return out
			default:
				return proposalResultOrError{err: fmt.Errorf("%w (%w)", ErrUnknownOutcome, context.Cause(ctx))}
			}
		}
	}
}

// releaseCanceled frees the slot of a withdrawn proposal in the queue. From time to time it also frees the
// memory.
func (q *proposalQueue) releaseCanceled(item *proposal) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.queuedCount--
	q.queuedBytes -= len(item.command)
	if len(q.proposals) > 2*q.queuedCount+raftfsm.MaxCommandsPerEntry {
		q.proposals = slices.DeleteFunc(q.proposals, func(item *proposal) bool {
			return item.state.Load() == proposalCanceledInQueue
		})
	}
}

// dequeueBatch removes the next batch from the queue. It leaves out withdrawn items.
func (q *proposalQueue) dequeueBatch() []*proposal {
	q.mu.Lock()
	defer q.mu.Unlock()
	var batch []*proposal
	size, i := 0, 0
	for ; i < len(q.proposals) && len(batch) < raftfsm.MaxCommandsPerEntry; i++ {
		it := q.proposals[i]
		if len(batch) > 0 && size+len(it.command) > maxBatchBytes {
			break
		}
		if it.state.CompareAndSwap(proposalQueued, proposalDequeued) {
			batch = append(batch, it)
			size += len(it.command)
		}
	}
	q.queuedCount -= len(batch)
	q.queuedBytes -= size
	clear(q.proposals[:i])
	if q.proposals = q.proposals[i:]; len(q.proposals) == 0 {
		q.proposals = nil // frees the array
	}
	return batch
}

// requeue puts items that were certainly not proposed back at the front of the queue. An item of
// another peer is answered with why instead, and that peer decides whether to retry.
func (q *proposalQueue) requeue(batch []*proposal, cause error) {
	var back []*proposal
	size := 0
	for _, it := range batch {
		if it.isForwarded {
			it.respond(proposalResultOrError{err: cause})
		} else if it.state.CompareAndSwap(proposalDequeued, proposalQueued) {
			back = append(back, it)
			size += len(it.command)
		}
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		for _, it := range back {
			it.respond(proposalResultOrError{err: ErrStopped})
		}
		return
	}
	q.proposals = append(back, q.proposals...)
	q.queuedCount += len(back)
	q.queuedBytes += size
	q.signal()
}

func (it *proposal) respond(o proposalResultOrError) { it.result <- o }

// rejectForwarded refuses the items of other peers when this peer does not lead.
func (q *proposalQueue) rejectForwarded() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.proposals = slices.DeleteFunc(q.proposals, func(it *proposal) bool {
		if !it.isForwarded {
			return false
		}
		if it.state.CompareAndSwap(proposalQueued, proposalDequeued) {
			q.queuedCount--
			q.queuedBytes -= len(it.command)
			it.respond(proposalResultOrError{err: ErrNotReady})
		}
		return true
	})
}

func (q *proposalQueue) isEmpty() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.proposals) == 0
}

// run sends batches until the node stops.
func (q *proposalQueue) run() {
	for {
		select {
		case <-q.node.ctx.Done():
			return
		case <-q.wake:
		}
		for !q.isEmpty() {
			select {
			case <-q.node.ctx.Done():
				return
			case q.batchSlots <- struct{}{}:
			}
			if !q.dispatchBatch() {
				<-q.batchSlots
			}
		}
	}
}

// dispatchBatch sends one batch, or waits briefly for a leader. It reports whether the batch took the
// slot.
func (q *proposalQueue) dispatchBatch() bool {
	changed := q.node.leaderNotifier.nextChange()
	r := q.node.raft.Load()
	local := r != nil && r.State() == raft.Leader
	leader := q.node.leaderID()
	if !local {
		q.rejectForwarded()
		if leader == "" || leader == q.node.cfg.ID {
			q.waitForLeaderChange(changed)
			return false
		}
	}
	if !q.node.pendingFutures.tryAdd() {
		return false
	}
	batch := q.dequeueBatch()
	if !local {
		batch = slices.DeleteFunc(batch, func(it *proposal) bool {
			if it.isForwarded { // the item came after rejectForwarded
				it.respond(proposalResultOrError{err: ErrNotReady})
			}
			return it.isForwarded
		})
	}
	if len(batch) == 0 {
		q.node.pendingFutures.wg.Done()
		return false
	}
	go func() {
		defer q.node.pendingFutures.wg.Done()
		var back error
		if local {
			back = q.proposeBatch(r, batch)
		} else {
			back = q.forwardToLeader(leader, batch)
		}
		if back != nil {
			// The batch was not proposed, because leadership is moving. The slot stays taken during
			// the pause, so that the queue does not spin.
			q.waitForLeaderChange(changed)
			q.requeue(batch, back)
		}
		<-q.batchSlots
	}()
	return true
}

// waitForLeaderChange waits for a change of leadership, but only briefly.
func (q *proposalQueue) waitForLeaderChange(changed <-chan struct{}) {
	t := time.NewTimer(10 * time.Millisecond)
	defer t.Stop()
	select {
	case <-changed:
	case <-t.C:
	case <-q.node.ctx.Done():
	}
}

// proposeBatch writes batch as one Raft entry and answers its items. It returns an error when the batch
// was certainly not proposed.
func (q *proposalQueue) proposeBatch(r *raft.Raft, batch []*proposal) error {
	commands := make([][]byte, len(batch))
	for i, it := range batch {
		commands[i] = it.command
	}
	f := r.ApplyLog(raft.Log{Data: raftfsm.EncodeCommands(commands)}, 10*time.Second)
	err := q.node.pendingFutures.await(f)
	if errors.Is(err, raft.ErrLeadershipTransferInProgress) {
		q.leaderTransferRejections.Add(1)
	} else {
		q.completedBatches.Add(1)
	}
	if isNotProposedError(err) {
		return fmt.Errorf("%w: %w", ErrNotReady, err)
	}
	var applied *raftfsm.Result
	if err == nil {
		if applied, _ = f.Response().(*raftfsm.Result); applied == nil || applied.Err != nil {
			err = raftfsm.ErrStopped
		}
	}
	for i, it := range batch {
		if err != nil {
			it.respond(proposalResultOrError{err: fmt.Errorf("%w: %w", ErrUnknownOutcome, err)})
			continue
		}
		it.respond(proposalResultOrError{
			result: ProposalResult{Index: f.Index(), Term: applied.Term, Data: applied.CommandResults[i]},
		})
	}
	return nil
}

// isNotProposedError reports whether err proves that the library did not store the entry. ErrRaftShutdown
// is no such proof: the library also returns it for entries that were committed but not yet
// applied.
func isNotProposedError(err error) bool {
	return errors.Is(err, raft.ErrNotLeader) ||
		errors.Is(err, raft.ErrLeadershipTransferInProgress) ||
		errors.Is(err, raft.ErrEnqueueTimeout)
}

// forwardToLeader sends batch to the leader and answers its items. It returns an error when no item of the
// batch was proposed.
func (q *proposalQueue) forwardToLeader(leader string, batch []*proposal) error {
	size := 0
	for _, it := range batch {
		size += len(it.command)
	}
	ctx, cancel := context.WithTimeout(q.node.ctx,
		q.node.cfg.Timing.RequestTimeout+time.Duration(size/minLinkBytesPerSecond)*time.Second)
	defer cancel()
	go q.node.watchLeaderChange(ctx, leader, cancel)
	conn, err := q.node.mux.BulkConn(ctx, leader)
	if err != nil {
		return fmt.Errorf("%w: leader %s: %w", ErrNotReady, leader, err)
	}
	req := &peerpb.ProposeRequest{Scope: q.node.members.ClusterScope(), Commands: make([][]byte, len(batch))}
	for i, it := range batch {
		req.Commands[i] = it.command
	}
	resp, err := peerpb.NewPeerClient(conn).Propose(ctx, req)
	if err == nil && len(resp.GetResults()) != len(batch) {
		err = fmt.Errorf("the leader returned %d results for %d proposals", len(resp.GetResults()), len(batch))
	}
	if err != nil {
		for _, it := range batch {
			it.respond(proposalResultOrError{
				err: fmt.Errorf("%w: forwarding the proposal to leader %s failed: %w", ErrUnknownOutcome, leader, err),
			})
		}
		return nil
	}
	var back []*proposal
	for i, it := range batch {
		switch a := resp.GetResults()[i]; a.GetOutcome() {
		case peerpb.Outcome_OUTCOME_APPLIED:
			it.respond(proposalResultOrError{
				result: ProposalResult{Index: a.GetIndex(), Term: a.GetTerm(), Data: a.GetData()},
			})
		case peerpb.Outcome_OUTCOME_NOT_PROPOSED:
			back = append(back, it)
		case peerpb.Outcome_OUTCOME_OVERLOADED:
			it.respond(proposalResultOrError{err: fmt.Errorf("leader %s: %w", leader, ErrOverloaded)})
		case peerpb.Outcome_OUTCOME_TOO_LARGE:
			it.respond(proposalResultOrError{err: fmt.Errorf("leader %s: %w", leader, ErrMessageTooLarge)})
		default:
			it.respond(proposalResultOrError{
				err: fmt.Errorf("%w: leader %s does not know the result of the forwarded proposal",
					ErrUnknownOutcome, leader),
			})
		}
	}
	if len(back) == len(batch) {
		return ErrNotReady
	}
	q.requeue(back, ErrNotReady)
	return nil
}

// watchLeaderChange calls lost when a peer other than leader leads, unless ctx ends first. A previous
// leader that was cut off or frozen does not answer. Without this, its proposals would delay the
// later ones.
func (n *Node) watchLeaderChange(ctx context.Context, leader string, onLeaderLost func()) {
	for {
		changed := n.leaderNotifier.nextChange()
		if now := n.leaderID(); now != "" && now != leader {
			onLeaderLost()
			return
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// close refuses new proposals, and answers the queued ones.
func (q *proposalQueue) close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	q.failQueued()
}

// failQueued answers all queued items with ErrStopped.
func (q *proposalQueue) failQueued() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, it := range q.proposals {
		if it.state.CompareAndSwap(proposalQueued, proposalDequeued) {
			it.respond(proposalResultOrError{err: ErrStopped})
		} // otherwise the item was withdrawn, and releaseCanceled only corrects the counters
	}
	q.proposals, q.queuedCount, q.queuedBytes = nil, 0, 0
}
