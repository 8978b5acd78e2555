package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/spike-ha/spike-ha/internal/measure"
)

// Result is the outcome of a proposal that was applied.
type Result struct {
	Index, Term uint64
	Data        []byte // answer of the state machine
}

// Propose adds command to the log. It returns once the leader has applied the command; the entry is
// then on the disks of a majority. Any peer accepts proposals. Proposals made at about the same
// time share an entry.
//
// Propose waits for a leader until ctx ends (Timing.Patience when ctx has no deadline). The caller
// must not change command after it calls Propose: it may still be in flight after an error.
//
// Errors: ErrNoLeader, ErrNotReady, ErrOverloaded, ErrTooLarge and ErrStopped mean that the command
// was certainly not proposed. ErrUnknownOutcome means that it may be applied now, later or never.
func (n *Node) Propose(ctx context.Context, command []byte) (Result, error) {
	if len(command) > n.cfg.MaxCommandBytes {
		return Result{}, fmt.Errorf("%w: command of %d bytes, at most %d", ErrTooLarge, len(command), n.cfg.MaxCommandBytes)
	}
	if n.members.Removed() {
		return Result{}, n.whyNoLeader()
	}
	ctx, cancel := n.patient(ctx)
	defer cancel()
	said := &n.queue.said
	defer said.took.Since(time.Now())
	said.bytes.Add(uint64(len(command)))
	it := newItem(command, false)
	if err := n.queue.add(it); err != nil {
		said.refused.Add(1)
		return Result{}, err
	}
	out := n.queue.await(ctx, it)
	switch {
	case out.err == nil:
		said.applied.Add(1)
	case !errors.Is(out.err, ErrUnknownOutcome):
		said.refused.Add(1)
	default:
		said.unknown.Add(1)
	}
	return out.result, out.err
}

// patient sets the deadline Timing.Patience on a context that has none.
func (n *Node) patient(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, n.cfg.Timing.Patience)
}

// item is one waiting proposal. Its state decides what its proposer may be told when it gives up. A
// withdrawn item was queued, and was certainly not proposed. An abandoned item was taken already,
// and may have been proposed.
type item struct {
	command []byte
	remote  bool // came from a follower, and so is never forwarded again
	state   atomic.Int32
	out     chan itemOutcome // capacity 1
}

const (
	itemQueued int32 = iota
	itemTaken
	itemWithdrawn
	itemAbandoned
)

type itemOutcome struct {
	result Result
	err    error
}

func newItem(command []byte, remote bool) *item {
	return &item{command: command, remote: remote, out: make(chan itemOutcome, 1)}
}

// proposed counts the answers that proposers at this peer got. Safe for concurrent use.
type proposed struct {
	applied, refused, unknown atomic.Uint64
	bytes                     atomic.Uint64     // total size of the commands
	took                      measure.Histogram // time until the answer
}
