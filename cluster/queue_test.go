package cluster

import (
	"context"
	"errors"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/spike-ha/spike-ha/cluster/internal/raftfsm"
)

// queueModel is a queue without a leader, and what it must hold.
type queueModel struct {
	q       *proposalQueue
	command []byte      // all commands are parts of it
	waiting []*proposal // in the order in which they must leave
	sent    []*proposal // taken, with a proposer that still waits
	givenUp []*proposal // taken, and the proposer has left
	closed  bool
}

func commandBytes(items []*proposal) (size int) {
	for _, it := range items {
		size += len(it.command)
	}
	return size
}

func wantAnswer(t *rapid.T, it *proposal, want error) {
	if len(it.result) == 0 {
		t.Fatalf("no answer, want %v", want)
	}
	if got := <-it.result; !errors.Is(got.err, want) {
		t.Fatalf("the answer is %v, want %v", got.err, want)
	}
}

func (m *queueModel) Add(t *rapid.T) {
	size := rapid.SampledFrom([]int{1, maxBatchBytes / 2, maxBatchBytes + 1, len(m.command)}).Draw(t, "size")
	remote := rapid.Bool().Draw(t, "remote")
	items := make([]*proposal, rapid.IntRange(1, 4).Draw(t, "count"))
	for i := range items {
		items[i] = newProposal(m.command[:size], remote)
	}
	var want error
	switch {
	case m.closed:
		want = ErrStopped
	case commandBytes(m.waiting)+commandBytes(items) > maxQueuedProposalBytes:
		want = ErrOverloaded
	default:
		m.waiting = append(m.waiting, items...)
	}
	if err := m.q.add(items...); !errors.Is(err, want) {
		t.Fatalf("%v, want %v", err, want)
	}
}

func (m *queueModel) Take(t *rapid.T) {
	count := min(1, len(m.waiting))
	for count < len(m.waiting) && commandBytes(m.waiting[:count+1]) <= maxBatchBytes {
		count++
	}
	// A large withdrawn item may end the batch early.
	exact := len(m.q.proposals) == len(m.waiting)
	batch := m.q.dequeueBatch()
	if len(batch) > count || len(batch) < count && (exact || len(batch) == 0) ||
		!slices.Equal(batch, m.waiting[:len(batch)]) {
		t.Fatalf("the batch of %d is not the first %d proposals", len(batch), count)
	}
	m.sent, m.waiting = append(m.sent, batch...), m.waiting[len(batch):]
}

// giveUp lets the proposer of one of the items leave.
func (m *queueModel) giveUp(t *rapid.T, items *[]*proposal, want error) *proposal {
	if len(*items) == 0 {
		t.Skip("no such proposal")
	}
	at := rapid.IntRange(0, len(*items)-1).Draw(t, "which")
	it := (*items)[at]
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	if got := m.q.await(ctx, it); !errors.Is(got.err, want) {
		t.Fatalf("%v, want %v", got.err, want)
	}
	*items = slices.Delete(*items, at, at+1)
	return it
}

func (m *queueModel) Withdraw(t *rapid.T) { m.giveUp(t, &m.waiting, ErrNoLeader) }

func (m *queueModel) Abandon(t *rapid.T) {
	m.givenUp = append(m.givenUp, m.giveUp(t, &m.sent, ErrUnknownOutcome))
}

func (m *queueModel) Return(t *rapid.T) {
	m.q.requeue(slices.Concat(m.givenUp, m.sent), ErrNotReady)
	for _, it := range slices.Backward(m.sent) {
		switch {
		case it.isForwarded:
			wantAnswer(t, it, ErrNotReady)
		case m.closed:
			wantAnswer(t, it, ErrStopped)
		default:
			m.waiting = slices.Insert(m.waiting, 0, it)
		}
	}
	m.sent, m.givenUp = nil, nil
}

func (m *queueModel) LoseLeadership(t *rapid.T) {
	m.q.rejectForwarded()
	m.waiting = slices.DeleteFunc(m.waiting, func(it *proposal) bool {
		if it.isForwarded {
			wantAnswer(t, it, ErrNotReady)
		}
		return it.isForwarded
	})
}

func (m *queueModel) Stop(t *rapid.T) {
	m.q.close()
	for _, it := range m.waiting {
		wantAnswer(t, it, ErrStopped)
	}
	m.waiting, m.closed = nil, true
}

func (m *queueModel) Check(t *rapid.T) {
	if m.q.queuedCount != len(m.waiting) || m.q.queuedBytes != commandBytes(m.waiting) {
		t.Fatalf("the queue counts %d proposals of %d bytes, and has %d of %d",
			m.q.queuedCount, m.q.queuedBytes, len(m.waiting), commandBytes(m.waiting))
	}
	if slices.ContainsFunc(m.waiting, func(it *proposal) bool { return len(it.result) > 0 }) {
		t.Fatal("a proposal was answered, and can still be sent")
	}
}

// Proposals leave in order. A refused one is never sent, and its place is free again.
func TestQueueAgainstAModel(t *testing.T) {
	t.Parallel()
	command := make([]byte, maxQueuedProposalBytes/4)
	rapid.Check(t, func(t *rapid.T) {
		t.Repeat(rapid.StateMachineActions(&queueModel{q: newProposalQueue(&Node{}), command: command}))
	})
}

func TestQueueLimitsTheNumberOfProposals(t *testing.T) {
	t.Parallel()
	q := newProposalQueue(&Node{})
	for range maxQueuedProposals {
		if err := q.add(newProposal(nil, false)); err != nil {
			t.Fatal(err)
		}
	}
	if err := q.add(newProposal(nil, false)); !errors.Is(err, ErrOverloaded) {
		t.Errorf("one too many: %v", err)
	}
	if got := len(q.dequeueBatch()); got != raftfsm.MaxCommandsPerEntry {
		t.Errorf("a batch of %d", got)
	}
}
