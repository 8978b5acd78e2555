package cluster

import (
	"context"
	"fmt"
	"sync"

	"github.com/hashicorp/raft"
)

// readIndexBatcher shares one run of f among all callers that arrived before the run began. A caller that
// arrives later gets a later run. Two runs may overlap, so that a lost message delays only the
// callers of its own run.
type readIndexBatcher struct {
	node           *Node
	fetchReadIndex func(context.Context) (uint64, error)
	inFlightSlots  chan struct{}

	mu        sync.Mutex      // guards next
	nextBatch *readIndexBatch // the next run, which has not begun
}

type readIndexBatch struct {
	done  chan struct{}
	index uint64
	err   error
}

func newReadIndexBatcher(n *Node, fetchReadIndex func(context.Context) (uint64, error)) *readIndexBatcher {
	return &readIndexBatcher{node: n, fetchReadIndex: fetchReadIndex, inFlightSlots: make(chan struct{}, 2)}
}

// joinNextBatch joins the next run, or starts it. A run continues when its callers give up, but ends with the
// node.
func (g *readIndexBatcher) joinNextBatch(ctx context.Context) (uint64, error) {
	g.mu.Lock()
	mine := g.nextBatch
	if mine == nil {
		mine = &readIndexBatch{done: make(chan struct{})}
		if !g.node.tryAddGoroutine() {
			g.mu.Unlock()
			return 0, ErrStopped
		}
		g.nextBatch = mine
		go g.run(g.node.ctx, mine)
	}
	g.mu.Unlock()
	select {
	case <-mine.done:
		return mine.index, mine.err
	case <-ctx.Done():
		return 0, fmt.Errorf("%w: %w", ErrNotReady, context.Cause(ctx))
	}
}

func (g *readIndexBatcher) run(ctx context.Context, r *readIndexBatch) {
	defer g.node.wg.Done()
	defer close(r.done)
	select {
	case g.inFlightSlots <- struct{}{}:
		defer func() { <-g.inFlightSlots }()
	case <-ctx.Done():
		r.err = ErrStopped
	}
	g.mu.Lock()
	g.nextBatch = nil // callers that arrive now get a later run
	g.mu.Unlock()
	if r.err == nil {
		r.index, r.err = g.fetchReadIndex(ctx)
	}
}

// slowVoterSet has the voters that did not answer in time when they were last asked. Safe for concurrent use.
type slowVoterSet struct {
	mu  sync.Mutex // guards ids
	ids map[string]bool
}

func (s *slowVoterSet) set(id string, isSlow bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ids[id] == isSlow {
		return
	}
	if s.ids == nil {
		s.ids = make(map[string]bool)
	}
	s.ids[id] = isSlow
}

// sortSlowLast returns the voters, the slow ones last.
func (s *slowVoterSet) sortSlowLast(voters map[string]bool) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	list := make([]string, 0, len(voters))
	for _, late := range []bool{false, true} {
		for id := range voters {
			if s.ids[id] == late {
				list = append(list, id)
			}
		}
	}
	return list
}

// voteTally counts each voter's answer once. Learners do not count.
type voteTally struct {
	pendingVoters         map[string]bool
	yesVotes, votesNeeded int
}

func newVoteTally(c raft.Configuration, self string) *voteTally {
	t := &voteTally{pendingVoters: make(map[string]bool)}
	voters := 0
	for _, s := range c.Servers {
		if s.Suffrage != raft.Voter {
			continue
		}
		voters++
		if string(s.ID) == self {
			t.yesVotes++
		} else {
			t.pendingVoters[string(s.ID)] = true
		}
	}
	t.votesNeeded = voters/2 + 1
	return t
}

func (t *voteTally) countAnswer(id string, confirmed bool) {
	if !t.pendingVoters[id] {
		return
	}
	delete(t.pendingVoters, id)
	if confirmed {
		t.yesVotes++
	}
}

func (t *voteTally) hasQuorum() bool          { return t.yesVotes >= t.votesNeeded }
func (t *voteTally) isQuorumImpossible() bool { return t.yesVotes+len(t.pendingVoters) < t.votesNeeded }
