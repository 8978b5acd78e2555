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
)

// queue collects proposals into batches. A leader writes a batch as one Raft entry. Another peer
// sends it to the leader as one message. Two batches may be in flight, so that the next one is
// collected while the previous one is on its way.
type queue struct {
	n     *Node
	wake  chan struct{} // capacity 1: there are new items
	slots chan struct{} // capacity inFlight: one element for each batch in flight

	refusals atomic.Uint64 // batches refused because leadership was being transferred
	outcomes atomic.Uint64 // batches that ended otherwise
	said     proposed

	mu     sync.Mutex // guards the fields below
	items  []*item    // queued items, and some withdrawn ones: see gone
	live   int        // number of queued items
	bytes  int        // total size of their commands
	closed bool
}

const inFlight = 2

// maxBatchBytes limits the total size of the commands in an entry. A single larger command still
// gets an entry of its own.
const maxBatchBytes = 256 << 10

// slowestLink is the lowest rate, in bytes per second, expected of a link to the leader. It decides
// how long a message may take. A proposer can stop waiting earlier.
const slowestLink = 64 << 10

func newQueue(n *Node) *queue {
	return &queue{n: n, wake: make(chan struct{}, 1), slots: make(chan struct{}, inFlight)}
}

func (q *queue) add(items ...*item) error {
	size := 0
	for _, it := range items {
		size += len(it.command)
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		return ErrStopped
	}
	if q.live+len(items) > maxQueued || q.bytes+size > maxQueuedBytes {
		return ErrOverloaded
	}
	q.items = append(q.items, items...)
	q.live += len(items)
	q.bytes += size
	q.poke()
	return nil
}

func (q *queue) poke() {
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

func (q *queue) await(ctx context.Context, it *item) itemOutcome {
	select {
	case out := <-it.out:
		return out
	case <-ctx.Done():
	}
	for { // again may move the item from taken back to queued, so both attempts can fail at first
		if it.state.CompareAndSwap(itemQueued, itemWithdrawn) {
			q.gone(it)
			why := ErrNotReady
			if q.n.leader() == "" {
				why = ErrNoLeader
			}
			return itemOutcome{err: fmt.Errorf("%w (not proposed: %w)", why, context.Cause(ctx))}
		}
		if it.state.CompareAndSwap(itemTaken, itemAbandoned) {
			select {
			case out := <-it.out: // the answer came just in time
				return out
			default:
				return itemOutcome{err: fmt.Errorf("%w (%w)", ErrUnknownOutcome, context.Cause(ctx))}
			}
		}
	}
}

// gone frees the place of a withdrawn item in the queue. From time to time it also frees the
// memory.
func (q *queue) gone(it *item) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.live--
	q.bytes -= len(it.command)
	if len(q.items) > 2*q.live+raftfsm.MaxCommands {
		q.items = slices.DeleteFunc(q.items, func(it *item) bool { return it.state.Load() == itemWithdrawn })
	}
}

// take removes the next batch from the queue. It leaves out withdrawn items.
func (q *queue) take() []*item {
	q.mu.Lock()
	defer q.mu.Unlock()
	var batch []*item
	size, i := 0, 0
	for ; i < len(q.items) && len(batch) < raftfsm.MaxCommands; i++ {
		it := q.items[i]
		if len(batch) > 0 && size+len(it.command) > maxBatchBytes {
			break
		}
		if it.state.CompareAndSwap(itemQueued, itemTaken) {
			batch = append(batch, it)
			size += len(it.command)
		}
	}
	q.live -= len(batch)
	q.bytes -= size
	clear(q.items[:i])
	if q.items = q.items[i:]; len(q.items) == 0 {
		q.items = nil // frees the array
	}
	return batch
}

// again puts items that were certainly not proposed back at the front of the queue. An item of
// another peer is answered with why instead, and that peer decides whether to retry.
func (q *queue) again(batch []*item, why error) {
	var back []*item
	size := 0
	for _, it := range batch {
		if it.remote {
			it.answer(itemOutcome{err: why})
		} else if it.state.CompareAndSwap(itemTaken, itemQueued) {
			back = append(back, it)
			size += len(it.command)
		}
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed {
		for _, it := range back {
			it.answer(itemOutcome{err: ErrStopped})
		}
		return
	}
	q.items = append(back, q.items...)
	q.live += len(back)
	q.bytes += size
	q.poke()
}

func (it *item) answer(o itemOutcome) { it.out <- o }

// refuseRemote refuses the items of other peers when this peer does not lead.
func (q *queue) refuseRemote() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.items = slices.DeleteFunc(q.items, func(it *item) bool {
		if !it.remote {
			return false
		}
		if it.state.CompareAndSwap(itemQueued, itemTaken) {
			q.live--
			q.bytes -= len(it.command)
			it.answer(itemOutcome{err: ErrNotReady})
		}
		return true
	})
}

func (q *queue) empty() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.items) == 0
}

// run sends batches until the node stops.
func (q *queue) run() {
	for {
		select {
		case <-q.n.ctx.Done():
			return
		case <-q.wake:
		}
		for !q.empty() {
			select {
			case <-q.n.ctx.Done():
				return
			case q.slots <- struct{}{}:
			}
			if !q.dispatch() {
				<-q.slots
			}
		}
	}
}

