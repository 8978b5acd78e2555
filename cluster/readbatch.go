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
	n     *Node
	fetch func(context.Context) (uint64, error)
	slots chan struct{}

	mu   sync.Mutex      // guards next
	next *readIndexBatch // the next run, which has not begun
}

type readIndexBatch struct {
	done  chan struct{}
	index uint64
	err   error
}

func newReadIndexBatcher(n *Node, f func(context.Context) (uint64, error)) *readIndexBatcher {
	return &readIndexBatcher{n: n, fetch: f, slots: make(chan struct{}, 2)}
}

// do joins the next run, or starts it. A run continues when its callers give up, but ends with the
// node.
func (g *readIndexBatcher) do(ctx context.Context) (uint64, error) {
	g.mu.Lock()
	mine := g.next
	if mine == nil {
		mine = &readIndexBatch{done: make(chan struct{})}
		if !g.n.tryAddGoroutine() {
			g.mu.Unlock()
			return 0, ErrStopped
		}
		g.next = mine
		go g.run(g.n.ctx, mine)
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
	defer g.n.wg.Done()
	defer close(r.done)
	select {
	case g.slots <- struct{}{}:
		defer func() { <-g.slots }()
	case <-ctx.Done():
		r.err = ErrStopped
	}
	g.mu.Lock()
	g.next = nil // callers that arrive now get a later run
	g.mu.Unlock()
	if r.err == nil {
		r.index, r.err = g.fetch(ctx)
	}
}

// slowVoterSet has the voters that did not answer in time when they were last asked. Safe for concurrent use.
type slowVoterSet struct {
	mu  sync.Mutex // guards ids
	ids map[string]bool
}

func (s *slowVoterSet) set(id string, late bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ids[id] == late {
		return
	}
	if s.ids == nil {
		s.ids = make(map[string]bool)
	}
	s.ids[id] = late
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
	waiting   map[string]bool
	yes, need int
}

func newVoteTally(c raft.Configuration, self string) *voteTally {
	t := &voteTally{waiting: make(map[string]bool)}
	voters := 0
	for _, s := range c.Servers {
		if s.Suffrage != raft.Voter {
			continue
		}
		voters++
		if string(s.ID) == self {
			t.yes++
		} else {
			t.waiting[string(s.ID)] = true
		}
	}
	t.need = voters/2 + 1
	return t
}

func (t *voteTally) count(id string, yes bool) {
	if !t.waiting[id] {
		return
	}
	delete(t.waiting, id)
	if yes {
		t.yes++
	}
}

func (t *voteTally) hasQuorum() bool          { return t.yes >= t.need }
func (t *voteTally) isQuorumImpossible() bool { return t.yes+len(t.waiting) < t.need }