// dispatch sends one batch, or waits briefly for a leader. It reports whether the batch took the
// slot.
func (q *queue) dispatch() bool {
	changed := q.n.hub.wait()
	r := q.n.raft.Load()
	local := r != nil && r.State() == raft.Leader
	leader := q.n.leader()
	if !local {
		q.refuseRemote()
		if leader == "" || leader == q.n.cfg.ID {
			q.pause(changed)
			return false
		}
	}
	if !q.n.futures.begin() {
		return false
	}
	batch := q.take()
	if !local {
		batch = slices.DeleteFunc(batch, func(it *item) bool {
			if it.remote { // the item came after refuseRemote
				it.answer(itemOutcome{err: ErrNotReady})
			}
			return it.remote
		})
	}
	if len(batch) == 0 {
		q.n.futures.wg.Done()
		return false
	}
	go func() {
		defer q.n.futures.wg.Done()
		var back error
		if local {
			back = q.propose(r, batch)
		} else {
			back = q.forward(leader, batch)
		}
		if back != nil {
			// The batch was not proposed, because leadership is moving. The slot stays taken during
			// the pause, so that the queue does not spin.
			q.pause(changed)
			q.again(batch, back)
		}
		<-q.slots
	}()
	return true
}

// pause waits for a change of leadership, but only briefly.
func (q *queue) pause(changed <-chan struct{}) {
	t := time.NewTimer(10 * time.Millisecond)
	defer t.Stop()
	select {
	case <-changed:
	case <-t.C:
	case <-q.n.ctx.Done():
	}
}

// propose writes batch as one Raft entry and answers its items. It returns an error when the batch
// was certainly not proposed.
func (q *queue) propose(r *raft.Raft, batch []*item) error {
	commands := make([][]byte, len(batch))
	for i, it := range batch {
		commands[i] = it.command
	}
	f := r.ApplyLog(raft.Log{Data: raftfsm.Envelope(commands)}, 10*time.Second)
	err := q.n.futures.await(f)
	if errors.Is(err, raft.ErrLeadershipTransferInProgress) {
		q.refusals.Add(1)
	} else {
		q.outcomes.Add(1)
	}
	if notProposed(err) {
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
			it.answer(itemOutcome{err: fmt.Errorf("%w: %w", ErrUnknownOutcome, err)})
			continue
		}
		it.answer(itemOutcome{result: Result{Index: f.Index(), Term: applied.Term, Data: applied.Results[i]}})
	}
	return nil
}

// notProposed reports whether err proves that the library did not store the entry. ErrRaftShutdown
// is no such proof: the library also returns it for entries that were committed but not yet
// applied.
func notProposed(err error) bool {
	return errors.Is(err, raft.ErrNotLeader) ||
		errors.Is(err, raft.ErrLeadershipTransferInProgress) ||
		errors.Is(err, raft.ErrEnqueueTimeout)
}

// forward sends batch to the leader and answers its items. It returns an error when no item of the
// batch was proposed.
func (q *queue) forward(leader string, batch []*item) error {
	size := 0
	for _, it := range batch {
		size += len(it.command)
	}
	ctx, cancel := context.WithTimeout(q.n.ctx, q.n.cfg.Timing.Patience+time.Duration(size/slowestLink)*time.Second)
	defer cancel()
	go q.n.whileLedBy(ctx, leader, cancel)
	conn, err := q.n.port.Ready(ctx, leader)
	if err != nil {
		return fmt.Errorf("%w: leader %s: %w", ErrNotReady, leader, err)
	}
	req := &peerpb.ProposeRequest{Scope: q.n.members.Scope(), Commands: make([][]byte, len(batch))}
	for i, it := range batch {
		req.Commands[i] = it.command
	}
	resp, err := peerpb.NewPeerClient(conn).Propose(ctx, req)
	if err == nil && len(resp.GetResults()) != len(batch) {
		err = fmt.Errorf("%d answers to %d proposals", len(resp.GetResults()), len(batch))
	}
	if err != nil {
		for _, it := range batch {
			it.answer(itemOutcome{err: fmt.Errorf("%w: forwarded to leader %s: %w", ErrUnknownOutcome, leader, err)})
		}
		return nil
	}
	var back []*item
	for i, it := range batch {
		switch a := resp.GetResults()[i]; a.GetOutcome() {
		case peerpb.Outcome_OUTCOME_APPLIED:
			it.answer(itemOutcome{result: Result{Index: a.GetIndex(), Term: a.GetTerm(), Data: a.GetData()}})
		case peerpb.Outcome_OUTCOME_NOT_PROPOSED:
			back = append(back, it)
		case peerpb.Outcome_OUTCOME_OVERLOADED:
			it.answer(itemOutcome{err: fmt.Errorf("leader %s: %w", leader, ErrOverloaded)})
		case peerpb.Outcome_OUTCOME_TOO_LARGE:
			it.answer(itemOutcome{err: fmt.Errorf("leader %s: %w", leader, ErrTooLarge)})
		default:
			it.answer(itemOutcome{err: fmt.Errorf("%w: leader %s could not tell", ErrUnknownOutcome, leader)})
		}
	}
	if len(back) == len(batch) {
		return ErrNotReady
	}
	q.again(back, ErrNotReady)
	return nil
}

// whileLedBy calls lost when a peer other than leader leads, unless ctx ends first. A previous
// leader that was cut off or frozen does not answer. Without this, its proposals would delay the
// later ones.
func (n *Node) whileLedBy(ctx context.Context, leader string, lost func()) {
	for {
		changed := n.hub.wait()
		if now := n.leader(); now != "" && now != leader {
			lost()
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
func (q *queue) close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	q.drop()
}

// drop answers all queued items with ErrStopped.
func (q *queue) drop() {
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, it := range q.items {
		if it.state.CompareAndSwap(itemQueued, itemTaken) {
			it.answer(itemOutcome{err: ErrStopped})
		} // otherwise the item was withdrawn, and gone only corrects the counters
	}
	q.items, q.live, q.bytes = nil, 0, 0
}
